"""Which host each member of a group is reached at, and what is done when a link opens or breaks.

A member is listed with an address, and is at home in a data folder (bindings.py). If that folder answers at
another address, its host has moved, and the route follows it.
"""

from __future__ import annotations

from functools import partial
from itertools import islice
from typing import Final

from multiraft.engine.groups.formats import SHARED_MAX
from multiraft.engine.groups.group import Group
from multiraft.engine.groups.host_state import HostState
from multiraft.engine.groups.members import MEMBER_ID_MAX
from multiraft.engine.groups.replica import has_say_in
from multiraft.engine.peers.greetings import Greetings
from multiraft.engine.peers.peer import PASSED_ON, Peer, pieces_of
from multiraft.engine.peers.sender import Sender
from multiraft.engine.raft.core import RaftRole
from multiraft.engine.raft.progress import SNAPSHOT
from multiraft.engine.raft.replication import ask_again
from multiraft.events import INFO, PeerDown, PeerUp
from multiraft.messages import NO_MEMBER, Hello, Lane, Message, MessageType, ProposalRefused, Removal
from multiraft.types import DIRECTORY, GroupId, MemberId

GROUPS_LOOKED_AT: Final = 8
"""Groups that are asked whether a host has moved. Hosts move as a whole, so a few can tell."""


