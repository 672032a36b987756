"""Committed runs on their way into state machines.

In a pass, what is committed is only queued here; at its end all machines that share a store
are fed under one `batch()`. Those that the pass has no time left for come first in the next
one. Machines that do I/O are fed in one worker thread, one job at a time: what commits while a
job runs makes the next job, so batches grow with the load. With `machine_threads`, each one that shares no
store gets jobs of its own in the pool.

A machine gets its backlog in pieces, each sized by the time and the results of the last one (apply_job.py).
After a piece its group goes to the back of the line.

`apply` is all that is called while a batch is open. A state is captured when the batch that led to it is
closed, and before its group is fed again: so the store has committed it, `sync` has something to make
durable, and whatever reads the store through a connection of its own sees the state of that index.

Only what programs proposed reaches a machine. Configuration changes and the entries that raft
appends for itself are handled here, in the host's thread and in their place in the log.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import nullcontext
from functools import partial
from itertools import islice
from math import inf
from typing import Final, TypeVar

from multiraft.engine.groups.contract import applied_of, results_of
from multiraft.engine.groups.group import Group
from multiraft.engine.groups.guard import SLOW_S, caught, failure_in, shown
from multiraft.engine.groups.host_state import HostState
from multiraft.engine.groups.members import Change
from multiraft.engine.groups.prefetch import APPLY, WINDOW, prefetch
from multiraft.engine.groups.unions import Unite
from multiraft.engine.membership.conf_change import ConfChanges
from multiraft.engine.membership.splits import Splits
from multiraft.engine.queues.apply_job import (
    PIECE_RESULT_BYTES,
    Work,
    add_entries,
    measure_results,
    piece_seconds,
    size_next_piece,
)
from multiraft.engine.queues.committed import Committed
from multiraft.engine.queues.division import Division, Merger, Turn
from multiraft.engine.queues.machine_access import MachineAccess
from multiraft.engine.raft.runs import total_weight
from multiraft.engine.scheduler.applied import Applied
from multiraft.engine.snapshots.send import lacks_sendable
from multiraft.errors import GroupFailed, MultiraftError, StateMachineFailed, StorageFailed
from multiraft.events import GroupSplit, GroupUnited
from multiraft.messages import Run, Snapshot
from multiraft.statistics import Histogram
from multiraft.types import Entry, Index

AnyTurn = TypeVar("AnyTurn", bound=Turn)

JOB_BYTES_MAX: Final = 8 << 20
"""Weight of the runs in one job, and of their expected results."""

LARGE_RESULT_BYTES: Final = 8 << 10
"""A group with larger results waits while clients have too much to read."""

OVERDUE_TICKS: Final = 10
"""Between two pieces that do not wait for that. Results pile up only if clients read less than these make."""

ALLOWANCE_BYTES: Final = 512 << 10
"""Results that do not wait either, in each tick. So one slow client does not stall groups that make few."""

PIECE_GROUPS: Final = 128
"""Groups whose machines, sharing nothing, are fed before any results are handed out."""

CLOCK_CHECK_ENTRIES: Final = 64
"""Groups and entries fed between two comparisons with the pass's deadline, unless they are slow."""


