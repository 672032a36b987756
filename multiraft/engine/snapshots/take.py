"""Snapshots of a host's groups: when they are taken, written, compacted behind, sent, installed.

The order that safety hangs on: the machine's `sync`, then the file (temporary name, fsync,
rename, fsync of the folder), then the compaction record in the log, and only when that is
durable may older files and log entries go. At every moment the log's snapshot point thus has
a durable file at or above it whose entries, up to the newest, are still in the log.

The log's budget (budget.py) needs many snapshots. A small state goes into the compaction record itself, and
the others are written in batches (batches.py). Each replaces the budget's previous one.

Durable machines are their own file: `sync`, then the compaction record. A file is written only for members
that need one or may soon (`Splits.wants_reserve`), and for programs that ask.

An *early* snapshot only shortens the replay of a slow machine after a restart. It is a file without a
compaction record, as a crash between the two leaves it. So the log is cut no sooner than without it.
Nobody needs it, so it stops no group if it cannot be taken or restored. Nor does one that only the log's
budget wants (budget.py), if it cannot be taken.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from heapq import nlargest
from itertools import chain

import attrs

from multiraft.config import HostConfig
from multiraft.engine.groups.contract import applied_of, inner, misgiving, restore
from multiraft.engine.groups.group import Group
from multiraft.engine.groups.guard import WRITING, failure_in
from multiraft.engine.groups.host_state import HostState
from multiraft.engine.groups.machine_pool import Call, Done
from multiraft.engine.groups.proposals import Waiter
from multiraft.engine.groups.tally import SLOW_ENTRY_S
from multiraft.engine.membership.splits import Splits
from multiraft.engine.queues.apply_job import Work
from multiraft.engine.queues.background import THREADS_MAX, has_room
from multiraft.engine.queues.committed import Committed
from multiraft.engine.queues.log_batch import LogBatch
from multiraft.engine.queues.machine_access import MachineAccess
from multiraft.engine.raft.progress import ProgressState
from multiraft.engine.raft.trace import RaftRole
from multiraft.engine.snapshots.batches import FileBatches
from multiraft.engine.snapshots.budget import Costs
from multiraft.engine.snapshots.standing import lacks_nothing
from multiraft.errors import (
    NO_ROOM,
    MultiraftError,
    StateMachineFailed,
    StorageFailed,
    StorageFull,
)
from multiraft.events import SnapshotTaken
from multiraft.interfaces import CapturedState, LoggedState, SnapshotFile, SnapshotStore, StateMachine
from multiraft.messages import Snapshot
from multiraft.types import Index, Role

WRITES_MAX = 2
"""Snapshots of a host captured at a time; a captured state may hold memory until it is written."""
SLOW_WRITES_MAX = THREADS_MAX - 1
"""The same while all of them are slow (`has_room`). One thread is left for consistency checks."""

BATCHED_BYTES_MAX = 1 << 20
"""A larger state of the budget's is written by a job of its own, which gives way to the host's thread."""

ENTRY_OVERHEAD_BYTES = 32
"""Added to each entry when the log is compared with a snapshot, so that tiny entries do not pile up."""

REPLAY_S = 3.0
"""A host takes early snapshots while its slow machines would need longer than this to replay their logs."""
EARLY_MAX = 16
"""Early snapshots per election timeout."""
EARLY_SAVES_S = 0.1
EARLY_BYTES_PER_S = 4 << 20
"""An early snapshot must save `EARLY_SAVES_S`, and a second for so many bytes: many times what it costs."""

_DEFAULTS = attrs.fields(HostConfig)

TAIL_BYTES = 16 << 20
HELD_INTERVALS = 20
"""A leader keeps the entries behind a snapshot that it has sent, until the member has caught up.
Otherwise that would need the next one as soon as it has this, and might never catch up. Nor would a
snapshot tell a member what became of its own proposals. At most so many times what may be applied between two
snapshots."""


class _NoRoom(StorageFull):
    """A snapshot's file did not fit on the disk."""

    def __init__(self, group: Group, error: OSError) -> None:
        super().__init__(f"not enough disk space for a snapshot of group {group.id}: {error}")


class _Unwanted(Exception):
    """The group has stopped, so its snapshot is not written."""


