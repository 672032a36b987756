"""Everything a scheduler needs from outside. The engine fills it in, and so does the simulator."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Protocol

import attrs

from multiraft.errors import MultiraftError
from multiraft.interfaces import (
    Clock,
    Executor,
    LogStore,
    MachineFactory,
    Random,
    SnapshotStore,
    Tracer,
    Transport,
)
from multiraft.messages import Hello
from multiraft.types import GroupId, Index, MemberId


class Totals(Protocol):
    """Durations, added up."""

    count: int
    total_s: float


@attrs.frozen
class Merged:
    """What a host keeps of a group that was taken into another one here, and then deleted."""

    into: GroupId
    generation: int
    """Of the group that is gone."""
    version: Index
    """At which it was frozen."""
    member: MemberId
    """The one that it had here."""
    listed: bool = True
    """A list of groups may name it again, at any start."""


class Departed(Protocol):
    """Members that were deleted here (tombstones.py): their ids never come back."""

    @property
    def merged(self) -> Mapping[GroupId, Merged]:
        """Groups that were taken into others."""

    def __contains__(self, member: tuple[GroupId, MemberId], /) -> bool: ...

    def merge(self, group: GroupId, merged: Merged) -> None:
        """Note that a group was taken into another; durable when this returns. Any thread may call it."""


class MemoryDeparted(set[tuple[GroupId, MemberId]]):
    """Of a host without a folder."""

    def __init__(self) -> None:
        self.merged: dict[GroupId, Merged] = {}

    def merge(self, group: GroupId, merged: Merged) -> None:
        self.add((group, merged.member))
        self.merged[group] = merged


class UpgradeNote:
    """Remembers over restarts that all hosts have been upgraded. This one has no folder, and does not."""

    is_written = False
    """At the host's start."""

    def write(self) -> None:
        """In a worker."""


class PassRunner(Protocol):
    """Whoever calls `Scheduler.run_pass`: the task in `host/runner.py`."""

    def wake(self) -> None:
        """Call `run_pass` soon. May be called at any time in the host's thread."""

    def wake_in(self, seconds: float) -> None:
        """Call `Scheduler.need_pass` so much later. A further call may replace this one."""

    def fail(self, error: MultiraftError) -> None:
        """Stop the host: it cannot go on. Called once."""


class WallClock(Protocol):
    """The time of day. The `time` module is one."""

    def time(self) -> float:
        """Return Unix seconds. The value may step in either direction."""


class Pacer:
    """May have a worker that is at a snapshot wait for the host's thread. This one does not."""

    def paced(self, chunks: Iterable[bytes]) -> Iterable[bytes]:
        """The same chunks, for the worker to read."""
        return chunks


class Heap:
    """May help the garbage collector. This one does not."""

    def removed(self, *objects: object, shared: object = None) -> None:
        """These belonged to a group that is deleted. They refer to `shared`, which stays."""


@attrs.define(kw_only=True)
class Environment:
    """Everything a scheduler needs from outside; the simulator brings its own."""

    clock: Clock
    random: Random
    store: LogStore
    snapshots: SnapshotStore
    transport: Transport
    apply_executor: Executor
    snapshot_executor: Executor
    machines: MachineFactory
    hello: Hello
    file_executor: Executor | None = None
    """For short jobs that call no hook. None: `snapshot_executor`."""
    long_executor: Executor | None = None
    """Has several workers, for jobs on a group's whole state. None: `snapshot_executor`."""
    pool_executor: Executor | None = None
    """Has `machine_threads` workers, so its jobs overlap. None if that is 1."""
    wall_clock: WallClock | None = None
    """None: use `clock`."""
    cpu_clock: Callable[[], float] = float
    """The CPU time of the process."""
    syncs: Totals | None = None
    """How long the writes of `store` take. None: not measured."""
    promised_us: int = 0
    """The longest promise to leaders that members here may have given before this start (identity.py)."""
    tracer: Tracer | None = None
    """None: no proposal is traced."""
    departed: Departed = attrs.field(factory=MemoryDeparted)
    upgrade_note: UpgradeNote = attrs.field(factory=UpgradeNote)
    pacer: Pacer = attrs.field(factory=Pacer)
    heap: Heap = attrs.field(factory=Heap)
    runner: PassRunner