class Applier:
    """Feeds the state machines of a host, in the order of each group's log."""

    def __init__(
        self,
        host: HostState,
        committed: Committed,
        access: MachineAccess,
        conf_changes: ConfChanges,
        applied: Applied,
        splits: Splits,
    ) -> None:
        self._access = access
        self._splits = splits
        self._committed = committed
        self._divisions: list[Division] = []
        """Splits of groups whose machines divide as soon as no batch is open."""
        self._mergers: list[Merger] = []
        """Groups that are to take in others, as soon as those have applied all that counts."""
        self._host = host
        self._executor = host.apply_executor
        self._clock = host.clock
        self._applied = applied
        self._conf_changes = conf_changes
        self.inline, self.blocking = committed.inline, committed.blocking
        self.behind = False
        """The pass's time was over before all machines that are fed in it were."""
        self.took = Histogram()
        """How long it took to feed the machines, each time that any had something to apply."""
        self.inline_s = self.worker_s = 0.0
        """All time spent applying in the host's thread, and in workers, without the wait for those."""
        self._in_workers: dict[Group, None] = {}
        """Groups whose next piece was handed to a worker."""
        self._batch_s = 0.0
        """What the shared store's last `batch()` took beside the applies."""
        self._held: dict[Group, None] = {}
        """Groups whose large results wait for clients to read earlier ones."""
        self._overdue: Group | None = None
        """One of those, which gets its piece all the same."""
        self._allowance = ALLOWANCE_BYTES

    @property
    def busy(self) -> bool:
        """Whether committed entries wait for a later pass or a worker, or are in one."""
        return self._access.busy or bool(self.inline or self.blocking or self._host.pool.queues or self._held)

    @property
    def entries(self) -> int:
        """Proposals that were applied since the host was opened."""
        return self._applied.entries

    def unapplied(self) -> list[Group]:
        """The groups whose committed entries wait for their machines, and not for clients to read results."""
        committed = self._committed
        return [
            group
            for groups in (self.inline, self.blocking, self._in_workers, committed.awaited, committed.others)
            for group in groups
            if group.failed is None and not (group.result_bytes > LARGE_RESULT_BYTES and group.proposals)
        ]

    def backlog(self) -> list[tuple[object, int]]:
        """Implements `Feeder`. All entries of a group are one piece of work."""
        groups = [*self.inline, *self.blocking, *self._in_workers, *self._committed.awaited]
        return [(group, group.id) for group in groups]

    def tick(self) -> None:
        """Try the groups that wait for clients again. Now and then one goes on: a client may never read."""
        held, self._held = self._held, {}
        groups, self._overdue, self._allowance = [*held], None, ALLOWANCE_BYTES
        if groups and self._host.ticks % OVERDUE_TICKS == 0:
            self._overdue = groups.pop(0)
            groups.append(self._overdue)  # they take turns at that
        for group in groups:
            self._committed.add(group, [])

    def flush(self, deadline: float = inf) -> None:
        """Apply what is queued: here, until `deadline` or for one piece, or in the worker if it is free."""
        self.behind = False
        # Applying may ask for a capture, so again: the worker must never touch these machines.
        while self.inline and not self.behind and not self._access.apart:
            self._apply_piece(deadline)
            if self.inline and not self._access.shared and self._clock.now() > deadline:
                self.behind = True
        if self.blocking:
            self._submit()
        if self._mergers:
            self._merge()

    def _apply_piece(self, deadline: float) -> None:
        groups = list(islice(self.inline, None if self._access.shared else PIECE_GROUPS))
        began = now = self._clock.now()
        count = result_bytes = 0
        until = began + piece_seconds(self._batch_s)
        timed = self._host.guard.timed
        plain: list[tuple[Group, list[Run], Sequence[object]]] = []
        done: list[Work] = []
        try:
            with self._access.batch_of(groups):
                opened = now = self._clock.now() if self._access.shared else began
                for number, group in enumerate(groups):
                    if number % WINDOW == 1:
                        prefetch(groups, number, APPLY)
                    count += 1
                    is_late = number > 0 and (now > until or result_bytes >= PIECE_RESULT_BYTES)
                    if count >= CLOCK_CHECK_ENTRIES and number > 0:
                        count = 0
                        # Results are still to be handed out, which takes as long as it took to get them.
                        is_late = is_late or now + (now - began) > deadline
                    if is_late:
                        self.behind = True
                        break
                    del self.inline[group]
                    if not timed and _is_plain(group):
                        runs = group.apply_queue[:]
                        del group.apply_queue[:]
                        run = runs[-1]
                        results: Sequence[object] = ()
                        try:
                            results = _feed(group, runs)
                            plain.append((group, runs, results))
                        except BaseException as raised:
                            fault = caught("apply", raised)
                            done.append(Work(group, [], runs, run.last, total_weight(runs), error=fault))
                        before, now, fed = now, self._clock.now(), len(results)
                        if fed:
                            size_next_piece(group, fed, now - before, self._batch_s)
                    else:
                        fed = self._run_inline(group, done)
                        now = self._clock.now()
                    count += fed
                    result_bytes += fed * group.result_bytes
        except Exception as error:
            self._store_lost(error)
            return
        took_s = self._clock.now() - began
        self._batch_s = took_s - (now - opened) if self._access.shared else 0.0
        if result_bytes >= PIECE_RESULT_BYTES and self.inline:
            self.behind = True  # their callers' tasks run first
        self.took.add(took_s)
        self.inline_s += took_s
        if took_s >= SLOW_S and len(groups) == 1 and not self._access.shared:
            self._host.guard.held_up(groups[0].id, "apply", took_s)
        for work in done:
            work.take_state()
        for group, runs, results in plain:
            self._applied.applied_runs(group, runs, results)
            if group.on_drained is not None:
                self._drained(group)
        self._finish(*done)
        if self._divisions:
            self._divide()

    def _run_inline(self, group: Group, done: list[Work]) -> int:
        """Feed one piece, and go on behind any configuration change that ends it. Returns its entries."""
        fed = 0
        while (work := self._next_work(group)) is not None:
            work.run()
            done.append(work)
            fed += len(work.results)
            if work.error is not None or not group.apply_queue:
                break
            if work.capture is not None or work.check is not None:
                self.inline[group] = None  # the rest once its state is captured
                break
            if not group.apply_queue[0].kind:
                self.inline[group] = None
                if self._access.shared:
                    self.behind = True  # a pass has one `batch()`
                break
        return fed

    def _store_lost(self, error: BaseException) -> None:
        """The shared store could not begin, or commit: the shared disk's trouble stops the host.

        Nothing is fed any more: whoever waits for it is told so when the host stops.
        """
        self.inline.clear()
        self.blocking.clear()
        self._held.clear()
        self._host.fail(_as_storage_failure(error))

    def _submit(self) -> None:
        """Give the worker its next job, if it is free and there is one."""
        if self._host.pool.enabled:
            self._submit_pooled()
        if not self.blocking or self._access.busy:
            return
        works: list[Work] = []
        weight = 0
        for group in [*self.blocking]:
            if weight >= JOB_BYTES_MAX:
                break
            del self.blocking[group]
            work = self._next_work(group)
            if work is not None:
                works.append(work)
                self._in_workers[group] = None
                weight += work.weight + (work.last - group.applied) * group.result_bytes
        if works:
            self._access.busy = True
            self._executor.submit(partial(self._run, works), partial(self._done, works, self._clock.now()))
        if self._divisions:
            self._divide()

    def _submit_pooled(self) -> None:
        pool = self._host.pool
        # Until none is left: a configuration change may queue a group again.
        while groups := [group for group in self.blocking if pool.takes(group.machine)]:
            for group in groups:
                del self.blocking[group]
                # A group with a job is queued again when that ends.
                if not group.applying and (work := self._next_work(group)) is not None:
                    self._in_workers[group] = None
                    done = partial(self._done_pooled, work, self._clock.now())
                    pool.submit([group.machine], partial(_run_alone, work), done)
            self._divide()

    def _done_pooled(self, work: Work, began: float, _: None, error: BaseException | None) -> None:
        self.took.add(self._clock.now() - began)
        self.worker_s += work.took_s
        self._in_workers.pop(work.group, None)
        work.error = work.error or error
        self._finish(work)
        if work.group.apply_queue or work.group.asked_snapshot:
            self.blocking[work.group] = None

    def _run(self, works: list[Work]) -> float:
        """In the worker. Returns the time of the applies, with the shared store's commit."""
        began = self._clock.now()
        with self._access.batch():
            for work in works:
                work.run()
        took_s = self._clock.now() - began
        for work in works:
            work.take_state()
        return took_s

    def _done(
        self, works: list[Work], began: float, took_s: float | None, error: BaseException | None
    ) -> None:
        """The worker has fed these machines."""
        self.took.add(self._clock.now() - began)
        self._access.busy = False
        if error is not None:
            self._store_lost(error)
            return
        self.worker_s += took_s or 0.0
        for work in works:
            self._in_workers.pop(work.group, None)
            self._finish(work)
            if work.group.apply_queue or work.group.asked_snapshot:
                self.blocking[work.group] = None
        self._access.make_calls()
        self._submit()  # the others are fed at the pass's end

    def _next_work(self, group: Group) -> Work | None:
        """Take the group's next piece, up to the next configuration change; None: nothing to do."""
        if group.failed is not None or group.restoring:
            return None
        if group.result_bytes > LARGE_RESULT_BYTES and self._waits_for_clients(group):
            self._held[group] = None
            return None
        queue = group.apply_queue
        configured: list[Run] = []
        refused: dict[Index, str] = {}
        runs: list[Run] = []
        weight, check, room = 0, None, group.piece_entries
        for run in queue:
            if run.kind:
                place = Change.place_in(run.payloads[0])
                if runs or (place is not None and configured):
                    break
                if isinstance(place, Unite):
                    del queue[0]
                    group.applying = group.restoring = True
                    self._mergers.append(Merger(group=group, run=run, unite=place))
                    return None
                split = place
                # First: a member can derive the new group only from a state and members before the split.
                if split is not None and (reserve := self._reserve(group, run.last - 1)) is not None:
                    return reserve
                founding = None if split is None else group.membership.founding(split)
                reason = self._conf_changes.apply(group, run)
                if _is_stopped(group):
                    return None  # by this very change, which a later version made
                if reason is None and split is not None and founding is not None:
                    del queue[0]
                    group.applying = group.restoring = True
                    self._divisions.append(Division(group=group, run=run, split=split, founding=founding))
                    return None
                if reason is not None:
                    refused[run.last] = reason
                configured.append(run)
            elif run.origin and run.last > group.machine_at and group.membership.frozen is None:
                if not room:
                    break
                fed = max(run.first - 1, group.machine_at)
                if costly := _first_costly(group, run):
                    room = min(room, costly - fed)
                room -= run.last - fed
                if room < 0:
                    at, end = len(configured) + len(runs), run.last + room
                    queue[at : at + 1] = run.cut(run.first, end), run.cut(end + 1, run.last)
                    run, room = queue[at], 0  # the loop ends at the other part
                runs.append(run)
            else:
                runs.append(run)
            weight += len(run.blob)
            if not run.origin and run.size and not run.kind:
                check = self._host.captures.get(run.payloads[0])
                if check is not None:
                    break  # later entries must not reach the machine before its state is captured
        taken = len(configured) + len(runs)
        if taken == len(queue):
            group.apply_queue = []
            # Under steady load, the queue of a machine in a worker is empty only now.
            if group.catching_up and group.raft.leader and group.caught_up:
                group.catching_up = False
        else:
            del queue[:taken]
        capture: Snapshot | None = None
        last = (runs or configured)[-1].last if taken else group.applied
        if group.asked_snapshot and self._may_capture(group, last) and not self._splits.holds(group):
            # The state is captured where the queue was cut, before the next configuration
            # change, so that this is the configuration at the captured index.
            group.asked_snapshot = False
            assert taken or not group.applying, "what was applied last is known"
            capture = _point(group, last)
        elif not taken:
            return None
        group.applying = True
        frozen = group.membership.frozen is not None
        return Work(
            group, configured, runs, last, weight, capture, frozen=frozen, refused=refused, check=check
        )

    def _waits_for_clients(self, group: Group) -> bool:
        if group is self._overdue:
            self._overdue = None
            return False
        replies = self._host.replies
        if not (group.apply_queue and group.proposals) or replies is None or not replies.is_full():
            return False
        expected = group.result_bytes * (group.apply_queue[-1].last - group.apply_queue[0].first + 1)
        if expected > self._allowance:
            return True
        self._allowance -= expected
        return False

    def _reserve(self, group: Group, index: Index) -> Work | None:
        """A capture of the state at `index`, before a split, if a member may come to need it."""
        if not (group.machine.snapshot_on_demand or lacks_sendable(group)):
            return None  # it can get the earlier snapshot, or the whole log
        if not (self._may_capture(group, index) and self._splits.wants_reserve(group, index)):
            return None
        group.applying = True
        return Work(group, [], [], index, 0, _point(group, index), is_reserve=True)

    @staticmethod
    def _may_capture(group: Group, index: Index) -> bool:
        """Whether the machine's state will be that of `index`, and of use to anybody.

        After a restart a durable machine may be ahead of the entries that are handed out again. Then its
        state is not captured before they have caught up. While a received snapshot is on its way in, ours
        would be outdated; `install` asks again.
        """
        return group.machine_at <= index and group.raft.log.unstable.snapshot is None

    def _finish(self, *works: Work) -> None:
        """Several may be of one group. A snapshot waits for all of them, and for a split or union behind."""
        for work in works:
            group = work.group
            group.applying = group.restoring
            if work.check is not None:
                work.check.done.set()
            if group.failed is not None:
                continue
            if work.error is None or self._applied.may_go_on(work):
                if work.fed:
                    size_next_piece(group, len(work.results), work.took_s, self._batch_s)
                self._applied.applied(work)
            else:
                # A restart must meet this entry again, or a snapshot would carry the same code past it.
                self._conf_changes.record_commit(group)
                self._host.stop_group(group, failure_in(group.id, work.method, work.error))
        for work in works:
            if work.group.on_drained is not None and work.group.failed is None:
                self._drained(work.group)

    # --- groups that divide ----------------------------------------------------------------------

    def _divide(self) -> None:
        """Have machines divide, each by itself. Where new machines are made no batch may be open."""
        divisions, self._divisions = self._divisions, []
        for division in divisions:
            self._access.when_idle(partial(self._begin_division, division))

    def _begin_division(self, division: Division) -> None:
        group = division.group
        if group.failed is not None:
            return
        try:
            division.right = self._splits.births.machine(
                group, division.split, division.founding, division.run.last
            )
        except MultiraftError as error:
            self._host.stop_group(group, error)
            return
        self._carry_out(division, self._divided)

    def _carry_out(self, turn: AnyTurn, then: Callable[[AnyTurn], None]) -> None:
        """Have machines do what is theirs, in this thread or in the worker."""
        access = self._access
        if not turn.group.machine.blocking:
            turn.carry_out(access.batch)
            then(turn)
            return
        token = object()
        self._host.guard.queued[token] = (turn.group.id,)
        then = partial(self._unqueue, token, then)
        if self._host.pool.takes(turn.group.machine):
            self._host.pool.submit(turn.machines, partial(turn.carry_out, nullcontext), lambda *_: then(turn))
            return
        access.busy = True
        self._executor.submit(partial(turn.carry_out, access.batch), partial(self._carried_out, turn, then))

    def _unqueue(self, token: object, then: Callable[[AnyTurn], None], turn: AnyTurn) -> None:
        del self._host.guard.queued[token]
        then(turn)

    def _carried_out(
        self, turn: AnyTurn, then: Callable[[AnyTurn], None], _: None, __: BaseException | None
    ) -> None:
        self._access.busy = False
        then(turn)
        self._access.make_calls()
        self._submit()

    def _divided(self, division: Division) -> None:
        """The machine has only what stays. The new group is made beside what comes next here."""
        group, run, split, births = division.group, division.run, division.split, self._splits.births
        group.restoring = False
        if division.store_error is not None:
            self._store_lost(division.store_error)
            return
        failure = None if division.error is None else failure_in(group.id, "split", division.error)
        lacks_part = False
        if failure is None and division.had_it and division.right is not None:
            try:
                lacks_part = not self._host.guard.require(
                    group.id, "applied_index", applied_of, division.right
                )
            except StateMachineFailed as error:
                failure = error
        if division.right is not None:
            if failure is not None:
                births.stillborn(split.group, failure)
            elif lacks_part:
                # Its state came as a snapshot from behind the split, which the log had not recorded yet.
                births.stillborn(split.group, GroupFailed("its part of the state is not here"))
                births.make_blank(group, group.membership.halves[-1])
            else:
                births.born(split.group)
        if self._host.events.on and failure is None:
            self._host.events.emit(GroupSplit(group.id, split.group, run.last))
        work = Work(group, [run], [], run.last, len(run.blob), error=failure)
        self._finish(work)
        if group.failed is None:
            self._committed.add(group, [])

    # --- groups that take in others ----------------------------------------------------------------

    def _merge(self) -> None:
        """Have those machines take over whose right groups have come to where they were frozen."""
        mergers, self._mergers = self._mergers, []
        for merger in mergers:
            self._access.when_idle(partial(self._begin_merger, merger))

    def _begin_merger(self, merger: Merger) -> None:
        """In one step the right group ends here, and the left one has its new version."""
        group, run, merges = merger.group, merger.run, self._splits.merges
        if group.failed is not None:
            return
        try:
            merger.right = merges.right_of(group, run, merger.unite)
        except MultiraftError as error:
            self._host.stop_group(group, error)
            return
        if merger.right is not None and not merges.has_reached(merger.right, merger.unite):
            self._mergers.append(merger)  # the next pass looks again
            return
        reason = self._conf_changes.apply(group, run)
        if _is_stopped(group):
            return
        if reason is not None:
            group.restoring = False
            self._finish(Work(group, [run], [], run.last, len(run.blob), refused={run.last: reason}))
            if group.failed is None:
                self._committed.add(group, [])
            return
        if merger.right is not None:
            merges.end(group, merger.right, group.membership.unions[-1], reached=True)
        self._carry_out(merger, self._merged)

    def _merged(self, merger: Merger) -> None:
        """The machine has what both had."""
        group, run = merger.group, merger.run
        group.restoring = False
        if merger.store_error is not None:
            self._store_lost(merger.store_error)
            return
        if self._host.events.on and merger.error is None:
            self._host.events.emit(GroupUnited(group.id, merger.unite.group, run.last))
        self._finish(Work(group, [run], [], run.last, len(run.blob), error=merger.error, method="merge"))
        if group.failed is None:
            self._committed.add(group, [])

    @staticmethod
    def _drained(group: Group) -> None:
        if group.on_drained is not None and not group.apply_queue:
            drained, group.on_drained = group.on_drained, None
            drained()


