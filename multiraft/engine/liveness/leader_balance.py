"""Leaders go back to where they belong: after a rolling restart the first host would lead nothing else.

Each group has a *first voter*, by its id and its members alone, so those of many groups are spread evenly.
It stands first when the group is made (elections.py). When it was away, or lost the leadership, it asks
for it. The member asks its leader, and not the other way round, because only its own host knows whether it is
ready to lead: its state machines are up to date, and the host has been up for a while.

A group that was split off goes to its first voter as well. Who divides a group leads both halves at first,
and would else lead all that comes of a store which begins with one group.

*It ends.* Who leads a group after that is its first voter, which asks for nothing. So each leadership is
moved once at most, whatever others do meanwhile: nothing here compares hosts, which change while one looks.

*It does not go back and forth with a host that keeps failing.* A host asks for nothing until it has been up
for a while. If it loses groups that it should lead it waits again, and twice as long each time that this
happens soon. It forgets that when it crashes, so its leaders keep a record too (probation.py).

*It undoes nothing that somebody wants.* A leader that was given the leadership by name keeps it (`PLACED`),
as long as it leads; so a program, or a planner, has the last word. A member that was told to step down does
not ask before its host is started again.

*It is bounded.* `ASKS_TICK` groups in a tick, `ASKS_MAX` times for each leader that they have. A leader
gives way only to a voter that its host vouches for and that has nearly all of the log, so proposals wait
for a round trip and no election timeout. Whatever is lost of this, on the way or with a host, costs nothing:
nothing else hangs on it.
"""

from __future__ import annotations

from collections.abc import Iterable
from math import ceil, inf
from typing import Final

from multiraft.backoff import Backoff
from multiraft.config import HostConfig
from multiraft.engine.groups.group import Group
from multiraft.engine.groups.succession import quickest
from multiraft.engine.liveness.probation import NOT_YET, SECONDS, Probation
from multiraft.engine.peers.questions import Questions
from multiraft.engine.raft.core import RaftRole
from multiraft.engine.raft.progress import REPLICATE
from multiraft.messages import FOLLOWED, PINNED, PLACED, PLANNED, WELCOME, Hello, Message
from multiraft.types import GroupId, MemberId, Role, Term

SETTLE_TIMEOUTS: Final = 4
"""Election timeouts for which a host has been up, or has lost nothing, before it asks."""
SETTLE_TIMEOUTS_MAX: Final = 64 * SETTLE_TIMEOUTS
CALM: Final = 8
"""A host that keeps its groups for this many times its last wait begins with a short wait again."""
ASKS_TICK: Final = 10
"""A tenth of a core, at a millisecond for each change of leaders and ten ticks a second."""
ASKS_MAX: Final = 3
LAGGING_MAX: Final = 8
"""Groups that may lack entries while their host asks. One that is stuck must not keep all leaders away."""
LAG_ENTRIES_MAX: Final = 256
"""Entries that the next leader may lack. It gets them before it leads, and proposals wait meanwhile."""


