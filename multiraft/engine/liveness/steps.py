"""The one way to tell a core anything.

Before a core hears something it is told what time it is; after it has moved, what its member has promised is
looked at, before the pass says anything to anybody (attachments.py).
"""

from __future__ import annotations

from dataclasses import dataclass, field

from multiraft.engine.groups.group import Group
from multiraft.engine.groups.host_state import HostState
from multiraft.engine.liveness.attachments import Attachments
from multiraft.engine.liveness.leader_balance import LeaderBalance
from multiraft.engine.peers.bindings import Bindings
from multiraft.engine.peers.catch_up import CatchUp
from multiraft.engine.peers.routes import Routes
from multiraft.engine.peers.sender import Sender
from multiraft.engine.raft.failures import EntriesLost, PeerNotFound, RaftFailure, StepLocalMessage
from multiraft.errors import GroupFailed, MultiraftError
from multiraft.messages import Hello, Message, MessageType


@dataclass(eq=False, repr=False)
class Steps:
    """Steps the cores of a host."""

    _host: HostState
    _sender: Sender
    _routes: Routes
    _bindings: Bindings
    _attachments: Attachments
    _balance: LeaderBalance
    _catch_up: CatchUp
    _orders: dict[tuple[int, int], tuple[Message, int]] = field(default_factory=dict)
    """Orders to stand that could not be followed yet, and up to which tick they count.

    The keys are group and member ids, so that a group that is removed meanwhile can be freed.
    """

    def hear(self, peer: Hello, group: Group, message: Message) -> bool:
        """Another host speaks for a member of the group: tell the core, if that host may speak for it.

        True: it may, and the message is a request: a proposal or a read. Then the core was told nothing, as
        requests have rules of their own.
        """
        host = self._host
        if message.to != group.member_id:
            # For another member of this group, that was here before. Who does not know may be out itself,
            # and a learner that is waits for its leader for ever.
            self._routes.tell_if_removed(group, message.sender, peer)
            return False
        if group.hosts.get(message.sender) != peer.host_id and not self._bindings.admit(peer, group, message):
            return False
        route = group.routes.get(message.sender) or self._routes.learn(group, message.sender, peer)
        if route is None:
            return False
        if route.host_id != peer.host_id:
            self._sender.meet(peer)
        kind = message.type
        if kind is MessageType.HEARTBEAT_RESP and message.context:
            message.index = host.settings.lease_ticks(peer.settings)  # what the answer promises
        if not group.awake:
            host.wake(group)
        elif message.term != group.raft.term:
            host.count_beats(group)  # what it means hangs on when the leader was last heard
        if kind is MessageType.PROP or kind is MessageType.READ_INDEX:
            return True
        if kind is MessageType.TRANSFER_LEADER and not self._balance.gives_way(group, message):
            return False
        if kind is MessageType.APP_RESP and self._catch_up.holds(group, route, message):
            return False
        if kind is not MessageType.SNAP:  # a snapshot arrives as a file, in a request of its own
            raft = group.raft
            self._step_raft(group, message)
            if (
                (kind is MessageType.APP or kind is MessageType.HEARTBEAT)
                and group.attached_term != raft.term
                and message.term == raft.term
                and message.sender == raft.leader
            ):
                self._attachments.heard(group, peer)
            elif kind is MessageType.TIMEOUT_NOW:
                self._ordered(group, message, host.ticks + host.config.election_ticks // 2)
        if not group.dirty:
            host.mark_dirty(group)  # whether anything came of it is asked once, at its turn
        return False

    def _ordered(self, group: Group, order: Message, until: int) -> None:
        """The core was told to stand. Keep that order up to the tick `until`, if it could not follow it yet.

        A member does not stand while it has a change of members to apply, which may be the very one that
        gives it a vote. Its leader would wait in vain for an election timeout, and all proposals with it.
        """
        self._balance.ordered(group, order)
        raft, log, ticks = group.raft, group.raft.log, self._host.ticks
        if (raft.term, raft.leader) == (order.term, order.sender) and log.has_conf_change(
            max(log.applied + 1, log.first_index), log.last_index
        ):
            self._orders = {each: kept for each, kept in self._orders.items() if kept[1] >= ticks}
            self._orders[group.id, group.member_id] = order, until

    def configured(self, group: Group) -> None:
        """A change of members is applied: follow an order to stand that came just before.

        That is as safe as an order that was long on its way. An old one is dropped, as it may be taken back.
        """
        order, until = self._orders.pop((group.id, group.member_id), (None, 0))
        if order is not None and self._host.ticks <= until:
            self.step(group, order)
            self._ordered(group, order, until)
            self._host.mark_dirty(group)

    def step(self, group: Group, message: Message) -> None:
        """Tell the core what this host knows to be said, or has found out itself."""
        # Before the core hears something: it goes by the time that it is.
        if not group.awake:
            self._host.wake(group)
        else:
            self._host.count_beats(group)
        self._step_raft(group, message)

    def release(self, group: Group, responses: list[Message]) -> None:
        """What the responses promise is on disk: send them, and tell the core its own."""
        own = group.member_id
        raft = group.raft
        for message in responses:
            if message.to != own:
                self._sender.route(group, message)
            else:
                self._step_raft(group, message)
        # What a log that is replayed has on disk now is not ready, and yet may be wanted (committed.py).
        if not group.dirty and (raft.has_ready() or group.replay_to):
            self._host.mark_dirty(group)

    def stand(self, group: Group) -> None:
        """Have the group's member stand for election now, if it may."""
        group.raft.campaign()
        self.moved(group)

    def moved(self, group: Group) -> None:
        """Its core did something by itself."""
        if group.attached_term:
            self._attachments.check(group)
        self._host.mark_dirty(group)

    def _step_raft(self, group: Group, message: Message) -> None:
        raft = group.raft
        try:
            raft.step(message)
        except MultiraftError as error:
            self._failed(group, error)
        if group.attached_term != raft.term or group.attached_leader != raft.leader:
            self._attachments.check(group)

    def _failed(self, group: Group, error: MultiraftError) -> None:
        """What a core would not take."""
        if isinstance(error, EntriesLost):
            # Of a log that tears are cut off and damage stops, this is left: it is another log.
            self._host.stop_group(group, self._bindings.forgotten(group, str(error)))
        elif isinstance(error, RaftFailure):
            self._host.stop_group(group, GroupFailed(f"group {group.id}: {error}"))
        elif not isinstance(error, (PeerNotFound, StepLocalMessage)):
            raise error
        # Otherwise an answer that outlived a membership, or one that nobody may send.
