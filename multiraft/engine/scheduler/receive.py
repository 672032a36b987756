"""Hands what has arrived from other hosts to the part that handles its kind."""

from __future__ import annotations

from dataclasses import dataclass, field

from multiraft.engine.groups.group import Group
from multiraft.engine.groups.host_state import HostState
from multiraft.engine.groups.prefetch import ACKS, TURN, WINDOW, prefetch
from multiraft.engine.liveness.elections import Elections
from multiraft.engine.liveness.heartbeats import Heartbeats
from multiraft.engine.liveness.pulses import Pulses
from multiraft.engine.liveness.steps import Steps
from multiraft.engine.membership.joining import Joining
from multiraft.engine.membership.removal import Removals
from multiraft.engine.peers.bindings import Bindings
from multiraft.engine.peers.questions import Questions
from multiraft.engine.peers.sender import Sender
from multiraft.engine.queues.inbox import Inbox
from multiraft.engine.scheduler.fast_path import FastPath
from multiraft.engine.scheduler.requests import Requests
from multiraft.engine.scheduler.ticker import Ticker
from multiraft.messages import (
    Answer,
    AppendAcks,
    Appends,
    BeatAcks,
    Beats,
    Disowned,
    Hello,
    HostMessage,
    JoinAnswer,
    JoinRequest,
    Message,
    MessageType,
    OtherGeneration,
    ProposalRefused,
    Pulse,
    Question,
    Removal,
)

_COMMIT, _PROP = MessageType.COMMIT, MessageType.PROP
_VOTE, _PRE_VOTE = MessageType.VOTE, MessageType.PRE_VOTE


@dataclass(eq=False, repr=False)
class Dispatcher:
    """The other end of the inbox."""

    _host: HostState
    _inbox: Inbox
    _ticker: Ticker
    _sender: Sender
    _bindings: Bindings
    _heartbeats: Heartbeats
    _pulses: Pulses
    _elections: Elections
    _steps: Steps
    _joining: Joining
    _questions: Questions
    _removals: Removals
    _fast_path: FastPath
    _requests: Requests
    late_reads: list[tuple[Group, Message]] = field(default_factory=list)
    """Reads of other members that came while ticks were owed."""

    def hear_piece(self) -> None:
        """Handle the next piece of the inbox, which is not empty."""
        groups = self._host.groups
        peer, items, _ = self._inbox.take()
        ahead = [groups.get(item[0]) for item in items] if len(items) > 1 else []
        for number, (group_id, generation, message) in enumerate(items):
            if ahead and number % WINDOW == 0:
                prefetch(ahead, number, TURN | ACKS)
            if type(message) is Appends:
                self._fast_path.hear_appends(peer, message.table)
            elif type(message) is AppendAcks:
                self._fast_path.hear_acks(peer, message.table)
            elif type(message) is Beats:
                self._heartbeats.hear(peer, message.rows)
            elif type(message) is BeatAcks:
                self._heartbeats.hear_acks(peer, message.rows)
            elif type(message) is Pulse:
                self._pulses.hear(peer, message)
            elif type(message) is JoinRequest:
                self._joining.requested(peer, group_id, message)
            elif type(message) is JoinAnswer:
                self._joining.answered(generation, message)
            elif type(message) is Question:
                self._questions.asked(peer, message)
            elif type(message) is Answer:
                self._questions.answered(message)
            elif (
                (group := groups.get(group_id)) is None
                or group.failed is not None
                or generation != group.generation
            ):
                self._sender.refuse_stray(peer, group_id, generation, message)
                if group is None:
                    self._elections.stray(peer, group_id, generation, message)
                elif generation != group.generation:
                    self._hear_foreign(peer, group, generation, message)
            elif type(message) is Message:
                if message.type is _COMMIT and self._fast_path.hear_commit(peer, group, message):
                    continue
                if self._steps.hear(peer, group, message):
                    self._hear_request(group, message)
                elif (message.type is _PRE_VOTE or message.type is _VOTE) and group.failed is None:
                    self._elections.asked(group, message)
            elif type(message) is Disowned:
                self._bindings.disowned(peer, group, message)
            elif type(message) is Removal:
                if message.to == group.member_id:
                    self._removals.removed(group)
            elif (
                type(message) is ProposalRefused
                # Or it is for who was at this address before: a new folder begins with the same numbers.
                and message.to == group.member_id
                and group.proposals.refused(message.sequence, message.reason)
            ):
                self._host.mark_dirty(group)

    def _hear_request(self, group: Group, message: Message) -> None:
        """Another member passes on a proposal, or a read."""
        if message.type is _PROP:
            self._requests.step_forwarded(group, message)
        elif self._ticker.leases and (
            self._ticker.counting or self._ticker.next_at <= self._host.clock.now()
        ):
            self.late_reads.append((group, message))  # as with our own: see `Scheduler.run_pass`
        else:
            self._steps.step(group, message)
        self._host.mark_dirty(group)

    def read_late(self) -> None:
        """No tick is owed any more: ask the reads that came while one was."""
        reads, self.late_reads = self.late_reads, []
        for group, message in reads:
            if group.failed is None:
                self._steps.step(group, message)
                self._host.mark_dirty(group)

    def _hear_foreign(self, peer: Hello, group: Group, generation: int, message: HostMessage) -> None:
        if type(message) is Message:
            self._bindings.foreign(peer, group, generation, message)
        elif type(message) is OtherGeneration:
            self._bindings.told_foreign(peer, group, generation, message)