class Snapshots:
    """Takes snapshots of groups when it is time, a few at once, and has the log compacted."""

    def __init__(
        self,
        host: HostState,
        store: SnapshotStore,
        committed: Committed,
        access: MachineAccess,
        log: LogBatch,
        splits: Splits,
    ) -> None:
        self._host = host
        self._splits = splits
        self.store = store
        self._background = access.background
        self._committed = committed
        self._access = access
        self._events = host.events
        self._log = log
        self._queue: dict[Group, None] = {}
        self._writing: dict[Group, float] = {}
        """Groups that are captured or written, and since when, in seconds of ticks."""
        self._look_again: dict[Group, Index] = {}
        """Those of them that may have applied another interval meanwhile, and their last snapshot's index."""
        self._told: dict[Group, list[Waiter]] = {}
        """Waiters for the file that is being written."""
        self._files_wanted: set[Group] = set()
        """Groups with durable machines for which somebody wants a file all the same."""
        self._pinned: dict[Group, list[str]] = {}
        """Paths of received files that are not installed yet."""
        self._transferred: dict[Group, set[str]] = {}
        """Paths of files that go once outdated: early ones, and a durable machine's transfers."""
        self._early: set[Group] = set()
        """Groups whose snapshot is queued or being written, and wanted only as an early one."""
        self.for_budget: dict[Group, Index] = {}
        """The same for the log's budget, and the index up to which their entries are to go."""
        self.moved_at = 0
        """The tick at which one of those last ended, or the first was queued."""
        self.costs = Costs()
        self.logged_bytes_max = 0
        """The largest of their states that goes into the log."""
        self._batches = FileBatches(host, store, access.background)
        self._cutting: Counter[Group] = Counter()
        """Compaction records that are not durable yet."""
        self._unable: set[Group] = set()
        """Groups in which one of either kind has failed."""
        self._regular_bytes: dict[Group, int] = {}
        """For groups whose newest file is early: the size of the last regular one."""
        self._reserves: dict[Group, tuple[Work, int]] = {}
        """States from before splits, and the ticks at which they were captured."""
        self.taken = 0

    @property
    def busy(self) -> bool:
        return bool(self._writing or self._queue or self._reserves)

    def interval_ended(self, group: Group) -> None:
        """Take an automatic snapshot, unless it would write more than the log it replaces (thesis §5.1.2).

        Intervals that the application changed are followed exactly. A durable machine writes no file.
        """
        if group in self._writing:
            self._look_again[group] = group.snapshot_index
            return
        file = group.snapshot_file
        entries, written = group.applied - group.snapshot_index, group.bytes_since_snapshot
        if (
            file is None
            or group.machine.snapshot_on_demand
            or written + entries * ENTRY_OVERHEAD_BYTES >= self._regular_bytes.get(group, file.file_bytes)
            or entries >= group.snapshot_interval_entries != _DEFAULTS.snapshot_interval_entries.default
            or written >= group.snapshot_interval_bytes != _DEFAULTS.snapshot_interval_bytes.default
        ):
            self.due(group)

    def due(self, group: Group) -> None:
        """The group applied as much since its last snapshot as may be between two, or its state is needed."""
        if group.applied > group.snapshot_index:
            self._enqueue(group)

    def shorten_replay(self) -> None:
        """Take early snapshots of the groups that would take longest to replay, if all together take long."""
        host, seconds = self._host, self._host.tally.slow_apply_s
        if len(self._early) >= EARLY_MAX or host.disk_full or sum(seconds.values()) < REPLAY_S:
            return
        for id_ in nlargest(EARLY_MAX, seconds, key=seconds.__getitem__):
            group = host.groups.get(id_)
            if group is None or not self._may_be_early(group):
                del seconds[id_]
            elif not self.is_taking(group) and _saves_time(group, seconds[id_]):
                self._early.add(group)
                self._queue[group] = None
        self.start()

    def _may_be_early(self, group: Group) -> bool:
        """Whether a restart replays the log, and the machine has snapshots at the default intervals."""
        return (
            group.failed is None
            and self._access.starts_blank(group.machine)
            and self.is_able(group)
            and not has_own_interval(group)
            and group.host.config.max_snapshot_files > 0  # or it would replace a requested file
        )

    def is_able(self, group: Group) -> bool:
        """Whether its machine can take and restore snapshots, as far as is known."""
        machine = group.machine
        restores = getattr(inner(machine).restore, "__func__", None) is not StateMachine.restore
        return (
            group not in self._unable
            and misgiving(machine) is None
            and (restores or machine.snapshot_on_demand)
        )

    def is_held(self, group: Group) -> bool:
        """Whether a split or a merge keeps it from being captured now."""
        return self._splits.holds(group)

    def is_busy(self, group: Group) -> bool:
        """Whether the budget must leave it alone for now.

        It goes by the durable log. Behind a compaction that is under way, its record could go back to the
        older snapshot, or be passed over with its state for dropping less (`StoredGroup.set_point`).
        """
        return self.is_taking(group) or group in self._cutting

    def shrink(self, group: Group, index: Index) -> None:
        """For the log's budget: take a snapshot, then drop the entries up to `index`."""
        if not self.for_budget:
            self.moved_at = self._host.ticks
        self.for_budget[group] = index
        self._capture(group)

    def trim(self, group: Group, index: Index) -> bool:
        """Drop the entries up to `index` that the last snapshot covers. Returns whether there are any."""
        durable = group.machine.snapshot_on_demand
        if durable and id(group.machine) in self._host.pool.queues:
            return False  # `applied_index` might wait for the machine's current call
        if group.raft.first_index > group.snapshot_index:
            return False
        point = group.log.snapshot_point
        stands = self._applied_index(group) if durable else point.index
        if stands is None or min(point.index, stands) < group.raft.first_index:
            return False
        self._cut(group, point, stands, index, partial(self._shrunk, group))
        return True

    def _applied_index(self, group: Group) -> Index | None:
        """None: reading it has stopped the group."""
        try:
            return self._host.guard.require(group.id, "applied_index", applied_of, group.machine)
        except StateMachineFailed as error:
            self._host.stop_group(group, error)
            return None

    def want(self, group: Group, waiter: Waiter | None) -> None:
        """Have a snapshot taken soon; `waiter` gets its SnapshotFile."""
        if waiter is not None:
            group.capture_waiters.append(waiter)
        elif group in self._told:
            return  # Raft asks again and again while its file is written, and afterwards if that will not do
        if group.machine.snapshot_on_demand:
            self._files_wanted.add(group)
        self._enqueue(group)

    def _enqueue(self, group: Group) -> None:
        self._early.discard(group)
        self.for_budget.pop(group, None)
        if self.is_taking(group):
            return  # waiters that came too late for the capture under way get the next one
        self._queue[group] = None
        self.start()

    def is_taking(self, group: Group) -> bool:
        return group in self._writing or group in self._queue

    def may_fail(self, work: Work) -> bool:
        """Whether the group goes on after the error in `work`, because nobody needs that capture."""
        if work.group in self.for_budget and work.method == "sync":
            return self._access.starts_blank(work.group.machine)  # a failed sync may have lost writes
        return work.method in ("sync", "snapshot") and self._is_optional(work.group)

    def _is_optional(self, group: Group) -> bool:
        return group in self._early or group in self.for_budget

    def captured(self, work: Work) -> None:
        """The applier captured a state: write it, in a worker."""
        group, capture = work.group, work.capture
        assert capture is not None
        if work.error is not None:
            self._written(group, None, failure_in(group.id, work.method, work.error))
            return
        if work.is_reserve:
            self._reserves[group] = work, self._host.ticks
            return
        if group.machine.snapshot_on_demand and group not in self._files_wanted:
            # Now: what is applied meanwhile need not become durable.
            if (stands := self._applied_index(group)) is not None:
                synced = partial(self._synced, group, capture, stands, group.bytes_since_snapshot)
                self._sync(group, synced, work.capture_s)
            return
        self._files_wanted.discard(group)
        self._host.tally.slow_apply_s.pop(group.id, None)
        file = group.snapshot_file
        if file is not None and group.capture_waiters and _budget_deletes(group, file):
            file = None  # a program's file must outlive the budget's next snapshot
        if file is not None and file.snapshot.index >= capture.index:
            self._take_waiters(group)
            self._written(group, file, None)
            return
        self._take_waiters(group)
        if group not in self._early:
            _count_anew(group)
        if group in self.for_budget:
            self._write_for_budget(work)
        else:
            self._write(work)

    def _write_for_budget(self, work: Work) -> None:
        group, capture, chunks = work.group, work.capture, work.chunks
        assert capture is not None
        assert chunks is not None
        state = CapturedState(group.id, group.generation, capture, chunks)
        if group.failed is not None:
            self._written(group, None, _Unwanted())
        elif isinstance(chunks, list) and _size(chunks) <= BATCHED_BYTES_MAX:
            self.costs.note(_size(chunks), work.capture_s)
            self._have_state(group, state, None)
        else:
            read = partial(self._host.guard.watch, group.id, WRITING, self._read_or_write, group, state)
            job, done = self._costed(group, read, partial(self._have_state, group), work.capture_s)
            self._access.read_state(group, job, done, lazy=not isinstance(chunks, list))

    def _read_or_write(self, group: Group, state: CapturedState) -> CapturedState | SnapshotFile:
        """In a worker. Returns a small state with its chunks in memory, and writes a large one."""
        chunks, head, size = iter(self._host.pacer.paced(_while_here(group, state.chunks))), [], 0
        for chunk in chunks:
            head.append(bytes(chunk))
            if (size := size + len(head[-1])) > BATCHED_BYTES_MAX:
                (result,) = self.store.write_for_budget([attrs.evolve(state, chunks=chain(head, chunks))])
                if isinstance(result, OSError):
                    raise result
                return result
        return attrs.evolve(state, chunks=head)

    def _have_state(
        self, group: Group, state: CapturedState | SnapshotFile | None, error: BaseException | None
    ) -> None:
        if not isinstance(state, CapturedState):
            if isinstance(error, OSError) and error.errno in NO_ROOM:
                error = _NoRoom(group, error)
            self._written(group, state, error)
        elif group.failed is not None:
            self._written(group, None, _Unwanted())
        elif group in self.for_budget and _size(state.chunks) <= self.logged_bytes_max:
            self._log_state(group, state)
        else:
            self._batches.write(group.machine, state, partial(self._have_state, group))

    def _log_state(self, group: Group, state: CapturedState) -> None:
        """As `_written`, for a state that goes into the compaction record."""
        point = state.snapshot
        self._told.pop(group, None)
        # Otherwise raft has taken a newer one from the leader meanwhile.
        if point.index >= group.raft.first_index - 1:
            self.taken += 1
            self._stand_on(group, point.index, _size(state.chunks))
            logged = LoggedState(state.generation, [*state.chunks])
            then = partial(self._shrunk, group, group.snapshot_file)
            self._cut(group, point, point.index, self.for_budget[group], then, logged)
        self._done(group)

    def _costed(self, group: Group, job: Call, done: Done, capture_s: float) -> tuple[Call, Done]:
        """The same job and callback. For the budget, they note the time in the worker, without its queue."""
        if group not in self.for_budget:
            return job, done
        clock, took_s = self._host.clock, 0.0

        def timed() -> object:
            nonlocal took_s
            began = clock.now()
            result = job()
            took_s = clock.now() - began
            return result

        def noted(result: object, error: BaseException | None) -> None:
            size = result.file_bytes if isinstance(result, SnapshotFile) else 0
            self.costs.note(
                _size(result.chunks) if isinstance(result, CapturedState) else size, capture_s + took_s
            )
            done(result, error)

        return timed, noted

    def _sync(self, group: Group, done: Done, capture_s: float = 0.0) -> None:
        """Call `sync`, unless `Work.take_state` has."""
        machine = group.machine
        job, done = self._costed(group, partial(self._access.sync, group.id, machine), done, capture_s)
        if self._is_unsynced(group):
            run = self._access.run_apart if machine.blocking else self._access.run_beside
            run(group.id, machine, job, done)
        else:
            self._host.call_soon(partial(done, None, None))

    def _is_unsynced(self, group: Group) -> bool:
        return group.machine.snapshot_on_demand and not self._host.pool.takes(group.machine)

    def _use_reserves(self) -> None:
        """Drop one once its new group has committed. Write it if that cannot happen, or takes long."""
        oldest = self._host.ticks - self._host.config.election_ticks
        for group, (work, since) in [*self._reserves.items()]:
            if group.applied <= work.last:
                continue
            file = group.snapshot_file
            is_outdated = group.snapshot_index > work.last or (file and file.snapshot.index >= work.last)
            is_due = since <= oldest or _lacks_quorum(group)
            if is_outdated or not self._splits.holds(group):
                del self._reserves[group]
            elif is_due and group not in self._writing and self._has_room():
                del self._reserves[group]
                self._writing[group] = self._now()
                self._write(work)

    def _write(self, work: Work) -> None:
        if self._is_unsynced(work.group):
            self._sync(work.group, partial(self._write_file, work))
        else:
            self._write_file(work, None, None)

    def _write_file(self, work: Work, _: None, error: BaseException | None) -> None:
        """The machine is synced."""
        group, capture, chunks = work.group, work.capture, work.chunks
        assert capture is not None
        assert chunks is not None
        if error is not None:
            self._written(group, None, error)
            return
        # Its `discard` may be queued already, and the chunks would be read after that.
        if group.failed is not None:
            self._written(group, None, _Unwanted())
            return

        def write() -> SnapshotFile:
            paced = self._host.pacer.paced(_while_here(group, chunks))
            try:
                return self.store.write(group.id, group.generation, capture, paced)
            except OSError as error:
                if error.errno in NO_ROOM:
                    raise _NoRoom(group, error) from error
                raise

        job = partial(self._host.guard.watch, group.id, WRITING, write)
        self._access.read_state(group, job, partial(self._written, group), lazy=not isinstance(chunks, list))

    def start(self) -> None:
        """Capture as many as may be under way. Called now and then: groups that stopped make room."""
        self._writing = {group: since for group, since in self._writing.items() if group.failed is None}
        self._files_wanted = {group for group in self._files_wanted if group.failed is None}
        self._make_way()
        self._use_reserves()
        while self._queue and self._has_room():
            group = next((each for each in self._queue if not self._splits.holds(each)), None)
            if group is None:
                break  # the next tick looks again
            del self._queue[group]
            if group.failed is None:
                self._capture(group)

    def _capture(self, group: Group) -> None:
        self._writing[group] = self._now()
        self._committed.want_capture(group)
        self._host.mark_dirty(group)

    def _now(self) -> float:
        return self._host.ticks * self._host.config.tick_interval_s

    def _has_room(self) -> bool:
        """A group that waits for its capture behind a slow call in the pool does not count. Nor do the
        budget's snapshots, which have a bound of their own."""
        busy = self._host.pool.queues
        began = [
            since
            for group, since in self._writing.items()
            if group not in self.for_budget
            and (group in self._told or not ("slow" in group.warnings and id(group.machine) in busy))
        ]
        return has_room(began, self._now(), WRITES_MAX, SLOW_WRITES_MAX)

    def _make_way(self) -> None:
        """Groups that were to be captured have divided before that: they go back into the queue."""
        late = [group for group in self._writing if group.asked_snapshot and self._splits.holds(group)]
        for group in sorted(late, key=lambda each: each.id):
            group.asked_snapshot = False
            self._writing.pop(group, None)
            self._queue[group] = None
        for group in self._writing:
            # A split may have held the capture up, and ended before this saw it.
            if group.asked_snapshot and not group.applying:
                self._committed.want_capture(group)
                self._host.need_pass()

    def _shrunk(self, group: Group, replaced: SnapshotFile | None = None) -> None:
        """The budget's compaction record is durable. Only now may the file go that the group stood on."""
        if group.failed is not None:
            return
        if replaced is not None and group.snapshot_file is replaced:
            group.snapshot_file = None  # the log has the state
        if replaced is not None and replaced.received:
            self._transferred.setdefault(group, set()).add(replaced.path)
        if self._host.disk_full or group.machine.snapshot_on_demand or group in self._transferred:
            self._compacted(group)
        else:
            self._drop_outdated(group, replaced)

    def _drop_outdated(self, group: Group, file: SnapshotFile | None) -> None:
        if file is not None and file.for_budget:
            self._background.at_files(group.machine, partial(self.store.drop_outdated, file), self._pruned)

    def _compacted(self, group: Group) -> None:
        """The compaction record, or an early file, is durable: older files may go."""
        if group.failed is not None:
            return
        keep = 0 if self._host.disk_full else self._host.config.max_snapshot_files
        file, point = group.snapshot_file, group.log.snapshot_point.index
        below = point if self._host.disk_full else 0
        if group.machine.snapshot_on_demand:
            below = group.raft.first_index - 1
            if file is not None and file.snapshot.index < below:
                group.snapshot_file = None  # no log goes on from there

        spent = self._spent(group)

        def prune() -> None:
            # The newest files need not be the ones that count: what was received may not be in the
            # log yet, or never get there.
            file = group.snapshot_file
            needed = [*self._pinned.get(group, ()), *([] if file is None else [file.path])]
            # Nor need the newest one be known here: the worker may just have written it.
            self.store.prune(group.id, keep, needed, below, spent, point)

        self._background.at_files(group.machine, prune, self._pruned)

    def _spent(self, group: Group) -> set[str]:
        """Take the transferred files that a newer one has replaced, or that the log has left behind."""
        paths, file = self._transferred.pop(group, set()), group.snapshot_file
        if needed := paths & {*self._pinned.get(group, ()), *([] if file is None else [file.path])}:
            self._transferred[group] = needed
        return paths - needed

    def pin(self, group: Group, file: SnapshotFile) -> None:
        """Keep a received file until it is installed, or not wanted."""
        self._pinned.setdefault(group, []).append(file.path)

    def unpin(self, group: Group, file: SnapshotFile) -> None:
        pinned = self._pinned.get(group)
        if pinned is None:
            return  # the group stopped
        pinned.remove(file.path)
        if not pinned:
            del self._pinned[group]

    def forget(self, group: Group) -> None:
        """The group stopped: nothing is captured or installed in it any more."""
        self._pinned.pop(group, None)
        self._transferred.pop(group, None)
        self._early.discard(group)
        self.for_budget.pop(group, None)
        self._unable.discard(group)
        self._regular_bytes.pop(group, None)
        self._reserves.pop(group, None)
        self._look_again.pop(group, None)
        self._queue.pop(group, None)
        self._batches.forget(group.machine)
        if not self._told.get(group):
            self._told.pop(group, None)

    def install(self, group: Group, file: SnapshotFile, done: Callable[[], None]) -> None:
        """Replace the group's state by a received snapshot that the log has recorded."""
        if group.apply_queue or group.applying:
            # What was committed before goes first, so that no apply and no restore overlap.
            group.on_drained = partial(self.install, group, file, done)
            return
        group.restoring = group.catching_up = True

        restored = partial(self._restored, group, file, done)
        self._access.run_apart(group.id, group.machine, partial(self._restore, group, file), restored)

    def _restore(self, group: Group, file: SnapshotFile) -> None:
        """In a worker."""
        chunks: Iterable[bytes] = self.store.read(file)
        if not self._access.holds_others(group.id, group.machine):
            chunks = self._host.pacer.paced(chunks)
        self._host.guard.watch(group.id, "restore", restore, group.machine, chunks)

    def _restored(
        self,
        group: Group,
        file: SnapshotFile,
        done: Callable[[], None],
        _: None,
        error: BaseException | None,
    ) -> None:
        group.restoring = False
        self.unpin(group, file)
        if group.failed is not None:
            return
        if error is not None:
            self._host.stop_group(group, failure_in(group.id, "restore", error))
            return
        self._drop_outdated(group, group.snapshot_file)
        group.snapshot_file = file
        if group.machine.snapshot_on_demand:
            self._transferred.setdefault(group, set()).add(file.path)
        group.machine_at = group.applied = file.snapshot.index
        group.snapshot_index = file.snapshot.index
        self._regular_bytes.pop(group, None)
        self._host.tally.slow_apply_s.pop(group.id, None)
        _count_anew(group)
        if group.asked_snapshot:
            self._committed.want_capture(group)
        done()

    def _take_waiters(self, group: Group) -> None:
        waiters, group.capture_waiters = group.capture_waiters, []
        self._told.setdefault(group, []).extend(waiters)
        self._host.pending_calls.update(dict.fromkeys(waiters, True))

    def _written(
        self,
        group: Group,
        file: SnapshotFile | None,
        error: BaseException | None,
    ) -> None:
        waiters = self._told.pop(group, [])
        if error is not None:
            failure = self._failed(group, error)
            for waiter in waiters:
                self._host.pending_calls.fail(waiter, failure)
        else:
            assert file is not None
            if waiters:
                self._transferred.get(group, set()).discard(file.path)
            elif (
                group.failed is None and group.machine.snapshot_on_demand and file is not group.snapshot_file
            ):
                self._transferred.setdefault(group, set()).add(file.path)
            self._installed(group, file)
            for waiter in waiters:
                self._host.pending_calls.resolve(waiter, file)
        self._done(group)

    def _synced(
        self, group: Group, point: Snapshot, stands: Index, size: int, _: None, error: BaseException | None
    ) -> None:
        """A durable machine needs no entry up to `point` any more. On disk it says that it is at `stands`."""
        if error is not None:
            self.for_budget.pop(group, None)  # it may have lost writes, whoever asked for it
            self._failed(group, error)
        elif group.failed is None and group.snapshot_index < point.index >= group.raft.first_index - 1:
            _count_anew(group, keep=max(0, group.bytes_since_snapshot - size))  # applied during the sync
            group.snapshot_index = point.index
            # Of raft's own entries the machine knows nothing. Those at the end stay, as they say at the
            # next start that it lacks no other: `standing_of`. One that passes over proposals may lack
            # some; behind the next one that it takes, the log can be cut.
            if lacks_nothing(group.log, stands, point.index):
                self._cut(
                    group, point, stands, self.for_budget.get(group, 0), partial(self._compacted, group)
                )
        self._done(group)

    def _done(self, group: Group) -> None:
        self._early.discard(group)
        if self.for_budget.pop(group, None) is not None:
            self.moved_at = self._host.ticks
        self._writing.pop(group, None)
        if group.failed is None and (group.capture_waiters or group in self._files_wanted):
            self._queue[group] = None
        # Only after progress: a snapshot that failed or was not needed would repeat without end.
        if self._look_again.pop(group, group.snapshot_index) < group.snapshot_index and (
            group.applied >= group.snapshot_index + group.snapshot_interval_entries
            or group.bytes_since_snapshot >= group.snapshot_interval_bytes
        ):
            self.interval_ended(group)  # it may be idle from now on
        if self._queue or self._reserves:
            self.start()

    def _failed(self, group: Group, error: BaseException) -> MultiraftError:
        failure: MultiraftError
        if isinstance(error, _Unwanted):
            assert group.failed is not None
            failure = group.failed
        elif isinstance(error, _NoRoom):
            # Nothing is lost, and nothing of it is left: the log goes on from the snapshot before.
            failure = StorageFull(str(error))
        elif self._is_optional(group):
            failure = failure_in(group.id, "snapshot", error)
            effect = "its log is kept for now"
            if not isinstance(error, OSError):  # that is the disk's, and may pass
                self._unable.add(group)
                effect = "it gets no more early snapshots"
            self._host.guard.failed(group.id, "snapshot", failure, effect)
        elif isinstance(error, OSError):
            # The shared disk's trouble stops the host.
            kind = StorageFull if error.errno in NO_ROOM else StorageFailed
            failure = kind(f"writing a snapshot of group {group.id} failed: {error}")
            self._host.fail(failure)
        elif isinstance(error, StorageFailed):
            self._host.fail(failure := error)  # of the machines' own store, which they share
        else:
            failure = failure_in(group.id, "snapshot", error)
            if group.failed is None:
                self._host.stop_group(group, failure)
        return failure

    def _installed(self, group: Group, file: SnapshotFile) -> None:
        known = group.snapshot_file
        if group.failed is not None:
            return
        if known is file:  # an early one has no compaction record yet
            if group in self._early or group.snapshot_index >= file.snapshot.index:
                return
            _count_anew(group)
        elif known is not None and known.snapshot.index >= file.snapshot.index:
            if _budget_deletes(group, known):
                self._compacted(group)  # a program's file beside it counts as a generation
            return
        if file.snapshot.index < group.raft.first_index - 1:
            return  # raft took a newer one from the leader meanwhile, which is being installed
        self.taken += known is not file
        group.snapshot_file = file
        if group in self._early:
            self._regular_bytes.setdefault(group, 0 if known is None else known.file_bytes)
            self._transferred.setdefault(group, set()).add(file.path)
            self._compacted(group)
            return
        self._stand_on(group, file.snapshot.index, file.file_bytes)
        then = partial(self._compacted, group)
        if group in self.for_budget:
            then = partial(self._shrunk, group, None if known is file else known)
        self._cut(group, file.snapshot, file.snapshot.index, self.for_budget.get(group, 0), then)

    def _stand_on(self, group: Group, index: Index, size: int) -> None:
        if self._events.on:
            self._events.emit(SnapshotTaken(group.id, index, size))
        self._regular_bytes.pop(group, None)
        group.snapshot_index = index

    def _cut(
        self,
        group: Group,
        point: Snapshot,
        stands: Index,
        old: Index,
        then: Callable[[], None],
        state: LoggedState | None = None,
    ) -> None:
        """Drop entries that nobody here needs, and call `then` when that is durable.

        The machine has all up to `stands`. `point` is durable, or comes with its `state`. The budget drops
        the entries up to `old`, unless they belong to a tail that the program has set.
        """
        # A tail stays for followers that are a little behind: entries are cheaper than a snapshot.
        kept = 0 if self._host.disk_full else group.limit("snapshot_keep_entries")
        index = _tail_start(group, point.index, kept)
        old = min(old, point.index if own_tail(group) is None else index)
        index = max(old, min([index, *held(group, point.index)]))
        index = max(min(index, stands), group.raft.first_index - 1)
        self._cutting[group] += 1
        self._log.compact(group, point, index, partial(self._is_cut, group, then), state)

    def _is_cut(self, group: Group, then: Callable[[], None]) -> None:
        self._cutting[group] -= 1
        if not self._cutting[group]:
            del self._cutting[group]
        then()

    def _pruned(self, _: None, error: BaseException | None) -> None:
        if error is not None:
            self._host.fail(StorageFailed(f"deleting old snapshots failed: {error}"))


