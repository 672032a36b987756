"""Read barriers on their way: queued, confirmed by the leader, then waiting until applied.

Many reads share one round: all that queue up before a pass go under one context, and only a
few rounds of a group are out at once. A round may be lost (raft drops a read when leadership
changes, and messages are not sent again), so rounds are asked again after a while and at every
change of leader. That is safe because a barrier has no effect.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from multiraft.backoff import pause_after
from multiraft.engine.groups.proposals import Waiter, listens
from multiraft.errors import MultiraftError
from multiraft.types import Index

ROUNDS_MAX: Final = 2
"""Rounds of one group out at once: with one, a read that just missed it would wait for two
whole rounds; more would only make rounds smaller."""

PATIENCE_MAX: Final = 4
"""Election timeouts after which a round is asked again, at most. The first time it is one, and then twice as
many each time. Where answers are only late, asking again makes them later still, and an answer to an earlier
question counts for nothing."""


@dataclass(eq=False)
class Round:
    context: bytes
    waiters: list[Waiter]
    asked_at: float


class ReadTable:
    """The read barriers of one group on one host."""

    __slots__ = ("_rounds", "_timeouts", "applying", "deadline", "queued")

    def __init__(self) -> None:
        self.queued: list[Waiter] = []
        self._rounds: dict[bytes, Round] | None = None
        self.applying: list[tuple[Index, list[Waiter]]] | None = None
        """Confirmed reads that wait until an index is applied; empty or None: there are none."""
        self._timeouts = 0
        self.deadline: float | None = None
        """When waiting for a leader ends; None while one is known or nobody waits."""

    def __bool__(self) -> bool:
        return bool(self.queued) or bool(self._rounds) or bool(self.applying)

    @property
    def awaited(self) -> bool:
        """Whether somebody still waits for one of these."""
        rounds = (asked.waiters for asked in (self._rounds or {}).values())
        applying = (waiters for _, waiters in self.applying or ())
        return any(listens(each) for waiters in (self.queued, *rounds, *applying) for each in waiters)

    @property
    def may_ask(self) -> bool:
        return bool(self.queued) and len(self._rounds or ()) < ROUNDS_MAX

    def ask(self, context: bytes, now: float) -> None:
        """Put all queued reads under `context`, which raft is asked to confirm."""
        if self._rounds is None:
            self._rounds = {}
        self._rounds[context] = Round(context, self.queued, now)
        self.queued = []

    def confirmed(self, context: bytes, index: Index, applied: Index) -> None:
        """Raft vouches that `index` was committed when `context` was asked."""
        if self._rounds is None or (asked := self._rounds.pop(context, None)) is None:
            return  # a round that was asked again meanwhile
        self._timeouts = 0
        if index <= applied:
            for waiter in asked.waiters:
                waiter.resolve(None)
        else:
            self.wait_applied(index, *asked.waiters)

    def wait_applied(self, index: Index, *waiters: Waiter) -> None:
        """Release these when the state machine stands at `index`."""
        if self.applying is None:
            self.applying = []
        self.applying.append((index, [*waiters]))

    def applied(self, index: Index) -> None:
        """The state machine stands at `index`: release the barriers up to there."""
        if not self.applying:
            return
        ready = [waiters for at, waiters in self.applying if at <= index]
        self.applying = [(at, waiters) for at, waiters in self.applying if at > index]
        for waiters in ready:
            for waiter in waiters:
                waiter.resolve(None)

    def ask_again(self, before: float) -> bool:
        """Queue the reads of rounds asked at or before `before` anew. True: there were some."""
        lost = [r for r in (self._rounds or {}).values() if r.asked_at <= before]
        for asked in lost:
            assert self._rounds is not None
            del self._rounds[asked.context]
            self.queued.extend(asked.waiters)
        return bool(lost)

    def ask_late_again(self, now: float, election_s: float) -> bool:
        """The same with those that have had no answer for so long that they may be lost."""
        if not self.ask_again(now - pause_after(self._timeouts + 1, 1, PATIENCE_MAX) * election_s):
            return False
        self._timeouts += 1
        return True

    def put_back(self) -> None:
        """No answer counts for now: all that were asked, or are confirmed, are to be asked again."""
        self.ask_again(float("inf"))
        for _, waiters in self.applying or ():
            self.queued.extend(waiters)
        self.applying = None

    def expire_queued(self, error: MultiraftError) -> None:
        waiters, self.queued = self.queued, []
        self.deadline = None
        for waiter in waiters:
            waiter.fail(error)

    def fail_all(self, error: MultiraftError) -> None:
        self.put_back()
        self.expire_queued(error)
