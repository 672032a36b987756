"""What programs ask of groups, on its way into raft: proposals, read barriers, queries.

Calls that find no leader wait here, for `leader_wait_s` at most.
"""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Iterable
from itertools import groupby, islice

from multiraft.engine.groups.budget import HOST_LIMIT_REASON
from multiraft.engine.groups.contract import hook_of
from multiraft.engine.groups.group import Group
from multiraft.engine.groups.guard import caught, failure_in
from multiraft.engine.groups.host_state import HostState
from multiraft.engine.groups.members import UNDER_WAY
from multiraft.engine.groups.proposals import LEADERSHIP_CHANGED, Waiter, listens
from multiraft.engine.liveness.elections import Elections
from multiraft.engine.membership.failures import Failures
from multiraft.engine.membership.splits import Splits
from multiraft.engine.membership.staging import Staging
from multiraft.engine.membership.validation import Verdict, judge
from multiraft.engine.peers.questions import Questions
from multiraft.engine.peers.sender import Sender
from multiraft.engine.queues.results import Results
from multiraft.engine.raft.core import RaftRole
from multiraft.engine.scheduler.evaluation import discard, evaluated
from multiraft.engine.scheduler.fast_path import FastPath
from multiraft.engine.scheduler.held import HeldGroup
from multiraft.errors import (
    MembershipRejected,
    NoLeader,
    NotLeader,
    ProposalDropped,
    StorageFull,
    fresh,
)
from multiraft.messages import EntryKind, Hello, Message, Run, run_of
from multiraft.types import Role

_LEADER, _NORMAL, _REMOVED = RaftRole.LEADER, EntryKind.NORMAL, Role.REMOVED
_CONF_CHANGE = EntryKind.CONF_CHANGE

GROUP_BYTES_PASS_MAX = 16 << 20
"""Payload of one group that a pass proposes. The rest of a queue that grew while the log was behind
goes with the next ones: a batch has a limit, and so has what may be in memory twice."""

CROWD_GROUPS = 128
"""With this many groups at work in a pass, a group with proposals under way does not propose more."""

TURN_PROPOSALS = 64
"""A group with this many proposals never holds them back: in so large a run each costs next to nothing."""

LOOKED_AT_MIN = 256
"""So many groups in which somebody waits are looked at each tick; of more, enough to see each once in an
election timeout. A look at ten thousand takes most of a tick, and keeps them from getting leaders."""


