"""The operations of the built-in loads on the database, and their final checks.

They run under trio inside a host (ycsb_host.py), and under asyncio in a client (client.py).
"""

from __future__ import annotations

import os
import random
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from itertools import takewhile
from typing import Any, Final, TypeVar

import anyio

from multiraft.cli.lab.keyspace import Keyspace
from multiraft.cli.lab.ycsb import MODE, SCAN_MAX, WORKLOADS, Chooser
from multiraft.kv.types import strings
from multiraft.ranges.model.functions import by_name
from multiraft.ranges.model.standard import ADD
from multiraft.runtime.exception_groups import ungrouped

CHECKED_MAX: Final = 10_000
PARALLEL_MAX: Final = 256
POOL_BYTES: Final = 1 << 20
"""Values are pieces of so many random bytes. RocksDB would compress a single repeated value to nothing."""

A = TypeVar("A")
AnyDatabase = Any
"""The `Database` of trio or of asyncio, which have the same calls."""


async def total_of(run: Callable[[A], Awaitable[int | None]], arguments: Iterable[A]) -> int:
    """Run it concurrently for all arguments, and add up the results."""
    todo, results = iter(arguments), list[int]()

    async def work() -> None:
        total = 0
        for each in todo:
            total += await run(each) or 0
        results.append(total)

    with ungrouped():
        async with anyio.create_task_group() as tasks:
            for _ in range(PARALLEL_MAX):
                tasks.start_soon(work)
    return sum(results)


def _is_embedded(db: AnyDatabase) -> bool:
    """Inside a host, a load calls the functions of the Redis front end, which clients are not served."""
    return hasattr(db, "cluster")


class Records:
    """The keys of a load, and the share of them that one of several processes writes first."""

    def __init__(self, keyspace: Keyspace, loaded: int, part: int, parts: int) -> None:
        self.keyspace, self.part, self._parts = keyspace, part, parts
        self.keys = [keyspace.key(number) for number in range(loaded)]
        self.own = self.keys[part::parts]

    def inserted_key(self, place: int) -> bytes:
        """Of this process's insert with that number. Other processes take other keys."""
        return self.keyspace.key(len(self.keys) + self.part + place * self._parts)


class Transactions:
    """The modes that compare transactions with single writes. Their keys start out missing."""

    def __init__(
        self, db: AnyDatabase, mode: str, records: Records, payload: int, range_of: Callable[[bytes], int]
    ) -> None:
        self._db, self._mode, self._records, self._keys = db, mode, records, records.keys
        self._value, self._range_of = os.urandom(payload), range_of
        self.operate = {"put": self._put, "transfer": self._transfer, "hot-key": self._increment}[mode]
        self._has_ranges = len({*map(range_of, self._keys)}) > 1
        self._add = strings.add if _is_embedded(db) else by_name(())[ADD]
        self._written: set[bytes] = set()
        self._increments = 0

    async def fill(self, _is_wanted: Callable[[bytes], bool] = bool) -> None:
        """There is nothing to load."""

    async def _put(self) -> None:
        await self._db.put(key := random.choice(self._keys), self._value)
        self._written.add(key)

    async def _transfer(self) -> None:
        source, target = random.choices(self._keys, k=2)
        while self._has_ranges and self._range_of(source) == self._range_of(target):
            target = random.choice(self._keys)
        await self._db.batch([(self._add, source, -1), (self._add, target, 1)])

    async def _increment(self) -> None:
        await self._db.transact(_read_and_add, self._keys[0])
        self._increments += 1

    async def check(self) -> dict[str, int]:
        """Count applied and acknowledged writes, after all processes have finished."""
        keys = set(self._keys)  # --age writes others
        found = total = 0
        for span in self._records.keyspace.spans():
            async for key, value in self._db.scan(*span):
                found += key in self._written
                total += int(value) if self._mode != "put" and key in keys else 0
        if self._mode == "put":
            return {"applied": found, "acknowledged": len(self._written)}
        if self._mode == "hot-key":
            return {"applied": 0 if self._records.part else total, "acknowledged": self._increments}
        return {"applied": 0, "acknowledged": 0, "imbalance": total}


