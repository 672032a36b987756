"""How long a member lets another one stand for election first."""

from __future__ import annotations

from typing import Final

import attrs

from multiraft.engine.groups.group import Group
from multiraft.engine.groups.host_state import HostState
from multiraft.engine.peers.sender import Sender
from multiraft.interfaces import Random
from multiraft.messages import NO_MEMBER
from multiraft.types import MemberId

CALLED_SHARE: Final = 4
"""A call shortens a wait while at most one in so many has a call. If calls wait everywhere, so they do on the
other host, which cannot put all those groups first: both hosts would stand for them."""


@attrs.define(eq=False)
class _Wait:
    group: Group | None
    """None once the wait has ended or was replaced."""
    last_tick: int
    """It ends then at the latest."""
    is_held: bool = False
    """Its least time is over, and it lasts only because other groups are being elected."""
    is_last: bool = False
    """Elections have paused once, and it was another voter's turn then too."""
    is_answered: bool = False
    """A candidate that may win has asked for this member's vote."""


class GivingWay:
    """The groups of a host whose members let another one stand first.

    After a failure that other member's host may have 100,000 elections to hold, and standing before it has
    come to this group would split votes. But it may never win it: it may be down, lack entries, or give way
    itself. So beyond a least time a member waits only while it sees those elections proceed.
    """

    def __init__(self, host: HostState, sender: Sender, random: Random) -> None:
        self._host = host
        self._peers = sender.peers
        self._random = random
        self._election_ticks = host.config.election_ticks
        self.waits: dict[Group, _Wait] = {}
        self._called: set[Group] = set()
        """Those in which a call waits on this host."""
        self._due: dict[int, list[_Wait]] = {}
        """By tick: the waits to look at then."""
        self._held: list[_Wait] = []
        self._busy_until = 0
        """Until this tick, elections count as proceeding."""

    def begin(self, group: Group, least_ticks: int, more_ticks: int = 0) -> None:
        """Wait for `least_ticks`, and for up to `more_ticks` beyond while other groups are being elected."""
        if (before := self.waits.get(group)) is not None:
            before.group = None
        tick = self._host.ticks + max(1, least_ticks)
        wait = self.waits[group] = _Wait(group, tick + more_ticks)
        self._due.setdefault(tick, []).append(wait)
        if group.proposals or group.reads:
            self._called.add(group)

    def end(self, group: Group) -> None:
        if (wait := self.waits.pop(group, None)) is not None:
            wait.group = None
            self._called.discard(group)

    def expect_elections(self, timeouts: int = 1) -> None:
        """Elections proceed, or are about to: allow so many election timeouts for the next."""
        self._busy_until = max(self._busy_until, self._host.ticks + timeouts * self._election_ticks)

    def called(self, group: Group) -> None:
        """A call waits for the group's leader. The other member gets time to stand for a call of its own."""
        if group not in self._called:
            self._called.add(group)
            if self.waits[group].is_held:
                half = max(1, self._election_ticks // 2)
                tick = self._host.ticks + half + self._random(half)
                self._due.setdefault(tick, []).append(self.waits[group])

    def answered(self, group: Group) -> None:
        """A candidate that may win has asked for a vote. It gets one election timeout, once."""
        if not self.waits[group].is_answered:
            self.expect_elections()
            self.begin(group, self._election_ticks + self._random(self._election_ticks))
            self.waits[group].is_answered = True

    def tick(self) -> list[Group]:
        """A tick has been counted. Returns the groups whose wait is over."""
        now, over = self._host.ticks, []
        if not self.waits:
            self._due.clear()
            self._held.clear()
        # A host that hears no other learns nothing from the lack of elections, and could win none itself.
        if self._held and now >= self._busy_until and any(peer.is_heard for peer in self._peers.values()):
            self._release_held(now)
        calls_are_few = CALLED_SHARE * len(self._called) <= len(self.waits)
        for wait in self._due.pop(now, ()):
            group = wait.group
            if group is None:
                continue
            if now >= wait.last_tick or (calls_are_few and group in self._called):
                self.end(group)
                over.append(group)
            elif not wait.is_held:
                wait.is_held = True
                self._held.append(wait)
                self._due.setdefault(wait.last_tick, []).append(wait)
        return over

    def _release_held(self, now: int) -> None:
        """Elections have paused. The other hosts see that too, so the voters that are left take turns once
        more. After the next pause all stand, at random times."""
        held, self._held = self._held, []
        for wait in held:
            if wait.group is None:
                continue
            if wait.is_last:
                ticks = self._election_ticks // 2 + self._random(self._election_ticks)
                wait.last_tick = min(wait.last_tick, now + ticks)
            elif turn_among_heard(wait.group, NO_MEMBER) == 0:
                wait.last_tick = now
            else:
                wait.is_last = True
                self._held.append(wait)
                continue
            self._due.setdefault(wait.last_tick, []).append(wait)
        self.expect_elections()


def turn_among_heard(group: Group, but: MemberId) -> int:
    """How many voters stand before the member here, of those whose hosts answer and without `but`."""
    voters = sorted([id_ for id_ in group.raft.tracker.config.voters if id_ != but and group.hears(id_)])
    return (voters.index(group.member_id) + group.id) % len(voters) if group.member_id in voters else 0
