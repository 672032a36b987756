"""Snapshots of a host's groups: when they are taken, written, compacted behind, sent, installed.

The order that safety hangs on: the machine's `sync`, then the file (temporary name, fsync,
rename, fsync of the folder), then the compaction record in the log, and only when that is
durable may older files and log entries go. At every moment the log's snapshot point thus has
a durable file at or above it whose entries, up to the newest, are still in the log.

The log's budget (budget.py) needs many snapshots. A small state goes into the compaction record itself, and
the others are written in batches (batches.py). Each replaces the budget's previous one.

Durable machines are their own file: `sync`, then the compaction record. A file is written only for members
that need one or may soon (`Splits.wants_reserve`), and for programs that ask. Only a program's
outlasts its use (spare.py).

An *early* snapshot only shortens the replay of a slow machine after a restart. It is a file without a
compaction record, as a crash between the two leaves it. So the log is cut no sooner than without it.
Nobody needs it, so it stops no group if it cannot be taken or restored. Nor does one that only the log's
budget wants (budget.py), if it cannot be taken.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from enum import Enum, auto
from functools import partial
from heapq import nlargest
from itertools import chain

import attrs

from multiraft.engine.groups.contract import applied_of, inner, misgiving, restore
from multiraft.engine.groups.group import Group
from multiraft.engine.groups.guard import WRITING, failure_in
from multiraft.engine.groups.host_state import HostState
from multiraft.engine.groups.machine_pool import Call, Done
from multiraft.engine.groups.proposals import Waiter
from multiraft.engine.groups.tally import SLOW_ENTRY_S
from multiraft.engine.membership.splits import Splits
from multiraft.engine.peers.questions import Questions
from multiraft.engine.peers.upgraded import Upgraded
from multiraft.engine.queues.apply_job import Work
from multiraft.engine.queues.background import THREADS_MAX, has_room
from multiraft.engine.queues.committed import Committed
from multiraft.engine.queues.log_batch import LogBatch
from multiraft.engine.queues.machine_access import MachineAccess
from multiraft.engine.raft.progress import ProgressState
from multiraft.engine.snapshots.batches import FileBatches
from multiraft.engine.snapshots.budget import Costs
from multiraft.engine.snapshots.files import KeptFiles, is_temporary
from multiraft.engine.snapshots.lacking import LackedEntries
from multiraft.engine.snapshots.sizes import CopyStep, StateSizes
from multiraft.engine.snapshots.spare import SpareFiles
from multiraft.engine.snapshots.standing import lacks_nothing
from multiraft.engine.snapshots.tails import has_own_interval, held, is_set, own_tail, tail_start
from multiraft.errors import (
    NO_ROOM,
    MultiraftError,
    StateMachineFailed,
    StorageFailed,
    StorageFull,
)
from multiraft.events import SnapshotTaken
from multiraft.interfaces import (
    CapturedState,
    LoggedState,
    LogStore,
    SnapshotFile,
    SnapshotStore,
    StateMachine,
)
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


class _NoRoom(StorageFull):
    """A snapshot's file did not fit on the disk."""

    def __init__(self, group: Group, error: OSError) -> None:
        super().__init__(f"not enough disk space for a snapshot of group {group.id}: {error}")


class _Unwanted(Exception):
    """The group has stopped, so its snapshot is not written."""


class Purpose(Enum):
    """Why a snapshot is taken. The first two become `REGULAR` as soon as somebody needs one."""

    EARLY = auto()
    """To shorten the replay after a restart."""
    BUDGET = auto()
    """To keep the host's log within its budget."""
    REGULAR = auto()
    """An interval has ended, or a program, a member or a merge needs it."""
    RESERVE = auto()
    """The state from before a split, for a member that may need it while none can be captured."""


class Phase(Enum):
    QUEUED = auto()
    CAPTURING = auto()
    """The applier was asked for the state."""
    RESERVED = auto()
    """The state is captured, and is written only if it turns out to be needed."""
    SYNCING = auto()
    """A durable machine is synced, and no file is written."""
    WRITING = auto()


