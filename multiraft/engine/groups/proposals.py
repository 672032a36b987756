"""Proposals on their way: queued here, handed to raft, and matched with applied entries.

Every run that a program proposes carries a tag, the proposer's member id and a sequence
number, whether it is appended here or forwarded. The tag is in the log, so a proposer
recognizes its entries when it applies them, and nothing else has to tell it their index.

Why the outcome is exact. A run is proposed for one term: here, it is appended at the core's
own term; forwarded, the leader refuses it unless it leads at the very term that the message
names. So if the run is in the log at all, its entries have that term. Terms never decrease
along a log (thesis §3.5), so once an entry of a higher term is applied and the run was not
seen, it is nowhere before it, and cannot come after: it was certainly dropped. Only a jump by
snapshot hides which entries were applied; then the outcome is unknown.

A run that was certainly dropped because leadership changed is proposed again, under a new number, a few
times. The caller hears of any other refusal.

A forwarded run may be lost with its connection while the leader stays, or find no route to it. It is sent
again when the link is back, or the route is there (routes.py). A leader remembers, for as long as it leads,
the last number that it took from each member, and takes none twice. Members send
their runs in order, so one number is enough.

Membership changes are runs like any other, with the same marks and so the same exactness. What
the leader refuses never gets into the log: see validation.py. A joint change is done when the joint
configuration is left; once entered that is certain, so its callers only wait (thesis §4.3).
"""

from __future__ import annotations

import itertools
import sys
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Protocol

import attrs

from multiraft.engine.groups.admission import Ticket
from multiraft.engine.groups.budget import Budget
from multiraft.errors import (
    GroupMerged,
    MemberRemoved,
    MembershipRejected,
    MultiraftError,
    OutcomeUnknown,
    ProposalDropped,
    about,
    outcome_unknown,
)
from multiraft.messages import Run
from multiraft.types import Index, MemberId, Term

RUN_BYTES_MAX = 256 * 1024
"""Payload of one run. Larger batches become several runs, so that cutting a run at a message
limit, which decodes and encodes it again, stays cheap."""


LEADERSHIP_CHANGED = "leadership changed first"
"""Why a leader refuses a run that was meant for another term."""

TRIES_MAX = 5
"""Times a run is proposed before a change of leadership fails it. A group that changes leaders
that often is in trouble, and its callers should hear of it."""


class Waiter(Protocol):
    """Waits for an outcome. Exactly one of the two methods is called, once.

    The waiter of a proposal may have a third in their place: see `ProposalTable.hand_back`.
    """

    def resolve(self, value: object) -> None: ...

    def fail(self, error: Exception) -> None: ...


def listens(waiter: Waiter) -> bool:
    """Whether `waiter` still wants its outcome: one whose task was cancelled says that it does not."""
    return bool(getattr(waiter, "listening", True))


@dataclass(eq=False)
class Outstanding:
    """A run that was handed to raft. `waiters` has one for each entry not yet applied."""

    run: Run
    term: Term
    waiters: list[Waiter]
    tries: int
    resent: bool = False
    """A first copy of it may have reached the leader, so a refusal of the second proves nothing."""
    ticket: Ticket | None = None


@attrs.define(eq=False)
class QueuedChange:
    """A membership change that waits to be handed to raft: an encoded `ConfChange`."""

    payload: bytes
    waiter: Waiter
    tries: int = 0


def _sequence(outstanding: Outstanding) -> int:
    return outstanding.run.sequence


def _end_ticket(outstanding: Outstanding) -> None:
    if outstanding.ticket is not None:
        outstanding.ticket.end(len(outstanding.waiters))
        outstanding.ticket = None


