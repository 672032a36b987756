"""What a host's log promises, kept beside the real log: durable now, and after each write under way.

The store that a scheduler gets is the real one behind a thin recorder. The record is what the
invariants compare with: what may have been promised, and what a restart must bring back.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

import attrs

from multiraft.interfaces import GroupLog, WriteBatch
from multiraft.messages import HardState, Run, Snapshot
from multiraft.storage.collector import Collection
from multiraft.storage.pace import Pace
from multiraft.storage.store import Store
from multiraft.testing.simulator.world import Violation
from multiraft.types import GroupId, Index, Term
from tests.sim import state_rules
from tests.sim.costs import HostCosts


@attrs.define(eq=False)
class LogModel:
    """One group's log as terms alone. `terms[0]` belongs to `base`, the compaction point."""

    hard: HardState
    base: Index
    terms: list[Term]
    point: tuple[Index, Term]
    changes: list[Index] = attrs.field(factory=list)
    """Where configuration changes are."""

    @property
    def last(self) -> Index:
        return self.base + len(self.terms) - 1

    def term(self, index: Index) -> Term | None:
        """None: not here, or compacted."""
        at = index - self.base
        return self.terms[at] if 0 <= at < len(self.terms) else None

    def copy(self) -> LogModel:
        return LogModel(self.hard, self.base, list(self.terms), self.point, list(self.changes))

    @staticmethod
    def of(log: GroupLog) -> LogModel:
        """What a log says of itself."""
        base, last = log.first_index() - 1, log.last_index()
        terms = [log.term(index) for index in range(base, last + 1)]
        point = log.snapshot_point
        return LogModel(log.hard_state, base, terms, (point.index, point.term))

    def described(self) -> tuple[object, ...]:
        return (self.hard.term, self.hard.vote, self.hard.commit, self.base, tuple(self.terms), self.point)


LOOKS = 16
"""Batches on disk between two looks at all logs."""

SHORT = 50
"""Entries of logs that are compared after every batch."""

Operation = Callable[[LogModel], None]


def _append(run: Run) -> Operation:
    first, last = run.first, run.last

    def change(log: LogModel) -> None:
        if not log.base < first <= log.last + 1:
            raise Violation(f"append at {first} to a log of {log.base} to {log.last} leaves a gap")
        del log.terms[first - log.base :]
        log.terms += [run.term] * run.count
        log.changes = [index for index in log.changes if index < first]
        if run.kind:
            log.changes += range(first, last + 1)

    return change


def _hard_state(state: HardState) -> Operation:
    def change(log: LogModel) -> None:
        if state.term < log.hard.term:
            raise Violation(f"the term fell from {log.hard.term} to {state.term} (thesis Figure 3.1)")
        if state.term == log.hard.term and log.hard.vote not in (0, state.vote):
            raise Violation(f"the vote of term {state.term} went from {log.hard.vote} to {state.vote} (§3.4)")
        log.hard = state

    return change


def _restart(snapshot: Snapshot) -> Operation:
    def change(log: LogModel) -> None:
        log.base, log.terms, log.changes = snapshot.index, [snapshot.term], []
        log.point = (snapshot.index, snapshot.term)

    return change


def _compact(snapshot: Snapshot, base: Index) -> Operation:
    def change(log: LogModel) -> None:
        if base < log.base:
            return  # a later compaction was done first; the log passes such a record over
        if base > log.last:
            raise Violation(f"compaction up to {base} of a log that ends at {log.last}")
        del log.terms[: base - log.base]
        log.base = base
        log.changes = [index for index in log.changes if index > base]
        log.point = (snapshot.index, snapshot.term)

    return change


class Journal:
    """The logs of one host's disk. It outlives the host's incarnations, as the disk does."""

    def __init__(self) -> None:
        self.durable: dict[GroupId, LogModel] = {}
        """What was reported durable: at least this survives whatever comes."""
        self.newest: dict[GroupId, LogModel] = {}
        """The same with all writes under way."""
        self.under_way: list[RecordingBatch] = []

    def begin(self, groups: Mapping[GroupId, GroupLog]) -> None:
        """A restart: compare what it found with what it had to find, and go on from there."""
        found = {group: _recovered(log) for group, log in groups.items()}
        if self.durable or self.under_way or found:
            self._check_recovered({group: log.described() for group, log in found.items()})
        self.durable = found
        self.newest = {group: log.copy() for group, log in found.items()}
        self.under_way = []

    def _check_recovered(self, found: dict[GroupId, tuple[object, ...]]) -> None:
        """Every batch that was reported durable is there, and of the others a prefix."""
        expected = {group: log.copy() for group, log in self.durable.items()}
        first = {group: log.described() for group, log in expected.items()}
        if first == found:
            return
        for batch in self.under_way:
            batch.apply(expected)
            if {group: log.described() for group, log in expected.items()} == found:
                return
        raise Violation(
            f"recovery found {found} where {first} was durable and {len(self.under_way)} batches under way"
        )


