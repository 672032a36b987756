"""What a client process calls (client.py): the user's workload, or a built-in load."""

from __future__ import annotations

import itertools
import os
from bisect import bisect_right
from collections.abc import Awaitable, Callable, Iterator, Mapping
from functools import partial
from typing import Any

from multiraft.cli.lab.aging import Write
from multiraft.cli.lab.bench_config import WORKLOAD, WRITE_EVERY
from multiraft.cli.lab.keyspace import Keyspace
from multiraft.cli.lab.store_loads import AgingKey, Records, store_load, total_of
from multiraft.cli.lab.user_code import load_setup, load_workload, payload_of, raised_at
from multiraft.errors import MultiraftError
from multiraft.runtime.application import load_callable


class Calls:
    """The operations of one client. `told` is the first line from the parent (clients.py)."""

    operate: Callable[[], Awaitable[object]]
    is_leaving = False
    """Ends `fill` early."""

    def __init__(self, client: Any, told: Mapping[str, Any]) -> None:
        self._client, self._payload = client, told["payload"]
        self.numbers: Iterator[int] = itertools.count(told["first_number"] + told["part"], told["parts"])
        """No two clients use the same."""
        self._starts = [b"", *map(bytes.fromhex, told["boundaries"])]
        """The first key of each range."""
        self._own_starts = self._starts[told["part"] :: told["parts"]]

    async def fill(self) -> None:
        """Write what the operations need."""

    def aging_write(self, group: int, /) -> Write:
        """What makes one write of `--age` to the range with this place, from 1 on."""
        raise NotImplementedError

    async def check(self, _is_aged: bool, /) -> dict[str, int] | None:
        """Count the `applied` and the `acknowledged` writes. None: nothing is known of the data."""
        return None


class UserCalls(Calls):
    """`--workload`."""

    def __init__(self, client: Any, told: Mapping[str, Any]) -> None:
        super().__init__(client, told)
        call = load_workload(told["workload"])
        self.operate = lambda: call(client, next(self.numbers))
        self._setup = load_setup(told["workload"]) if told["part"] == told["first_number"] == 0 else None

    async def fill(self) -> None:
        try:
            if self._setup is not None:
                await self._setup(self._client)
        except Exception as error:
            raise MultiraftError(f"the setup raised {error!r} at {raised_at(error)}") from None

    def aging_write(self, _group: int, /) -> Write:
        return self.operate


class StoreCalls(Calls):
    """The modes of the database, and YCSB."""

    def __init__(self, client: Any, told: Mapping[str, Any]) -> None:
        super().__init__(client, told)
        keyspace = Keyspace([*map(bytes.fromhex, told["prefixes"])])
        records = Records(keyspace, told["records"], told["part"], told["parts"])
        range_of = partial(bisect_right, self._starts)
        self._load = store_load(client, told["mode"], records, self._payload, range_of)
        self.operate = self._load.operate

    async def fill(self) -> None:
        await self._load.fill(lambda _: not self.is_leaving)

    def aging_write(self, group: int, /) -> Write:
        return AgingKey(self._client, self._starts[group - 1], self._payload).write

    async def check(self, is_aged: bool, /) -> dict[str, int]:
        found = await self._load.check()
        if is_aged:
            keys = (AgingKey(self._client, start, self._payload) for start in self._own_starts)
            found["applied"] += await total_of(AgingKey.writes, keys)
        return found


class MachineCalls(Calls):
    """The modes of the engine, on the ranges of a served state machine in turn. Each write has a new key."""

    def __init__(self, client: Any, told: Mapping[str, Any]) -> None:
        super().__init__(client, told)
        self._are_counters = not told["machines"]
        self._proposal = load_callable(told["proposal"], "--proposal") if told["proposal"] else None
        self._data = os.urandom(self._payload)
        self._write_turn, self._read_turn = itertools.cycle(self._starts), itertools.cycle(self._starts)
        every = WRITE_EVERY[told["mode"]]
        self._is_write = itertools.cycle([True] + [False] * (every - 1) if every else [False])
        self._writes = 0
        self.operate = self._operate

    async def _operate(self) -> None:
        if next(self._is_write):
            await self._write(next(self._write_turn))
            self._writes += 1
        else:
            await self._client.query(next(self._read_turn), None)

    async def _write(self, start: bytes) -> None:
        number = next(self.numbers)
        data = self._data if self._proposal is None else payload_of(self._proposal, number)
        # The boundaries have up to four bytes, so this key is in the range.
        await self._client.propose(start.ljust(4, b"\0") + b"%012d" % number, data)

    def aging_write(self, group: int, /) -> Write:
        return partial(self._write, self._starts[group - 1])

    async def check(self, _is_aged: bool, /) -> dict[str, int] | None:
        if not self._are_counters:
            return None
        applied = await total_of(lambda start: self._client.query(start, None), self._own_starts)
        return {"applied": applied, "acknowledged": self._writes}


def calls_of(client: Any, told: Mapping[str, Any]) -> Calls:
    if told["mode"] == WORKLOAD:
        return UserCalls(client, told)
    return MachineCalls(client, told) if told["mode"] in WRITE_EVERY else StoreCalls(client, told)
