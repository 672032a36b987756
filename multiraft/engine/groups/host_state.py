"""What all parts of a host share: its settings, clock and groups, and which groups have work.

Every part is handed this one object. A part that has something for a later stage of a pass puts it into that
stage's queue and, if it is about a group, marks the group dirty. Only the abstract methods here call up: the
scheduler, on top of all parts, implements them.

A group that is not awake is not ticked. When something happens to it, its core is told how long it slept
(quiescence.py says which groups may sleep).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from threading import get_ident
from typing import TYPE_CHECKING, Any, Final, Protocol, cast

from multiraft.agreement import HostSettings
from multiraft.engine.groups.admission import Admission
from multiraft.engine.groups.budget import GROUP_LIMIT_REASON, HOST_LIMIT_REASON, Budget
from multiraft.engine.groups.guard import Guard
from multiraft.engine.groups.machine_pool import MachinePool
from multiraft.engine.groups.parked import ParkedTask
from multiraft.engine.groups.probes import MeasuredCall, MeasuredTask, Probe
from multiraft.engine.groups.tally import Tally
from multiraft.engine.groups.traces import Traces
from multiraft.engine.groups.waiters import PendingCalls, TaskWaiter
from multiraft.engine.raft.core import Raft, RaftRole
from multiraft.errors import (
    GroupMerged,
    GroupNotFound,
    HostClosed,
    MembershipRejected,
    ProposalDropped,
    ProposalTooLarge,
    StorageFull,
)
from multiraft.events import Events, GroupStopped, HostFailed, LeaderChanged
from multiraft.interfaces import Machines
from multiraft.types import GroupId, MemberId

if TYPE_CHECKING:
    from multiraft.config import HostConfig
    from multiraft.engine.environment import Environment, Merged
    from multiraft.engine.groups.checks import Capture
    from multiraft.engine.groups.group import Group
    from multiraft.engine.groups.proposals import Waiter
    from multiraft.engine.liveness.sessions import Attachment
    from multiraft.errors import MultiraftError
    from multiraft.interfaces import Executor
    from multiraft.status import StagingStatus


_LEADER: Final = RaftRole.LEADER
_KEEPS: Final = ContextVar("keeps", default=False)


@contextmanager
def as_keeper() -> Iterator[None]:
    """What is called here, and in tasks that are started here, may place groups that a cluster keeps."""
    token = _KEEPS.set(True)
    try:
        yield
    finally:
        _KEEPS.reset(token)


class Keeper(Protocol):
    """Places groups itself, as a cluster does."""

    def instead(self, group: GroupId) -> str | None:
        """What to use where a program or a person would place a group. None: nobody else does that."""

    def hosts_of(self, group: GroupId) -> list[str]:
        """Addresses of the hosts that have a group, as far as is known.

        Of a group that was taken into another, those of that one."""

    def outlives(self, right: GroupId, left: GroupId) -> bool:
        """Whether `left` was dropped, and `right` is still a range of its own."""

    def incomplete_ranges(self) -> int:
        """See `HostHealth.incomplete_ranges`."""


class Replies(Protocol):
    """The memory of a front end that sends the results of `apply` to clients."""

    def size_of(self, results: Sequence[object]) -> int:
        """About how many bytes these take. It is called in the machine's thread."""

    def is_full(self) -> bool:
        """Whether clients have so much left to read that large results should wait."""