def _recovered(log: GroupLog) -> LogModel:
    """The model of a log that was just opened, read from end to end."""
    model = LogModel.of(log)
    first = log.first_index()
    while first <= model.last:
        for run in log.runs(first, model.last, 1 << 20):
            if run.kind:
                model.changes += range(run.first, run.last + 1)
            first = run.last + 1
    return model


class RecordingBatch:
    """A `WriteBatch` that also says what it holds."""

    def __init__(
        self, real: WriteBatch, journal: Journal, on_append: Callable[[GroupId, Run], None], costs: HostCosts
    ) -> None:
        self.real = real
        self._costs = costs
        self._journal = journal
        self._on_append = on_append
        self._made: dict[GroupId, LogModel] = {}
        self._operations: list[tuple[GroupId, Operation]] = []
        self._removed: list[GroupId] = []

    def __bool__(self) -> bool:
        return bool(self.real)

    @property
    def touched(self) -> set[GroupId]:
        """Groups that it writes to, and leaves there."""
        return {*self._made, *(group for group, _ in self._operations)} - {*self._removed}

    def apply(self, logs: dict[GroupId, LogModel]) -> None:
        for group, log in self._made.items():
            logs[group] = log.copy()
        for group, change in self._operations:
            change(logs[group])
        for group in self._removed:
            del logs[group]

    def _do(self, group: GroupId, change: Operation) -> None:
        self._operations.append((group, change))
        change(self._journal.newest[group])

    def create(self, group: GroupId, meta: bytes, state: HardState, snapshot: Snapshot) -> None:
        self.real.create(group, meta, state, snapshot)
        place = (snapshot.index, snapshot.term)
        self._made[group] = LogModel(state, snapshot.index, [snapshot.term], place)
        self._journal.newest[group] = self._made[group].copy()

    def meta(self, group: GroupId, meta: bytes) -> None:
        self.real.meta(group, meta)

    def append(self, group: GroupId, runs: Sequence[Run]) -> None:
        self.real.append(group, runs)
        for run in runs:
            self._on_append(group, run)
            self._do(group, _append(run))

    def hard_state(self, group: GroupId, state: HardState) -> None:
        self.real.hard_state(group, state)
        self._do(group, _hard_state(state))

    def snapshot(self, group: GroupId, snapshot: Snapshot) -> None:
        self.real.snapshot(group, snapshot)
        self._costs.installs(group)
        self._do(group, _restart(snapshot))

    def compact(self, group: GroupId, snapshot: Snapshot, index: Index, state=None) -> None:
        self.real.compact(group, snapshot, index, state)
        self._costs.compacts(group, snapshot.index, index, state)
        # The log never takes a base below the one that is durable now.
        self._do(group, _compact(snapshot, max(index, self._journal.durable[group].base)))

    def remove(self, group: GroupId) -> None:
        self.real.remove(group)
        self._removed.append(group)
        del self._journal.newest[group]


class RecordingStore:
    """A `LogStore`: the real one, and the journal told of all that goes through."""

    def __init__(
        self, real: Store, journal: Journal, on_append: Callable[[GroupId, Run], None], costs: HostCosts
    ) -> None:
        self.real = real
        self._costs = costs
        self._journal = journal
        self._on_append = on_append
        self._looks = 0
        self.pace = Pace(float("inf"))
        """The real one has the time of this machine, by which no seed would run twice alike."""

    def groups(self) -> Mapping[GroupId, GroupLog]:
        return self.real.groups()

    def batch(self) -> RecordingBatch:
        return RecordingBatch(self.real.batch(), self._journal, self._on_append, self._costs)

    def submit(self, batch: WriteBatch, done: Callable[[], None]) -> None:
        assert isinstance(batch, RecordingBatch)
        journal = self._journal

        def durable() -> None:
            assert journal.under_way[0] is batch, "batches are done in the order of submission"
            del journal.under_way[0]
            batch.apply(journal.durable)
            self._look(batch)
            done()

        self.real.submit(batch.real, durable)
        journal.under_way.append(batch)

    def _look(self, batch: RecordingBatch) -> None:
        """Compare the real log with what was written to it: the groups of a batch, and now and then all."""
        self._looks += 1
        logs = self.real.groups()
        whole = self._looks % LOOKS == 0
        for group in logs if whole else sorted(batch.touched):
            model = self._journal.durable[group]
            state_rules.changes_are_known_to_be_committed(f"group {group}", model)
            state_rules.commit_is_on_disk(f"group {group}", model)
            if whole or len(model.terms) < SHORT:
                state_rules.log_is_what_was_written(f"group {group}", logs[group], model)

    def usage(self):
        return self.real.usage()

    def place_before(self, weight):
        return self.real.place_before(weight)

    def collect(self, **limits) -> Collection:
        return self.real.collect(**limits)

    def close(self, closed: Callable[[tuple[int, int]], None] | None = None) -> None:
        self.real.close(closed)
