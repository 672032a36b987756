"""Coalesced heartbeats: one message per peer and interval, whatever the number of groups.

What travels is still per group: a row vouches for one group at one term to one member, and an
answer names the groups whose members said so. Only the envelopes, the message objects and the
Readys are saved, which cost ten times what the rows do.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from multiraft.engine.groups.group import Group
from multiraft.engine.groups.host_state import HostState
from multiraft.engine.liveness.attachments import Attachments
from multiraft.engine.liveness.steps import Steps
from multiraft.engine.peers.bindings import Bindings
from multiraft.engine.peers.routes import Routes
from multiraft.engine.peers.sender import Sender
from multiraft.engine.queues.committed import Committed
from multiraft.engine.raft.progress import REPLICATE
from multiraft.engine.raft.replication import take_beats
from multiraft.messages import BEAT_ACK_FIELDS, BEAT_FIELDS, Hello, Message, MessageType, rows_of
from multiraft.types import Index, MemberId


@dataclass(eq=False, repr=False)
class Heartbeats:
    """Gathers the heartbeats of a tick, and handles those of other hosts."""

    _host: HostState
    _sender: Sender
    _routes: Routes
    _committed: Committed
    _bindings: Bindings
    _attachments: Attachments
    _steps: Steps

    def gather(self, group: Group) -> None:
        """Plain heartbeats of a group that leads are due."""
        routes, own, term = group.routes, group.member_id, group.raft.term
        for member, commit in take_beats(group.raft):
            peer = routes.get(member)
            if peer is not None and not self._tells(group, member, commit):
                peer.beats += (group.id, group.generation, member, own, term, commit)
                if not peer.queued:
                    self._sender.queue(peer)

    def _tells(self, group: Group, member: MemberId, commit: Index) -> bool:
        """Tell an attached member that lacks only the commit index, and let it rest."""
        progress = group.raft.tracker.find(member)
        if progress is None or progress.state is not REPLICATE or progress.match != group.raft.log.last_index:
            return False
        attachment: Any = progress.attachment
        if attachment is None or attachment.session.over:
            return False
        if commit > attachment.told:
            self._attachments.tell(attachment, commit)
        return True

    def hear(self, host: Hello, rows: list[int]) -> None:
        """Beats of another host's groups."""
        groups, host_id = self._host.groups, host.host_id
        for group_id, generation, to, sender, term, commit in rows_of(rows, BEAT_FIELDS):
            group = groups.get(group_id)
            if group is None or group.failed is not None:
                continue
            if generation != group.generation:
                self._bindings.foreign(
                    host, group, generation, Message(MessageType.HEARTBEAT, to, sender, term)
                )
                continue
            if to != group.member_id:
                continue
            if group.hosts.get(sender) != host_id:
                beat = Message(MessageType.HEARTBEAT, to, sender, term, commit=commit)
                if not self._bindings.admit(host, group, beat):
                    continue
            peer = group.routes.get(sender)
            if peer is None:
                peer = self._routes.learn(group, sender, host)
                if peer is None:
                    continue
            raft = group.raft
            before = raft.committed
            if not group.awake:
                self._host.wake(group)
            if raft.hear_beat(sender, term, commit):
                peer.beat_acks += (group_id, generation, sender, to, term)
                if not peer.queued:
                    self._sender.queue(peer)
                if raft.committed != before:
                    self._committed.take(group)
                if group.attached_term != term:
                    self._attachments.heard(group, host)
            else:
                # Not from the leader we follow: the full rules decide what that means.
                self._steps.hear(host, group, Message(MessageType.HEARTBEAT, to, sender, term, commit=commit))

    def hear_acks(self, host: Hello, rows: list[int]) -> None:
        """Another host's answers to our beats."""
        groups, host_id = self._host.groups, host.host_id
        for group_id, generation, to, sender, term in rows_of(rows, BEAT_ACK_FIELDS):
            group = groups.get(group_id)
            if group is None or group.failed is not None or generation != group.generation:
                continue
            if to != group.member_id or sender not in group.routes:
                continue
            if group.hosts.get(sender) != host_id:
                ack = Message(MessageType.HEARTBEAT_RESP, to, sender, term)
                if not self._bindings.admit(host, group, ack):
                    continue
            if not group.raft.hear_beat_ack(sender, term):
                self._steps.step(group, Message(MessageType.HEARTBEAT_RESP, to, sender, term))
                self._host.mark_dirty(group)