class HostState:
    """One host, as its parts know it.

    Attributes:
        thread: The one that opened the host. Its tasks are there, so all calls that wait belong there.
        settings: Those that concern other hosts, and what they mean for us (agreement.py).
        groups: The groups on this host, by id.
        admission: Which requests may start.
        budget: What proposals of all groups may weigh together.
        failure: Why the host stopped; None: it runs.
        closing: Nothing new is taken on.
        proposal_bytes_elsewhere: The smallest `max_proposal_bytes` of any other host that was met.
        ticks: Tick intervals since the host was opened.
        tally: What the groups did since somebody looked.
        leading: The groups whose leader is here, in the order of their elections.
        awake: The groups that are ticked, in the order in which they woke.
        merged: Groups that were taken into others here.
        disk_full: Why nothing is taken that adds data, and what to do; None: there is room (disk_watch.py).
        disk_spent: There is so little room that the log takes no entries from other hosts either.
        disk_free_bytes: When it was looked at last.
        proposal_credit: Bytes of proposals that may be accepted until the next check of the disk. None: the
            disk has so much space that nothing is counted.
        append_credit: Likewise, bytes of entries from other hosts.
        stalled: Which storage here has stopped responding; None: all of it works (stalls.py).
        stalled_peers: Addresses of peers that report a stall, and when each report expires.
        slow: Why this host is to lead nothing: it is much slower than its peers, or was lately (slowness.py).
        delay_s: How long a leader here would delay writes, because the host is slow or behind; usually 0.
        peer_delays_s: The same by address, for the peers that report a delay.
        query_s: The time of all queries in the host's thread so far.
        query_s_max: Once `query_s` is above this, further queries wait for their turn (requests.py).
        keeper: Who places groups here, beside programs; None: nobody.
        replies: None: no front end serves the application's machines, and their results are not measured.
        behind: More has arrived, or more ticks are due, than the passes keep up with. Looked at once a pass.
        overdue_ms: Just after this host was frozen, the `now_ms` before which a write is so old that its
            client may have given up. Otherwise 0.
    """

    def __init__(self, config: HostConfig, environment: Environment) -> None:
        self.config = config
        self.thread = get_ident()
        self.settings = HostSettings.of(config)
        self.clock = environment.clock
        self.groups: dict[GroupId, Group] = {}
        self.budget = Budget(config.max_host_uncommitted_bytes)
        self.events = Events()
        self.traces = Traces(environment.clock, environment.tracer)
        self.write_probe = Probe(environment.clock, None if environment.tracer is None else self.traces)
        self.read_probe = Probe(environment.clock)
        self.failure: MultiraftError | None = None
        self.closing = False
        self.behind = False
        self.overdue_ms = 0
        self.disk_full: str | None = None
        self.disk_spent = False
        self.reclaims_leaders = True
        self.disk_free_bytes = 0
        self.proposal_credit: int | None = None
        self.append_credit: int | None = None
        self.stalled: str | None = None
        self.stalled_peers: dict[str, float] = {}
        self.slow: str | None = None
        self.delay_s = 0.0
        self.peer_delays_s: dict[str, float] = {}
        self.query_s = self.query_s_max = 0.0
        self.proposal_bytes_elsewhere = config.max_proposal_bytes
        self.keeper: Keeper | None = None
        self.replies: Replies | None = None
        self.ticks = 0
        self.tally = Tally()
        self.leading: dict[Group, None] = {}
        self.awake: dict[Group, None] = {}
        self.pending_calls = PendingCalls()
        self.captures: dict[bytes, Capture] = {}
        """Consistency checks that wait for their marker, by its token."""
        self.merged: dict[GroupId, Merged] = dict(environment.departed.merged)
        self._expected: dict[GroupId, list[Waiter]] = {}
        """Who waits for groups that are not here yet."""
        self._runner = environment.runner
        self._pass_is_due = False
        """A pass was asked for since the last one, so asking again costs nothing."""
        self._dirty: list[Group] = []
        self._calls: deque[Callable[[], None]] = deque()
        self.apply_executor = PassExecutor(self, environment.apply_executor)
        self.snapshot_executor = PassExecutor(self, environment.snapshot_executor)
        self.file_executor = PassExecutor(self, environment.file_executor or environment.snapshot_executor)
        self.long_executor = PassExecutor(self, environment.long_executor or environment.snapshot_executor)
        self.guard = Guard(environment.clock)
        threads = None if environment.pool_executor is None else PassExecutor(self, environment.pool_executor)
        is_shared = isinstance(environment.machines, Machines)
        self.pool = MachinePool(threads, shared=is_shared, threads=config.machine_threads)
        self.pacer = environment.pacer
        self.admission = Admission(self)

    def check_thread(self) -> None:
        """Raises: RuntimeError where no call may wait: trio wakes tasks only in their own thread."""
        if get_ident() != self.thread:
            raise RuntimeError(
                "this host was opened in another thread: await its calls there, or with trio.from_thread.run"
            )

    def check_open(self) -> None:
        if self.failure is not None:
            raise self.failure
        if self.closing:
            raise HostClosed("the host is closing")

    def charge_disk(self, size: int) -> str | None:
        """Count a proposal against the free disk space. Return why it does not fit, or None."""
        if self.disk_full is None and self.proposal_credit is not None:
            if size > self.proposal_credit:
                return "the disk is too full for this write beside those in flight; retry, or free disk space"
            self.proposal_credit -= size
        return self.disk_full

    def check_call(self) -> None:
        """Before a program's call that waits."""
        self.check_open()
        self.check_thread()

    # --- what the scheduler fills in -----------------------------------------------------------

    def stopped(self, group: Group) -> None:
        """The group has failed, or was stopped on purpose: nobody may count on it any more."""
        raise NotImplementedError

    def placed_by_hand(self) -> list[GroupId]:
        """Groups whose leadership an operator has given to this host, or taken from it."""
        raise NotImplementedError

    def pin(self, group: Group) -> None:
        """An operator has chosen the member here, which leads already."""
        raise NotImplementedError

    def has_declined(self, group: Group) -> bool:
        """See `declined`."""
        raise NotImplementedError

    def usual_leader(self, group: Group) -> MemberId | None:
        """The voter that leads when leaders are evenly spread."""
        raise NotImplementedError

    def declined(self, group: Group) -> None:
        """The member here was told to step down."""
        raise NotImplementedError

    def want_snapshot(self, group: Group, waiter: Waiter | None) -> None:
        """Take a snapshot of the group as soon as may be."""
        raise NotImplementedError

    def may_be_emptied(self, group: Group) -> bool:
        """Whether the group's state went to another in a merge that is still to be replayed."""
        raise NotImplementedError

    def run_query(self, group: Group, request: object, waiter: Waiter) -> None:
        """Call the machine's `query`, in its worker thread if it is a blocking one."""
        raise NotImplementedError

    def staging_status(self, group: Group) -> Mapping[MemberId, StagingStatus]:
        """Why staging members of a group that leads here are not promoted yet."""
        raise NotImplementedError

    # --- work for passes -----------------------------------------------------------------------

    def need_pass(self) -> None:
        """Have a pass run soon. May be called at any time in the host's thread."""
        if not self._pass_is_due:
            self._pass_is_due = True
            self._runner.wake()

    def need_pass_in(self, seconds: float) -> None:
        self._runner.wake_in(seconds)

    def shares_worker(self, group_id: GroupId) -> bool:
        group = self.groups.get(group_id)
        if group is None or group.failed is not None:
            return False
        return group.machine.blocking and not self.pool.takes(group.machine)

    def waits_for_worker(self, group_id: GroupId) -> bool:
        """Whether the group's machine, or a thread for it, is at work on earlier requests."""
        group = self.groups.get(group_id)
        if group is None or group.failed is not None or not group.machine.blocking:
            return False
        if self.pool.takes(group.machine):
            return (
                id(group.machine) in self.pool.queues or len(self.pool.queues) >= self.config.machine_threads
            )
        return self.apply_executor.submitted > self.apply_executor.completed

    def admit(self, group: Group, data: Sequence[bytes]) -> None:
        """Whether these may be queued. Raises: As `propose`."""
        table = group.proposals
        if (
            group.removed is not None
            or group.failed is not None
            or self.closing
            or get_ident() != self.thread
        ):
            group.check_running()
        limit, size = group.max_proposal_bytes, 0
        if self.proposal_bytes_elsewhere < limit:
            limit = group.largest_proposal
        for each in data:
            if not isinstance(each, bytes):
                raise TypeError(f"a proposal is bytes, not {type(each).__name__}")
            if len(each) > limit:
                raise ProposalTooLarge(len(each), limit)
            size += len(each)
        if (check := group.machine.check_proposal) is not None:
            for each in data:
                group.call_hook("check_proposal", check, each)
        full = self.disk_full if self.proposal_credit is None else self.charge_disk(size)
        if full is not None and not group.makes_room(data):
            raise StorageFull(full)
        if not self.budget.has_room(size, table.held_bytes + table.carried_bytes):
            raise ProposalDropped(HOST_LIMIT_REASON)
        if not table.has_room(size, group.max_uncommitted_bytes):
            raise ProposalDropped(GROUP_LIMIT_REASON)
        # What waits for admission would otherwise be in progress, where only bytes are limited.
        if (0 if table.is_held else len(table.payloads)) + len(data) > self.config.max_queued_proposals:
            raise ProposalDropped("too many proposals are queued (max_queued_proposals)")

    def queue_for_task(self, group: Group, data: bytes) -> ParkedTask:
        """Queue a proposal that the current task will wait for. Raises: As `propose`."""
        self.admit(group, (data,))
        waiter = MeasuredTask(self.write_probe, group) if self.write_probe.free > 0 else ParkedTask()
        if self.admission.waiting:
            waiter.note_deadline()
        group.proposals.queue(data, waiter)
        self.mark_dirty(group)
        return waiter

    def queue_for(self, group: Group, data: bytes, waiter: Waiter) -> Waiter:
        """The same for a callback. Returns what is queued in its place, for `withdraw`."""
        self.admit(group, (data,))
        probe = self.write_probe
        if probe.free > 0:
            waiter = MeasuredCall(probe, group, waiter)
        group.proposals.queue(data, waiter)
        self.mark_dirty(group)
        return waiter

    def withdraw(self, group: Group, queued: Waiter) -> None:
        """The caller of `queue_for` has left. A proposal that is still queued then gets no outcome."""
        if isinstance(queued, MeasuredCall):
            queued.give_up()
        group.proposals.withdraw(queued)

    def mark_dirty(self, group: Group) -> None:
        """The group has work: the next pass looks at it."""
        if not group.dirty:
            group.dirty = True
            self._dirty.append(group)
            if not group.awake:
                self.wake(group)
            self.need_pass()

    def call_soon(self, call: Callable[[], None]) -> None:
        """Have `call` made at the start of the next pass: never between two of its steps."""
        self._calls.append(call)
        self.need_pass()

    def call_next(self, calls: Sequence[Callable[[], None]]) -> None:
        """From within such a call: have these made in order, before all others that wait."""
        self._calls.extendleft(reversed(calls))

    def group(self, group_id: GroupId) -> Group:
        """Raises: GroupNotFound; GroupMerged."""
        group = self.groups.get(group_id)
        if group is None:
            self.check_merged(group_id)
            raise GroupNotFound(group_id)
        return group

    def check_kept(self, group_id: GroupId) -> None:
        """Raises: MembershipRejected: only the cluster makes, places and removes the group, not a program."""
        if self.keeper is not None and not _KEEPS.get() and (instead := self.keeper.instead(group_id)):
            raise MembershipRejected(instead)

    def check_merged(self, group_id: GroupId) -> None:
        """Raises: GroupMerged: what the group had is in another one."""
        if (into := self.taken_into(group_id)) is not None:
            raise GroupMerged(group_id, into)

    def taken_into(self, group_id: GroupId) -> GroupId | None:
        """See `Host.taken_into`."""
        into = group_id
        while into not in self.groups and (merged := self.merged.get(into)) is not None:
            into = merged.into
        return None if into == group_id else into

    async def wait_group(self, group_id: GroupId) -> Group:
        """The group, once it is here. Raises: GroupMerged; HostClosed, and others: the host stopped."""
        self.check_merged(group_id)
        while (group := self.groups.get(group_id)) is None:
            waiter = TaskWaiter()
            self._expected.setdefault(group_id, []).append(waiter)
            self.pending_calls[waiter] = False
            try:
                await waiter.wait()
            finally:
                self.pending_calls.pop(waiter, None)
                waiting = self._expected.get(group_id, [])
                if waiter in waiting:
                    waiting.remove(waiter)
                    if not waiting:
                        del self._expected[group_id]
        return group

    def arrived(self, group: Group) -> None:
        """The group is here: tell who waits for it."""
        for waiter in self._expected.pop(group.id, ()):
            self.pending_calls.resolve(waiter, None)

    def stop_group(self, group: Group, error: MultiraftError) -> None:
        """One group's trouble is its own: it stops here, and no other does."""
        if group.failed is None:
            group.stop(error)
            self.events.emit(GroupStopped(group.id, error))

    def fail(self, error: MultiraftError) -> None:
        """The host's trouble stops all of it: nothing more is acknowledged."""
        if self.failure is not None:
            return
        self.failure = error
        for group in self.groups.values():
            if group.failed is None:
                group.stop(error)
        self.pending_calls.stop(error)
        self.admission.open()
        self.events.emit(HostFailed(error))
        self.events.end(error)
        self._runner.fail(error)

    def tell_leader(self, group: Group) -> None:
        """Emit an event if the group has another leader than the last event said, or one of another term."""
        leader, term = group.leader, group.raft.term
        if leader != group.told_leader or (leader is not None and term != group.told_term):
            group.told_leader, group.told_term = leader, term
            if self.events.on:
                self.events.emit(LeaderChanged(group.id, leader, term))

    # --- who is awake --------------------------------------------------------------------------

    def wake(self, group: Group) -> None:
        """Something happened, or is about to: tell the core what time it is.

        Call it before the core hears what happened, so that it judges that by the right time.
        """
        if group.awake:
            return
        group.awake = True
        group.due = 0
        self.awake[group] = None
        slept, group.state_since = self.ticks - group.state_since, self.ticks
        raft = group.raft
        if raft.role is _LEADER:
            raft.slept(slept, self._promises(raft, slept) if self.settings.leases else ())
        elif group.attached_to is not None:
            if raft.leader == group.attached_leader and raft.term == group.attached_term:
                raft.election_elapsed = group.attached_to.silent
        else:
            raft.waited(slept)

    def count_beats(self, group: Group) -> None:
        """Of a group that is awake: the beats of its leader's host count as heard from its leader."""
        session, raft = group.attached_to, group.raft
        if session is not None and raft.leader == group.attached_leader and raft.term == group.attached_term:
            raft.election_elapsed = min(raft.election_elapsed, session.silent)

    def _promises(self, raft: Raft, slept: int) -> list[tuple[MemberId, int]]:
        """The members that vouched for a leader while it rested, and for how many ticks more each promise
        holds."""
        found = []
        for member, progress in raft.tracker.others:
            attachment = cast("Attachment | None", progress.attachment)
            # Beats that were acknowledged before the attachment was made prove nothing about it.
            if attachment is not None and attachment.session.acked > attachment.since:
                ago = self.ticks - attachment.session.acked_at
                left = attachment.session.lease_ticks - ago
                if ago <= slept and left > 0:
                    found.append((member, left))
        return found


class PassExecutor:
    """An executor whose `done` comes at the start of a pass instead of in between."""

    __slots__ = ("_executor", "_host", "completed", "submitted")

    def __init__(self, host: HostState, executor: Executor) -> None:
        self._host = host
        self._executor = executor
        self.submitted = self.completed = 0

    def submit(self, job: Callable[[], Any], done: Callable[[Any, BaseException | None], None]) -> None:
        self.submitted += 1
        self._executor.submit(job, partial(self._done, done))

    def _done(
        self, done: Callable[[Any, BaseException | None], None], result: object, error: BaseException | None
    ) -> None:
        self.completed += 1
        self._host.call_soon(partial(done, result, error))