def _run_alone(work: Work) -> None:
    work.run()
    work.take_state()


def _is_stopped(group: Group) -> bool:
    return group.failed is not None


def _point(group: Group, index: Index) -> Snapshot:
    return Snapshot(index, group.raft.log.term(index), group.raft.conf_state(), group.membership.encode())


def _is_plain(group: Group) -> bool:
    """Whether all there is to do is to feed one piece of whole runs of proposals: by far the most common."""
    queue = group.apply_queue
    if not queue or group.asked_snapshot or group.failed is not None or group.restoring:
        return False
    for run in queue:
        # With a payload and no origin it is the marker of a consistency check.
        if run.kind or run.first <= group.machine_at or (not run.origin and run.size):
            return False
        if run.origin and _first_costly(group, run):
            return False
    is_small = run.last - group.machine_at <= group.piece_entries and group.result_bytes <= LARGE_RESULT_BYTES
    return is_small and group.membership.frozen is None


def _first_costly(group: Group, run: Run) -> Index:
    """The first new entry with the `costly_prefix` of the machine's hook; 0: none.

    Pieces are sized by the entries before them. After cheap ones, thousands of these would fit one.
    """
    hook = group.machine._leader_hook
    if hook is None:
        return 0
    prefix = hook.costly_prefix
    if run.first == run.last:  # the blob ends with its payload
        return run.last if run.blob.startswith(prefix, len(run.blob) - run.size) else 0
    for index, data in enumerate(run.decoded(), run.first):
        if index > group.machine_at and data.startswith(prefix):
            return index
    return 0


def _feed(group: Group, runs: list[Run]) -> Sequence[object]:
    """Apply these; one result for each entry, none for a run that raft made for itself."""
    results: Sequence[object] = ()
    entries: list[Entry] = []
    for run in runs:
        if run.origin:
            add_entries(entries, run)
    if entries:
        count = len(entries)  # the machine may use them up
        results = group.machine.apply(entries)
        if type(results) is not list or len(results) != count:
            results = results_of(results, count)
        measure_results(group, results, count)
    group.machine_at = run.last
    return results


def _as_storage_failure(error: BaseException) -> StorageFailed:
    failure = StorageFailed(f"the state machines' store failed: {shown(error)}")
    failure.__cause__ = error
    return failure