def _budget_deletes(group: Group, file: SnapshotFile) -> bool:
    """Whether the file goes when the budget has taken a newer snapshot."""
    return file.for_budget or (file.received and not group.machine.snapshot_on_demand)


def _size(chunks: Iterable[bytes] | None) -> int:
    """0 for chunks that are made only as they are read."""
    return sum(map(len, chunks)) if isinstance(chunks, list) else 0


def _while_here(group: Group, chunks: Iterable[bytes]) -> Iterator[bytes]:
    """A group that is removed does not wait for the rest of its snapshot."""
    for chunk in chunks:
        if group.host.groups.get(group.id) is not group:
            raise _Unwanted
        yield chunk


def _saves_time(group: Group, replay_s: float) -> bool:
    """Whether an early snapshot is worth its cost. It must not replace a file that a member is getting."""
    file = group.snapshot_file
    index, size = (group.snapshot_index, 0) if file is None else (file.snapshot.index, file.file_bytes)
    return (
        0 < (group.applied - index) * SLOW_ENTRY_S < replay_s
        and replay_s >= EARLY_SAVES_S + size / EARLY_BYTES_PER_S
        and all(each.state is not ProgressState.SNAPSHOT for each in group.raft.progress.values())
    )


def _lacks_quorum(group: Group) -> bool:
    voters = [id_ for id_, each in group.membership.members.items() if each.role is Role.VOTER]
    peers = (group.routes.get(id_) for id_ in voters if id_ != group.member_id)
    return 2 * sum(peer is None or not peer.connected for peer in peers) >= len(voters)


