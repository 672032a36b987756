"""How a host becomes a member of a group it knows nothing of: it asks any member's host.

The new member exists before it is asked for: blank, durable, under an id made up at random. So the addition
can be asked for again under the same id, whatever is lost or crashes on the way. And a host that lost its
data is never taken for a member that it once carried.

A blank member may also be one that its group counts already: its host missed the split that made the group,
or came late to where others began. Nobody asks for that one, so it introduces itself.
"""

from __future__ import annotations

from functools import partial
from typing import NamedTuple, Protocol

import attrs

from multiraft.config import dialable
from multiraft.engine.groups.group import Group
from multiraft.engine.groups.host_state import HostState
from multiraft.engine.groups.members import UNDER_WAY, Change, Membership, Step, Verb
from multiraft.engine.groups.proposals import QueuedChange, Waiter
from multiraft.engine.peers.greetings import Greetings
from multiraft.engine.peers.sender import Sender
from multiraft.error_kinds import Kind, kind_of
from multiraft.errors import ConfigError, MembershipRejected, NotLeader
from multiraft.messages import Hello, JoinAnswer, JoinRequest, Message, MessageType
from multiraft.types import GroupId, MemberId, Role

UNCERTAIN_MAX = 1024
"""Additions remembered whose outcome is not known; beyond it all are forgotten."""


class Opening(NamedTuple):
    """What a host has to know of a group to make a blank member of it."""

    generation: int
    spent: MemberId
    """The member's id has to be higher: see `Membership`."""


class Listing(Protocol):
    """What names the members of a group to one that knows nothing yet."""

    @property
    def membership(self) -> Membership: ...