class Routes:
    """The routes of all groups of a host: `Group.routes`."""

    def __init__(self, host: HostState, sender: Sender, greetings: Greetings, host_id: int) -> None:
        self._host = host
        self._groups = host.groups
        self._events = host.events
        self._sender = sender
        self._greetings = greetings
        self._host_id = host_id
        self._shared: dict[tuple[object, ...], dict[MemberId, Peer]] = {}
        """Groups with equal routes have one dict, which stays in the processor's cache."""
        self.near: set[str] | None = set()
        """Learners of the directory group that a learner has routes to (roll_call.py). None: all."""
        self.far: set[str] = set()
        """The addresses of that group's members to which there is none."""

    # --- the members of a group ------------------------------------------------------------------

    def connect(self, group: Group) -> None:
        """Point the group's routes at the hosts of all members of its present configuration.

        That is the core's configuration: a member that a joint change removes votes until the change is left.
        """
        leader = group.raft.leader
        before = group.routes.get(leader)
        self.disconnect(group)
        members = group.membership.members
        routes = {}
        for id_ in self.wanted(group):
            listed = self._sender.peer(members[id_].address)
            listed.groups.add(group.id)
            listed.idle, listed.listed = False, True
            routes[id_] = self._home(group, id_, listed)
        self._point(group, routes)
        if group.id == DIRECTORY:
            others = group.raft.progress.keys() & members.keys() - group.routes.keys() - {group.member_id}
            self.far = {members[id_].address for id_ in others}
        if group.routes.get(leader) is not before:
            self._leader_found(group)
        self._greetings.greet_everywhere(group)

    def wanted(self, group: Group) -> list[MemberId]:
        """The members that need a route."""
        raft, members, near = group.raft, group.membership.members, self.near
        others = [id_ for id_ in raft.progress if id_ != group.member_id and id_ in members]
        votes = group.member_id in raft.progress and not raft.is_learner
        if group.id != DIRECTORY or near is None or votes or raft.role is RaftRole.LEADER:
            return others

        def is_near(id_: MemberId) -> bool:
            address = members[id_].address
            if id_ == raft.leader or address in near:
                return True
            # A host that has just got a vote dials first, at its own pace. All at once would overwhelm it.
            # Without a leader nobody says whether it is alive, and to a replay every voter looks new.
            is_awaited = raft.leader != NO_MEMBER and address in self.far and address not in peers
            return not raft.progress[id_].is_learner and not is_awaited

        peers = self._sender.peers
        return [*filter(is_near, others)]

    def disconnect(self, group: Group) -> None:
        """Take the group's routes away. `Sender.sweep` closes links that no group needs any more."""
        if group.routes:
            group.routes = {}
            for peer in self._sender.peers.values():
                peer.groups.discard(group.id)

    def settle(self, group: Group) -> None:
        """Point the group's routes at where its members are now. Hosts have moved, or were found."""
        raft, members = group.raft, group.membership.members
        for id_, route in group.routes.items():
            if not has_say_in(group, id_):
                continue
            home = self._home(group, id_, self._sender.peer(members[id_].address))
            if home is route:
                continue
            self._point(group, {id_: home})
            # Refusals that took the old route may be lost. The new one keeps them until it has a link.
            for item in route.refusals:
                group_id, _, refusal = item
                if group_id != group.id or type(refusal) is not ProposalRefused or refusal.to != id_:
                    continue
                if home.connected or item not in home.refusals:
                    self._sender.refuse(group, id_, refusal.sequence, refusal.reason)
            if id_ == raft.leader:
                self._leader_found(group)
            elif raft.role is RaftRole.LEADER:
                self._probe(home, group)  # what went the other way is lost

    def _point(self, group: Group, changed: dict[MemberId, Peer]) -> None:
        for peer in changed.values():
            peer.groups.add(group.id)
            peer.idle = False
        routes = {**group.routes, **changed}
        if len(self._shared) >= SHARED_MAX:
            self._shared.clear()
        group.routes = self._shared.setdefault((*routes, *routes.values()), routes)

    def released(self) -> None:
        """A peer is not needed any more, and must not be kept in memory."""
        self._shared.clear()

    def _home(self, group: Group, member: MemberId, listed: Peer) -> Peer:
        """Where the member is reached: at its listed address, or at another one where its host answers.

        Only an address that this host dialed counts. An address that a host gives for itself proves less:
        perhaps nobody reaches it there.
        """
        host_id = group.hosts.get(member)
        if host_id is None or listed.host_id == host_id:
            return listed
        listed.misfit = listed.connected
        for peer in self._sender.peers.values():
            if peer.host_id == host_id:
                return peer
        return listed

    def learn(self, group: Group, sender: MemberId, host: Hello) -> Peer | None:
        """Make a route to a member that has none here: back to where its message came from.

        A configuration counts from when it is applied. So a member that is behind, or new, may know neither
        its leader nor a candidate, and raft lets everybody be heard (thesis §4.2.2).

        Returns:
            The member's host. None: the member was removed, and is told so; or the id makes no sense.
        """
        if self.tell_if_removed(group, sender, host):
            return None
        if sender in (NO_MEMBER, group.member_id) or sender > MEMBER_ID_MAX:
            return None
        peer = self._sender.peer(host.address)
        self._point(group, {sender: peer})
        if sender == group.raft.leader:
            self._leader_found(group)
        return peer

    def follow(self, group: Group, message: Message, host: Hello) -> None:
        """Route a member that is not listed here to where it spoke from last: it is bound to no host."""
        sender = message.sender
        route = group.routes.get(sender)
        if route is None or route.address == host.address or sender in group.membership.members:
            return
        if message.type not in PASSED_ON:
            self._point(group, {sender: self._sender.peer(host.address)})

    def tell_if_removed(self, group: Group, sender: MemberId, host: Hello) -> bool:
        """Whether `sender` was removed. If so it is told: it may hear it from nobody else.

        Not during a joint change. One that is told never stands, and may be the only one that can win.
        """
        if not group.membership.has_removed(sender) or sender in group.raft.progress:
            return False
        self._sender.send(host.address, (group.id, group.generation, Removal(sender)))
        return True

    # --- proposals on their way to the leader ------------------------------------------------------

    def resend(self, group: Group) -> None:
        """Forward once more what the leader may have lost, or was never told."""
        raft = group.raft
        if group.failed is not None or raft.leader in (NO_MEMBER, group.member_id):
            return
        for run in group.proposals.to_resend(raft.term):
            forward = Message(MessageType.PROP, to=raft.leader, sender=group.member_id, runs=(run,))
            self._sender.route(group, forward)

    def _leader_found(self, group: Group) -> None:
        """There is a new route to the leader: forward at once what the old one may have lost.

        The leader wants runs in order, so this comes before anything new. Without a link it waits for that:
        see `peer_up`.
        """
        peer = group.routes.get(group.raft.leader)
        if peer is not None and peer.connected:
            self._resend_to(peer, group)

    def _resend_to(self, peer: Peer, group: Group) -> None:
        """If the group's leader is at `peer`, ask it once more for all that the group waits for."""
        if group.routes.get(group.raft.leader) is peer:
            self.resend(group)
            if group.reads.ask_again(float("inf")):
                self._host.mark_dirty(group)

    # --- links -------------------------------------------------------------------------------------

    def peer_up(self, hello: Hello, lane: Lane) -> None:
        """Our stream is open (again): what was asked of leaders there and may be lost goes once more."""
        peer = self._sender.peers.get(hello.address)
        if peer is None:
            return
        peer.listed |= peer.address in self.far
        if peer.lane_up(lane) and self._events.on:
            self._events.emit(PeerUp(peer.address))
        if lane is Lane.BULK:
            peer.connected, peer.host_id, peer.protocol = True, hello.host_id, hello.newest
            peer.misfit = hello.host_id == self._host_id  # where another host was, and is listed
            peer.max_proposal_bytes = hello.settings.max_proposal_bytes
            # Hosts that are gone leave the minimum by and by: it only says where to look closer.
            self._host.proposal_bytes_elsewhere = min(
                each.max_proposal_bytes for each in self._sender.peers.values()
            )
            # Before the next pass forwards anything new: the leader wants runs in order.
            self._host.call_soon(partial(self._opened, peer))

    def _opened(self, peer: Peer) -> None:
        if peer.refusals:
            # They may have been lost with the last stream, and the proposers know nothing of that. Told
            # twice, they do no harm.
            for refusal in peer.refusals:
                peer.add_bulk(refusal)
            self._sender.queue(peer)
        self._host.call_next(
            [
                *(partial(self._reached, peer, piece) for piece in pieces_of(peer.groups)),
                partial(self._look_for_moved, peer),
            ]
        )

    def _reached(self, peer: Peer, piece: list[GroupId]) -> None:
        """The link to `peer` is open: these groups have members there."""
        for group_id in piece:
            group = self._groups.get(group_id)
            if group is not None:
                self.settle(group)
                self._resend_to(peer, group)
                if group.failed is None and group.raft.role is RaftRole.LEADER:
                    self._probe(peer, group)

    def _probe(self, peer: Peer, group: Group) -> None:
        """An ack from before the break may have ended the probe. A member that has restarted needs one."""
        for member, route in group.routes.items():
            progress = group.raft.progress.get(member)
            if route is peer and progress is not None and progress.state is not SNAPSHOT:
                group.raft.report_unreachable(member)
                ask_again(group.raft, member, progress)  # a write may need it before the next heartbeat
                self._host.mark_dirty(group)

    def peer_down(self, address: str, lane: Lane, reason: str) -> None:
        """Our stream broke: appends in it may be lost, so probe before sending more."""
        peer = self._sender.peers.get(address)
        if peer is None:
            return
        before = peer.up
        if peer.lane_down(lane):
            # Hosts that start together are not all there at once, which is nothing to worry about.
            self._events.emit(PeerDown(address, reason), None if before else INFO)
        if lane is Lane.BULK:
            host_id, peer.connected, peer.host_id = peer.host_id, False, 0
            self._host.call_soon(partial(self._closed, peer, host_id))

    def _closed(self, peer: Peer, host_id: int) -> None:
        """Unless a host may have moved, this concerns only groups that are awake.

        A leader at rest has nothing on its way. It is woken when the session ends, and probes when the link
        is back.
        """
        groups = peer.groups
        if not self._may_be_elsewhere(peer, host_id):
            groups = {group.id for group in self._host.awake} & groups
        self._host.call_next([partial(self._lost, peer, piece) for piece in pieces_of(groups)])

    def _may_be_elsewhere(self, lost: Peer, host_id: int) -> bool:
        """Whether members that were sought at `lost`, where `host_id` answered, may need another route."""
        others = [each for each in self._sender.peers.values() if each is not lost]
        if lost.misfit or not lost.listed:
            return True
        ids = (host_id, lost.left_for)
        return any(not each.connected or each.is_elsewhere or each.host_id in ids for each in others)

    def _lost(self, peer: Peer, piece: list[GroupId]) -> None:
        """The link to `peer` broke: these groups have members there."""
        for group_id in piece:
            group = self._groups.get(group_id)
            if group is None or group.failed is not None:
                continue
            if group.raft.role is RaftRole.LEADER:
                for member, route in group.routes.items():
                    if route is peer:
                        group.raft.report_unreachable(member)
                        self._host.mark_dirty(group)  # a leader at rest does not rest on
            self.settle(group)
            self._greetings.greet_everywhere(group)

    # --- hosts that moved --------------------------------------------------------------------------

    def _look_for_moved(self, found: Peer) -> None:
        """The host at `found` may be at home in groups that look for it elsewhere.

        Only groups that miss somebody are looked at, and only if that may be the host that they miss.
        """
        if found.host_id:
            for peer in self._sender.peers.values():
                if peer is found or not peer.groups or (peer.connected and not peer.misfit):
                    continue
                if self._has_moved(peer, found):
                    peer.left_for = found.host_id
                if peer.misfit or found.is_elsewhere or peer.left_for == found.host_id:
                    self._host.call_next(
                        [partial(self._look_at, found, piece) for piece in pieces_of(peer.groups)]
                    )

    def _has_moved(self, missing: Peer, found: Peer) -> bool:
        """Whether members that are listed at `missing` are at home at `found`."""
        for group_id in islice(missing.groups, GROUPS_LOOKED_AT):
            group = self._groups.get(group_id)
            if group is not None and any(
                group.hosts.get(id_) == found.host_id and member.address == missing.address
                for id_, member in group.membership.members.items()
            ):
                return True
        return False

    def _look_at(self, found: Peer, piece: list[GroupId]) -> None:
        """These groups miss a member, which may be at `found`."""
        for group_id in piece:
            group = self._groups.get(group_id)
            if group is not None:
                self.settle(group)
                self._greetings.greet(group, found)
