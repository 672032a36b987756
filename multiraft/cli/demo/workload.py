"""The demo's load on the store, through Redis' protocol, and its ledger of what was acknowledged.

Every write has a key of its own, so each acknowledged write can be looked up in the end. A write whose
outcome is unknown, as its host was killed, may be there or not. One that was certainly not applied is tried
again.
"""

from __future__ import annotations

import hashlib
import random
import unicodedata
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import count, cycle
from typing import Literal

import hiredis
import trio

from multiraft.cli.demo.cluster import Cluster, ClusterHost

Pair = tuple[bytes, bytes]
Outcome = Literal["ok", "no", "maybe"]

LOAD_BATCH = 500
RUN_BATCH = 16
"""Writes in one pipeline. Their keys are neighbours, so they lie in one group or two: a group without a
leader holds up few others."""
WRITERS_PER_HOST = 8
READERS_PER_HOST = 2
RETRY_S = 0.05
PAUSE_SHARE = 50
"""A client waits for so many times as long as its request took: hosts that share a small machine have to find
time for their moves."""
PAUSE_S_MIN = 0.5
PAUSE_S_MAX = 1.0

ALGORITHMIC_NAMES = ("CJK UNIFIED IDEOGRAPH-", "CJK COMPATIBILITY IDEOGRAPH-", "HANGUL SYLLABLE ")
"""A hundred thousand names that are made of a number or a sound: they say nothing new."""


def unicode_names() -> list[Pair]:
    """The characters of Unicode by name: about 34,000, in the order of their names."""
    pairs = []
    for point in range(0x110000):
        name = unicodedata.name(chr(point), "")
        if name and not name.startswith(ALGORITHMIC_NAMES):
            pairs.append((name.encode(), f"U+{point:04X} {unicodedata.category(chr(point))}".encode()))
    return sorted(pairs)


class Ledger:
    """All writes that the cluster has acknowledged."""

    def __init__(self) -> None:
        self.acknowledged: dict[bytes, bytes] = {}
        self.unknown: dict[bytes, bytes] = {}
        self.keys: list[bytes] = []
        """Those of `acknowledged`, to choose from."""
        self.accounts: set[bytes] = set()
        """Keys that the bank audits instead."""
        self.reads = 0
        self.complaints: list[str] = []

    def acknowledge(self, key: bytes, value: bytes) -> None:
        self.acknowledged[key] = value
        self.keys.append(key)


class Workload:
    """Writers and readers on all hosts that are up."""

    def __init__(self, cluster: Cluster, ledger: Ledger) -> None:
        self._cluster = cluster
        self._ledger = ledger
        self._stopping = False
        self._turn = cycle(cluster.hosts)

    async def load(self, pairs: Sequence[Pair]) -> None:
        """Write all of `pairs`, and return when every one is acknowledged.

        A write with an unknown outcome is simply made again: it is the same one.
        """
        batches = iter([list(pairs[at : at + LOAD_BATCH]) for at in range(0, len(pairs), LOAD_BATCH)])

        async def work() -> None:
            for batch in batches:  # shared: each batch is taken by one of the tasks
                left = batch
                while left := await self._write(left, unknown_too=True):  # noqa: ASYNC110 - a retry
                    await trio.sleep(RETRY_S)

        async with trio.open_nursery() as nursery:
            for _ in self._cluster.hosts:
                nursery.start_soon(work)

    async def run(self, names: Sequence[bytes], payload: int) -> None:
        """Write and read until `stop`; requests that are under way then are waited for."""
        self._stopping = False
        numbers = count()
        async with trio.open_nursery() as nursery:
            for _ in self._cluster.hosts:
                for _ in range(WRITERS_PER_HOST):
                    nursery.start_soon(self._writer, names, payload, numbers)
                for _ in range(READERS_PER_HOST):
                    nursery.start_soon(self._reader)

    def stop(self) -> None:
        self._stopping = True

    async def _writer(self, names: Sequence[bytes], payload: int, numbers: Iterator[int]) -> None:
        while not self._stopping:
            place = random.randrange(len(names))
            keys = [b"%s/%08d" % (name, next(numbers)) for name in names[place : place + RUN_BATCH]]
            left = [(key, hashlib.shake_128(key).digest(payload)) for key in keys]
            began = trio.current_time()
            while (left := await self._write(left)) and not self._stopping:  # noqa: ASYNC110 - a retry
                await trio.sleep(RETRY_S)
            await _pause(began)

    async def _write(self, pairs: Sequence[Pair], *, unknown_too: bool = False) -> list[Pair]:
        """Write through one of the hosts; what is worth another try."""
        outcomes = await write(self._next_host(), pairs)
        again: list[Pair] = []
        for pair, outcome in zip(pairs, outcomes, strict=True):
            if outcome == "ok":
                self._ledger.acknowledge(*pair)
            elif outcome == "no" or unknown_too:
                again.append(pair)
            else:
                self._ledger.unknown[pair[0]] = pair[1]
        return again

    async def _reader(self) -> None:
        """Read acknowledged keys through any host. Each has to be there."""
        ledger = self._ledger
        while not self._stopping:
            if not ledger.keys:
                await trio.sleep(RETRY_S)
                continue
            key = random.choice(ledger.keys)
            host, began = self._next_host(), trio.current_time()
            replies: list[object] = []
            with suppress(OSError):
                replies = await host.door.ask([(b"GET", key)])
            if not replies or isinstance(replies[0], hiredis.ReplyError):
                await trio.sleep(RETRY_S)
                continue
            ledger.reads += 1
            if replies[0] != ledger.acknowledged[key]:
                ledger.complaints.append(f"{host.name} answered {replies[0]!r} for {key!r}")
            await _pause(began)

    def _next_host(self) -> ClusterHost:
        return next(host for host in self._turn if host.child is not None)


async def _pause(began: float) -> None:
    """After a request that began then."""
    await trio.sleep(min(PAUSE_S_MAX, max(PAUSE_S_MIN, PAUSE_SHARE * (trio.current_time() - began))))


async def write(host: ClusterHost, pairs: Sequence[Pair]) -> list[Outcome]:
    """A pipeline of SETs, and what became of each."""
    try:
        replies = await host.door.ask([(b"SET", key, value) for key, value in pairs])
    except OSError:
        return ["no"] * len(pairs)
    lost: list[Outcome] = ["maybe"] * (len(pairs) - len(replies))
    return [*map(_outcome, replies), *lost]


def _outcome(reply: object) -> Outcome:
    """After UNKNOWN it may be there; after any other error it certainly is not."""
    if reply == b"OK":
        return "ok"
    return "maybe" if str(reply).startswith("UNKNOWN") else "no"
