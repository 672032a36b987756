"""What a pass has to say to other hosts: gathered per peer, then handed to the transport.

Messages are lost here as anywhere on the way; raft repairs that. But what the transport refuses
at once is known to be lost, so the cores are told and need not wait to find out.
"""

from __future__ import annotations

from collections.abc import Container

from multiraft.engine.groups.group import Group
from multiraft.engine.groups.host_state import HostState
from multiraft.engine.groups.proposals import LEADERSHIP_CHANGED
from multiraft.engine.peers.peer import (
    APPEND,
    FRAME_BYTES_MAX,
    FRAME_MESSAGES_MAX,
    LIVENESS,
    PROPOSAL,
    WAYS,
    Peer,
)
from multiraft.interfaces import Transport
from multiraft.messages import (
    Appends,
    Envelope,
    Hello,
    HostMessage,
    Lane,
    Message,
    MessageType,
    ProposalRefused,
)
from multiraft.types import GroupId, Index, MemberId

_COMMIT = MessageType.COMMIT


class Sender:
    """Gathers what leaves this host in a pass."""

    def __init__(self, host: HostState, transport: Transport) -> None:
        self._transport = transport
        self._groups = host.groups
        self.peers: dict[str, Peer] = {}
        """Other hosts by address."""
        self.sending: list[Peer] = []
        self.lost_messages = 0

    def route(self, group: Group, message: Message) -> None:
        """Queue one message for later in the pass. Takes the message over."""
        peer = group.routes.get(message.to)
        if peer is None:
            return  # a member that left; nobody there to tell
        way = WAYS[message.type]
        if way == LIVENESS:
            peer.liveness.append((group.id, group.generation, message))
        else:
            if way == APPEND:
                for run in message.runs:
                    peer.bulk_bytes += len(run.blob)
            elif way == PROPOSAL:
                # The term it is proposed for; the leader refuses it at any other (proposals.py).
                message.term = group.raft.term
            appends = peer.appends
            peer.add_bulk((group.id, group.generation, message))
            if way == PROPOSAL or message.type is _COMMIT:
                # Later appends may overtake these two, and so stay in one table. A proposal is of a group
                # that this host does not lead, and an append tells at least the commit index of a notice.
                peer.appends = appends
            if peer.bulk_bytes > FRAME_BYTES_MAX or len(peer.bulk) >= FRAME_MESSAGES_MAX:
                peer.flush_bulk(self._transport)
        if not peer.queued:
            peer.queued = True
            self.sending.append(peer)

    def queue(self, peer: Peer) -> None:
        """Something for `peer` is to leave with this pass."""
        if not peer.queued:
            peer.queued = True
            self.sending.append(peer)

    def flush_bulk(self, peer: Peer) -> None:
        """A frame for `peer` is full."""
        peer.flush_bulk(self._transport)

    def flush(self) -> list[Peer]:
        """Hand over everything that is queued. Returns whose liveness lane refused something."""
        lost: list[Peer] = []
        sending, self.sending = self.sending, []
        for peer in sending:
            peer.flush(self._transport)
            if peer.lost:
                items, peer.lost = peer.lost, []
                self._lost(peer, items)
            if peer.liveness_lost:
                peer.liveness_lost = False
                lost.append(peer)
        return lost

    def _lost(self, peer: Peer, items: list[Envelope]) -> None:
        """The transport would not take these: the cores must not count on them."""
        self.lost_messages += len(items)
        for item in items:
            group_id, _, message = item
            if type(message) is Appends:
                for row in message.rows:
                    self._report_lost(peer, row[0], row[2], after=row[6])
                continue
            if type(message) is ProposalRefused and peer.connected:
                peer.add_bulk(item)  # with the next pass
                self.queue(peer)
            group = self._groups.get(group_id)
            if group is None or group.failed is not None or type(message) is not Message:
                continue
            if message.type is MessageType.PROP:
                # Without a connection it stays, in order, for `Routes.resend`. With one it must fail:
                # a later run may get through, and then the leader would not take this one.
                if peer.connected:
                    group.proposals.lost(message.runs[0].sequence)
            elif message.type is MessageType.APP:
                self._report_lost(peer, group_id, message.to, after=message.index)
            elif message.type is MessageType.COMMIT:
                self._report_lost(peer, group_id, message.to, after=group.raft.last_index)

    def _report_lost(self, peer: Peer, group_id: GroupId, to: MemberId, after: Index) -> None:
        """An append or a commit notice was lost. A report for each is cheap: only the earliest counts."""
        group = self._groups.get(group_id)
        if group is not None and group.failed is None:
            group.raft.report_unreachable(to, queue_is_full=peer.connected, after=after)

    def peer(self, address: str) -> Peer:
        """The host at `address`, dialed if it is not yet."""
        peer = self.peers.get(address)
        if peer is None:
            peer = self.peers[address] = Peer(address)
            # At once: an election must not wait for a link, nor an append for the election.
            self._transport.connect(address)
        return peer

    def meet(self, host: Hello) -> None:
        """A member spoke from there, and no route leads to that host: dial it, the member may have moved."""
        self.peer(host.address)

    def look_at(self, address: str) -> None:
        """Dial an address that no group has, and stay in touch: hosts that moved may be there."""
        self.peer(address).kept = True

    def send(self, address: str, item: Envelope) -> None:
        """One message to a host that need not have a member of anything, with this pass.

        Lost while there is no link yet; that is made, and whoever matters says it again.
        """
        peer = self.peer(address)
        peer.idle = False
        peer.add_bulk(item)
        self.queue(peer)

    def send_now(self, address: str, items: list[Envelope]) -> bool:
        """As `send`, before the pass ends. False: all certainly stay here, as there is no link or no room."""
        peer = self.peer(address)
        peer.idle = False
        return peer.connected and self._transport.send(address, Lane.BULK, items)

    def notify(self, address: str, item: Envelope) -> None:
        """As `send`, for what nobody may ask for again: told once more whenever a link is made.

        The members of a group at rest say nothing, so what got lost would never be found out.
        """
        peer = self.peer(address)
        peer.idle = False
        self._refuse(peer, item)

    def refuse(self, group: Group, to: MemberId, sequence: int, reason: str) -> None:
        """Tell member `to` that the leader here did not take the proposal that it forwarded."""
        peer = group.routes.get(to)
        if peer is not None:  # else it was removed while its proposal waited, and is told that
            self._refuse(peer, (group.id, group.generation, ProposalRefused(to, sequence, reason)))

    def _refuse(self, peer: Peer, refusal: Envelope) -> None:
        peer.keep_refusal(refusal)
        peer.add_bulk(refusal)
        self.queue(peer)

    def refuse_stray(self, peer: Hello, group_id: GroupId, generation: int, message: HostMessage) -> None:
        """A message for a group that is not here: only a forwarded proposal has somebody waiting."""
        if type(message) is Message and message.type is MessageType.PROP and message.runs:
            route = self.peer(peer.address)
            refusal = ProposalRefused(message.sender, message.runs[0].sequence, LEADERSHIP_CHANGED)
            self._refuse(route, (group_id, generation, refusal))

    def sweep(self, lingering: Container[str] = ()) -> list[Peer]:
        """Close links to hosts that no group needs, and return those hosts. Called now and then.

        A link stays for a whole interval without any group: what was said last has to get there, and a member
        that leaves is often followed by another one at the same place.

        A second link to a host that groups need stays too. The host may have moved there, while the link to
        its old address is not yet known to be dead, and nothing would name the new address again.
        """
        released: list[Peer] = []
        needed = {peer.host_id for peer in self.peers.values() if peer.groups and peer.host_id}
        for peer in [peer for peer in self.peers.values() if not peer.groups and not peer.kept]:
            if peer.host_id in needed:
                continue
            if peer.idle and not peer.queued and peer.address not in lingering:
                del self.peers[peer.address]
                self._transport.release(peer.address)
                released.append(peer)
            peer.idle = True
        return released
