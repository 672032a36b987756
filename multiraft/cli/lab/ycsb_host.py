"""One host of a store benchmark: `python -m multiraft.cli.lab.ycsb_host`, started by `multiraft bench`.

As bench_host.py, but with the key-value store in its groups. Clients within the process use the store as the
ports for HTTP and Redis do. They know nothing of groups: other hosts lead two thirds of their keys.
"""

from __future__ import annotations

import os
import random
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import count
from time import perf_counter
from typing import Any, Final

import trio

from multiraft.cli.lab.aging import Write
from multiraft.cli.lab.bench_config import TRANSACTION_MODES
from multiraft.cli.lab.bench_host import Worker, main
from multiraft.cli.lab.loads import BACKOFF_S, TRANSIENT, Load
from multiraft.cli.lab.transaction_load import TransactionLoad
from multiraft.cli.lab.ycsb import MODE, SCAN_MAX, WORKLOADS, Chooser, key_of
from multiraft.cluster import Node, PeersConfig
from multiraft.engine.groups.group import Group
from multiraft.engine.host.host import Host
from multiraft.errors import MembershipRejected
from multiraft.interfaces import MachineFactory
from multiraft.kv.ranges import Ranges
from multiraft.kv.types import FUNCTIONS, strings
from multiraft.ranges import Database, StoreState
from multiraft.ranges.machine.machine import RangeMachines
from multiraft.ranges.model.functions import by_name
from multiraft.ranges.open import CACHE_BYTES, FOLDER, KIND, running
from multiraft.ranges.requests.tasks import gather
from multiraft.ranges.state.rocks import TABLE_BYTES
from multiraft.ranges.state.shared import open_directory

CHECKED_MAX: Final = 10_000
POOL_BYTES: Final = 1 << 20
"""Values are pieces of so many random bytes. RocksDB would compress a single repeated value to nothing."""


MACHINES: Final[list[RangeMachines]] = []
"""The machines of this process. The host makes them before there is a worker."""


def machines_in(data_dir: str) -> MachineFactory:
    state = partial(open_directory, os.path.join(data_dir, FOLDER), CACHE_BYTES, TABLE_BYTES)
    MACHINES.append(RangeMachines(state, by_name(FUNCTIONS)))
    return MACHINES[0]


class Records:
    """The records that this process knows: those that were loaded, and what it inserted itself."""

    def __init__(self, loaded: int, part: int, hosts: int) -> None:
        self.loaded = loaded
        self.keys = [key_of(number) for number in range(loaded)]
        self.numbers = count(loaded + part, hosts)
        """Of those to insert: other hosts take others."""


class YcsbLoad(Load):
    """Operations of one workload."""

    def __init__(self, store: Database, workload: str, records: Records, payload: int) -> None:
        super().__init__([], 0, 0)
        self.taken: dict[str, list[int]] = {}
        """By operation: how long each took, in µs."""
        self.inserted: list[bytes] = []
        """Keys, once acknowledged."""
        self._store = store
        self._workload = WORKLOADS[workload]
        self._records = records
        self._chooser = Chooser(self._workload, records.loaded, random.random)
        self._payload = payload
        self._pool = os.urandom(POOL_BYTES + payload)

    async def _step(self, _: Iterator[bool] | None) -> None:
        operation = self._workload.operation(random.random)
        started = perf_counter()
        try:
            await getattr(self, operation)()
        except TRANSIENT:
            self.failures += 1
            await trio.sleep(BACKOFF_S)
        else:
            self.operations += 1
            self.taken.setdefault(operation, []).append(round((perf_counter() - started) * 1e6))

    def _chosen(self) -> bytes:
        keys = self._records.keys
        return keys[self._chooser.next(len(keys))]

    async def read(self) -> None:
        await self._store.query(strings.get, self._chosen())

    async def update(self) -> None:
        await self.put(self._chosen())

    async def modify(self) -> None:
        key = self._chosen()
        await self._store.query(strings.get, key)
        await self.put(key)

    async def insert(self) -> None:
        key = key_of(next(self._records.numbers))
        await self.put(key)
        self._records.keys.append(key)
        self.inserted.append(key)

    async def scan(self) -> None:
        """Group after group, until there are enough."""
        left, start = random.randint(1, SCAN_MAX), self._chosen()
        while left > 0:
            page = await self._store.scan_page(start, None, limit=left)
            if page.end is None:
                return
            left, start = left - len(page.items), page.end

    async def check(self, keys: Sequence[bytes]) -> dict[str, Any]:
        """How many of these are there."""

        async def exists(key: bytes) -> bool:
            return await self._store.query(strings.get, key) is not None

        return {"applied": sum(await gather(exists, keys)), "acknowledged": len(keys)}

    async def put(self, key: bytes) -> None:
        at = random.randrange(POOL_BYTES)
        await self._store.put(key, self._pool[at : at + self._payload])


