"""What one group's state machine does in one job: in the host's thread, or in a worker's."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final

from multiraft.engine.groups.checks import Capture
from multiraft.engine.groups.contract import captured, results_of
from multiraft.engine.groups.group import Group
from multiraft.engine.groups.tally import APPLY_STEP_S, SLOW_ENTRY_S
from multiraft.errors import StorageFailed
from multiraft.messages import Run, Snapshot
from multiraft.native import new_entry
from multiraft.types import Entry, Index

PIECE_S: Final = 0.02
"""The time for one `apply` in the host's thread, beyond its first entry."""
PIECE_S_MAX: Final = 0.1
"""The same, where each call or `batch()` has a high fixed cost, such as a sync."""
WORKER_PIECE_S: Final = 0.25
"""The same in a worker, where only other machines wait."""
FIXED_COST_TIMES: Final = 4
"""A piece may take this multiple of its fixed cost."""
OVERRUN_TIMES: Final = 1.25
"""After a piece that took this multiple of its time, the costs are measured again."""
PIECE_RESULT_BYTES: Final = 4 << 20
GROWTH: Final = 4
GROWTH_ENTRIES_MIN: Final = 32
"""A piece has at most `GROWTH` times the entries of the last one, or this many. Small pieces say little about
the cost of a large one."""


def piece_seconds(fixed_s: float) -> float:
    """How long the host's thread may apply at a time."""
    return min(max(PIECE_S, FIXED_COST_TIMES * fixed_s), PIECE_S_MAX)


def _replay_seconds(group: Group, count: int, took_s: float) -> float:
    """How long the entries of this call would take in a replay, where large batches share the fixed cost.

    That cost is at most the group's shortest call, and only a batch can show that there is one. So that much
    of the call counts at the best rate that the group has had, and a machine that has only had single entries
    is charged in full. Quick calls are not worth this; `call_s` stands in for them.
    """
    quickest = group.host.tally.quickest_s
    call_s, entry_s = quickest.get(group.id, (took_s, took_s))
    call_s, entry_s = min(call_s, took_s, group.call_s or took_s), min(entry_s, took_s / count)
    quickest[group.id] = call_s, entry_s
    return took_s - max(0.0, call_s - count * entry_s)


