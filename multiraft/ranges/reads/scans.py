"""Pages of items in key order. A page is read from one range at one moment, in a thread."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Any, Final

from multiraft.groups.group import Group
from multiraft.ranges.machine.keyspace import PURGE_KEYS, Keyspace
from multiraft.ranges.machine.machine import RangeMachine
from multiraft.ranges.model.item import Pair
from multiraft.ranges.model.limits import FIRST_KEY, key_before
from multiraft.ranges.model.locks import Footprint
from multiraft.ranges.model.outcomes import SLOW, Rejected
from multiraft.ranges.model.pages import PAGE_BYTES, Page
from multiraft.ranges.model.spans import lower
from multiraft.ranges.requests.replica import Replicas
from multiraft.ranges.requests.retry import Retry
from multiraft.ranges.requests.sender import Sender
from multiraft.ranges.state.rows import KEY_AT, Head

SCAN: Final = "ranges-scan"
UNSENT_SHARE: Final = 16
"""A value that is read but not sent counts for this fraction of its size."""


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
    reverse: bool = False,
    values: bool = True,
) -> Page:
    key, options = key_before(end) if reverse else start, [reverse, values] if reverse or not values else []
    if options:
        await sender.peers.require_current("a reverse scan" if reverse else "a scan of keys")
    if key < start:
        return Page([], start, 0)
    if sender.peers.older if stale else not await sender.peers.is_upgraded():
        return Page(*await sender.legacy.page(start, end, limit, max_bytes, stale=stale), 0)
    queued, retry = b"", Retry()
    while True:
        arguments = [start, end, limit, max_bytes, tag, stale, queued, *options]
        answer = await sender.router.at_key(key, SCAN, arguments, again=True, stale=stale)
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
    reverse: bool = False,
    values: bool = True,
) -> list[Any]:
    async def read(machine: RangeMachine, now: int) -> list[Any]:
        span = replicas.span(group)
        first, last = max(start, span.start), lower(end, span.end)
        job = partial(
            page_of, machine.keys.pinned(), first, last, limit, max_bytes, tag, now, reverse, values
        )
        return [*await replicas.tasks.in_thread(job, group.id)]

    key, footprint = key_before(end) if reverse else start, Footprint(spans=[(start, end, False)])
    return await replicas.consistently(group, key, footprint, age, read, stale=stale)


def _backwards(pinned: Keyspace, start: bytes, end: bytes | None) -> Iterator[tuple[bytes, Head]]:
    for first, last in reversed([*pinned.parts.by_key(lambda a, b: iter([(a, b)]), start or FIRST_KEY, end)]):
        for row, value in pinned.rows.iterate_fields(b"", first, last, True):
            yield row[KEY_AT:], Head.decode(value)


def page_of(
    keys: Keyspace,
    start: bytes,
    end: bytes | None,
    limit: int,
    room: int,
    tag: int | None,
    now: int,
    reverse: bool = False,
    values: bool = True,
) -> Page:
    """Read from pinned keys. Without `values`, the items have empty ones."""
    reached = start if reverse else end
    items: list[Pair] = []
    expired: list[bytes] = []
    for key, head in _backwards(keys, start, end) if reverse else keys.heads(start, end):
        if head.expires and keys.has_expired(key, head.expires, now):
            if head.expires > keys.time and len(expired) < PURGE_KEYS:
                expired.append(key)
        elif tag is None or head.tag == tag:
            room -= len(key) + len(head.value) // (1 if values else UNSENT_SHARE)
            if items and (len(items) >= limit or room < 0):
                reached = items[-1][0] + (b"" if reverse else b"\0")
                break
            items.append((key, head.value if values else b""))
    if expired:
        raise Rejected(SLOW, expired)
    return Page(items, reached, keys.mark)
