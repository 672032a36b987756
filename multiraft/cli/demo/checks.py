"""What the demo measures and proves: time without leaders, every write still there."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from urllib.parse import quote_from_bytes

import attrs
import cbor2
import httpx
import trio

from multiraft.cli.demo.cluster import POLL_S, Cluster, ClusterHost
from multiraft.cli.demo.workload import Ledger

CHUNK_KEYS = 1_000
CHUNKS_AT_ONCE_PER_HOST = 3
RETRY_S = 0.2


async def busiest_leader(
    cluster: Cluster, besides: ClusterHost | None = None
) -> tuple[ClusterHost, list[int]]:
    """The host that leads most groups, `besides` left out, and these groups."""
    led = {
        host: [row["id"] for row in await cluster.groups(host) if row["role"] == "leader"]
        for host in cluster.up
        if host is not besides
    }
    return max(led.items(), key=lambda each: len(each[1]))


async def measure_failover(cluster: Cluster, groups: Sequence[int], killed_at: float) -> list[float]:
    """How many seconds each of `groups` was without a leader since `killed_at`.

    That is until one of the hosts that are up says that it leads the group; it is asked every
    few hundredths of a second.
    """
    missing = set(groups)
    gaps: list[float] = []

    async def ask(host: ClusterHost) -> None:
        found = {row["id"] for row in await cluster.groups(host) if row["role"] == "leader"} & missing
        missing.difference_update(found)
        gaps.extend([trio.current_time() - killed_at] * len(found))

    while missing:
        async with trio.open_nursery() as nursery:
            for host in cluster.up:
                nursery.start_soon(ask, host)
        await trio.sleep(POLL_S)
    return gaps


async def wait_caught_up(cluster: Cluster, host: ClusterHost) -> None:
    """Return when `host` has applied what the other hosts had committed at the call."""
    wanted = [row for other in cluster.up if other is not host for row in await cluster.groups(other)]
    while wanted:
        await trio.sleep(POLL_S)
        applied = {row["id"]: row["applied"] for row in await cluster.groups(host)}
        wanted = [row for row in wanted if applied.get(row["id"], 0) < row["commit"]]


async def verify(cluster: Cluster, ledger: Ledger, say: Callable[[int], None]) -> int:
    """Read everything back through all hosts, linearizably; how many acknowledged writes are there.

    What is missing, different, or was never written goes to `ledger.complaints`.

    Args:
        say: Called with the number that was verified so far.
    """
    chunks = _chunks(sorted(ledger.acknowledged))
    verified = 0

    async def work(host: ClusterHost) -> None:
        nonlocal verified
        for chunk in chunks:  # shared: each chunk is taken by one of the tasks
            found = await read_range(host, chunk.start, chunk.end)
            verified += _compare(found, chunk, ledger, host.name)
            say(verified)

    async with trio.open_nursery() as nursery:
        for host in cluster.up:
            for _ in range(CHUNKS_AT_ONCE_PER_HOST):
                nursery.start_soon(work, host)
    return verified


@attrs.frozen
class _Chunk:
    """A range, and the acknowledged keys that must be in it."""

    start: bytes
    end: bytes | None
    keys: Sequence[bytes]


def _chunks(keys: Sequence[bytes]) -> Iterator[_Chunk]:
    """Ranges that together hold every key there can be, each with about CHUNK_KEYS of `keys`."""
    cuts = [b"", *keys[CHUNK_KEYS::CHUNK_KEYS]]
    for place, (start, end) in enumerate(zip(cuts, [*cuts[1:], None], strict=True)):
        yield _Chunk(start, end, keys[place * CHUNK_KEYS : (place + 1) * CHUNK_KEYS])


def _compare(found: Mapping[bytes, bytes], chunk: _Chunk, ledger: Ledger, name: str) -> int:
    good = 0
    for key in chunk.keys:
        if found.get(key) == ledger.acknowledged[key]:
            good += 1
        else:
            what = "is different" if key in found else "is missing"
            ledger.complaints.append(f"{name}: the acknowledged write of {key!r} {what}")
    for key in found.keys() - ledger.acknowledged.keys() - ledger.accounts:
        if ledger.unknown.get(key) != found[key]:
            ledger.complaints.append(f"{name}: {key!r} has a value that nobody wrote")
    return good


async def read_range(host: ClusterHost, start: bytes, end: bytes | None) -> dict[bytes, bytes]:
    """All keys from `start`, included, to `end`, excluded, page by page."""
    found: dict[bytes, bytes] = {}
    following: bytes | None = start
    while following is not None:
        query = f"/kv?limit=10000&start={quote_from_bytes(following, safe='')}"
        if end is not None:
            query += f"&end={quote_from_bytes(end, safe='')}"
        response = None
        with suppress(httpx.TransportError):
            response = await host.client.get(query, headers={"Accept": "application/cbor"})
        if response is None or response.status_code != 200:
            await trio.sleep(RETRY_S)
            continue
        page = cbor2.loads(response.content)
        found.update((item["key"], item["value"]) for item in page["items"])
        following = page["next"]
    return found
