"""Liveness between hosts: which followers are attached to which leaders, and what a host's beats then prove.

A follower *attaches* its group to its leader's host, once per term and session; from then on one beat
and one acknowledgement per pair of hosts are worth a heartbeat and its answer of every attached group,
with proof for each. docs/liveness.md has the rules, why they suffice, and what each of them prevents.

Everything here happens within a pass, or is asked to; pulses are made at its very end, from what
the cores are then. So an acknowledgement never leaves before a detachment that was due before it.
"""

from __future__ import annotations

from functools import partial

from multiraft.engine.groups.host_state import HostState
from multiraft.engine.groups.prefetch import FOLLOW, WINDOW, prefetch
from multiraft.engine.liveness.attachments import Attachments
from multiraft.engine.liveness.probation import Probation
from multiraft.engine.liveness.session_changes import SessionChanges
from multiraft.engine.liveness.sessions import Attachment, Question, Session
from multiraft.engine.liveness.steps import Steps
from multiraft.engine.peers.bindings import Bindings
from multiraft.engine.peers.peer import Peer
from multiraft.engine.peers.sender import Sender
from multiraft.engine.queues.committed import Committed
from multiraft.engine.raft.core import RaftRole
from multiraft.messages import PULSE_FIELDS, Hello, Lane, Message, MessageType, Pulse, Row
from multiraft.types import DIRECTORY, GroupId, Index, MemberId, Term

_COMMITTED = int(Row.COMMITTED)


