"""Pages of items in key order. A page is read from one range at one moment, in a thread."""

from __future__ import annotations

from functools import partial
from typing import Any, Final, NamedTuple

from multiraft.groups.group import Group
from multiraft.ranges.machine.keyspace import PURGE_KEYS, Keyspace
from multiraft.ranges.machine.machine import RangeMachine
from multiraft.ranges.model.item import Pair
from multiraft.ranges.model.limits import FIRST_KEY, check_bytes
from multiraft.ranges.model.locks import Footprint
from multiraft.ranges.model.outcomes import SLOW, Rejected
from multiraft.ranges.model.spans import lower
from multiraft.ranges.requests.replica import Replicas
from multiraft.ranges.requests.retry import Retry
from multiraft.ranges.requests.sender import Sender

SCAN: Final = "ranges-scan"
PAGE_ITEMS: Final = 1000
PAGE_BYTES: Final = 1 << 20


class Page(NamedTuple):
    """All wanted items from the start of a scan up to `end`. It can be empty before the scan is over."""

    items: list[Pair]
    end: bytes | None
    """Where the next page starts; None after the last key."""
    mark: int


def check_span(start: bytes, end: bytes | None, limit: int | None = None) -> bytes:
    """Check a scan's arguments, and return the first key that it can find."""
    check_bytes(start, "start")
    if end is not None:
        check_bytes(end, "end")
    if limit is not None and (type(limit) is not int or limit < 0):
        raise ValueError(f"limit must be a non-negative integer, not {limit!r}")
    return start or FIRST_KEY


async def read_page(
    sender: Sender,
    start: bytes,
    end: bytes | None,
    limit: int,
    max_bytes: int = PAGE_BYTES,
    *,
    tag: int | None = None,
    stale: bool = False,
    age: bytes = b"",
) -> Page:
    if sender.peers.older if stale else not await sender.peers.is_upgraded():
        return Page(*await sender.legacy.page(start, end, limit, max_bytes, stale=stale), 0)
    queued, retry = b"", Retry()
    while True:
        arguments = [start, end, limit, max_bytes, tag, stale, queued]
        answer = await sender.router.at_key(start, SCAN, arguments, again=True, stale=stale)
        if len(answer) > 1:
            return Page([*map(tuple, answer[0])], *answer[1:])
        sender.proposer.check_retry(retry, start, *answer[0])
        queued = age or sender.proposer.new_id()


async def serve_page(
    replicas: Replicas,
    group: Group,
    start: bytes,
    end: bytes | None,
    limit: int,
    max_bytes: int,
    tag: int | None,
    stale: bool,
    age: bytes,
) -> list[Any]:
    async def read(machine: RangeMachine, now: int) -> list[Any]:
        job = partial(
            _read,
            machine.keys.pinned(),
            start,
            lower(end, replicas.span(group).end),
            limit,
            max_bytes,
            tag,
            now,
        )
        return [*await replicas.tasks.in_thread(job)]

    footprint = Footprint(spans=[(start, end, False)])
    return await replicas.consistently(group, start, footprint, age, read, stale=stale)


def _read(
    keys: Keyspace, start: bytes, end: bytes | None, limit: int, room: int, tag: int | None, now: int
) -> Page:
    items: list[Pair] = []
    expired: list[bytes] = []
    for key, head in keys.heads(start, end):
        if head.expires and keys.has_expired(key, head.expires, now):
            if head.expires > keys.time and len(expired) < PURGE_KEYS:
                expired.append(key)
        elif tag is None or head.tag == tag:
            room -= len(key) + len(head.value)
            if items and (len(items) >= limit or room < 0):
                end = items[-1][0] + b"\0"
                break
            items.append((key, head.value))
    if expired:
        raise Rejected(SLOW, expired)
    return Page(items, end, keys.mark)