@attrs.define(eq=False)
class Taking:
    """One snapshot of one group, from the wish for it until its compaction record is handed to the log."""

    group: Group
    purpose: Purpose
    phase: Phase = Phase.QUEUED
    since: int = 0
    """The tick at which it left the queue, or was reserved."""
    old: Index = 0
    """For the budget: the entries up to here are to go."""
    wants_file: bool = False
    """Somebody wants a file of a durable machine. Set after the capture, it calls for another snapshot."""
    waiters: list[Waiter] = attrs.Factory(list)
    """Those who get the file. Later ones wait in `Group.capture_waiters` for the next snapshot."""
    overdue_since: Index | None = None
    """Another interval has ended meanwhile, counted from the snapshot at this index."""
    synced: Index | None = None
    """A durable machine's `applied_index` before its sync, if only members want its file."""
    reserve: Work | None = None
    """The captured state, while it is `RESERVED`."""

    @property
    def is_optional(self) -> bool:
        """Whether the group goes on if it cannot be taken."""
        return self.purpose is Purpose.EARLY or self.purpose is Purpose.BUDGET

    def make_regular(self) -> None:
        if self.is_optional:
            self.purpose, self.old = Purpose.REGULAR, 0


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
        log_store: LogStore,
        questions: Questions,
        upgraded: Upgraded,
    ) -> None:
        self._host = host
        self._splits = splits
        self.store = store
        self.files = KeptFiles(host, store, access.background)
        self.spare = SpareFiles(self.files, log, upgraded, self._is_unsettled, self._enqueue)
        self.sizes = StateSizes(host, access)
        self.lacked = LackedEntries(host, log_store, questions, self.sizes)
        self._committed = committed
        self._access = access
        self._events = host.events
        self._log = log
        self._queue: dict[Group, Taking] = {}
        self._active: dict[Group, Taking] = {}
        """Those that are captured, synced or written."""
        self._reserves: dict[Group, Taking] = {}
        self.moved_at = 0
        """The tick at which one of the budget's last ended, or the first began."""
        self.costs = Costs()
        self.logged_bytes_max = 0
        """The largest of their states that goes into the log."""
        self._batches = FileBatches(host, store, access.background)
        self._cutting: Counter[Group] = Counter()
        """Compaction records that are not durable yet."""
        self._unable: set[Group] = set()
        """Groups in which an optional one has failed."""
        self._roomless: set[Group] = set()
        """Groups whose last one did not fit on the disk."""
        self._regular_bytes: dict[Group, int] = {}
        """For groups whose newest file is early: the size of the last regular one."""
        self.taken = 0

    @property
    def busy(self) -> bool:
        return bool(self._active or self._queue or self._reserves)

    def interval_ended(self, group: Group) -> None:
        """Take an automatic snapshot, unless it would write more than the log it replaces (thesis §5.1.2).

        Intervals that the application has set are followed exactly. A durable machine writes no file.
        """
        if (taking := self._active.get(group)) is not None:
            taking.overdue_since = group.snapshot_index
            return
        file = group.snapshot_file
        entries, written = group.applied - group.snapshot_index, group.bytes_since_snapshot
        if (
            file is None
            or group.machine.snapshot_on_demand
            or written + entries * ENTRY_OVERHEAD_BYTES >= self._regular_bytes.get(group, file.file_bytes)
            or (entries >= group.snapshot_interval_entries and is_set(group, "snapshot_interval_entries"))
            or (written >= group.snapshot_interval_bytes and is_set(group, "snapshot_interval_bytes"))
        ):
            self.due(group)

    def due(self, group: Group) -> None:
        """The group applied as much since its last snapshot as may be between two, or its state is needed."""
        if group.applied > group.snapshot_index:
            self._enqueue(group)

    def shorten_replay(self) -> None:
        """Take early snapshots of the groups that would take longest to replay, if all together take long."""
        host, seconds = self._host, self._host.tally.slow_apply_s
        if host.disk_full or sum(seconds.values()) < REPLAY_S:
            return
        takings = chain(self._queue.values(), self._active.values())
        if sum(each.purpose is Purpose.EARLY for each in takings) >= EARLY_MAX:
            return
        for id_ in nlargest(EARLY_MAX, seconds, key=seconds.__getitem__):
            group = host.groups.get(id_)
            if group is None or not self._may_be_early(group):
                del seconds[id_]
            elif not self.is_taking(group) and _saves_time(group, seconds[id_]):
                self._queue[group] = Taking(group, Purpose.EARLY)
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

    def is_stuck(self, group: Group) -> bool:
        """Whether its machine is in a slow call that holds up no other machine."""
        return "slow" in group.warnings and id(group.machine) in self._host.pool.queues

    def is_busy(self, group: Group) -> bool:
        """Whether the budget must leave it alone for now.

        It goes by the durable log. Behind a compaction that is under way, its record could go back to the
        older snapshot, or be passed over with its state for dropping less (`StoredGroup.set_point`).
        """
        return self.is_taking(group) or group in self._cutting

    def replacing_files(self) -> Iterator[Group]:
        """Those whose older file may stay beside the newest, until the log stands on that."""
        return (each for each in self._cutting if each.snapshot_file is not None)

    def _is_unsettled(self, group: Group) -> bool:
        return self.is_busy(group) or self.is_held(group) or group.restoring

    def is_writing(self, group: Group) -> bool:
        taking = self._active.get(group)
        return taking is not None and taking.phase is Phase.WRITING

    def lacks_room(self, group: Group) -> bool:
        """Whether its last snapshot did not fit on the disk."""
        return group in self._roomless

    def look_around(self) -> None:
        """Once in each election timeout."""
        self.lacked.look_at_peers()
        self.spare.look_again()
        self.files.drop_parts()
        self.shorten_replay()

    def shrink(self, group: Group, index: Index) -> None:
        """For the log's budget: take a snapshot, then drop the entries up to `index`."""
        if not any(each.purpose is Purpose.BUDGET for each in self._active.values()):
            self.moved_at = self._host.ticks
        self._capture(Taking(group, Purpose.BUDGET, old=index))

    def is_shrinking(self, group: Group) -> bool:
        """Whether a snapshot is under way that only the budget wants."""
        taking = self._active.get(group)
        return taking is not None and taking.purpose is Purpose.BUDGET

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
        self._cut(group, point, stands, index, partial(self.files.shrunk, group))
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
        elif self.is_writing(group):
            return  # whoever needs the file asks again if that one will not do
        self._enqueue(group, wants_file=group.machine.snapshot_on_demand)

    def _enqueue(self, group: Group, *, wants_file: bool = False) -> None:
        taking = self._queue.get(group) or self._active.get(group)
        if taking is None:
            self._queue[group] = Taking(group, Purpose.REGULAR, wants_file=wants_file)
            self.start()
        else:  # waiters that came too late for the capture under way get the next one
            taking.make_regular()
            taking.wants_file |= wants_file

    def is_taking(self, group: Group) -> bool:
        return group in self._active or group in self._queue

    def may_fail(self, work: Work) -> bool:
        """Whether the group goes on after the error in `work`, because nobody needs that capture."""
        taking = self._active.get(work.group)
        if taking is None or not taking.is_optional or work.is_reserve:
            return False
        if work.method == "sync":
            return self._access.starts_blank(work.group.machine)  # a failed sync may have lost writes
        return work.method == "snapshot"

    def captured(self, work: Work) -> None:
        """The applier captured a state: write it, in a worker."""
        group, capture = work.group, work.capture
        assert capture is not None
        if group.failed is not None:
            return
        if work.is_reserve:
            reserve = Taking(group, Purpose.RESERVE, Phase.RESERVED, self._host.ticks, reserve=work)
            self._reserves[group] = reserve
            if group.machine.snapshot_on_demand:
                reserve.synced = self._applied_index(group)
            return
        taking = self._active[group]
        if work.error is not None:
            self._written(taking, None, failure_in(group.id, work.method, work.error))
            return
        self.sizes.note_step(group, CopyStep.CAPTURE, work.capture_s)
        if group.machine.snapshot_on_demand and not taking.wants_file:
            taking.phase = Phase.SYNCING
            # Now: what is applied meanwhile need not become durable.
            if (stands := self._applied_index(group)) is not None:
                synced = partial(self._synced, taking, capture, stands, group.bytes_since_snapshot)
                self._sync(taking, synced, work.capture_s)
            return
        taking.phase, taking.wants_file = Phase.WRITING, False
        taking.waiters, group.capture_waiters = group.capture_waiters, []
        self._host.pending_calls.update(dict.fromkeys(taking.waiters, True))
        self._host.tally.slow_apply_s.pop(group.id, None)
        file = group.snapshot_file
        if file is not None and taking.waiters and is_temporary(file):
            file = None  # a program's file must outlive the budget's next snapshot
        if file is not None and file.snapshot.index >= capture.index:
            self._written(taking, file, None)
            return
        if group.machine.snapshot_on_demand and not taking.waiters:
            taking.synced = self._applied_index(group)
        if taking.purpose is not Purpose.EARLY:
            _count_anew(group)
        if taking.purpose is Purpose.BUDGET:
            self._write_for_budget(taking, work)
        else:
            self._write(taking, work)

    def _write_for_budget(self, taking: Taking, work: Work) -> None:
        group, capture, chunks = work.group, work.capture, work.chunks
        assert capture is not None
        assert chunks is not None
        state = CapturedState(group.id, group.generation, capture, chunks)
        if isinstance(chunks, list) and _size(chunks) <= BATCHED_BYTES_MAX:
            self.costs.note(_size(chunks), work.capture_s)
            self._have_state(taking, state, None)
        else:
            read = partial(self._host.guard.watch, group.id, WRITING, self._read_or_write, group, state)
            job, done = self._costed(taking, read, partial(self._have_state, taking), work.capture_s)
            job, done = self._as_step(group, CopyStep.WRITE, job, done)
            self._access.read_state(group, job, done, lazy=not isinstance(chunks, list))

    def _read_or_write(self, group: Group, state: CapturedState) -> CapturedState | SnapshotFile:
        """In a worker. Returns a small state with its chunks in memory, and writes a large one."""
        chunks, head, size = iter(self._host.pacer.paced(_while_here(group, state.chunks))), [], 0
        for chunk in chunks:
            head.append(bytes(chunk))
            if (size := size + len(head[-1])) > BATCHED_BYTES_MAX:
                return self._write_temporary(attrs.evolve(state, chunks=chain(head, chunks)))
        return attrs.evolve(state, chunks=head)

    def _write_temporary(self, state: CapturedState) -> SnapshotFile:
        """In a worker. Its name says that it may be deleted, also after a crash."""
        (result,) = self.store.write_for_budget([state])
        if isinstance(result, OSError):
            raise result
        return result

    def _have_state(
        self, taking: Taking, state: CapturedState | SnapshotFile | None, error: BaseException | None
    ) -> None:
        group = taking.group
        if not isinstance(state, CapturedState):
            if isinstance(error, OSError) and error.errno in NO_ROOM:
                error = _NoRoom(group, error)
            self._written(taking, state, error)
        elif group.failed is not None:
            self._written(taking, None, _Unwanted())
        elif taking.purpose is Purpose.BUDGET and _size(state.chunks) <= self.logged_bytes_max:
            self._log_state(taking, state)
        else:
            self._batches.write(group.machine, state, partial(self._have_state, taking))

    def _log_state(self, taking: Taking, state: CapturedState) -> None:
        """As `_written`, for a state that goes into the compaction record."""
        group, point = taking.group, state.snapshot
        # Otherwise raft has taken a newer one from the leader meanwhile.
        if point.index >= group.raft.first_index - 1:
            self.taken += 1
            self._stand_on(group, point.index, _size(state.chunks))
            logged = LoggedState(state.generation, [*state.chunks])
            known = group.snapshot_file
            then = partial(self.files.shrunk, group, known, has_older=_is_unrecorded(group, known))
            self._cut(group, point, point.index, taking.old, then, logged)
        self._done(taking)

    def _costed(self, taking: Taking, job: Call, done: Done, capture_s: float) -> tuple[Call, Done]:
        """The same job and callback. For the budget, they note the time in the worker, without its queue."""
        if taking.purpose is not Purpose.BUDGET:
            return job, done

        def note(result: object, took_s: float) -> None:
            size = result.file_bytes if isinstance(result, SnapshotFile) else 0
            self.costs.note(
                _size(result.chunks) if isinstance(result, CapturedState) else size, capture_s + took_s
            )

        return self._timed(job, done, note)

    def _as_step(self, group: Group, step: CopyStep, job: Call, done: Done) -> tuple[Call, Done]:
        """The same job and callback. They note its time as part of what a copy of the state costs."""
        return self._timed(job, done, lambda _, took_s: self.sizes.note_step(group, step, took_s))

    def _timed(self, job: Call, done: Done, note: Callable[[object, float], None]) -> tuple[Call, Done]:
        """Before `done`, `note` gets the job's result and its time in the worker."""
        clock, took_s = self._host.clock, 0.0

        def timed() -> object:
            nonlocal took_s
            began = clock.now()
            result = job()
            took_s = clock.now() - began
            return result

        def noted(result: object, error: BaseException | None) -> None:
            note(result, took_s)
            done(result, error)

        return timed, noted

    def _sync(self, taking: Taking, done: Done, capture_s: float = 0.0) -> None:
        """Call `sync`, unless `Work.take_state` has."""
        group, machine = taking.group, taking.group.machine
        job, done = self._costed(taking, partial(self._access.sync, group.id, machine), done, capture_s)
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
        for group, taking in [*self._reserves.items()]:
            work = taking.reserve
            assert work is not None
            if group.applied <= work.last:
                continue
            file = group.snapshot_file
            is_outdated = group.snapshot_index > work.last or (file and file.snapshot.index >= work.last)
            is_due = taking.since <= oldest or _lacks_quorum(group)
            if is_outdated or not self._splits.holds(group):
                del self._reserves[group]
            elif is_due and group not in self._active and self._has_room():
                self._active[group] = self._reserves.pop(group)
                taking.phase, taking.since, taking.reserve = Phase.WRITING, self._host.ticks, None
                self._write(taking, work)

    def _write(self, taking: Taking, work: Work) -> None:
        if self._is_unsynced(work.group):
            self._sync(taking, partial(self._write_file, taking, work))
        else:
            self._write_file(taking, work, None, None)

    def _write_file(self, taking: Taking, work: Work, _: None, error: BaseException | None) -> None:
        """The machine is synced."""
        group, capture, chunks = work.group, work.capture, work.chunks
        assert capture is not None
        assert chunks is not None
        if error is not None:
            self._written(taking, None, error)
            return
        # Its `discard` may be queued already, and the chunks would be read after that.
        if group.failed is not None:
            self._written(taking, None, _Unwanted())
            return

        def write() -> SnapshotFile:
            paced = self._host.pacer.paced(_while_here(group, chunks))
            try:
                if taking.synced is not None:
                    return self._write_temporary(CapturedState(group.id, group.generation, capture, paced))
                return self.store.write(group.id, group.generation, capture, paced)
            except OSError as error:
                if error.errno in NO_ROOM:
                    raise _NoRoom(group, error) from error
                raise

        watched = partial(self._host.guard.watch, group.id, WRITING, write)
        job, done = self._as_step(group, CopyStep.WRITE, watched, partial(self._written, taking))
        self._access.read_state(group, job, done, lazy=not isinstance(chunks, list))

    def start(self) -> None:
        """Capture as many as may be under way. Called now and then: groups that stopped make room."""
        self._make_way()
        self._use_reserves()
        while self._queue and self._has_room():
            free = (each for each in self._queue if each not in self._active and not self._splits.holds(each))
            if (group := next(free, None)) is None:
                break  # the next tick looks again
            taking = self._queue.pop(group)
            if group.failed is None:
                self._capture(taking)

    def _capture(self, taking: Taking) -> None:
        taking.phase, taking.since = Phase.CAPTURING, self._host.ticks
        self._active[taking.group] = taking
        self._committed.want_capture(taking.group)
        self._host.mark_dirty(taking.group)

    def _has_room(self) -> bool:
        """A group that waits for its capture behind a slow call in the pool does not count. Nor do the
        budget's snapshots, which have a bound of their own."""
        tick_s = self._host.config.tick_interval_s
        began = [
            each.since * tick_s
            for group, each in self._active.items()
            if each.purpose is not Purpose.BUDGET
            and (each.phase is Phase.WRITING or not self.is_stuck(group))
        ]
        return has_room(began, self._host.ticks * tick_s, WRITES_MAX, SLOW_WRITES_MAX)

    def _make_way(self) -> None:
        """Groups that were to be captured have divided before that: they go back into the queue."""
        late = [group for group in self._active if group.asked_snapshot and self._splits.holds(group)]
        for group in sorted(late, key=lambda each: each.id):
            group.asked_snapshot = False
            taking = self._queue[group] = self._active.pop(group)
            taking.phase = Phase.QUEUED
        for group in self._active:
            # A split may have held the capture up, and ended before this saw it.
            if group.asked_snapshot and not group.applying:
                self._committed.want_capture(group)
                self._host.need_pass()

    def forget(self, group: Group) -> None:
        """The group stopped: nothing is captured or installed in it any more."""
        for each in (self._queue, self._active, self._reserves, self._regular_bytes):
            each.pop(group, None)
        self._unable.discard(group)
        self._roomless.discard(group)
        self._batches.forget(group.machine)
        for part in (self.files, self.spare, self.sizes, self.lacked):
            part.forget(group)

    def install(self, group: Group, file: SnapshotFile, done: Callable[[], None]) -> None:
        """Replace the group's state by a received snapshot that the log has recorded."""
        if group.apply_queue or group.applying:
            # What was committed before goes first, so that no apply and no restore overlap.
            group.on_drained = partial(self.install, group, file, done)
            return
        group.restoring = group.catching_up = True

        restored = partial(self._restored, group, file, done)
        timed = self._as_step(group, CopyStep.RESTORE, partial(self._restore, group, file), restored)
        self._access.run_apart(group.id, group.machine, *timed)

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
        if group.failed is not None:
            return
        if error is not None:
            self._host.stop_group(group, failure_in(group.id, "restore", error))
            return
        self.files.installed(group, file)
        self.spare.add(group)
        self.sizes.note(group, file.file_bytes)
        group.machine_at = group.applied = file.snapshot.index
        group.snapshot_index = file.snapshot.index
        self._regular_bytes.pop(group, None)
        self._host.tally.slow_apply_s.pop(group.id, None)
        _count_anew(group)
        if group.asked_snapshot:
            self._committed.want_capture(group)
        done()
        self.spare.look(group)

    def _written(self, taking: Taking, file: SnapshotFile | None, error: BaseException | None) -> None:
        group = taking.group
        if error is not None:
            failure = self._failed(taking, error)
            for waiter in taking.waiters:
                self._host.pending_calls.fail(waiter, failure)
        else:
            assert file is not None
            if taking.waiters:
                self.files.give_away(group, file)
            self._roomless.discard(group)
            self.sizes.note(group, file.file_bytes)
            self._installed(taking, file)
            for waiter in taking.waiters:
                self._host.pending_calls.resolve(waiter, file)
        self._done(taking)

    def _synced(
        self, taking: Taking, point: Snapshot, stands: Index, size: int, _: None, error: BaseException | None
    ) -> None:
        """A durable machine needs no entry up to `point` any more. On disk it says that it is at `stands`."""
        group = taking.group
        if error is not None:
            taking.make_regular()  # it may have lost writes, whoever asked for it
            self._failed(taking, error)
        else:
            self.spare.synced(group, point.index, stands)
        is_new = group.snapshot_index < point.index >= group.raft.first_index - 1
        if error is None and group.failed is None and is_new:
            _count_anew(group, keep=max(0, group.bytes_since_snapshot - size))  # applied during the sync
            group.snapshot_index = point.index
            # Of raft's own entries the machine knows nothing. Those at the end stay, as they say at the
            # next start that it lacks no other: `standing_of`. One that passes over proposals may lack
            # some; behind the next one that it takes, the log can be cut.
            if lacks_nothing(group.log, stands, point.index):
                self._cut(group, point, stands, taking.old, partial(self.files.compacted, group))
        self._done(taking)

    def _done(self, taking: Taking) -> None:
        group = taking.group
        if taking.purpose is Purpose.BUDGET:
            self.moved_at = self._host.ticks
        self._active.pop(group, None)
        if group.failed is None:
            if group.capture_waiters or taking.wants_file:
                again = self._queue.setdefault(group, Taking(group, Purpose.REGULAR))
                again.wants_file = group.machine.snapshot_on_demand
            # Only after progress: a snapshot that failed or was not needed would repeat without end.
            has_moved = taking.overdue_since is not None and taking.overdue_since < group.snapshot_index
            if has_moved and (
                group.applied >= group.snapshot_index + group.snapshot_interval_entries
                or group.bytes_since_snapshot >= group.snapshot_interval_bytes
            ):
                self.interval_ended(group)  # it may be idle from now on
            self.spare.look(group)
        if self._queue or self._reserves:
            self.start()

    def _failed(self, taking: Taking, error: BaseException) -> MultiraftError:
        group = taking.group
        failure: MultiraftError
        if isinstance(error, _Unwanted):
            assert group.failed is not None
            failure = group.failed
        elif isinstance(error, _NoRoom):
            # Nothing is lost, and nothing of it is left: the log goes on from the snapshot before.
            failure = StorageFull(str(error))
            if group.failed is None:
                self._roomless.add(group)
        elif taking.is_optional and group.failed is None:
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

    def _installed(self, taking: Taking, file: SnapshotFile) -> None:
        group, known = taking.group, taking.group.snapshot_file
        if group.failed is not None:
            return
        if known is file:  # an early one has no compaction record yet
            if taking.purpose is Purpose.EARLY or group.snapshot_index >= file.snapshot.index:
                return
            _count_anew(group)
        elif known is not None and known.snapshot.index >= file.snapshot.index:
            if is_temporary(known):
                self.files.compacted(group)  # a program's file beside it counts as a generation
            self.files.drop(group, file)
            return
        if file.snapshot.index < group.raft.first_index - 1:
            self.files.drop(group, file)
            return  # raft took a newer one from the leader meanwhile, which is being installed
        self.taken += known is not file
        group.snapshot_file = file
        self.spare.add(group, taking.synced)
        if taking.purpose is Purpose.EARLY:
            self._regular_bytes.setdefault(group, 0 if known is None else known.file_bytes)
            self.files.taken_early(group, file)
            return
        self._stand_on(group, file.snapshot.index, file.file_bytes)
        then = partial(self.files.compacted, group)
        if taking.purpose is Purpose.BUDGET:
            replaced = None if known is file else known
            then = partial(self.files.shrunk, group, replaced, has_older=_is_unrecorded(group, known))
        # A file that is about to go cannot stand in for Raft's own entries behind the machine's last one.
        stands = file.snapshot.index if taking.synced is None else taking.synced
        self._cut(group, file.snapshot, stands, taking.old, then)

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
        the entries up to `old`, unless they belong to a tail that the program has set. A cut that
        `LackedEntries` has planned goes into the default tail too.
        """
        # A tail stays for followers that are a little behind: entries are cheaper than a snapshot.
        kept = 0 if self._host.disk_full else group.limit("snapshot_keep_entries")
        index = tail_start(group, point.index, kept)
        old = min(old, point.index if own_tail(group) is None else index)
        planned = min(self.lacked.take_cut(group), point.index)
        index = max(old, min([max(index, planned), *held(group, point.index)]))
        index = min(index, stands)
        # The budget has asked before, but only now is the size of a state in memory known. For a durable
        # one its answer stands: a claim to fewer entries might be granted, and then nothing would be freed.
        is_decided = group.machine.snapshot_on_demand and index <= old
        if index >= group.raft.first_index and (own_tail(group) is None or old or planned) and not is_decided:
            index = self.lacked.spare(group, index, None if state is None else _size(state.chunks))
        index = max(index, group.raft.first_index - 1)
        self._cutting[group] += 1
        self._log.compact(group, point, index, partial(self._is_cut, group, then), state)

    def _is_cut(self, group: Group, then: Callable[[], None]) -> None:
        self._cutting[group] -= 1
        if not self._cutting[group]:
            del self._cutting[group]
        then()
        self.spare.look(group)


def _size(chunks: Iterable[bytes] | None) -> int:
    """0 for chunks that are made only as they are read."""
    return sum(map(len, chunks)) if isinstance(chunks, list) else 0


def _is_unrecorded(group: Group, file: SnapshotFile | None) -> bool:
    """Whether the file is ahead of the log's snapshot point, as after a crash between the two."""
    return file is not None and file.snapshot.index > group.log.snapshot_point.index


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


def _count_anew(group: Group, keep: int = 0) -> None:
    """What the group has applied until now, but for `keep` bytes, counts for no further snapshot."""
    group.bytes_before_snapshot += group.bytes_since_snapshot - keep
    group.bytes_since_snapshot = keep
