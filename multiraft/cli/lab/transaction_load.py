"""Benchmark loads that compare transactions with single writes. They run inside a host (ycsb_host.py)."""

from __future__ import annotations

import os
import random
from collections.abc import Iterator, Sequence
from time import perf_counter
from typing import Any

import trio

from multiraft.cli.lab.loads import Load
from multiraft.errors import MultiraftError, NoLeader, OutcomeUnknown, ProposalDropped
from multiraft.kv.types import strings
from multiraft.ranges import Conflict, Database, Transaction


class TransactionLoad(Load):
    """Operations on uniformly chosen keys, which start out missing."""

    def __init__(self, db: Database, mode: str, keys: Sequence[bytes], payload: int) -> None:
        super().__init__([], 0, 0)
        self._db, self._mode, self._keys, self._value = db, mode, keys, os.urandom(payload)
        self._operate = {"put": self._put, "transfer": self._transfer, "hot-key": self._increment}[mode]
        self._has_ranges = len({*map(db.range_of, keys)}) > 1
        self._written: set[bytes] = set()
        self._running, self._stopping = 0, False

    async def one(self, number: int) -> None:  # noqa: ARG002 - all operations are timed, to find the slowest
        while True:
            started = perf_counter()
            await self._step(None)
            self.samples.append(perf_counter() - started)

    async def _step(self, _: Iterator[bool] | None) -> None:
        if self._stopping:
            await trio.sleep_forever()
        self._running += 1
        try:
            await self._operate()
        except (Conflict, NoLeader, OutcomeUnknown, ProposalDropped):
            self.failures += 1
            await trio.sleep(0.01)
        else:
            self.operations += 1
        finally:
            self._running -= 1

    async def _put(self) -> None:
        await self._db.put(key := random.choice(self._keys), self._value)
        self._written.add(key)

    async def _transfer(self) -> None:
        source, target = random.choices(self._keys, k=2)
        while self._has_ranges and self._db.range_of(source) == self._db.range_of(target):
            target = random.choice(self._keys)
        await self._db.batch([(strings.add, source, -1), (strings.add, target, 1)])

    async def _increment(self) -> None:
        await self._db.transact(_read_and_add, self._keys[0])

    async def finish(self) -> None:
        """Wait for every client's last operation, so that one that starves shows in the latencies."""
        self._stopping = True
        while self._running:  # noqa: ASYNC110 - many tasks, once
            await trio.sleep(0.01)

    async def check(self, *, is_first: bool) -> dict[str, Any]:
        """Count applied and acknowledged writes, after all hosts have finished."""
        keys = set(self._keys)  # --age writes others
        stored = {key: value async for key, value in self._db.scan() if key in keys}
        if self._mode == "put":
            return {"applied": len(self._written & stored.keys()), "acknowledged": len(self._written)}
        total = sum(map(int, stored.values()))
        if self._mode == "hot-key":
            return {"applied": total if is_first else 0, "acknowledged": self.operations}
        if total:
            raise MultiraftError(f"the transfers changed the total of all accounts by {total}")
        return {"applied": 0, "acknowledged": 0}


async def _read_and_add(tx: Transaction, key: bytes) -> None:
    tx.put(key, b"%d" % (int(await tx.get(key) or 0) + 1))