def _tail_start(group: Group, point: Index, kept: int) -> Index:
    """The default tail is also limited in bytes, unless a member is known to lack more."""
    start, log = point - kept, group.log
    if kept != _DEFAULTS.snapshot_keep_entries.default:
        return start
    limit = log.bytes_after(point) + TAIL_BYTES
    if log.bytes_after(max(start, 0)) <= limit:
        return start
    fits = bisect_left(range(point), True, max(start, 0), key=lambda index: log.bytes_after(index) <= limit)
    leads = group.leader is not None and group.leader.id == group.member_id
    matched = [each.match for each in group.raft.progress.values()] if leads else []
    return max(start, min([fits, *matched]))


def own_tail(group: Group) -> int | None:
    """`snapshot_keep_entries`, if the program has set it."""
    kept = group.limit("snapshot_keep_entries")
    is_set = kept != _DEFAULTS.snapshot_keep_entries.default
    return kept if is_set or group.limits.get("snapshot_keep_entries") is not None else None


def has_own_interval(group: Group) -> bool:
    return (
        group.snapshot_interval_entries != _DEFAULTS.snapshot_interval_entries.default
        or group.snapshot_interval_bytes != _DEFAULTS.snapshot_interval_bytes.default
        or group.limits.get("snapshot_interval_entries") is not None
        or group.limits.get("snapshot_interval_bytes") is not None
    )