class Requests:
    """The programs' side of a host's scheduler."""

    def __init__(
        self,
        host: HostState,
        sender: Sender,
        fast_path: FastPath,
        splits: Splits,
        staging: Staging,
        questions: Questions,
        results: Results,
        elections: Elections,
        own: Hello,
    ) -> None:
        self._host = host
        self._failures = Failures(host, questions)
        self._results = results
        self._elections = elections
        self._splits = splits
        self._staging = staging
        self._config = host.config
        self._clock = host.clock
        self._executor = host.apply_executor
        self._sender = sender
        self._fast_path = fast_path
        self._budget = host.budget
        # The epoch makes numbers of this start differ from those of any other start.
        self._sequence = own.epoch << 40
        self._context = own.first_number()
        self._waiting: dict[Group, None] = {}
        """Groups in which somebody may wait for a leader, or for a read that got lost."""
        self.held_back: dict[Group, list[Message]] = {}
        """Forwarded proposals that came while leadership was handed over or the group is frozen, or behind a
        change of members that waits for another; in order."""
        self._handed_over: dict[Group, object] = {}
        """The last configuration change for which leadership was handed over. It is not tried twice."""
        self.queries: list[tuple[Group, object, Waiter]] = []
        self.deferred: dict[Group, deque[tuple[object, Waiter]]] = {}
        """Queries for the host's thread that found no time. All at once could outlast an election timeout."""
        self.waiting_for_log: list[Group] = []
        """Groups whose proposals wait until the next batch is on disk."""
        self._waited_for_log: set[Group] = set()
        """Groups that did so, and have not proposed since. They do not wait again: entries from other hosts
        can keep a slow log behind for ever."""
        self.crowd_groups = CROWD_GROUPS
        """Fewer in a simulator, whose hosts never have that many."""
        self.crowded = False
        """Set for a pass: so many groups have business that what a run costs matters."""
        self._waiting_for_batch: dict[Group, None] = {}
        """Groups whose proposals wait for those under way."""
        self.proposed_runs = 0

    def forget(self, group: Group) -> None:
        """The group stopped: nothing is handed over in it any more."""
        self._handed_over.pop(group, None)
        self._waited_for_log.discard(group)

    def log_advanced(self) -> None:
        """A batch is on disk: the groups that waited for that may propose."""
        waiting, self.waiting_for_log = self.waiting_for_log, []
        self._waited_for_log.update([group for group in waiting if group.failed is None])
        for group in waiting:
            self._host.mark_dirty(group)

    def watch(self, group: Group) -> None:
        """The group's leader changed: look after whoever waits there."""
        self._splits.merges.leader_changed(group)
        if group.proposals or group.reads:
            self._waiting[group] = None

    def tick(self, now: float) -> None:
        """Called once per tick: fail what waited too long, and release what was held back."""
        if self._waiting_for_batch:
            waiting, self._waiting_for_batch = self._waiting_for_batch, {}
            for group in waiting:
                if group.proposals.waiting_for_batch and group.failed is None:
                    self._host.mark_dirty(group)
        if self._waiting:
            count = max(LOOKED_AT_MIN, len(self._waiting) // self._config.election_ticks + 1)
            for group in list(islice(self._waiting, count)):
                del self._waiting[group]  # and behind all others again, unless nobody waits any more
                self._expire(group, now)
            self._failures.ask(self._waiting)
        if self.held_back:
            for group in [*self.held_back]:
                self.go_on(group)
                if group.failed is None:
                    self._host.mark_dirty(group)

    def go_on(self, group: Group) -> None:
        """Take what was held back, as far as it need not wait for longer. The group's turn follows."""
        messages = self.held_back.pop(group)
        if group.failed is None:
            for message in messages:
                self.step_forwarded(group, message)

    def propose(self, group: Group, log_is_behind: bool, room: int = 0) -> None:
        """`room` is given if the group has waited for admission."""
        raft, table = group.raft, group.proposals
        leads = raft.role is _LEADER
        if not leads and group.attached_to is None:
            self._elections.wanted(group)
        if not raft.leader or (leads and raft.lead_transferee):
            # There is no leader to propose to; `tick` gives up after `leader_wait_s`.
            table.has_waited = True
            self._wait(group)
            return
        if _is_outside(group) or (not leads and raft.term <= table.dead_term):
            # The old leader would refuse the proposal again, and its tries would be used up before the new
            # leader is known. And that of a new member might come with the state that it gets first, and that
            # of a leader that is being removed be applied after it: nobody could tell what became of it.
            table.has_waited = True
            self._wait(group)
            return
        if not group.frozen and not table.last_words:
            table.deadline = None
        if not leads and not self._config.forward_proposals and not self._has_resigned(group):
            table.expire_queued(NotLeader(group.leader))
            return
        if self._waited_for_log and group in self._waited_for_log:
            self._waited_for_log.remove(group)
        elif leads and log_is_behind:
            # The log is behind: let the batch grow instead of queueing more small ones.
            self.waiting_for_log.append(group)
            return
        leaves = table.last_words and not table.may_leave
        if leaves:
            self._wait(group)
        if leaves or (raft.term != table.proposed_term and table.unsettled(raft.term)):
            table.waiting_for_batch = True
            self._waiting_for_batch[group] = None
            return
        if table.changes and not self._propose_changes(group, leads):
            return
        if group.frozen or table.last_words:
            self._wait(group)
            return
        if table.outcomes is not None and self._results.has_company(self._host.ticks):
            return  # until its results are out: results.py sees to it
        # A run costs as much with one proposal in it as with ten. With many groups at work, what
        # comes meanwhile had better be one run: until those under way are applied, or a tick.
        if self.crowded and table.worth_waiting(TURN_PROPOSALS) and self._waits_for_batch(group):
            return
        table.waiting_for_batch = False
        if table.has_waited:
            table.hand_back()
        # A cluster admits its requests before they come here, and its own proposals need no admission.
        taken, admission = 0, self._host.admission if self._host.keeper is None else None
        room = sys.maxsize if admission is None else room or admission.room(group.id)
        while table.payloads or table.again:
            if room <= 0 and not table.again:
                if admission is not None and group.id not in admission.lines:
                    HeldGroup(group, self.propose).wait()
                break
            if taken >= GROUP_BYTES_PASS_MAX:
                self._host.mark_dirty(group)
                break
            payloads, waiters, tries = table.take_queued(room)
            if not payloads:
                break
            sequence = self._sequence
            self._sequence += len(payloads)
            if leads:
                first, term = raft.log.last_index + 1, raft.term
                run = run_of(payloads, _NORMAL, first, term, group.member_id, sequence)
            else:
                run = run_of(payloads, _NORMAL, 0, 0, group.member_id, sequence)
            taken += run.size
            try:
                logged = evaluated(group, run) if leads and group.machine._leader_hook is not None else run
                sent = self._fast_path.lead(group, logged) if leads else self._fast_path.forward(group, run)
                if not sent:
                    raft.propose(logged)
            except (ProposalDropped, StorageFull) as error:
                discard(group)
                table.dropped(run, waiters, error)
                continue
            self.proposed_runs += 1
            # Not `logged`: that is valid only behind the entries that it was evaluated on.
            ticket = None if admission is None else admission.join(group.id, len(waiters))
            table.proposed(run, raft.term, waiters, tries, ticket)
            room -= len(waiters)
        else:
            table.is_held = False

    def _waits_for_batch(self, group: Group) -> bool:
        if not group.proposals.waiting_for_batch:
            group.proposals.waiting_for_batch = True
            self._waiting_for_batch[group] = None
        return group in self._waiting_for_batch

    def _has_resigned(self, group: Group) -> bool:
        """Whether the next change is why this member leads no more: its caller did ask the leader."""
        changes = group.proposals.changes
        return bool(changes) and self._handed_over.get(group) is changes[0].waiter

    def _propose_changes(self, group: Group, leads: bool) -> bool:
        """False: leadership is being handed over, so nothing may be proposed."""
        raft, table = group.raft, group.proposals
        while table.changes:
            queued = table.changes[0]
            if leads:
                verdict = self._judge(group, queued.payload, queued.waiter)
                if verdict is Verdict.WAIT:
                    self._wait(group)
                    return True
                if verdict is Verdict.HAND_OVER:
                    self._wait(group)
                    return False
                if isinstance(verdict, str):
                    table.changes.pop(0).waiter.fail(MembershipRejected(verdict))
                    continue
            table.changes.pop(0)
            kind = EntryKind.CONF_CHANGE_V2
            run = Run.of([queued.payload], kind, origin=group.member_id, sequence=self._sequence)
            self._sequence += 1
            try:
                raft.propose(run)
            except ProposalDropped as error:
                queued.waiter.fail(error)
                continue
            table.proposed(run, raft.term, [queued.waiter], queued.tries)
        return True

    def _judge(self, group: Group, payload: bytes, token: object) -> Verdict | str:
        verdict = judge(group, payload, may_hand_over=self._handed_over.get(group) != token)
        if verdict is Verdict.TAKE:
            verdict = self._splits.objection(group, payload) or verdict
        elif verdict == UNDER_WAY and (self._splits.is_settling(group) or self._staging.is_promoting(group)):
            verdict = Verdict.WAIT
        if verdict is Verdict.HAND_OVER:
            self._handed_over[group] = token
            self._host.mark_dirty(group)
        elif verdict is not Verdict.WAIT:
            self._handed_over.pop(group, None)
        return verdict

    def ask(self, group: Group) -> None:
        if group.raft.role is not _LEADER and group.attached_to is None:
            self._elections.wanted(group)
        if not group.raft.leader or group.frozen:
            self._wait(group)
            return
        group.reads.deadline = None
        self._context += 1
        context = self._context.to_bytes(8, "big")
        self._host.tally.reads[group.id] += len(group.reads.queued)
        group.reads.ask(context, self._clock.now())
        self._waiting[group] = None
        group.raft.read_index(context)

    def _wait(self, group: Group) -> None:
        deadline = self._clock.now() + self._config.leader_wait_s
        if group.proposals.queued and group.proposals.deadline is None:
            group.proposals.deadline = deadline
        if group.reads.queued and group.reads.deadline is None:
            group.reads.deadline = deadline
        self._waiting[group] = None

    def run_query(self, group: Group, request: object, waiter: Waiter) -> None:
        """Call the machine's `query`: in its worker if it is a blocking one, or else when there is time."""
        if not group.machine.blocking and self._host.query_s <= self._host.query_s_max:
            _answer(group, request, waiter)
            return
        self.queries.append((group, request, waiter))
        self._host.pending_calls[waiter] = True
        self._host.need_pass()

    def backlog(self) -> list[tuple[object, int]]:
        """Implements `Feeder`. Queries for workers are in `Guard.queued`."""
        return [(waiter, group.id) for group, queue in self.deferred.items() for _, waiter in queue]

    def answer_deferred(self, deadline: float) -> None:
        """Answer queries in this thread until `deadline`, and at least one. Groups take turns."""
        deferred = self.deferred
        while deferred:
            group = next(iter(deferred))
            queue = deferred.pop(group)
            request, waiter = queue.popleft()
            if queue:
                deferred[group] = queue
            if group.failed is not None:
                self._host.pending_calls.fail(waiter, fresh(group.failed))
            elif group.restoring:
                self.queries.append((group, request, waiter))
            elif self._host.pending_calls.pop(waiter, False) and listens(waiter):
                _answer(group, request, waiter)
            if self._clock.now() > deadline:
                break

    def flush_queries(self) -> None:
        """Have the worker answer. It does its jobs in order, so no query may follow one that takes keys away
        from its machine before this thread knows of that."""
        asked, self.queries = self.queries, []
        queries: list[tuple[Group, object, Waiter]] = []
        pooled: dict[Group, list[tuple[Group, object, Waiter]]] = {}
        for query in asked:
            group, request, waiter = query
            if group.failed is not None:  # it may be taken in, or discarded
                self._host.pending_calls.fail(waiter, fresh(group.failed))
            elif group.restoring:
                self.queries.append(query)
            elif not group.machine.blocking:
                self.deferred.setdefault(group, deque()).append((request, waiter))
            elif self._host.pool.takes(group.machine):
                pooled.setdefault(group, []).append(query)
            else:
                queries.append(query)
        for own in pooled.values():
            self._submit_queries(own, pooled=True)
        if queries:
            self._submit_queries(queries, pooled=False)

    def _submit_queries(self, queries: list[tuple[Group, object, Waiter]], *, pooled: bool) -> None:
        answers: list[tuple[Waiter, object, Exception | None]] = []
        token = object()  # not the job, which would keep the answers in memory until the next tick

        def job() -> None:
            # One call for a group's queries, so that many short ones count as slow too.
            for (group, hook), own in groupby(queries, lambda query: (query[0], hook_of(query[1]))):
                self._host.guard.call(group.id, hook, _answer_all, hook, own, answers)

        def done(_: None, __: BaseException | None) -> None:
            del self._host.guard.queued[token]
            pending = self._host.pending_calls
            for at, (waiter, value, error) in enumerate(answers):
                if error is None:
                    pending.resolve(waiter, value)
                    continue
                pending.fail(waiter, error)
                # Only a stopped replica is rebuilt. The only one stays readable, so that rows can be saved.
                if hasattr(error, "_multiraft_is_damage") and (damaged := queries[at][0]).routes:
                    self._host.stop_group(damaged, failure_in(damaged.id, "query", error))

        self._host.guard.queued[token] = [group.id for group, _, _ in queries]
        if pooled:
            self._host.pool.submit([queries[0][0].machine], job, done)
        else:
            self._executor.submit(job, done)

    def _expire(self, group: Group, now: float) -> None:
        """Give up what has waited for a leader too long; ask again for reads that got lost."""
        config, table, reads = self._config, group.proposals, group.reads
        stopped = self._failures.verdict(group)
        if stopped is not None:
            table.expire_queued(stopped)
            table.expire_outstanding(str(stopped))
            reads.fail_all(stopped)
        late = [queue for queue in (table, reads) if queue.deadline is not None and now >= queue.deadline]
        if late:
            no_leader = self._no_leader(group)
            for queue in late:
                queue.expire_queued(no_leader)
            # The term has outlived its refusal, which another host at the leader's address may have sent.
            table.dead_term = 0
        since = group.no_leader_since
        if since is not None and now - since >= config.leader_wait_s:
            table.expire_outstanding("the group lost its leader before the result was known")
        if reads.ask_late_again(now, config.election_ticks * config.tick_interval_s):
            self._host.mark_dirty(group)
        if table or reads:
            self._waiting[group] = None
        if table.queued or reads.queued:
            if group.raft.leader:
                self._host.mark_dirty(group)
            else:
                self._wait(group)  # the last leader left these, and nothing else marks the group dirty

    def _no_leader(self, group: Group) -> NoLeader:
        table, lack = group.proposals, "had no leader"
        is_new = group.member_id not in group.membership.members and group.raft.role is not RaftRole.LEADER
        if group.frozen:
            lack = "been frozen for a merge"
        elif group.raft.leader and not table.last_words and is_new:
            lack = "not sent its state to this host"
        elif group.raft.leader and (table.last_words or _is_outside(group)):
            lack = "been about to lose its member here"
        told = f"group {group.id} has {lack} for {self._config.leader_wait_s:g} s"
        return NoLeader("; ".join((told, *group.warnings.values())))

    def step_forwarded(self, group: Group, message: Message) -> None:
        """A proposal from another member; see proposals.py for why the term must match."""
        raft = group.raft
        run = message.runs[0] if len(message.runs) == 1 else None
        if run is None or run.origin != message.sender or run.kind is _CONF_CHANGE:
            return
        if raft.lead_transferee or group in self.held_back or (group.frozen and not run.kind):
            self.held_back.setdefault(group, []).append(message)
            return
        if raft.role is not _LEADER or message.term != raft.term:
            self._sender.refuse(group, message.sender, run.sequence, LEADERSHIP_CHANGED)
        elif group.proposals.take_forwarded(run, raft.term):
            verdict: Verdict | str = Verdict.TAKE
            if run.kind:
                token = (raft.term, run.origin, run.sequence)
                verdict = self._judge(group, run.payloads[0], token)
                if verdict is Verdict.WAIT or verdict is Verdict.HAND_OVER:
                    self.held_back[group] = [message]
                    return
            # Refused or not: another copy of it must not be taken after a refusal has left.
            group.proposals.took_forwarded(run)
            if isinstance(verdict, str):
                self._sender.refuse(group, message.sender, run.sequence, verdict)
                return
            if not self._budget.has_room(
                run.size, group.proposals.held_bytes + group.proposals.carried_bytes
            ):
                self._sender.refuse(
                    group, message.sender, run.sequence, f"at the leader: {HOST_LIMIT_REASON}"
                )
                return
            host = self._host
            full = host.disk_full if host.proposal_credit is None else host.charge_disk(run.size)
            if full is not None and not run.kind and not group.makes_room(run.payloads):
                self._sender.refuse(group, message.sender, run.sequence, f"at the leader: {full}")
                return
            try:
                run = run if run.kind else evaluated(group, run)
                placed = run if run.kind else run.placed(raft.log.last_index + 1, raft.term)
                if run.kind or not self._fast_path.lead(group, placed):
                    raft.propose(run)
                group.proposals.carry(run, raft.term, raft.log.last_index)
            except (ProposalDropped, StorageFull) as error:
                discard(group)
                reason = error.reason if isinstance(error, ProposalDropped) else f"at the leader: {error}"
                self._sender.refuse(group, message.sender, run.sequence, reason)


def _is_outside(group: Group) -> bool:
    """Whether the member here is still to get the group's state, or leaves with the change under way."""
    own = group.membership.members.get(group.member_id)
    return own is None or own.role is _REMOVED


def _answer(group: Group, request: object, waiter: Waiter) -> None:
    try:
        value = group.ask(request)
    except Exception as error:
        waiter.fail(error)
    else:
        waiter.resolve(value)


def _answer_all(
    hook: str,
    queries: Iterable[tuple[Group, object, Waiter]],
    answers: list[tuple[Waiter, object, Exception | None]],
) -> None:
    """Not nested: compiled closures that name each other form a cycle, which keeps the answers."""
    for group, request, waiter in queries:
        try:
            answers.append((waiter, group.machine.query(request), None))
        except BaseException as error:
            answers.append((waiter, None, caught(hook, error)))