def size_next_piece(group: Group, count: int, took_s: float, batch_s: float) -> None:
    """Decide how many entries the machine gets next, after it took `took_s` for `count`.

    A call costs a fixed time and a time per entry. Only the second shrinks with the piece, so a machine that
    syncs in each call must not end up with single entries. `batch_s` is the fixed cost of the shared store.
    """
    group.untallied_s += took_s if took_s <= SLOW_ENTRY_S else _replay_seconds(group, count, took_s)
    if group.untallied_s >= APPLY_STEP_S:
        group.host.tally.apply_s[group.id] += group.untallied_s
        group.untallied_s = 0.0
    if took_s > count * SLOW_ENTRY_S:
        group.host.tally.slow_apply_s[group.id] += took_s
        group.host.tally.recent_apply_s[group.id] += took_s
    if count == 1 or took_s < group.call_s:
        group.call_s = took_s
    entry_s = took_s if count == 1 else (took_s - group.call_s) / (count - 1)
    most = max(GROWTH_ENTRIES_MIN, GROWTH * count)
    if most * entry_s > PIECE_S:
        fixed_s = batch_s + max(0.0, group.call_s - entry_s)
        seconds = WORKER_PIECE_S if group.machine.blocking else piece_seconds(fixed_s)
        most = min(most, 1 + int(seconds / entry_s))
        if count == 1:
            most = max(most, 2)  # it takes a second entry to tell the two costs apart
        elif took_s - group.call_s > OVERRUN_TIMES * seconds:
            most = 1  # either may have changed
    if group.result_bytes:
        most = min(most, 1 + PIECE_RESULT_BYTES // group.result_bytes)
    group.piece_entries = most


def measure_results(group: Group, results: Sequence[object], count: int) -> None:
    """Note the average size of `count` results, if clients may get them."""
    host = group.host
    if host.replies is not None:
        group.result_bytes = host.replies.size_of(results) // count


def add_entries(entries: list[Entry], run: Run) -> None:
    """Append the entries of `run`."""
    index, term = run.first - 1, run.term
    if run._payloads is None and run.first == run.last:
        # The blob of a single entry ends with its payload.
        entries.append(new_entry(run.first, term, run.blob[len(run.blob) - run.size :]))
        return
    for data in run.decoded():
        index += 1
        entries.append(new_entry(index, term, data))


@dataclass(eq=False)
class Work:
    """What one group does in one job: apply `runs`, then perhaps capture its state."""

    group: Group
    configured: list[Run]
    """Configuration changes that came before `runs`; they took effect when this was made."""
    runs: list[Run]
    last: Index
    """Where it leaves the group; 0 if there is nothing to apply."""
    weight: int
    capture: Snapshot | None = None
    """If set, capture the state after `runs`. Says at which index that is, and the configuration there."""
    fed: Sequence[Run] = ()
    """The part of `runs` that the machine got. It lacks what the machine had durably, and what raft made for
    itself."""
    frozen: bool = False
    """The group is about to be taken into another: `runs` reach no machine."""
    refused: dict[Index, str] = field(default_factory=dict)
    """Of `configured`: those that did not fit and changed nothing, with the reason."""
    results: Sequence[object] = ()
    """One for each entry of `fed`."""
    chunks: Iterable[bytes] | None = None
    error: BaseException | None = None
    method: str = "apply"
    """The method of the machine that raised `error`."""
    check: Capture | None = None
    """Set if `runs` ends with the marker of a consistency check."""
    is_reserve: bool = False
    """`capture` is of the state before a split, and is written only if the new group needs that."""
    took_s: float = 0.0
    """In the machine's `apply`."""
    capture_s: float = 0.0
    """In its `sync` and `snapshot`."""

    def run(self) -> None:
        """Feed the machine. Runs in the worker thread for blocking machines."""
        try:
            self._apply()
        except Exception as error:
            self.error = error

    def take_state(self) -> None:
        """Capture the state that `run` has led to, if that is wanted. Never while a batch is open."""
        if self.check is not None and self.error is None:
            self.check.take(self.last)
        if self.capture is None or self.error is not None:
            return
        group, machine, guard = self.group, self.group.machine, self.group.host.guard
        began = group.host.clock.now()
        try:
            # sync() before the log may be compacted up to here: see Snapshots, which calls that of machines
            # that can bear it beside `apply`.
            if not machine.snapshot_on_demand or group.host.pool.takes(machine):
                self.method = "sync"
                guard.call(group.id, "sync", machine.sync)
            self.method = "snapshot"
            self.chunks = guard.call(group.id, "snapshot", captured, machine)
            self.capture_s = group.host.clock.now() - began
        except Exception as error:
            if self.is_reserve and self.method == "snapshot" and not isinstance(error, StorageFailed):
                self.capture = None  # nobody needs it yet
            else:
                self.error = error

    def _apply(self) -> None:
        group = self.group
        entries: list[Entry] = []
        fed: list[Run] = []
        for run in self.runs:
            if run.origin and run.last > group.machine_at and not self.frozen:
                fresh = run if run.first > group.machine_at else run.cut(group.machine_at + 1, run.last)
                fed.append(fresh)
                add_entries(entries, fresh)
        if entries:
            count = len(entries)  # the machine may use them up
            began = group.host.clock.now()
            results = group.host.guard.call(group.id, "apply", group.machine.apply, entries)
            self.took_s = group.host.clock.now() - began
            if results.__class__ is not list or len(results) != count:
                results = results_of(results, count)
            measure_results(group, results, count)
            self.fed, self.results = fed, results
        if self.last > group.machine_at:
            group.machine_at = self.last
