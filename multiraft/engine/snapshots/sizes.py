"""How large the states of groups are, and how long a copy takes, as far as that is cheap to know."""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, auto
from functools import partial
from typing import Final

import attrs

from multiraft.engine.groups.contract import inner
from multiraft.engine.groups.group import Group
from multiraft.engine.groups.host_state import HostState
from multiraft.engine.queues.machine_access import MachineAccess
from multiraft.engine.snapshots.budget import COPY_S, copy_seconds
from multiraft.interfaces import StateMachine
from multiraft.types import Index

UNKNOWN_BYTES: Final = 64 << 20
"""What a durable state counts as while its size is not known. To take it for small would cost more."""
FRESH_TIMEOUTS: Final = 30
"""Election timeouts for which a size holds although its group is written to."""
MEASURED_MAX: Final = 8
"""States that workers measure at a time."""


class CopyStep(Enum):
    """The parts of a copy in which the machine's own code runs."""

    CAPTURE = auto()
    WRITE = auto()
    RESTORE = auto()


@attrs.frozen
class _Size:
    bytes: int | None
    """None: the machine does not say."""
    applied: Index
    tick: int
    """When it was asked for."""


class StateSizes:
    """To weigh entries against a snapshot, the host must know the state's size without writing it.

    A machine in memory has its last snapshot to go by. A durable one usually has none, so it is asked, but
    only while a member lacks something.
    """

    def __init__(self, host: HostState, access: MachineAccess) -> None:
        self._host = host
        self._access = access
        self._known: dict[Group, _Size] = {}
        self._unanswered: set[Group] = set()
        """Groups whose measurement has not ended."""
        self._steps_s: dict[Group, dict[CopyStep, float]] = {}
        """The last time of each step, for groups in which one was ever slow."""

    def of(self, group: Group) -> int | None:
        """In bytes. None: not known, or not yet."""
        if not group.machine.snapshot_on_demand:
            file = group.snapshot_file
            return (group.log.state_bytes or None) if file is None else file.file_bytes
        known = self._known.get(group)
        fresh_since = self._host.ticks - FRESH_TIMEOUTS * self._host.config.election_ticks
        if known is None or (known.applied != group.applied and known.tick < fresh_since):
            self._ask(group, None if known is None else known.bytes)
            known = self._known.get(group)
        return None if known is None else known.bytes

    def is_awaited(self, group: Group) -> bool:
        """Whether a durable state's measurement has yet to begin or to end."""
        return group not in self._known or group in self._unanswered

    def note(self, group: Group, size: int | None) -> None:
        if group.failed is None and group.machine.snapshot_on_demand:
            self._known[group] = _Size(size, group.applied, self._host.ticks)

    def is_current(self, group: Group) -> bool:
        """Whether `of` has the best answer that there will be. If not, the machine is asked."""
        self.of(group)
        return not (group.machine.snapshot_on_demand and self.is_awaited(group))

    def note_step(self, group: Group, step: CopyStep, seconds: float) -> None:
        """A small state can be slow to copy, as when `restore` builds an index."""
        if group.failed is None and (seconds > COPY_S or group in self._steps_s):
            self._steps_s.setdefault(group, {})[step] = seconds

    def copy_s(self, group: Group, state_bytes: int) -> float:
        """How long a member would take to get the group's state, if that has this size."""
        return copy_seconds(state_bytes, sum(self._steps_s.get(group, {}).values()))

    def forget(self, group: Group) -> None:
        self._known.pop(group, None)
        self._steps_s.pop(group, None)

    def _ask(self, group: Group, until_then: int | None) -> None:
        """The hooks run where queries do, and like those not during a restore, split or merge."""
        host, machine = self._host, group.machine
        is_unreadable = group.restoring or self._access.apart or host.may_be_emptied(group)
        must_wait = group in self._unanswered or len(self._unanswered) >= MEASURED_MAX
        if is_unreadable or must_wait or group.failed is not None:
            return
        self.note(group, until_then)
        # Our own machines have this instead of `estimate_size`, with which a cluster would split them by it.
        # It returns a function for any thread.
        measure = getattr(inner(machine), "_multiraft_measure", None)
        if measure is not None:
            if (read := _attempt(measure)) is not None:
                assert callable(read)
                self._unanswered.add(group)
                self._access.read_state(group, partial(_attempt, read), partial(self._told, group), lazy=True)
        elif type(inner(machine)).estimate_size is not StateMachine.estimate_size:
            job = partial(
                _attempt, partial(host.guard.call, group.id, "estimate_size", machine.estimate_size)
            )
            self._unanswered.add(group)
            if machine.blocking:
                self._access.run_apart(group.id, machine, job, partial(self._told, group))
            else:
                self._told(group, job(), None)

    def _told(self, group: Group, size: object, _: BaseException | None) -> None:
        self._unanswered.discard(group)
        if isinstance(size, int) and 0 <= size < 1 << 63:
            self.note(group, size)


def _attempt(call: Callable[[], object]) -> object:
    """A size only saves work, so a hook that raises harms nobody."""
    try:
        return call()
    except Exception:
        return None