async def _read_and_add(tx: Any, key: bytes) -> None:
    tx.put(key, b"%d" % (int(await tx.get(key) or 0) + 1))


class Ycsb:
    """One workload of YCSB. It knows the records that were loaded, and those that it has inserted itself."""

    def __init__(self, db: AnyDatabase, mode: str, records: Records, payload: int) -> None:
        self._db, self._records, self._payload = db, records, payload
        self._workload = WORKLOADS[mode.removeprefix(MODE)]
        self._chooser = Chooser(self._workload, len(records.keys), random.random)
        self._get = partial(db.query, strings.get) if _is_embedded(db) else db.get
        self._pool = os.urandom(POOL_BYTES + payload)
        self._started = self._inserts = 0
        """How many inserts were started, and how many acknowledged."""
        self._latest = deque[bytes](maxlen=CHECKED_MAX)
        """The keys of the last acknowledged ones."""

    async def fill(self, is_wanted: Callable[[bytes], bool] = bool) -> None:
        """Load the records, up to the first that is not wanted."""
        await total_of(self._put, takewhile(is_wanted, self._records.own))

    async def operate(self) -> str:
        """Returns the name of the operation."""
        operation = self._workload.operation(random.random)
        await getattr(self, operation)()
        return operation

    def _chosen(self) -> bytes:
        loaded = self._records.keys
        place = self._chooser.next(len(loaded) + self._inserts) - len(loaded)
        if place < 0:
            return loaded[place]
        if self._inserts - place <= len(self._latest):
            return self._latest[place - self._inserts]
        return self._records.inserted_key(place)

    async def read(self) -> None:
        await self._get(self._chosen())

    async def update(self) -> None:
        await self._put(self._chosen())

    async def modify(self) -> None:
        key = self._chosen()
        await self._get(key)
        await self._put(key)

    async def insert(self) -> None:
        key = self._records.inserted_key(self._started)
        self._started += 1
        await self._put(key)
        self._latest.append(key)
        self._inserts += 1

    async def scan(self) -> None:
        """Range after range, until there are enough."""
        left = random.randint(1, SCAN_MAX)
        for first, end in self._records.keyspace.spans(self._chosen()):
            start: bytes | None = first
            while start != end:
                page = await self._db.scan_page(start, end, limit=left)
                left, start = left - len(page.items), page.end
                if left <= 0:
                    return

    async def check(self) -> dict[str, int]:
        """How many of the last acknowledged records are there."""

        async def exists(key: bytes) -> bool:
            return await self._get(key) is not None

        keys = [*self._records.own[-CHECKED_MAX:], *self._latest][-CHECKED_MAX:]
        return {"applied": await total_of(exists, keys), "acknowledged": len(keys)}

    async def _put(self, key: bytes) -> None:
        at = random.randrange(POOL_BYTES)
        await self._db.put(key, self._pool[at : at + self._payload])


def store_load(
    db: AnyDatabase, mode: str, records: Records, payload: int, range_of: Callable[[bytes], int]
) -> Transactions | Ycsb:
    if mode.startswith(MODE):
        return Ycsb(db, mode, records, payload)
    return Transactions(db, mode, records, payload, range_of)


class AgingKey:
    """An extra key in a range, which `--age` overwrites. Its value begins with a count of that."""

    def __init__(self, db: AnyDatabase, range_start: bytes, payload: int) -> None:
        self._db, self._payload, self._key = db, payload, range_start + b"\0age"
        self._acknowledged = 0

    async def write(self) -> None:
        head = b"%d " % (self._acknowledged + 1)
        await self._db.put(self._key, head + os.urandom(max(0, self._payload - len(head))))
        self._acknowledged += 1

    async def writes(self) -> int:
        value = await self._db.get(self._key)
        return int(value.partition(b" ")[0]) if isinstance(value, bytes) else 0
