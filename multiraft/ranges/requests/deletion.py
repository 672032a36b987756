"""Deletes the keys of a span with entries that name only its ends."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from multiraft.ranges.model.commands import DeleteSpan, Write
from multiraft.ranges.model.limits import KEY_BYTES_MAX
from multiraft.ranges.model.spans import lower
from multiraft.ranges.model.tokens import Token
from multiraft.ranges.requests.retry import Retry
from multiraft.ranges.requests.sender import Sender
from multiraft.values import loads

DELETED_KEYS: Final = 2048
"""For one entry. Everything else on a host waits while it applies that."""


async def delete_first(
    sender: Sender, start: bytes, end: bytes | None, token: Token | None = None
) -> Sequence[Any] | None:
    """Delete the first keys of a span, all in one range. Returns `Deleted` as a list, or what `token` has.

    Returns None, and does nothing, if the caller has to name each key: the span's ends are too long for an
    entry, or a host may yet go back to a release that cannot apply one.
    """
    proposer, host = sender.proposer, sender.host
    # The start is also the anchor of the entry and of the token.
    size = 3 * len(start) + max(len(end or b""), len(sender.router.ranges.find(start).end or b""))
    if len(start) > KEY_BYTES_MAX or size > sender.small_bytes or not host.upper.engine.are_all_upgraded():
        return None

    def entry(id_: bytes) -> Write:
        range_ = sender.router.ranges.find(start)  # a group of the first release may not know its end
        request = DeleteSpan(start, lower(end, range_.end), DELETED_KEYS, token)
        return proposer.write_entry(range_.group, start, host.now_ms(), id_, [request])

    await sender.peers.meet()
    await sender.replicas.pause.wait([(start, end)])
    return [*loads(await proposer.until_accepted(entry, Retry(), proposer.new_id()))]