class LeaderBalance:
    """Requests for leadership, of the groups of one host: those it makes, and those it grants."""

    def __init__(self, config: HostConfig, questions: Questions, probation: Probation) -> None:
        election_ticks, self._tick_s = config.election_ticks, config.tick_interval_s
        self._probation = probation
        self._backoff = Backoff(SETTLE_TIMEOUTS * election_ticks, SETTLE_TIMEOUTS_MAX * election_ticks)
        self._ticks = 0
        self._settled_at = self._backoff.first
        """When the wait after the last loss ends."""
        self._round_at = 0.0
        """When the next round of requests may begin."""
        self._is_put_off = False
        self._missed: dict[Group, int] = {}
        """Groups that others lead, and this host should: how often they may still ask."""
        self._round: list[Group] = []
        """Groups that were not looked at yet in this round."""
        self._placed: dict[Group, Term] = {}
        """At which term a member here was given the leadership by name."""
        self._by_hand: set[Group] = set()
        """Those of `_placed` that no planner chose."""
        self._declined: set[Group] = set()
        self._ours: set[Group] = set()
        """Groups that were here when the host was opened, were split off here, or were led here since."""
        questions.hears[NOT_YET] = self._put_off

    def began_here(self, groups: Iterable[Group]) -> None:
        """Groups found in the log, or split off here."""
        self._ours.update(groups)

    def leader_changed(self, group: Group, led: bool) -> None:
        """The group's leader is another. `led`: it was this member."""
        raft = group.raft
        leads = raft.role is RaftRole.LEADER
        if leads:
            self._ours.add(group)
        if self._placed.get(group) != raft.term:
            self._placed.pop(group, None)
            self._by_hand.discard(group)
        if leads or not raft.leader or group.failed is not None or group in self._declined:
            self._missed.pop(group, None)
        elif group in self._ours and first_voter(group) == group.member_id:
            self._missed[group] = ASKS_MAX
        if led and not leads and first_voter(group) == group.member_id:
            self._lost()

    def _lost(self) -> None:
        """A group that this host should lead has no leader, or another. Many at the same time count as one
        failure."""
        if self._ticks >= self._settled_at + CALM * self._backoff.upcoming:
            self._backoff.reset()
        elif self._ticks >= self._settled_at:
            self._backoff.failed()
        self._settled_at = self._ticks + self._backoff.upcoming

    def declined(self, group: Group) -> None:
        """It was told to step down: somebody wants this host not to lead it."""
        self._declined.add(group)
        self._missed.pop(group, None)

    def forget(self, group: Group) -> None:
        """The group has stopped here."""
        self._declined.discard(group)
        self._ours.discard(group)
        self._by_hand.discard(group)
        self._missed.pop(group, None)
        self._placed.pop(group, None)

    # --- asking --------------------------------------------------------------------------------

    def ask_now(self) -> None:
        """The host gave its groups away itself, and has waited enough."""
        self._settled_at = self._round_at = self._ticks

    def _put_off(self, _peer: Hello, body: bytes) -> None:
        """A leader has this host on probation. The requests so far do not count."""
        if len(body) != SECONDS.size or not 0 <= (wait_s := SECONDS.unpack(body)[0]) < inf:
            return
        self._is_put_off, self._round = True, []
        self._round_at = max(self._round_at, self._ticks + ceil(wait_s / self._tick_s))

    def tick(self) -> list[Group]:
        """A tick interval is over. The groups whose members here are to ask for the leadership now."""
        self._ticks += 1
        if not self._missed or self._ticks < max(self._settled_at, self._round_at):
            return []
        if self._is_put_off:
            self._missed, self._is_put_off = dict.fromkeys(self._missed, ASKS_MAX), False
        if not self._round and not self._is_catching_up():
            self._round = list(self._missed)
        asking = []
        for _ in range(min(ASKS_TICK, len(self._round))):
            group = self._round.pop()
            left = self._missed.get(group)
            if left is None or group.attached_to is None or not group.caught_up:
                continue
            asking.append(group)
            if left > 1:
                self._missed[group] = left - 1
            else:
                del self._missed[group]
        if not self._round:
            self._round_at = self._ticks + self._backoff.first // 2
        return asking

    def _is_catching_up(self) -> bool:
        """Whether the writes of new leaders would wait behind backlogs, in a thread or on the links."""
        return any(map(_has_backlog, self._ours)) or sum(map(_lacks_entries, self._ours)) > LAGGING_MAX

    # --- giving --------------------------------------------------------------------------------

    def ordered(self, group: Group, message: Message) -> None:
        """Its leader has told the member here to take over, and it stands."""
        if message.context in (PLACED, PLANNED, FOLLOWED) and group.raft.role is RaftRole.CANDIDATE:
            self._placed[group] = group.raft.term
            if message.context == PLACED:
                self._by_hand.add(group)

    def pin(self, group: Group) -> None:
        self._placed[group] = group.raft.term
        self._by_hand.add(group)

    def is_pinned(self, group: Group) -> bool:
        return group in self._by_hand

    def has_declined(self, group: Group) -> bool:
        return group in self._declined

    def placed_by_hand(self) -> list[GroupId]:
        return sorted(group.id for group in self._by_hand | self._declined)

    def gives_way(self, group: Group, message: Message) -> bool:
        """Whether a leader here hands over to the sender, whose host has to answer. Who asks by itself may be
        refused for more reasons."""
        raft = group.raft
        if raft.role is not RaftRole.LEADER:
            return True
        if message.context == PINNED:
            self.pin(group)
            return False
        if message.context == FOLLOWED and (group in self._by_hand or not group.host.config.balance_leaders):
            return False
        progress = raft.progress.get(message.sender)
        if message.context != WELCOME or progress is None:
            return message.sender == group.member_id or message.sender in group.successors()
        return (
            group not in self._placed
            and progress.state is REPLICATE
            and progress.attachment is not None
            and raft.last_index - progress.match <= LAG_ENTRIES_MAX
            and not (raft.lead_transferee or raft.changing or raft.settling or group.proposals.changes)
            and not (
                message.sender in group.routes and self._probation.puts_off(group.routes[message.sender])
            )
        )


def _has_backlog(group: Group) -> bool:
    """Whether it works off what a restart left, in a thread where new leaders would wait behind it."""
    return (
        group.catching_up
        and group.raft.log.committed > group.applied + group.piece_entries
        and not (group.failed or group.restoring or group.host.pool.takes(group.machine))
    )


def _lacks_entries(group: Group) -> bool:
    raft = group.raft
    return group.failed is None and bool(raft.leader) and raft.log.last_index < raft.heard_commit


def first_voter(group: Group) -> MemberId | None:
    """The voter that is to lead if nobody does; None: the group has none."""
    members = group.membership.members.values()
    voters = sorted([m.id for m in members if m.role is Role.VOTER])
    return voters[group.id % len(voters)] if voters else None


def next_leaders(group: Group, leader: MemberId) -> list[MemberId]:
    """The voters that should lead if `leader` goes: not those on slow hosts, while there are others."""
    members = group.membership.members.values()
    return quickest(group, sorted([m.id for m in members if m.role is Role.VOTER and m.id != leader]))


def next_leader(group: Group, leader: MemberId) -> MemberId | None:
    """The first of `next_leaders` to try. It differs from group to group, and is the same on all hosts."""
    voters = next_leaders(group, leader)
    return voters[group.id % len(voters)] if voters else None