class Pulses:
    """What a host says and hears on its liveness lanes: sessions, beats, and rows about attachments."""

    def __init__(
        self,
        host: HostState,
        own: Hello,
        sender: Sender,
        committed: Committed,
        bindings: Bindings,
        attachments: Attachments,
        steps: Steps,
        probation: Probation,
    ) -> None:
        self._host = host
        self._groups = host.groups
        self._sender = sender
        self._committed = committed
        self._bindings = bindings
        self._attachments = attachments
        self._steps = steps
        self._probation = probation
        self._host_id = own.host_id
        self._pacemaker: Session | None = None
        self.paced = False
        """The pacemaker's beat was heard, and the scheduler has not seen to it yet."""
        self.session_changes = SessionChanges(host, attachments)

    # --- what the network tells ----------------------------------------------------------------------

    def peer_up(self, peer: Hello, lane: Lane) -> None:
        """Our stream is open. The other side may not know that the one before it broke."""
        if lane is Lane.LIVENESS:
            self._host.call_soon(partial(self._lane_changed, peer.address, True))

    def peer_down(self, address: str, lane: Lane) -> None:
        if lane is Lane.LIVENESS:
            self._host.call_soon(partial(self._lane_changed, address, False))

    def _lane_changed(self, address: str, up: bool) -> None:
        peer = self._sender.peers.get(address)
        if peer is not None:
            self._renew(self._attachments.session(peer)).lane_up = up

    def lost(self, peer: Peer) -> None:
        """The transport refused something of the liveness lane, in which nothing may be missing."""
        if peer.session is not None and peer.session.is_open:
            self._host.call_soon(partial(self._renew_lost, peer))

    def _renew_lost(self, peer: Peer) -> None:
        if peer.session is not None:
            self._renew(peer.session)

    def released(self, peer: Peer) -> None:
        """The link to it is closed, as no group needs it."""
        self._probation.forget(peer)
        if peer.session is not None:
            self._end(peer.session)

    def hear(self, host: Hello, pulse: Pulse) -> None:
        """One frame of the other side, of whatever session."""
        # The other host has a group with a member here, even if this host does not know that yet: a member
        # that joins does not know its leader. Without a session it would never hear of it.
        peer = self._sender.peer(host.address)
        peer.idle = False
        session = self._attachments.session(peer)
        if host.host_id != session.host_id:
            session = self._end(session)
            session.met_stranger(host.host_id)
        if pulse.other != session.half and self._attachments.is_later_half(session, pulse.other):
            # It heard a pulse that was meant for another address, and would ignore our lower half forever.
            session = self._renew(session)
        if pulse.half < session.other:
            return
        if pulse.half > session.other:
            session = self._end(session)
            session.met(pulse.half)
            # A half stands for one start of a host, and so for its settings.
            session.lease_ticks = self._host.settings.lease_ticks(host.settings)
            session.patience_ticks = self._host.settings.patience_ticks(host.settings)
            self._attachments.queue(session)
        if pulse.other != session.half:
            return  # of a session that we have left, or a first word to us
        if not session.is_open:
            self._open(session)
            self._probation.heard(peer, host)
        if pulse.number == 0:
            return
        next_one = session.follows(pulse)
        if next_one is None:
            return
        if not next_one:
            self._renew(session)
            return
        if pulse.rows:
            self._hear_rows(host, session, pulse.rows)
        if pulse.ack:
            self._answered(session.hear_ack(pulse.ack))
            if session.has_questions:
                self._attachments.queue(session)
        if pulse.beat:
            at_once = pulse.urgent or not self._host.settings.may_delay_acks(host.settings)
            session.hear_beat(pulse.beat, at_once)
            if at_once:
                self._attachments.queue(session)
            if not pulse.urgent and session is self._pacemaker:
                self.paced = True

    def _hear_rows(self, host: Hello, session: Session, rows: list[int]) -> None:
        groups = [session.followed.get(group_id) for group_id in rows[1::PULSE_FIELDS]]
        for number in range(len(groups)):
            if number % WINDOW == 0:
                prefetch(groups, number, FOLLOW)
            at = number * PULSE_FIELDS
            what, group_id, generation = rows[at], rows[at + 1], rows[at + 2]
            term, leader, last = rows[at + 3], rows[at + 4], rows[at + 5]
            if what == _COMMITTED:
                self._hear_committed(session, group_id, generation, term, last)
            elif what == Row.ATTACH:
                self._hear_attached(host, session, group_id, generation, term, leader, last)
            elif what == Row.LEFT:
                self._hear_left(session, group_id, generation, term)
            elif what == Row.RELEASED:
                self._hear_released(session, group_id, generation, term)
            # Rows of later versions mean nothing here.

    # --- sessions begin and end ----------------------------------------------------------------------

    def _open(self, session: Session) -> None:
        session.opened()
        self._attachments.queue(session)
        self.session_changes.opened(session)

    def _renew(self, session: Session, *, silent: bool = False) -> Session:
        """The session is over; try for another one, which is returned."""
        after = self._end(session, silent=silent)
        after.begin()
        self._attachments.queue(after)
        return after

    def _end(self, session: Session, *, silent: bool = False) -> Session:
        """From now on nothing of this session is said or believed. Returns the one that has its place.

        Its groups are told later, in turn. Till then they may still be attached to it: whoever looks there
        goes by `over`. It may be the same one, if its books are empty.
        """
        if session.is_open:
            session.peer.silent_since = self._host.clock.now()
        left = session.close()
        if not (session.led or session.followed or left):
            return session
        after = session.peer.session = session.successor()
        self.session_changes.ended(session, silent, left)
        return after

    def beat(self) -> None:
        """A heartbeat interval is over by the clock: beats and answers are due with this pass.

        They do not wait for the tick, which is late on a host with much to do. If beats were late too, the
        others would end their sessions with it, and that makes still more work. An early beat does no harm:
        it only vouches from an earlier tick than it might (docs/liveness.md).
        """
        first = leading = None
        for peer in self._sender.peers.values():
            if peer.groups:  # else nothing keeps the link: it is closed in a while
                session = self._attachments.session(peer)
                session.interval_over()
                # All hosts of a cluster share the directory: beats for that alone would be too many.
                if len(peer.groups) > (DIRECTORY in peer.groups):
                    session.probe(self._host.ticks)
                self._attachments.queue(session)
                if session.led:
                    leading = session
                if session.followed and (first is None or session.host_id < first.host_id):
                    first = session
        # Keep time with the host of the smallest id that beats us, unless our own id is smaller. So each host
        # follows one with a smaller id, and no ring of hosts follows itself (docs/liveness.md).
        if first is not None and leading is not None and first.host_id > self._host_id:
            first = None
        self._pacemaker = first

    def tick(self) -> None:
        """A tick interval is over. After all that has arrived, and after the groups' own ticks."""
        for peer in self._sender.peers.values():
            session = peer.session
            if session is not None and session.is_open and session.tick() >= session.patience_ticks:
                self._renew(session, silent=True)
        self.session_changes.tick()

    @property
    def attached(self) -> int:
        """Members here that are attached to a leader elsewhere."""
        return (
            sum(len(session.followed) for session in self._attachments.sessions())
            + self.session_changes.attached
        )

    # --- attachments, as a follower ------------------------------------------------------------------

    def _hear_released(self, session: Session, group_id: GroupId, generation: int, term: Term) -> None:
        """The leader has stepped down: the attachment ends, and the promise with it."""
        group = session.followed.get(group_id)
        if group is None or group.generation != generation or group.attached_term != term:
            return
        self._host.wake(group)
        self._host.count_beats(group)
        del session.followed[group_id]
        group.attached_to = None
        group.attached_term = 0
        group.raft.leader_gone(group.attached_leader, term)
        self._host.mark_dirty(group)

    def _hear_committed(
        self, session: Session, group_id: GroupId, generation: int, term: Term, commit: Index
    ) -> None:
        group = session.followed.get(group_id)
        if group is None or group.generation != generation or group.attached_term != term:
            return
        raft = group.raft
        before = raft.log.committed
        if not raft.hear_beat(group.attached_leader, term, commit):
            message = Message(
                MessageType.HEARTBEAT, group.member_id, group.attached_leader, term, commit=commit
            )
            self._steps.step(group, message)
            self._host.mark_dirty(group)
        elif raft.log.committed != before:
            self._committed.take(group)  # without waking it: it is as much at rest as before

    # --- attachments, as a leader --------------------------------------------------------------------

    def _hear_attached(
        self,
        host: Hello,
        session: Session,
        group_id: GroupId,
        generation: int,
        term: Term,
        leader: MemberId,
        member: MemberId,
    ) -> None:
        group = self._groups.get(group_id)
        if (
            group is None
            or group.failed is not None
            or group.generation != generation
            or group.member_id != leader
            or group.raft.role is not RaftRole.LEADER
            or group.raft.term != term
        ):
            # Without this answer it would keep its attachment, and never stand for election.
            session.say(Row.RELEASED, group_id, generation, term, leader, member)
            self._attachments.queue(session)
            return
        self._attachments.check(group)  # its own word to an earlier leader, if any, is over
        before = session.led.get(group_id)
        if before is not None:
            self._attachments.detach(before)
        progress = group.raft.progress.get(member)
        if group.hosts.get(member) != host.host_id:
            # The member is not bound to that host yet (bindings.py), so its attachment counts for nothing. It
            # is kept all the same: the member has to be told when it ends.
            progress = None
            self._bindings.admit(host, group, Message(MessageType.HEARTBEAT_RESP, leader, member, term))
        attachment = session.led[group_id] = Attachment(session, group, term, member, progress)
        if progress is not None:
            progress.attachment = attachment
            progress.recent_active = True
        group.attached_term, group.attached_leader = term, leader
        self._host.wake(group)

    def _hear_left(self, session: Session, group_id: GroupId, generation: int, term: Term) -> None:
        attachment = session.led.get(group_id)
        if attachment is None or attachment.term != term or attachment.group.generation != generation:
            return  # of an attachment that is over
        del session.led[group_id]
        self._attachments.detach(attachment)
        self._host.wake(attachment.group)

    # --- questions that beats ask --------------------------------------------------------------------

    def _answered(self, questions: list[Question]) -> None:
        """Beats were acknowledged that asked these: each member still attached has answered."""
        for question in questions:
            attachment = question.attachment
            group = attachment.group
            # It may have left and come back. What counts is that it was attached when the answer left.
            present = attachment.session.led.get(group.id)
            if present is None or present.term != attachment.term or present.member != attachment.member:
                self._attachments.ask_each([question])
            elif group.failed is None:
                self._steps.step(
                    group,
                    Message(
                        MessageType.HEARTBEAT_RESP,
                        group.member_id,
                        attachment.member,
                        attachment.term,
                        index=attachment.session.lease_ticks,
                        context=question.context,
                    ),
                )
                self._host.mark_dirty(group)

    def flush(self) -> None:
        """Make the pulses that are due, first in line of what goes to each host."""
        tick = self._host.ticks
        queued, self._attachments.queued = self._attachments.queued, []
        for session in queued:
            session.queued = False
            pulses = session.pulses(tick)
            if pulses:
                peer = session.peer
                peer.liveness[:0] = [(0, 0, pulse) for pulse in pulses]
                self._sender.queue(peer)
