"""The short way of an append: for groups in the steady case, without messages and Readys.

steady.py has the rules for one core. This module carries entries between cores: the leader's run goes into
the batch and, as a row, into the frame of each follower's host; a follower's into its batch; what is on disk
becomes a row of acknowledgement; and what is committed goes to the applier. The rules are those of
scheduler.py, and so is the order: a row of appends promises nothing and leaves with the pass, an
acknowledgement waits for the sync of the batch that holds what it promises. A forwarded proposal and the
notice of its commit promise nothing either, and need no Ready.

Whatever is not steady becomes a message and takes the long way, which knows all the rules.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from multiraft.engine.groups.group import Group
from multiraft.engine.groups.host_state import HostState
from multiraft.engine.groups.prefetch import ACKS, FOLLOW, STORED, WINDOW, prefetch
from multiraft.engine.liveness.attachments import Attachments
from multiraft.engine.liveness.steps import Steps
from multiraft.engine.peers.bindings import Bindings
from multiraft.engine.peers.peer import FRAME_BYTES_MAX, FRAME_MESSAGES_MAX, Peer
from multiraft.engine.peers.sender import Sender
from multiraft.engine.queues.committed import Committed
from multiraft.engine.queues.log_batch import LogBatch, Stored
from multiraft.engine.raft.replication import queue_notices
from multiraft.engine.raft.steady import FOLLOWER, acknowledge, follow, lead, stored
from multiraft.messages import EntryKind, Hello, Message, MessageType, Run, new_run
from multiraft.native import Table
from multiraft.types import Index, MemberId, Term

_NORMAL, _PROP = EntryKind.NORMAL, MessageType.PROP


@dataclass(eq=False, repr=False)
class FastPath:
    """The appends of a host's groups, as long as they are plain."""

    _host: HostState
    _sender: Sender
    _log: LogBatch
    _committed: Committed
    _bindings: Bindings
    _attachments: Attachments
    _steps: Steps

    def lead(self, group: Group, run: Run) -> bool:
        """Append a run of proposals that is placed behind our log. False: nothing was done."""
        raft = group.raft
        anchor_term, commit = raft.log.last_term, raft.log.committed
        members = lead(raft, run)
        if members is None:
            return False
        group_id, generation, own, term, anchor = (
            group.id,
            group.generation,
            group.member_id,
            run.term,
            run.first - 1,
        )
        routes = group.routes
        for member in members:
            peer: Peer | None = routes.get(member)
            if peer is None:
                continue  # a member that left; nobody there to tell
            rows = peer.appends
            if rows is None:
                rows = peer.open_appends()
            rows.add((group_id, generation, member, own, term, anchor_term))
            rows.add((anchor, commit, run.last - anchor, run.size, run.origin, run.sequence))
            rows.blobs.append(run.blob)
            peer.bulk_bytes += len(run.blob)
            if peer.bulk_bytes > FRAME_BYTES_MAX or len(rows.blobs) >= FRAME_MESSAGES_MAX:
                self._sender.flush_bulk(peer)
            if not peer.queued:
                self._sender.queue(peer)
        self._log.append(group, run, own)
        return True

    def forward(self, group: Group, run: Run) -> bool:
        """Send a follower's run of proposals to its leader. False: nothing was done."""
        raft = group.raft
        if raft.role is not FOLLOWER or not raft.leader or raft.has_ready():
            return False  # the Ready may hold an earlier proposal, which this one must not overtake
        self._sender.route(group, Message(_PROP, raft.leader, raft.id, 0, 0, 0, 0, (run,)))
        return True

    def _groups_of(self, rows: Table) -> list[Group | None]:
        """Looked up ahead, for prefetching. A group that leaves meanwhile has `failed`."""
        count = rows.length() // rows.width
        return [self._host.groups.get(rows.at(number * rows.width)) for number in range(count)]

    def hear_appends(self, host: Hello, rows: Table) -> None:
        """Appends from another host's leaders."""
        groups, host_id = self._groups_of(rows), host.host_id
        for number, group in enumerate(groups):
            if number % WINDOW == 1:
                prefetch(groups, number, FOLLOW)
            if group is None or group.failed is not None:
                continue
            at = number * rows.width
            generation, to, sender, term = rows.at(at + 1), rows.at(at + 2), rows.at(at + 3), rows.at(at + 4)
            anchor_term, anchor, commit = rows.at(at + 5), rows.at(at + 6), rows.at(at + 7)
            count, size, blob = rows.at(at + 8), rows.at(at + 9), rows.blobs[number]
            origin, sequence = rows.at(at + 10), rows.at(at + 11)
            run = new_run(anchor + 1, anchor + count, term, _NORMAL, size, blob, origin, sequence, None)
            if generation != group.generation:
                self._bindings.foreign(host, group, generation, Message(MessageType.APP, to, sender, term))
                continue
            if not group.awake:
                # A group at rest may sleep on: by the last beat it heard its leader less than two ticks ago,
                # and what becomes of a plain append does not depend on the time.
                session = group.attached_to
                if session is None or session.over or session.silent > 1 or term != group.attached_term:
                    self._host.wake(group)
            raft = group.raft
            if (
                to == group.member_id
                and sender in group.routes
                and group.hosts.get(sender) == host_id
                and follow(raft, sender, term, anchor_term, anchor, commit, run)
            ):
                self._log.append(group, run, sender)
                if group.attached_term != term:
                    self._attachments.heard(group, host)
                log = raft.log
                if log.committed > log.applying:
                    self._committed.take(group)
            else:
                message = Message(MessageType.APP, to, sender, term, anchor_term, anchor, commit, (run,))
                self._steps.hear(host, group, message)

    def written(self, done: Sequence[Stored]) -> None:
        """A batch is on disk: acknowledge what `LogBatch.append` put into it."""
        groups = [each[0] for each in done]
        for number, (group, term, index, leader) in enumerate(done):
            if number % WINDOW == 1:
                prefetch(groups, number, STORED)
            group.unsynced -= 1
            if group.failed is not None:
                continue
            raft = group.raft
            if not stored(raft, term, index):
                continue
            if leader == group.member_id:
                self._acknowledged(group, leader, term, index)
                continue
            peer = group.routes.get(leader)
            if peer is not None:
                acks = peer.acks
                if acks is None:
                    acks = peer.open_acks()
                acks.add((group.id, group.generation, leader, group.member_id, term, index))
                if acks.length() >= acks.width * FRAME_MESSAGES_MAX:
                    peer.acks = None
                if not peer.queued:
                    self._sender.queue(peer)
            log = raft.log
            if log.committed > log.applying:
                self._committed.take(group)

    def hear_acks(self, host: Hello, rows: Table) -> None:
        """Another host's answers to our appends."""
        groups, host_id = self._groups_of(rows), host.host_id
        for number, group in enumerate(groups):
            if number % WINDOW == 1:
                prefetch(groups, number, ACKS)
            at = number * rows.width
            generation, to, sender = rows.at(at + 1), rows.at(at + 2), rows.at(at + 3)
            term, index = rows.at(at + 4), rows.at(at + 5)
            if group is None or group.failed is not None or generation != group.generation:
                continue
            if not group.awake:
                self._host.wake(group)
            if to == group.member_id and sender in group.routes and group.hosts.get(sender) == host_id:
                self._acknowledged(group, sender, term, index)
            else:
                self._steps.hear(host, group, Message(MessageType.APP_RESP, to, sender, term, 0, index))

    def hear_commit(self, host: Hello, group: Group, message: Message) -> bool:
        """The leader says what is committed, as somebody here waits. False: nothing was done."""
        sender = message.sender
        if (
            group.awake
            and message.to == group.member_id
            and group.attached_term == message.term
            and group.hosts.get(sender) == host.host_id
            and group.raft.hear_beat(sender, message.term, message.commit)
        ):
            self._committed.take(group)
            return True
        return False

    def _acknowledged(self, group: Group, member: MemberId, term: Term, index: Index) -> None:
        raft = group.raft
        if acknowledge(raft, member, term, index) is None:
            self._steps.step(group, Message(MessageType.APP_RESP, group.member_id, member, term, 0, index))
            if not group.dirty:
                self._host.mark_dirty(group)
            return
        log = raft.log
        if log.committed > log.applying:
            self._committed.take(group)
        if raft.notices_due and not group.dirty:
            self._send_notices(group)

    def _send_notices(self, group: Group) -> None:
        """Tell the commit index to the followers at which somebody waits for it."""
        raft = group.raft
        if raft.messages:
            self._host.mark_dirty(group)  # the group's turn sends them, behind those messages
            return
        queue_notices(raft)
        for notice in raft.messages:
            self._sender.route(group, notice)
        del raft.messages[:]