class ProposalTable:
    """The proposals of one group on one host."""

    __slots__ = (
        "_appended",
        "_budget",
        "_carried_term",
        "_completing",
        "_outstanding",
        "_taken",
        "_taken_term",
        "_withdrawn",
        "again",
        "carried_bytes",
        "changes",
        "dead_term",
        "deadline",
        "has_waited",
        "held_bytes",
        "is_held",
        "last_words",
        "outcomes",
        "payloads",
        "proposed_term",
        "waiters",
        "waiting_for_batch",
    )

    def __init__(self, budget: Budget | None = None) -> None:
        self._budget = Budget(0) if budget is None else budget
        self.held_bytes = 0
        """Payload of the group that was proposed here and has no outcome yet, queued or under way."""
        self.carried_bytes = 0
        """As leader: payload that other members had appended here and that is not applied here yet."""
        self._carried_term: Term = 0
        self.payloads: list[bytes] = []
        """Queued: not yet handed to raft. Parallel to `waiters`."""
        self.waiters: list[Waiter] = []
        self.changes: list[QueuedChange] = []
        """Queued membership changes. Apart, so that one that has to wait holds nothing up."""
        self._completing: list[Waiter] | None = None  # joint changes that were entered
        self.again: list[Outstanding] | None = None
        """Runs to be proposed once more: dropped by a change of leadership."""
        self._outstanding: dict[int, Outstanding] | None = None  # by sequence
        self.outcomes: deque[tuple[Waiter, object]] | None = None
        """Results that leave in pieces (results.py), in the log's order. None: nobody waits for that."""
        self._withdrawn: set[Waiter] | None = None
        self._taken: dict[MemberId, int] | None = None  # as leader: last sequence per member
        self._taken_term: Term = 0
        self._appended: dict[MemberId, Index] | None = None
        self.dead_term: Term = 0
        """The leader of this term has stepped down. Nothing is forwarded until a later term is known."""
        self.proposed_term: Term = 0
        """Of the newest run that was proposed."""
        self.is_held = False
        """What is queued has had to wait for admission."""
        self.has_waited = False
        """What is queued has had to wait for a leader."""
        self.waiting_for_batch = False
        """What is queued waits until what is under way is applied."""
        self.deadline: float | None = None
        """When waiting for a leader ends; None while one is known or nobody waits."""
        self.last_words = 0
        """Changes, queued or under way, that remove this host's member. See `LastWords`."""

    def __bool__(self) -> bool:
        return (
            bool(self.payloads)
            or bool(self._outstanding)
            or bool(self.again)
            or bool(self.changes)
            or bool(self._completing)
        )

    @property
    def awaited(self) -> bool:
        """Whether somebody still waits for one of these. Looks at them: for closing, not for passes."""
        runs = itertools.chain((self._outstanding or {}).values(), self.again or ())
        return any(
            map(
                listens,
                itertools.chain(
                    self.waiters,
                    (queued.waiter for queued in self.changes),
                    self._completing or (),
                    itertools.chain.from_iterable(run.waiters for run in runs),
                    (waiter for waiter, _ in self.outcomes or ()),
                ),
            )
        )

    @property
    def queued(self) -> bool:
        """Whether there is something for raft."""
        return bool(self.payloads) or bool(self.again) or bool(self.changes)

    def worth_waiting(self, enough: int) -> bool:
        """Whether fewer than `enough` are queued behind several that are under way."""
        under_way = self._outstanding
        if not under_way or self.again or len(self.payloads) >= enough:
            return False
        # Waiting behind a single one gains nothing: if each group has one or two, it would only cut one pass
        # for all of them into two.
        return len(under_way) > 1 or len(next(iter(under_way.values())).waiters) > 1

    def queue(self, payload: bytes, waiter: Waiter) -> None:
        self.payloads.append(payload)
        self.waiters.append(waiter)
        self.held_bytes += len(payload)
        self._budget.used += len(payload)

    def withdraw(self, waiter: Waiter) -> None:
        """`waiter` gave up: if its proposal is still queued, it is never proposed.

        This only notes it. Thousands may give up at once, and each would search the whole queue.
        """
        if self.payloads:
            if self._withdrawn is None:
                self._withdrawn = set()
            self._withdrawn.add(waiter)

    def hand_back(self) -> None:
        """A leader is there again. Return the queued proposals whose waiters have a method `hand_back`.

        Their clients may have given up meanwhile, and repeated their writes. The waiters know, and propose
        again what is still wanted.
        """
        self.has_waited, returned = False, list[Callable[[], None]]()

        def kept(payloads: Sequence[bytes], waiters: list[Waiter]) -> tuple[list[bytes], list[Waiter]]:
            staying: tuple[list[bytes], list[Waiter]] = [], []
            for payload, waiter in zip(payloads, waiters, strict=True):
                if (hand_back := getattr(waiter, "hand_back", None)) is None:
                    staying[0].append(payload)
                    staying[1].append(waiter)
                else:
                    self._let_go(len(payload))
                    returned.append(hand_back)
            return staying

        for each in self.again or ():
            payloads, each.waiters = kept(each.run.payloads, each.waiters)
            if 0 < len(payloads) < each.run.count:
                each.run = Run.of(payloads, origin=each.run.origin, sequence=each.run.sequence)
        self.again = [each for each in self.again or () if each.waiters] or None
        self.payloads, self.waiters = kept(self.payloads, self.waiters)
        for hand_back in returned:
            hand_back()

    def withdraw_change(self, waiter: Waiter) -> None:
        """`waiter` gave up: if its change is still queued, it is never proposed."""
        kept = [queued for queued in self.changes if queued.waiter is not waiter]
        if len(kept) < len(self.changes):
            self.changes = kept
            waiter.fail(ProposalDropped("whoever wanted it gave up"))

    @property
    def may_leave(self) -> bool:
        """Whether this host's member may be removed: nothing that it proposed is under way."""
        return not self._outstanding and not self.again

    def take_queued(self, most: int = sys.maxsize) -> tuple[list[bytes], list[Waiter], int]:
        """Take queued proposals for one run, as many as one holds or `most`, and how often they were tried.

        None at all, if all of them were withdrawn.
        """
        if self._withdrawn:
            gone, self._withdrawn = self._withdrawn, None
            kept = [pair for pair in zip(self.payloads, self.waiters, strict=True) if pair[1] not in gone]
            before = sum(map(len, self.payloads))
            self.payloads, self.waiters = [each for each, _ in kept], [waiter for _, waiter in kept]
            self._let_go(before - sum(map(len, self.payloads)))
        if self.again:
            outstanding = self.again.pop(0)
            return outstanding.run.payloads, outstanding.waiters, outstanding.tries
        payloads, waiters = self.payloads, self.waiters
        total = 0
        for count, payload in enumerate(payloads):
            total += len(payload)
            if count and (total > RUN_BYTES_MAX or count >= most):
                taken = payloads[:count], waiters[:count], 0
                del payloads[:count], waiters[:count]
                return taken
        # Copies, which die young. New lists in each group would keep the garbage collector busy.
        payloads, waiters = payloads[:], waiters[:]
        del self.payloads[:], self.waiters[:]
        return payloads, waiters, 0

    def drop_first(self, count: int, error: MultiraftError) -> None:
        payloads, waiters = self.payloads[:count], self.waiters[:count]
        del self.payloads[:count], self.waiters[:count]
        self._let_go(sum(map(len, payloads)))
        self._fail(waiters, error)

    def entry_of(self, waiter: Waiter, after: int) -> int | None:
        """The number under which the proposal of `waiter` was handed to raft, if that is above `after`."""
        for outstanding in (self._outstanding or {}).values():
            if outstanding.run.sequence > after and waiter in outstanding.waiters:
                return outstanding.run.sequence + outstanding.waiters.index(waiter)
        return None

    def dropped(self, run: Run, waiters: list[Waiter], error: MultiraftError) -> None:
        """Raft did not take what was taken off the queue for it."""
        self._let_go(run.size)
        self._fail(waiters, error)

    def unsettled(self, term: Term) -> bool:
        """Whether something is under way that was proposed before `term`.

        It may have to be proposed again. If queued proposals did not wait for that, they would take effect
        first. The first entry of the leader of `term` settles it.
        """
        return any(each.term < term for each in (self._outstanding or {}).values())

    def proposed(
        self, run: Run, term: Term, waiters: list[Waiter], tries: int = 0, ticket: Ticket | None = None
    ) -> None:
        """Remember a run that raft appended, or is forwarding, at `term`."""
        self.proposed_term = term
        if self._outstanding is None:
            self._outstanding = {}
        new = self._outstanding[run.sequence] = Outstanding.__new__(Outstanding)  # compiled, no call
        new.run, new.term, new.waiters, new.tries, new.resent = run, term, waiters, tries + 1, False
        new.ticket = ticket

    def applied(self, run: Run, results: Sequence[object], at_once: bool = True) -> None:
        """Entries tagged as ours were applied: wake their waiters, or keep the results for `hand_out`."""
        if not self._outstanding:
            return
        found = self._outstanding.pop(run.sequence, None)
        if found is None:
            return
        if self._outstanding and next(iter(self._outstanding)) < run.sequence:
            self._passed_over(run.sequence, found.term)
        # The leader may have logged other bytes than were proposed (scheduler/evaluation.py).
        is_whole = len(found.waiters) == len(results)
        self._let_go(found.run.size if is_whole else sum(map(len, found.run.payloads[: run.count])))
        waiters = found.waiters
        if not self.outcomes and (at_once or waiters[0] is waiters[-1]):
            for number in range(min(len(waiters), len(results))):
                waiters[number].resolve(results[number])
        else:
            if self.outcomes is None:
                self.outcomes = deque()
            self.outcomes += zip(waiters, results, strict=False)
        if found.ticket is not None:
            found.ticket.end(min(len(waiters), len(results)))
        if len(found.waiters) > len(results):
            # The run was cut on its way here; the rest comes under the number of its first entry.
            # Not `cut` from the run: it may be sent once more, so it has no place in the log yet.
            rest = Run.of(
                found.run.payloads[run.count :],
                origin=found.run.origin,
                sequence=found.run.sequence + run.count,
            )
            self._outstanding[rest.sequence] = Outstanding(
                rest, found.term, found.waiters[run.count :], found.tries, found.resent, found.ticket
            )

    def _passed_over(self, sequence: int, term: Term) -> None:
        """The leader of `term` took a later run than some that are not in the log: it has refused those.

        Its word may be lost with it. If they were proposed to the next leader, they would take effect behind
        what was proposed after them.
        """
        assert self._outstanding is not None
        for key, each in sorted(self._outstanding.items()):
            if key < sequence and each.term == term and not each.run.kind:
                del self._outstanding[key]
                self._end(each, ProposalDropped("the leader did not take it"))

    def hand_out(self, most: int) -> None:
        """Wake up to `most` waiters whose results are kept.

        A waiter of several results in a row counts once. One that was cancelled meanwhile does not count.
        """
        outcomes, woken = self.outcomes, None
        while outcomes:
            waiter, result = outcomes[0]
            if waiter is not woken and listens(waiter):
                if not most:
                    return
                most -= 1
                woken = waiter
            outcomes.popleft()
            waiter.resolve(result)

    def changed(self, run: Run, refused: str | None) -> None:
        """A membership change tagged as ours was applied, or did not fit and changed nothing."""
        if not self._outstanding or (found := self._outstanding.pop(run.sequence, None)) is None:
            return
        if refused is not None:
            self._fail(found.waiters, MembershipRejected(refused))
            return
        if self._completing is None:
            self._completing = []
        self._completing += found.waiters

    def completed(self) -> None:
        """No joint change is under way: those that were applied are done."""
        if self._completing:
            waiters, self._completing = self._completing, None
            for waiter in waiters:
                waiter.resolve(None)

    def applied_term(self, term: Term) -> bool:
        """An entry of `term` was applied: what was proposed before that term never will be.

        Returns whether any of it is queued again.
        """
        if not self._outstanding:
            return False
        late = sorted(key for key, outstanding in self._outstanding.items() if outstanding.term < term)
        again = False
        for key in late:
            again |= self._try_again(self._outstanding.pop(key))
        return again

    def put_back(self, run: Run) -> None:
        """A run of ours was committed in a frozen group, and took no effect: propose it once more."""
        if not self._outstanding or (found := self._outstanding.pop(run.sequence, None)) is None:
            return
        found.tries -= 1
        self._queue_again(found)

    def put_back_all(self) -> None:
        """None of those under way took effect, nor ever will."""
        outstanding, self._outstanding = self._outstanding, None
        for each in (outstanding or {}).values():
            self._queue_again(each)

    def refused(self, sequence: int, reason: str) -> bool:
        """The leader says that it did not append the run; whether it is queued again."""
        if not self._outstanding or (outstanding := self._outstanding.get(sequence)) is None:
            return False
        if reason == LEADERSHIP_CHANGED:
            self.dead_term = max(self.dead_term, outstanding.term)
        if reason == LEADERSHIP_CHANGED and outstanding.resent:
            # The first copy may be in the log all the same. The log will tell: either the run
            # is applied, or an entry of a higher term is.
            return False
        del self._outstanding[sequence]
        if reason == LEADERSHIP_CHANGED:
            return self._try_again(outstanding)
        self._end(
            outstanding, MembershipRejected(reason) if outstanding.run.kind else ProposalDropped(reason)
        )
        return False

    def lost(self, sequence: int) -> None:
        """The run could not be sent, though later ones may get through: it must not wait."""
        if self._outstanding and (outstanding := self._outstanding.pop(sequence, None)) is not None:
            reason = "too much is queued for the leader"
            self._end(outstanding, OutcomeUnknown(reason) if outstanding.resent else ProposalDropped(reason))

    def _try_again(self, outstanding: Outstanding) -> bool:
        if outstanding.tries >= TRIES_MAX:
            self._end(outstanding, ProposalDropped(LEADERSHIP_CHANGED))
            return False
        if outstanding.run.kind:
            (waiter,) = outstanding.waiters
            if not listens(waiter):  # by now the reason for the change may be gone
                self._end(outstanding, ProposalDropped(LEADERSHIP_CHANGED))
                return False
            self.changes.append(QueuedChange(outstanding.run.payloads[0], waiter, outstanding.tries))
            return True
        self._queue_again(outstanding)
        return True

    def _queue_again(self, outstanding: Outstanding) -> None:
        _end_ticket(outstanding)
        if self.again is None:
            self.again = []
        self.has_waited = True
        self.again.append(outstanding)
        self.again.sort(key=_sequence)  # refusals and entries of a new term come in any order

    def skipped(self) -> None:
        """A snapshot replaced the log: which of ours it holds cannot be seen."""
        self._fail_outstanding(OutcomeUnknown("a snapshot replaced the log before the result was known"))

    def expire_queued(self, error: MultiraftError) -> None:
        payloads, waiters, self.payloads, self.waiters = self.payloads, self.waiters, [], []
        self._let_go(sum(map(len, payloads)))
        again, self.again = self.again, None
        changes, self.changes = self.changes, []
        self.deadline, self.has_waited = None, False
        self._fail([queued.waiter for queued in changes], error)
        for outstanding in again or ():
            self._end(outstanding, error)
        self._fail(waiters, error, payloads)

    def expire_outstanding(self, reason: str) -> None:
        self._fail_outstanding(OutcomeUnknown(reason))

    def fail_all(self, error: MultiraftError, *, unknown: str) -> None:
        """The group stops: queued proposals fail with `error`; the outcome of those under way is unknown.

        Results that are kept are handed out first: their proposals were committed.
        """
        self.hand_out(sys.maxsize)
        self.expire_queued(error)
        completing, self._completing = self._completing, None
        self._fail(completing or [], outcome_unknown(error, unknown))
        self._fail_outstanding(outcome_unknown(error, unknown))
        self.put_down()

    def to_resend(self, term: Term) -> Iterator[Run]:
        """Runs of `term` to forward once more, in order, after the link to the leader was lost."""
        for _, outstanding in sorted((self._outstanding or {}).items()):
            if outstanding.term == term:
                outstanding.resent = True
                yield outstanding.run

    def take_forwarded(self, run: Run, term: Term) -> bool:
        """As leader at `term`: whether a forwarded run is new and in order to be appended."""
        if self._taken is None or self._taken_term != term:
            self._taken, self._taken_term = {}, term
        return self._taken.get(run.origin, -1) < run.sequence

    def took_forwarded(self, run: Run) -> None:
        assert self._taken is not None
        self._taken[run.origin] = run.sequence + run.count - 1

    def _fail_outstanding(self, error: MultiraftError) -> None:
        if self._outstanding:
            runs, self._outstanding = self._outstanding, None
            for outstanding in runs.values():
                self._end(outstanding, error)

    # --- what it all weighs ----------------------------------------------------------------------

    def has_room(self, size: int, limit: int) -> bool:
        """Whether `size` more bytes keep within the group's `limit`: always, if there are none."""
        return self.held_bytes + size <= limit or not self.held_bytes

    def last_of(self, member: MemberId) -> Index:
        """As leader: the last entry that this member had appended here; 0: there is none."""
        return 0 if self._appended is None else self._appended.get(member, 0)

    def carry(self, run: Run, term: Term, last: Index) -> None:
        """As leader at `term`: another member's run was appended here, and ends at entry `last`."""
        if self._appended is None:
            self._appended = {}
        self._appended[run.origin] = last
        if run.kind:
            return
        if self._carried_term != term:
            self.put_down()
            self._carried_term = term
        self.carried_bytes += run.size
        self._budget.used += run.size

    def carried(self, run: Run) -> None:
        """Another member's run was applied here."""
        if run.term == self._carried_term:
            size = min(run.size, self.carried_bytes)
            self.carried_bytes -= size
            self._budget.used -= size

    def put_down(self) -> None:
        """This member does not lead any more: forget the weight of other members' proposals."""
        self._budget.used -= self.carried_bytes
        self.carried_bytes = 0

    def _let_go(self, size: int) -> None:
        self.held_bytes -= size
        self._budget.used -= size

    def _end(self, outstanding: Outstanding, error: MultiraftError) -> None:
        _end_ticket(outstanding)
        if not outstanding.run.kind:
            self._let_go(outstanding.run.size)
        self._fail(outstanding.waiters, error, outstanding.run.payloads)

    @staticmethod
    def _fail(waiters: list[Waiter], error: MultiraftError, payloads: Sequence[bytes] = ()) -> None:
        """`payloads`: what they proposed; there may be earlier ones that have their results."""
        goes_on = isinstance(error, (GroupMerged, MemberRemoved)) and not isinstance(error, OutcomeUnknown)
        if goes_on and payloads:
            for waiter, payload in zip(waiters, payloads[len(payloads) - len(waiters) :], strict=True):
                waiter.fail(about(error, payload))
            return
        for waiter in waiters:
            waiter.fail(error)
