"""A group's turn in a pass: what raft has ready goes to others, to the log, and to the state machine.

What may leave when. A leader's appends, and anything else that promises nothing, leave with
the pass, in parallel with the local sync (thesis §10.2.1). What promises durability
(append acknowledgements, votes, the leader's own acknowledgement: `Ready.responses`) waits for
the sync of the batch that holds what it promises, and of everything of that group before it.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from math import inf
from typing import Final

from multiraft.engine.groups.group import Group
from multiraft.engine.groups.host_state import HostState
from multiraft.engine.liveness.attachments import Attachments
from multiraft.engine.liveness.elections import Elections
from multiraft.engine.liveness.leader_balance import LeaderBalance
from multiraft.engine.liveness.steps import Steps
from multiraft.engine.membership.staging import Staging
from multiraft.engine.peers.routes import Routes
from multiraft.engine.peers.sender import Sender
from multiraft.engine.queues.committed import Committed
from multiraft.engine.queues.log_batch import AfterSync, LogBatch, Stored
from multiraft.engine.raft.ready import Ready
from multiraft.engine.raft.trace import RaftRole
from multiraft.engine.scheduler.fast_path import FastPath
from multiraft.engine.scheduler.requests import Requests
from multiraft.engine.scheduler.ticker import Ticker
from multiraft.engine.snapshots.install import Installer
from multiraft.engine.snapshots.send import SnapshotSender
from multiraft.messages import HardState, MessageType

WRITES_IN_FLIGHT_MAX: Final = 2
"""Batches at the log before proposals wait: one being synced, one filling up behind it."""


@dataclass(eq=False, repr=False)
class ReadyHandler:
    """Moves groups forward, one at a time."""

    _host: HostState
    _ticker: Ticker
    _log: LogBatch
    _committed: Committed
    _sender: Sender
    _routes: Routes
    _attachments: Attachments
    _steps: Steps
    _elections: Elections
    _balance: LeaderBalance
    _staging: Staging
    _snapshot_sender: SnapshotSender
    _installer: Installer
    _fast_path: FastPath
    _requests: Requests

    def turn(self, group: Group) -> None:
        """Move one group forward: its proposals and reads in, its Ready out."""
        raft, proposals = group.raft, group.proposals
        held_back = self._requests.held_back
        if held_back and group in held_back and not (raft.changing or raft.lead_transferee or group.frozen):
            self._requests.go_on(group)
        if proposals.payloads or proposals.again or proposals.changes:
            self._requests.propose(group, self._log.under_way >= WRITES_IN_FLIGHT_MAX)
        if group.reads.queued and group.reads.may_ask:
            if self._ticker.owed and self._ticker.leases:
                self._host.mark_dirty(group)
            else:
                self._requests.ask(group)
        if raft.has_ready():
            self._handle(group, raft.ready())
        if group.replay_to:
            self._committed.want_replay(group)

    def _handle(self, group: Group, ready: Ready) -> None:
        """Hand out one Ready: messages, what to write, what to apply."""
        if ready.soft_state is not None:
            self._leader_changed(group)
        for message in ready.messages:
            kind = message.type
            if kind is MessageType.SNAP:
                self._snapshot_sender.send(group, message)
            elif not (
                kind is MessageType.HEARTBEAT and message.context and self._attachments.carry(group, message)
            ):
                self._sender.route(group, message)
        if ready.runs or ready.snapshot is not None or ready.must_sync:
            self._write(group, ready)
        elif ready.responses:
            if group.unsynced:
                # These responses promise what an earlier batch holds. They wait for the next batch, which
                # follows it.
                self._log.hold(group, ready.responses, None)
            else:
                self._installer.deliver(group, AfterSync(group, ready.responses, None))
        if ready.committed:
            self._committed.add(group, ready.committed)
        for state in ready.read_states:
            # A machine cannot be queried while it is being restored, perhaps in a worker: wait.
            applied = -1 if group.restoring else group.applied
            group.reads.confirmed(state.context, state.index, applied)

    def _write(self, group: Group, ready: Ready) -> None:
        batch = self._log.batch
        if ready.snapshot is not None:
            batch.snapshot(group.id, ready.snapshot)
            if (logged := self._installer.state_of(group, ready.snapshot)) is not None:
                # In the same batch: with the first record alone, a restart would find no state.
                batch.compact(group.id, ready.snapshot, ready.snapshot.index, logged)
        if ready.runs:
            batch.append(group.id, ready.runs)
            for run in ready.runs:
                self._log.pass_bytes += run.size
        # A commit index alone need not be durable: it is learned again from the leader, or from
        # the next election. So a commit costs no record, let alone a sync.
        state = ready.hard_state
        if state is not None and (state.term, state.vote) != group.promised:
            group.promised = (state.term, state.vote)
            batch.hard_state(group.id, state)
        elif [run for run in ready.runs if run.kind]:
            # The commit index is written together with a configuration change. A leader proposes one only
            # when those before it are applied, so whoever has it on disk then knows those as committed, and
            # applies them before it stands for election. Without this a member that restarts could stand
            # under a configuration two changes old, whose majority need not overlap with the present one's:
            # two leaders. The commit index is within what this batch holds.
            raft = group.raft
            batch.hard_state(group.id, HardState(raft.term, raft.vote, raft.committed))
        self._log.hold(group, ready.responses, ready.snapshot)

    def written(self, after_sync: Iterable[AfterSync], stored: Sequence[Stored]) -> None:
        """A batch is on disk: the responses that waited for it leave now."""
        self._fast_path.written(stored)
        for each in after_sync:
            group = each.group
            group.unsynced -= 1
            if group.failed is not None:
                continue
            if each.snapshot is None and not self._installer.installing:
                self._steps.release(group, each.responses)
            else:
                self._installer.deliver(group, each)
        if self._requests.waiting_for_log:
            self._requests.log_advanced()

    def _leader_changed(self, group: Group) -> None:
        group.leader_changed()
        self._balance.leader_changed(group, led=group in self._host.leading)
        if group.raft.role is RaftRole.LEADER:
            self._host.leading[group] = None
        else:
            self._host.leading.pop(group, None)
            group.proposals.put_down()
        self._host.tell_leader(group)
        self._staging.watch(group)
        self._elections.leader_changed(group)
        self._committed.leader_changed(group)
        # Raft dropped the reads of the old leadership; ask the new leader, if there is one.
        group.reads.ask_again(inf)
        if group.raft.leader:
            group.no_leader_since = None
            # The same leader may be heard again in the same term, with a link that broke between.
            self._routes.resend(group)
            if group.proposals.queued or group.reads.queued:
                self._host.mark_dirty(group)
        elif group.no_leader_since is None or not self._elections.has_withdrawn(group):
            group.no_leader_since = self._host.clock.now()
        self._requests.watch(group)
