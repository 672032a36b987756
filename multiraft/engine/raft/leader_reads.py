"""How a leader answers linearizable reads (thesis §6.4; leases §6.4.1)."""

from __future__ import annotations

from multiraft.engine.raft.read_index import decode_position
from multiraft.engine.raft.ready import ReadState
from multiraft.engine.raft.replication import announce_to, send_heartbeats
from multiraft.engine.raft.state import State
from multiraft.messages import NO_MEMBER, Message, MessageType
from multiraft.types import Index, MemberId, ReadMode

__all__ = ["confirm_reads", "on_read", "recheck_reads", "release_postponed"]


def on_read(state: State, message: Message) -> None:
    """A read of our own host, or forwarded by another member."""
    sender = message.sender or state.id
    if state.log.committed < state.term_start:
        # Until something of our term is committed we may not know all that was committed
        # before; a single voter after a restart does not, either.
        state.reads.postpone(sender, message.context)
        return
    if message.log_term and _confirms_itself(state, message):
        _answer(state, state.log.committed, sender, message.context)
    else:
        _serve(state, sender, message.context)


def _confirms_itself(state: State, message: Message) -> bool:
    """Whether the member that asks makes a quorum with us, so that no round is needed.

    A round shows that a quorum was still in our term after the read began: then no later leader can have
    committed anything before it. The member says in `log_term` which term it was in when it asked, and that
    was after its read began. That is all that its answer to a heartbeat would say. It proves nothing for
    other reads, as it may have been under way for long.
    """
    return message.log_term == state.term and state.tracker.acknowledged({message.sender: 1}, 1) == 1


def release_postponed(state: State) -> None:
    """The first entry of our term was committed."""
    waiting = state.reads.postponed
    state.reads.postponed = ()
    for sender, context in waiting:
        # No lease: what committed it may have waited here while the host was paused, and ticks
        # are counted only after messages.
        _ask_quorum(state, sender, context)


def _serve(state: State, sender: MemberId, context: bytes) -> None:
    if _holds_lease(state):
        _answer(state, state.log.committed, sender, context)
    else:
        _ask_quorum(state, sender, context)


def _ask_quorum(state: State, sender: MemberId, context: bytes) -> None:
    position = state.reads.add(state.log.committed, sender, context)
    recheck_reads(state)  # a single voter is its own quorum
    if state.reads.last_position:
        send_heartbeats(state, position, learners=not state.config.coalesce_beats)


def _holds_lease(state: State) -> bool:
    """Whether nobody else can have been elected yet.

    Each of a quorum answered a heartbeat sent at most so long ago that it still refuses other
    candidates, as its answer promised. A member that was ordered to campaign is refused by nobody,
    so during a transfer, and for the rest of the term once TimeoutNow is out, there is no lease;
    such reads take a round.
    """
    if state.config.read_mode is not ReadMode.LEASE:
        return False
    if state.lead_transferee != NO_MEMBER or state.lease_given_up:
        return False
    return state.reads.leased(state.ticks, state.tracker)


def confirm_reads(state: State, message: Message) -> None:
    """A heartbeat was answered, and with it every read that waited when it was sent."""
    position = decode_position(message.context)
    if position:
        if message.index:
            sent = state.reads.sent_at(position)
            if sent is not None:
                state.reads.promise(message.sender, sent + message.index + 1)
        for request in state.reads.acknowledge(message.sender, position, state.tracker):
            _answer(state, request.index, request.sender, request.context)


def recheck_reads(state: State) -> None:
    """Who makes a quorum may have changed."""
    for request in state.reads.recheck(state.tracker):
        _answer(state, request.index, request.sender, request.context)


def _answer(state: State, index: Index, sender: MemberId, context: bytes) -> None:
    if sender == state.id:
        state.read_states.append(ReadState(index, context))
    else:
        answer = Message(
            MessageType.READ_INDEX_RESP, sender, state.id, state.term, index=index, context=context
        )
        if state.config.coalesce_beats and sender in state.tracker.progress:
            # As in a heartbeat, of which there may have been none: an earlier notice may be lost.
            answer.commit = min(state.tracker.progress[sender].match, state.log.committed)
        state.messages.append(answer)
        # It answers its reader when it has applied that far, so it has to know it may.
        state.awaited[sender] = max(index, state.awaited.get(sender, 0))
        announce_to(state, sender)