def held(group: Group, point: Index, *, for_budget: bool = False) -> Iterator[Index]:
    """Entries above these are needed though there is a snapshot at `point`, as far as is known here.

    A member that lacks more than the group's tail can be sent one snapshot, but should need no second. The
    budget shortens the tail, so it waits for every member that answers.
    """
    if group.raft.role is not RaftRole.LEADER:
        return
    base = group.raft.first_index - 1
    for member, progress in group.raft.tracker.others:
        if progress.state is ProgressState.SNAPSHOT:
            if point - progress.pending_snapshot <= HELD_INTERVALS * group.snapshot_interval_entries:
                yield progress.pending_snapshot
            continue
        route = group.routes.get(member)
        if route is None or not route.connected or group.host.disk_full:
            continue
        # One that has not answered of late may go on in a moment, or have stopped.
        intervals = HELD_INTERVALS if progress.recent_active or progress.attachment is not None else 1
        needed = progress.match
        if needed >= group.proposals.last_of(member):
            if needed < base and progress.state is ProgressState.PROBE:
                needed = progress.next - 1  # as behind a snapshot that it is restoring
            if not (route.is_heard and base <= needed < point and (for_budget or progress.needed_snapshot)):
                continue
            if group.log.bytes_after(needed) > intervals * group.snapshot_interval_bytes:
                continue
        if point - needed <= intervals * group.snapshot_interval_entries:
            yield needed


def _count_anew(group: Group, keep: int = 0) -> None:
    """What the group has applied until now, but for `keep` bytes, counts for no further snapshot."""
    group.bytes_before_snapshot += group.bytes_since_snapshot - keep
    group.bytes_since_snapshot = keep
