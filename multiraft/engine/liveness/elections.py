"""Which groups of a host stand for election now: not all at once, and not all of them everywhere.

A host that starts with ten thousand groups, or loses a peer that led them, finds out within one
election timeout that nobody leads any of them. If all stood then, the hosts would be busy with the
votes for longer than an election timeout: candidates give up and ask anew, at higher terms, before
they see what was answered, and the groups never come to rest. (Three hosts with ten thousand groups
on two busy cores had elected less than a tenth of the leaders after a minute.) So there are *places*: only
groups that have one stand, and the others wait. An election timeout may always be longer, so waiting is safe;
and a place is given up after two of them, so nobody waits for ever behind groups that cannot win. Who is next
is drawn by lot: timers run out in much the same order on all hosts, and if that were the order of their
turns, all hosts would stand for the same groups and split the votes. Where many groups lost their leader,
chance would still have some members meet: so for each group one of the members that are left stands first,
and the others give it time (giving_way.py).

A group is *urgent* if a call waits for its leader, or if a candidate that lacks entries has asked for a vote
here: that one cannot win, and may have the call. Urgent groups pass the others in line.

Places also keep the work small enough to look after: whoever stands is asked for again when a
link comes up, or after half an election timeout, because requests that a link would not take,
or that came before the other host had the group, are lost.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable
from functools import partial
from typing import Final

from multiraft.engine.groups.group import Group
from multiraft.engine.groups.host_state import HostState
from multiraft.engine.liveness.giving_way import GivingWay, turn_among_heard
from multiraft.engine.liveness.leader_balance import first_voter, next_leader, next_leaders
from multiraft.engine.liveness.line import Line
from multiraft.engine.liveness.steps import Steps
from multiraft.engine.peers.peer import Peer, pieces_of
from multiraft.engine.peers.sender import Sender
from multiraft.engine.queues.inbox import Inbox
from multiraft.engine.raft.core import RaftRole
from multiraft.engine.raft.election import Campaign, start_campaign
from multiraft.engine.raft.quorum import VoteResult, joint_vote
from multiraft.interfaces import Random
from multiraft.messages import NO_MEMBER, Envelope, Hello, HostMessage, Lane, Message, MessageType
from multiraft.types import GroupId, MemberId, Term

PLACES: Final = 200
"""Groups of one host that stand at once. An election costs the hosts about a millisecond in all,
so three hosts that use all their places are done within an election timeout even on one core."""

PLACES_BEHIND: Final = PLACES // 10
"""The same while the host is behind. It has too much work already, and more candidates would make more:
candidates and leaders alike would time out before they see the answers that wait. It is not 0, or a host that
is always behind would never lead anything."""

CROWD: Final = PLACES // 40
"""When this many groups of a host stand, or wait to, members give way to the one whose turn it is."""

LEARNER_TIMEOUTS: Final = 4
"""Election timeouts between two words of a learner that hears no leader."""

SOON_TICKS: Final = 3
"""The tick at which a member stands whose leader's process has ended, at the earliest. The next one may come
at once, and the others need half an interval to find out."""

RETRY_TICKS: Final = (10, 20, 40, 80, 160, 320)
"""With a long election timeout, a candidate also repeats its requests at these ages. A voter whose link to it
is not open yet drops its answer, and writes would wait for half the timeout."""

STRAYS_MAX: Final = 16384
"""Requests for votes that are kept for groups that are not here yet. The oldest are dropped first."""

_VOTES: Final = (MessageType.VOTE, MessageType.PRE_VOTE)


class Elections:
    """The places, the groups that wait for one, and requests for votes that came too early."""

    def __init__(
        self,
        host: HostState,
        sender: Sender,
        inbox: Inbox,
        steps: Steps,
        random: Random,
    ) -> None:
        self._host = host
        self._sender = sender
        self._election_ticks = host.config.election_ticks
        self._steps = steps
        self._inbox = inbox
        self._standing: dict[Group, int] = {}
        """Groups that have a place, and the tick at which each got it."""
        self._new: OrderedDict[Group, None] = OrderedDict()
        """Groups that were just made and whose member here is to lead. They stand first."""
        self._line = Line(random)
        """Groups whose timer has run out."""
        self._waiting: set[Group] = set()
        """Both of these."""
        self._giving_way = GivingWay(host, sender, random)
        """Groups that join the line later. None of them is in `_waiting`."""
        self._needed: set[Group] = set()
        """Groups that have refused a candidate for its log, and have neither stood nor got a leader since."""
        self._withdrawn: dict[Group, Term] = {}
        """Groups whose member here has withdrawn since it last had a leader, and in which term."""
        self._strays: dict[GroupId, tuple[Hello, Envelope]] = {}

    @property
    def is_giving_way(self) -> bool:
        """Whether any member here waits for another one to stand."""
        return bool(self._giving_way.waits)

    # --- in line -------------------------------------------------------------------------------

    def timed_out(self, group: Group) -> bool:
        """The group's election timer has run out: it stands as soon as there is a place.

        True: it waits in line, and is woken when it is its turn. False: it has a place, or may not stand.
        """
        if group in self._waiting or group in self._giving_way.waits:
            return True
        if group.removed is not None:
            return False  # by its own configuration it might stand, but others may need its vote: removal.py
        if group.raft.is_learner or group.member_id not in group.raft.progress:
            self._looks_for_leader(group)
            return False
        if group in self._standing or not group.raft.promotable:
            return False
        if self._gives_way(group):
            # This is twice as long as the other needs if all goes well. Standing too early would spoil its
            # election.
            least = 2 * self._election_ticks + self._election_ticks // 2
            self._giving_way.begin(group, least, _ticks_for(2 * len(self._line)))
        else:
            self._join_line(group)
        return True

    def _join_line(self, group: Group) -> None:
        self._waiting.add(group)
        self._line.add(group, group in self._needed or bool(group.proposals or group.reads))

    def wanted(self, group: Group) -> None:
        """A call waits here, and the group's leader is not heard."""
        if group in self._giving_way.waits:
            self._giving_way.called(group)
        elif group in self._waiting:
            self._line.hurry(group)

    def asked(self, group: Group, request: Message) -> None:
        """Another member has asked for a vote or pre-vote, and the core has answered."""
        raft, wait = group.raft, self._giving_way.waits.get(group)
        if raft.log.up_to_date(request.index, request.log_term):
            if wait is not None:
                self._giving_way.answered(group)
            elif _withdraws(group, request, again=self.has_withdrawn(group)):
                self._withdrawn[group] = raft.term
                raft.become_follower(raft.term, NO_MEMBER)
                self._steps.moved(group)
            return
        is_led = group.attached_to is not None or raft.role is RaftRole.LEADER
        if is_led or group in self._needed or group in self._standing or group in self._new:
            return
        self._needed.add(group)
        if group in self._waiting or (wait is not None and not wait.is_answered):
            self._waiting.discard(group)
            self._line.discard(group)
            if ticks := _ticks_after_refusal(group, request.sender):
                self._giving_way.begin(group, ticks)
            else:
                self._giving_way.end(group)
                self._end_wait(group)
                self.admit()

    def has_withdrawn(self, group: Group) -> bool:
        """Whether the member here has withdrawn in its present term. Without a majority it does so again and
        again, so its changes of role are no sign that an election proceeds."""
        return self._withdrawn.get(group) == group.raft.term

    def _end_wait(self, group: Group) -> None:
        """A member gives way no longer. It joins the line now, or when its timer runs out."""
        if group.removed is None and group.raft.promotable:
            self._join_line(group)
        else:
            self._host.wake(group)  # so that `timed_out` sees it again

    def _looks_for_leader(self, group: Group) -> None:
        """A learner hears no leader, or a member that has no state yet. It may not stand, but it does not
        count on its old leader for ever. From now on its calls wait for another leader, as on other members.
        It also tells all members that it is there: a leader that has given it up rests, and would not know; a
        group that has removed it tells it so. It does this rarely, as there may be no leader at all.

        By its leader's configuration it may be a voter by now, and free to vote for another. So its word must
        not confirm a read, nor renew a lease: it names no heartbeat, and those count by the one they answer.
        """
        raft = group.raft
        raft.become_follower(raft.term, NO_MEMBER)
        raft.election_timeout *= LEARNER_TIMEOUTS
        for member in group.routes:
            raft.messages.append(Message(MessageType.HEARTBEAT_RESP, member, group.member_id, raft.term))
        self._steps.moved(group)

    def _gives_way(self, group: Group) -> bool:
        """Whether another member of the group is to stand first. So it is while many groups stand, or if
        this host is slow. If the other cannot win, this member still stands later.

        When a host that led thousands of groups dies, all others notice at once. If they stood for its
        groups in any order, two would often stand for the same one and split its votes, for another timeout.
        """
        raft = group.raft
        if _stands(group) or group in self._needed:
            return False
        if len(self._standing) + len(self._waiting) >= CROWD and raft.leader:
            return next_leader(group, raft.leader) != group.member_id
        return bool(self._host.delay_s) and group.member_id not in next_leaders(group, raft.leader)

    def leader_changed(self, group: Group) -> None:
        """The group's leader or role has changed: if it stands no more, another group may.

        One that stands on its leader's order has waited for no place. It gets one, to be looked after.
        """
        if group.raft.leader:
            self._needed.discard(group)
            self._withdrawn.pop(group, None)
            if self._giving_way.waits and (group in self._giving_way.waits or group in self._standing):
                self._giving_way.end(group)
                self._giving_way.expect_elections()
        if _stands(group):
            if group.raft.is_ordered:
                self._standing[group] = self._host.ticks
        elif group in self._standing:
            del self._standing[group]
            self.admit()

    def forget(self, group: Group) -> None:
        """The group has left this host. The next tick gives its place to another."""
        self._standing.pop(group, None)
        self._withdrawn.pop(group, None)
        self._giving_way.end(group)
        self._needed.discard(group)
        self._line.discard(group)
        self._new.pop(group, None)
        self._waiting.discard(group)

    def tick(self) -> None:
        """A tick has been counted: take back places that were held for too long, and give free ones to
        others."""
        half = max(1, self._election_ticks // 2)
        for group, since in list(self._standing.items()):
            age = self._host.ticks - since
            if not _stands(group) or age >= 2 * self._election_ticks:
                del self._standing[group]
            elif age == half or (age < half and age in RETRY_TICKS):
                self._ask_again(group, None)
        for group in self._giving_way.tick():
            self._end_wait(group)
        self.admit()

    def admit(self) -> None:
        """Have groups stand as long as there are places."""
        if not self._waiting:
            return
        places = PLACES_BEHIND if self._host.behind else PLACES
        while self._waiting and len(self._standing) < places:
            new = bool(self._new)
            group = self._new.popitem(last=False)[0] if new else self._line.draw()
            self._waiting.discard(group)
            if group.failed is not None or group.raft.role is RaftRole.LEADER:
                continue
            self._host.wake(group)
            if group.attached_to is not None or (group.raft.leader if new else not timer_is_out(group)):
                continue  # a leader or another candidate was heard meanwhile
            self._standing[group] = self._host.ticks
            self._needed.discard(group)
            if new and group.raft.term == 1 and len(self._standing) >= CROWD:
                # Every leader has a later term than the first, so even without a pre-vote this deposes none.
                start_campaign(group.raft, Campaign.ELECTION)
            else:
                group.raft.time_out()
            self._steps.moved(group)

    # --- starting ------------------------------------------------------------------------------

    def _stand_later(self, group: Group, ticks: int, before: int) -> None:
        """It is another member's turn, on whose host `before` groups may come first. Wait for `ticks` beyond
        the election timeout, and for those elections."""
        raft = group.raft
        raft.election_timeout += ticks
        # The timer itself stays short. It is drawn once per term, and would delay the next failover too.
        more = _ticks_for(before)
        if more and raft.promotable and group not in self._waiting and group not in self._needed:
            self._giving_way.begin(group, raft.election_timeout - 1 - raft.election_elapsed, more)

    def created(self, groups: Iterable[Group], *, stands: bool | None = None) -> None:
        """New groups: of each, one member stands at once, a different one from group to group.

        It saves the first election timeout and spreads leaders evenly. Nothing depends on it: if
        the others are not there yet, timeouts elect somebody.

        `stands`: whether those here do, where that is known otherwise.
        """
        before = len(self._new)
        for group in groups:
            if first_voter(group) == group.member_id if stands is None else stands:
                self._waiting.add(group)
                self._new[group] = None
            else:
                self._stand_later(group, self._election_ticks // 2, before)
            stray = self._strays.pop(group.id, None)
            if stray is not None:
                peer, envelope = stray
                self._inbox.put(peer, Lane.LIVENESS, [envelope])
                self._host.need_pass()
        self.admit()

    def restarted(self, groups: list[Group]) -> None:
        """Groups found in the log. If all hosts have just started, the same spread: the member
        whose turn it is has a short election timeout, and the others give it time."""
        for group in groups:
            first = first_voter(group)
            if first == group.member_id:
                # One more than the promise to a lease from before the start lasts (raft/state.py,
                # `quiet_ticks`): while a group waits in line its core is not ticked.
                group.raft.election_timeout = max(self._election_ticks, group.raft.quiet_ticks) + 1
            elif first is not None:
                self._stand_later(group, self._election_ticks // 2, len(groups) // 3)

    # --- a host that led groups has ended --------------------------------------------------------

    def host_ended(self, address: str) -> None:
        """The process of another host has ended, and not just a link to it. What it led need not wait for an
        election timeout.

        With leases it does: what members here have promised their leader holds them, whatever became of that.
        Without pre-votes, too: if it has not ended after all, whoever stands would depose it.
        """
        if self._host.config.pre_vote and not self._host.settings.leases:
            self._host.call_soon(partial(self._look_for_led, address))

    def _look_for_led(self, address: str) -> None:
        peer = self._sender.peers.get(address)
        if peer is not None and not peer.is_heard:  # else it has started again
            led: list[GroupId] = []
            look = [partial(self._add_led, peer, piece, led) for piece in pieces_of(peer.groups)]
            self._host.call_next([*look, partial(self._free_led, peer, led)])

    def _add_led(self, peer: Peer, piece: list[GroupId], led: list[GroupId]) -> None:
        """Note which of these groups are led at `peer`."""
        led += [id_ for id_ in piece if _is_led(self._host.groups.get(id_), peer)]

    def _free_led(self, peer: Peer, led: list[GroupId]) -> None:
        self._host.call_next([partial(self._free, peer, piece, len(led)) for piece in pieces_of(led)])

    def _free(self, peer: Peer, piece: list[GroupId], lost: int) -> None:
        """These groups were led at `peer`. The member whose turn it is stands soon; but not before a leader
        that has not ended would be heard. The others go on waiting for their timers, and longer if many
        groups have lost their leader: they would split votes.

        Args:
            lost: How many have.
        """
        soon = max(SOON_TICKS, self._host.config.heartbeat_ticks + 2)
        for group_id in piece:
            group = self._host.groups.get(group_id)
            if group is None or not _is_led(group, peer):
                continue
            self._host.wake(group)
            self._host.count_beats(group)
            raft, leader = group.raft, group.raft.leader
            raft.leader_gone(leader, raft.term)
            if next_leader(group, leader) == group.member_id:
                stands_at = raft.election_elapsed + max(soon, raft.quiet_ticks + 1)
                raft.election_timeout = min(raft.election_timeout, stands_at)
                self._giving_way.end(group)
            else:
                raft.election_timeout = min(raft.election_timeout, 2 * self._election_ticks)
                self._stand_later(group, 0, lost)
            self._steps.moved(group)

    # --- what gets lost ------------------------------------------------------------------------

    def reached(self, address: str) -> None:
        """The liveness lane to `address` is open (again): what was asked there may be lost."""
        self._giving_way.expect_elections(2)  # a host that has just started stands after a timeout
        for group in self._standing:
            for member, peer in group.routes.items():
                if peer.address == address:
                    self._ask_again(group, member)

    def stray(self, peer: Hello, group_id: GroupId, generation: int, message: HostMessage) -> None:
        """A message for a group that is not here. A request for a vote is kept for a while: the
        group is perhaps being made. Answered late, it is no different from one that was long
        on its way."""
        if type(message) is Message and message.type in _VOTES:
            self._strays.pop(group_id, None)
            while len(self._strays) >= STRAYS_MAX:
                del self._strays[next(iter(self._strays))]
            self._strays[group_id] = peer, (group_id, generation, message)

    def _ask_again(self, group: Group, member: MemberId | None) -> None:
        if group.failed is None:
            group.raft.ask_again(member)
            self._steps.moved(group)


def timer_is_out(group: Group) -> bool:
    """Whether the next tick would make the group stand."""
    raft = group.raft
    return raft.election_elapsed + 1 >= raft.election_timeout and raft.role is not RaftRole.LEADER


def _ticks_for(groups: int) -> int:
    """How long it takes at most until so many have a leader."""
    return groups // (PLACES // 4)


def _ticks_after_refusal(group: Group, candidate: MemberId) -> int:
    """When to stand after refusing `candidate`. Other voters may have done the same at the same moment, or
    may yet elect it, so they stand one after the other."""
    others = {*group.raft.tracker.config.voters} - {candidate, group.member_id}
    return SOON_TICKS * (1 + turn_among_heard(group, candidate)) if any(map(group.hears, others)) else 0


def _withdraws(group: Group, request: Message, *, again: bool) -> bool:
    """Whether a pre-candidate stops for another one, whose log is at least as complete as its own.

    If their requests have crossed, each would grant the other's pre-vote, and then vote for itself. Exactly
    one of the two stops: the one that lacks entries, or else by an order that differs from group to group.

    `again`: it has stopped before in this term. Perhaps the other cannot win, so it goes on if it might.
    """
    raft = group.raft
    if raft.role is not RaftRole.PRE_CANDIDATE or request.type is not MessageType.PRE_VOTE:
        return False
    if request.term <= raft.term or not group.hears(request.sender):
        return False  # it was refused, or may never get the answer
    config = raft.tracker.config
    heard = {member: group.hears(member) for member in config.voters}
    if again and joint_vote(config.incoming, config.outgoing, heard) is VoteResult.WON:
        return False
    if (request.log_term, request.index) != (raft.log.last_term, raft.log.last_index):
        return True
    return (request.sender < group.member_id) == (group.id % 2 == 0)


def _is_led(group: Group | None, peer: Peer) -> bool:
    return group is not None and group.failed is None and group.routes.get(group.raft.leader) is peer


def _stands(group: Group) -> bool:
    return group.failed is None and group.raft.role in (RaftRole.PRE_CANDIDATE, RaftRole.CANDIDATE)