class Joining:
    """Both sides of joining: what this host asks, and what it is asked."""

    def __init__(
        self,
        host: HostState,
        sender: Sender,
        greetings: Greetings,
        own: Hello,
    ) -> None:
        self._host = host
        self._sender = sender
        self._greetings = greetings
        self._address = own.address
        self._number = own.first_number()
        self._asked: dict[int, Waiter] = {}
        self._adding: set[tuple[Group, MemberId]] = set()
        """Members that are being added for other hosts, which ask more than once."""
        self._uncertain: set[tuple[GroupId, MemberId]] = set()
        """Members whose addition may still be under way when they ask again."""
        self._blank: dict[Group, Listing] = {}
        """Members that their groups count, and that have not heard from a leader yet."""

    def ask(self, via: str, group: GroupId, request: JoinRequest, waiter: Waiter) -> int:
        """Send one request; `waiter` gets an `Opening`. May be lost: ask again.

        `request.number` is filled in here; `forget` takes it.
        """
        self._number += 1
        request.number = self._number
        self._asked[request.number] = waiter
        self._host.pending_calls[waiter] = False
        self._host.call_soon(partial(self._sender.send, via, (group, 0, request)))
        return request.number

    def forget(self, number: int) -> None:
        waiter = self._asked.pop(number, None)
        if waiter is not None:
            self._host.pending_calls.pop(waiter, None)

    def answered(self, generation: int, answer: JoinAnswer) -> None:
        waiter = self._asked.pop(answer.number, None)
        if waiter is None:
            return
        if answer.refused:
            self._host.pending_calls.fail(waiter, MembershipRejected(answer.refused))
        else:
            self._host.pending_calls.resolve(waiter, Opening(generation, answer.spent))

    def requested(self, peer: Hello, group_id: GroupId, request: JoinRequest) -> None:
        """Another host asks. It repeats what is not answered."""
        group = self._host.groups.get(group_id)
        if group is None or group.failed is not None or group.removed is not None:
            self._answer(
                peer.address, (group_id, 0), request, f"{self._address} has no replica of group {group_id}"
            )
            return
        place = (group_id, group.generation)
        known = group.membership.members.get(request.member)
        if request == request.claiming() and (taken := _taken(group, request, peer)):
            self._answer(peer.address, place, request, taken)
            return
        self._greetings.answer(group, request.member, peer)
        if not request.add:
            self._answer(peer.address, place, request, "", group.membership.spent)
        elif group.membership.has_removed(request.member):
            self._answer(peer.address, place, request, Kind.WAS_REMOVED.text(request.member))
        elif known is not None and known.address == request.address:
            self._answer(peer.address, place, request, "")
        elif group.meta.hosts.get(request.member, peer.host_id) != peer.host_id:
            # Two hosts were given the same id, and both asked before either was added.
            self._answer(peer.address, place, request, _taken(group, request, peer))
        elif (group, request.member) not in self._adding:
            # It may have been added under an address that its host has left since, where nobody finds it.
            self._add(peer.address, group, request, Verb.ADD if known is None else Verb.UPDATE)

    def _add(self, asker: str, group: Group, request: JoinRequest, verb: Verb) -> None:
        try:
            address = dialable(request.address, "address")
        except ConfigError as error:
            self._answer(asker, (group.id, group.generation), request, str(error))
            return
        role = Role.STAGING if request.staging else Role.VOTER if request.voter else Role.LEARNER
        change = Change((Step(verb, request.member, address, role),))
        self._adding.add((group, request.member))
        waiter = _Adding(self, asker, group, request)
        group.proposals.changes.append(QueuedChange(change.conf_change().encode(), waiter))
        self._host.mark_dirty(group)

    def added(self, asker: str, group: Group, request: JoinRequest, error: Exception | None) -> None:
        """An addition on behalf of `asker` came to an end."""
        self._adding.discard((group, request.member))
        place = (group.id, request.member)  # not the group: it may be removed from here
        if isinstance(error, NotLeader) and error.leader is not None:
            error = MembershipRejected(
                f"{self._address} forwards nothing (forward_proposals): join by way of the group's leader, "
                f"{error.leader.address}"
            )
        if kind_of(error) is Kind.ALREADY_MEMBER:
            return  # an earlier request did it, and this host will have seen it when it is asked again
        if isinstance(error, MembershipRejected) and error.reason == UNDER_WAY and place in self._uncertain:
            # The change under way may be the addition of this very member. If the request were refused, the
            # host would delete its group, and the group would keep a dead member.
            return
        if error is None or isinstance(error, MembershipRejected):
            self._uncertain.discard(place)
        else:
            if len(self._uncertain) >= UNCERTAIN_MAX:
                self._uncertain.clear()
            self._uncertain.add(place)
        if error is None or isinstance(error, MembershipRejected):
            self._answer(asker, (group.id, group.generation), request, "" if error is None else str(error))

    def introduce(self, new: Group, listing: Listing) -> None:
        """Say that this blank member is there, until its leader is heard.

        The leader may have given it up, and rest. Whose members `listing` names need not all be the group's.
        """
        self._blank[new] = listing
        self._host.call_soon(partial(self._say_hello, new, listing.membership))

    def tick(self) -> None:
        """A tick interval is over."""
        if self._blank and self._host.ticks % self._host.config.election_ticks == 0:
            for new, listing in [*self._blank.items()]:
                if new.membership.members or new.failed is not None or new.removed is not None:
                    del self._blank[new]
                else:
                    self._say_hello(new, listing.membership)

    def _say_hello(self, new: Group, membership: Membership) -> None:
        for id_, member in membership.members.items():
            if id_ != new.member_id and member.role is not Role.REMOVED:
                word = Message(MessageType.HEARTBEAT_RESP, id_, new.member_id, max(1, new.raft.term))
                self._sender.send(member.address, (new.id, new.generation, word))

    def _answer(
        self, to: str, place: tuple[GroupId, int], request: JoinRequest, refused: str, spent: MemberId = 0
    ) -> None:
        self._sender.send(to, (*place, JoinAnswer(request.number, refused, spent)))


@attrs.define(eq=False)
class _Adding:
    """Waits for a change that another host asked for."""

    _joining: Joining
    _asker: str
    _group: Group
    _request: JoinRequest

    def resolve(self, _: object) -> None:
        self._joining.added(self._asker, self._group, self._request, None)

    def fail(self, error: Exception) -> None:
        self._joining.added(self._asker, self._group, self._request, error)


def _taken(group: Group, request: JoinRequest, peer: Hello) -> str:
    """Why the host that asks cannot have the id that it was given. Empty: it can."""
    member, known = request.member, group.membership.members.get(request.member)
    if group.membership.has_removed(member):
        return Kind.WAS_REMOVED.text(member)
    if known is not None and known.address != request.address:
        return f"member {member} is at {known.address}"
    if group.meta.hosts.get(member, peer.host_id) != peer.host_id:
        return f"member {member} has another data directory: remove it, and join under another id"
    return ""
