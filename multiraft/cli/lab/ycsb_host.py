"""One host of a store benchmark: `python -m multiraft.cli.lab.ycsb_host`, started by `multiraft bench`.

As bench_host.py, but with the key-value store in its groups. Clients within the process use the store as the
ports for HTTP and Redis do. They know nothing of groups: other hosts lead two thirds of their keys.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

import trio

from multiraft.cli.lab.aging import Write
from multiraft.cli.lab.bench_config import TRANSACTION_MODES
from multiraft.cli.lab.bench_host import Worker, main
from multiraft.cli.lab.keyspace import Keyspace
from multiraft.cli.lab.loads import Load, StoreLoad, TransactionLoad
from multiraft.cli.lab.store_loads import AgingKey, Records, Transactions, Ycsb, store_load
from multiraft.cluster import Node, PeersConfig
from multiraft.engine.groups.group import Group
from multiraft.engine.host.host import Host
from multiraft.errors import MembershipRejected
from multiraft.interfaces import MachineFactory
from multiraft.kv.ranges import Ranges
from multiraft.kv.types import FUNCTIONS
from multiraft.ranges import Database, StoreState
from multiraft.ranges.machine.machine import RangeMachines
from multiraft.ranges.model.functions import by_name
from multiraft.ranges.open import CACHE_BYTES, FOLDER, KIND, running
from multiraft.ranges.requests.tasks import gather
from multiraft.ranges.state.rocks import TABLE_BYTES
from multiraft.ranges.state.shared import open_directory

MACHINES: Final[list[RangeMachines]] = []
"""The machines of this process. The host makes them before there is a worker."""


def machines_in(data_dir: str) -> MachineFactory:
    state = partial(open_directory, os.path.join(data_dir, FOLDER), CACHE_BYTES, TABLE_BYTES)
    MACHINES.append(RangeMachines(state, by_name(FUNCTIONS)))
    return MACHINES[0]


class YcsbWorker(Worker):
    """A worker with the store on its host."""

    def __init__(self, host: Host, mode: str, payload: int, nursery: trio.Nursery) -> None:
        super().__init__(host, mode, payload, nursery)
        self._operations: Transactions | Ycsb | None = None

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
        records = Records(Keyspace(), request["records"], request["part"], request["hosts"])
        spans = Ranges.sampled(records.keys, request["groups"]).spans()
        while any(group.machine.key_range is None for group in self._host.groups.values()):
            led = [group for group in self.led() if group.machine.key_range is None]
            with suppress(MembershipRejected):  # an earlier leader was first
                await gather(lambda group: group.set_key_range(spans[group.id]), led)
            await trio.sleep(0.02)
        self._operations = store_load(self._db, self._mode, records, self._payload, self._db.range_of)
        await self._operations.fill()
        return {}

    def make_load(self, groups: Sequence[Group]) -> Load:  # noqa: ARG002 - a client knows nothing of groups
        assert self._operations is not None, "the parent has it filled first"
        return (TransactionLoad if self._mode in TRANSACTION_MODES else StoreLoad)(self._operations.operate)

    def aging_writes(self, groups: Sequence[Group]) -> list[Write]:
        return [self._aging_key(group).write for group in groups]

    def _aging_key(self, group: Group) -> AgingKey:
        assert group.machine.key_range is not None, "the parent has it filled first"
        return AgingKey(self._db, group.machine.key_range.start, self._payload)

    async def writes_of(self, group: Group) -> object:
        """Only those of `--age`."""
        await group.read_barrier()  # a restarted host may not know the range yet
        return await self._aging_key(group).writes()

    async def stop(self, request: dict[str, Any]) -> dict[str, Any]:
        if isinstance(self._load, TransactionLoad):
            await self._load.finish()
        return await super().stop(request)

    async def applied(self, request: dict[str, Any]) -> dict[str, Any]:
        found = {"applied": 0, "acknowledged": 0}
        if self._operations is not None:
            found = await self._operations.check()
        if request.get("earlier"):
            found["applied"] += (await super().applied(request))["applied"]
        return found


if __name__ == "__main__":
    main(YcsbWorker, machines_in)