class AgingKey:
    """An extra key in a group's range, which `--age` overwrites. Its value begins with a count of that."""

    def __init__(self, store: Database, group: Group, payload: int) -> None:
        assert group.machine.key_range is not None, "the parent has it filled first"
        self._store, self._payload = store, payload
        self._key = group.machine.key_range.start + b"\0age"
        self._acknowledged = 0

    async def write(self) -> None:
        head = b"%d " % (self._acknowledged + 1)
        await self._store.put(self._key, head + os.urandom(max(0, self._payload - len(head))))
        self._acknowledged += 1

    async def writes(self) -> int:
        value = await self._store.query(strings.get, self._key)
        return int(value.partition(b" ")[0]) if isinstance(value, bytes) else 0


class YcsbWorker(Worker):
    """A worker with the store on its host."""

    def __init__(self, host: Host, mode: str, payload: int, nursery: trio.Nursery) -> None:
        super().__init__(host, mode, payload, nursery)
        self._workload = mode.removeprefix(MODE)
        self._clients: YcsbLoad | TransactionLoad | None = None
        self._written: Sequence[bytes] = ()
        """Keys of the records that this host loaded."""

    async def start(self) -> None:
        self._db: Database = await self._nursery.start(self._run_database)

    async def _run_database(self, task_status: trio.TaskStatus[Database]) -> None:
        # The node is not started: the parent creates the groups, and their number must not change.
        node = Node(self._host, PeersConfig(host=self._host.config, state=StoreState()), KIND)
        async with running(node, MACHINES[0]) as db:
            task_status.started(db)
            await trio.sleep_forever()

    async def fill(self, request: dict[str, Any]) -> dict[str, Any]:
        """Write this host's share of the records, and know all of them."""
        records = Records(request["records"], request["part"], request["hosts"])
        self._written = records.keys[request["part"] :: request["hosts"]]
        spans = Ranges.sampled(records.keys, request["groups"]).spans()
        while any(group.machine.key_range is None for group in self._host.groups.values()):
            led = [group for group in self.led() if group.machine.key_range is None]
            with suppress(MembershipRejected):  # an earlier leader was first
                await gather(lambda group: group.set_key_range(spans[group.id]), led)
            await trio.sleep(0.02)
        if self._mode in TRANSACTION_MODES:
            self._clients = TransactionLoad(self._db, self._mode, records.keys, self._payload)
            return {}
        self._clients = load = YcsbLoad(self._db, self._workload, records, self._payload)
        await gather(load.put, self._written)
        return {}

    def make_load(self, groups: Sequence[Group]) -> Load:  # noqa: ARG002 - a client knows nothing of groups
        assert self._clients is not None, "the parent has it filled first"
        return self._clients

    def aging_writes(self, groups: Sequence[Group]) -> list[Write]:
        return [AgingKey(self._db, group, self._payload).write for group in groups]

    async def writes_of(self, group: Group) -> object:
        """Only those of `--age`."""
        await group.read_barrier()  # a restarted host may not know the range yet
        return await AgingKey(self._db, group, self._payload).writes()

    async def mark(self, request: dict[str, Any]) -> dict[str, Any]:
        if isinstance(self._clients, YcsbLoad):
            self._clients.taken.clear()
        return await super().mark(request)

    async def stop(self, request: dict[str, Any]) -> dict[str, Any]:
        if isinstance(self._clients, TransactionLoad):
            await self._clients.finish()
            return await super().stop(request)
        found = await super().stop(request)
        return found if self._clients is None else {**found, "taken": self._clients.taken}

    async def applied(self, request: dict[str, Any]) -> dict[str, Any]:
        found = await self._check_clients(request)
        if request.get("earlier"):
            found["applied"] += (await super().applied(request))["applied"]
        return found

    async def _check_clients(self, request: dict[str, Any]) -> dict[str, Any]:
        """How many records were acknowledged here, and how many of them are there; some thousands at most."""
        if self._clients is None:
            return {"applied": 0, "acknowledged": 0}
        if isinstance(self._clients, TransactionLoad):
            return await self._clients.check(is_first=request["part"] == 0)
        return await self._clients.check([*self._written, *self._clients.inserted][-CHECKED_MAX:])


if __name__ == "__main__":
    main(YcsbWorker, machines_in)
