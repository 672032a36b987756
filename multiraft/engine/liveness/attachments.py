"""The books of attachments: which followers are attached to which leaders, kept true whatever a core does.

A follower *attaches* its group to its leader's host, once per term and session; from then on one beat
and one acknowledgement per pair of hosts are worth a heartbeat and its answer of every attached group,
with proof for each. docs/liveness.md has the rules, why they suffice, and what each of them prevents.

What the other side says of its attachments comes in pulses: see pulses.py.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from typing import Final, cast

from multiraft.engine.groups.group import Group
from multiraft.engine.groups.host_state import HostState
from multiraft.engine.liveness.sessions import Attachment, Question, Session
from multiraft.engine.peers.peer import Peer
from multiraft.engine.peers.sender import Sender
from multiraft.engine.raft.trace import RaftRole
from multiraft.messages import Hello, Message, MessageType, Row
from multiraft.types import Index

_COMMITTED: Final = int(Row.COMMITTED)

EPOCH_SHIFT: Final = 32
"""Each start of a host has this many bits for its halves: more than it can use in a lifetime at one per
tick."""


class Attachments:
    """The sessions of a host, and the attachments in their books."""

    def __init__(self, host: HostState, own: Hello, sender: Sender) -> None:
        self._host = host
        self._sender = sender
        # Hosts start at different points, so that a pulse for this address's last owner opens no session.
        offset = own.first_number() % (1 << EPOCH_SHIFT - 2)
        self._halves = itertools.count((own.epoch << EPOCH_SHIFT) + offset + 1)
        self.queued: list[Session] = []
        """Sessions that may have something to send at the end of the pass."""

    # --- sessions --------------------------------------------------------------------------------

    def session(self, peer: Peer) -> Session:
        if peer.session is None:
            peer.session = Session(peer, self._halves.__next__)
            peer.silent_since = self._host.clock.now()
        return peer.session

    def is_later_half(self, session: Session, half: int) -> bool:
        """Whether this process gave out `half` after the one that the session has."""
        return session.half < half < next(self._halves)

    def sessions(self) -> Iterator[Session]:
        return (peer.session for peer in self._sender.peers.values() if peer.session is not None)

    def queue(self, session: Session) -> None:
        """The session may have something to send at the end of the pass."""
        if not session.queued:
            session.queued = True
            self.queued.append(session)

    # --- as a follower ---------------------------------------------------------------------------

    def heard(self, group: Group, host: Hello) -> None:
        """A follower has heard its leader, on `host`, and is not attached to it yet: attach it."""
        self.check(group)
        raft = group.raft
        peer = group.routes.get(raft.leader)
        session = None if peer is None else peer.session
        if session is None or not session.is_open:
            self._sender.meet(host)
            return
        group.attached_to, group.attached_term, group.attached_leader = session, raft.term, raft.leader
        session.followed[group.id] = group
        session.say(Row.ATTACH, group.id, group.generation, raft.term, raft.leader, group.member_id)
        self.queue(session)

    # --- as a leader -----------------------------------------------------------------------------

    def carry(self, group: Group, message: Message) -> bool:
        """Whether the next beat asks what this heartbeat would, because its member is attached."""
        progress = group.raft.progress.get(message.to)
        attachment = None if progress is None else cast("Attachment | None", progress.attachment)
        if attachment is None or attachment.term != message.term or attachment.session.over:
            return False
        session = attachment.session
        if message.commit > attachment.told:
            self.tell(attachment, message.commit)
        session.ask(attachment, message.context)
        self.queue(session)
        return True

    def tell(self, attachment: Attachment, commit: Index) -> None:
        """Tell the commit index, in a row that either arrives or ends the session."""
        group, session = attachment.group, attachment.session
        attachment.told = commit
        session.say(_COMMITTED, group.id, group.generation, attachment.term, group.member_id, commit)
        self.queue(session)

    def ask_each(self, questions: list[Question]) -> None:
        """Ask these questions by ordinary heartbeats, as beats will not answer them."""
        for question in questions:
            attachment = question.attachment
            group, raft = attachment.group, attachment.group.raft
            progress = raft.progress.get(attachment.member)
            if (
                group.failed is None
                and raft.role is RaftRole.LEADER
                and raft.term == attachment.term
                and progress
            ):
                self._sender.route(
                    group,
                    Message(
                        MessageType.HEARTBEAT,
                        attachment.member,
                        group.member_id,
                        raft.term,
                        commit=min(progress.match, raft.committed),
                        context=question.context,
                    ),
                )

    @staticmethod
    def detach(attachment: Attachment) -> None:
        progress = attachment.progress
        if progress is not None and progress.attachment is attachment:
            progress.attachment = None

    # --- both ------------------------------------------------------------------------------------

    def check(self, group: Group) -> None:
        """A core has moved: end its attachment if it follows another leader, or none, or another term.

        Called for every group whose core did anything, before the pass says anything to anybody.
        """
        raft = group.raft
        if not group.attached_term or (
            raft.term == group.attached_term and raft.leader == group.attached_leader and group.failed is None
        ):
            return
        session = group.attached_to
        if session is not None:
            if session.followed.get(group.id) is group:
                del session.followed[group.id]
            if not session.over:
                term, leader = group.attached_term, group.attached_leader
                session.say(Row.LEFT, group.id, group.generation, term, leader, group.member_id)
                self.queue(session)
            group.attached_to = None
        else:
            self._release(group)
        group.attached_term = 0
        self._host.wake(group)

    def _release(self, group: Group) -> None:
        """This member leads no more: end the attachments of its followers."""
        for session in self.sessions():
            attachment = session.led.get(group.id)
            if attachment is not None and attachment.group is group:
                del session.led[group.id]
                self.detach(attachment)
                term, member = attachment.term, attachment.member
                session.say(Row.RELEASED, group.id, group.generation, term, group.member_id, member)
                self.queue(session)
