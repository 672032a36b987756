"""The search for members that no host was ever heard to speak for.

Such a member is known by its listed address alone. If its host moved, nobody answers there, or another host
does. So every host that answers and may be the missing one is asked whether the member is at home there.
"""

from __future__ import annotations

from functools import partial

from multiraft.engine.groups.group import Group
from multiraft.engine.groups.host_state import HostState
from multiraft.engine.peers.peer import Peer, pieces_of
from multiraft.engine.peers.sender import Sender
from multiraft.engine.raft.core import RaftRole
from multiraft.messages import Hello, Message, MessageType
from multiraft.types import GroupId, MemberId


class Greetings:
    """Greets members where they may be."""

    def __init__(self, host: HostState, sender: Sender) -> None:
        self._host = host
        self._groups = host.groups
        self._sender = sender
        self._greeted: set[GroupId] = set()
        """Groups that have greeted somebody since the last `repeat`."""

    def greet(self, group: Group, found: Peer) -> None:
        """Greet the group's unheard members at `found`, if that may be their host.

        Where nobody answers at a member's address, its host may just be down. Then only hosts are asked that
        answer at an address that no group lists, or that other groups knew at the member's address.
        """
        for id_, route in group.routes.items():
            has_moved = found.is_elsewhere or route.left_for == found.host_id
            missed = route.misfit or (has_moved and not route.connected)
            if missed and route is not found and id_ not in group.hosts and id_ in group.raft.progress:
                self._say(group, id_, found)
                self._greeted.add(group.id)

    def answer(self, group: Group, member: MemberId, host: Hello) -> None:
        """Greet `member` at the host that asked to have it added, if it was never heard.

        It may be listed where that host was before. An update of its address may need its own vote.
        """
        if member not in group.hosts and member in group.raft.progress:
            self._say(group, member, self._sender.peer(host.address))

    def _say(self, group: Group, member: MemberId, found: Peer) -> None:
        found.add_bulk((group.id, group.generation, _greeting(group, member)))
        self._sender.queue(found)

    def greet_everywhere(self, group: Group) -> None:
        """Greet the group's unheard members, if there are any, at all hosts that answer."""
        if group.routes.keys() - group.hosts.keys():
            for found in self._sender.peers.values():
                if found.host_id:
                    self.greet(group, found)

    def repeat(self) -> None:
        """Greet once more. Called now and then.

        A greeting may be lost, or stay without an answer for as long as the member is bound by a promise.
        """
        if self._greeted:
            greeted, self._greeted = self._greeted, set()
            self._host.call_next([partial(self._repeat, piece) for piece in pieces_of(greeted)])

    def _repeat(self, piece: list[GroupId]) -> None:
        for group_id in piece:
            group = self._groups.get(group_id)
            if group is not None and group.failed is None:
                self.greet_everywhere(group)


def _greeting(group: Group, member: MemberId) -> Message:
    """A message that changes nothing, and binds this member to its host where it is heard.

    From then on the other member finds this one. The message asks for an answer, which binds the other member
    here: a blank member says nothing by itself.
    """
    raft = group.raft
    if raft.role is RaftRole.LEADER:
        return Message(MessageType.HEARTBEAT, member, group.member_id, raft.term)
    log = raft.log
    return Message(
        MessageType.PRE_VOTE, member, group.member_id, raft.term + 1, log.last_term, log.last_index
    )
