"""Turns a caller's idempotency key or stamp into a request's token."""

from __future__ import annotations

from multiraft.errors import ProposalDropped
from multiraft.ranges.model.tokens import IdempotencyKey, Token, make_token, stamp_token
from multiraft.ranges.requests.sender import Sender
from multiraft.stamps import stamp_in


def stamped(sender: Sender, anchor: bytes, slot: bytes, time_us: int) -> Token:
    if not sender.peers.current:
        raise ProposalDropped("this host does not know yet that all hosts are upgraded")
    return stamp_token(anchor, slot, time_us)


def token_for(sender: Sender, key: IdempotencyKey, anchor: bytes | None, arguments: object) -> Token:
    if anchor and isinstance(key, bytes) and (stamp := stamp_in(key)):
        return Token(*stamped(sender, anchor, *stamp))  # no `ClientToken`: the HTTP API keeps its limits
    return make_token(key, anchor, arguments, sender.host.now_ms(), sender.router.settings.idempotency_s)
