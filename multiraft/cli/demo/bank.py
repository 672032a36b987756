"""The demo's transfers between accounts in different ranges, and the audits of their total."""

from __future__ import annotations

import random
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import trio

from multiraft.cli.demo.cluster import Cluster
from multiraft.cli.demo.workload import Ledger

ACCOUNTS: Final = 10
BALANCE: Final = 1000
PAUSE_S: Final = 0.2


class Bank:
    """Accounts whose keys are spread evenly among `names`."""

    def __init__(self, cluster: Cluster, ledger: Ledger, names: Sequence[bytes]) -> None:
        self._cluster, self._ledger = cluster, ledger
        self._keys = [names[at * len(names) // ACCOUNTS] + b"/account" for at in range(ACCOUNTS)]
        ledger.accounts.update(self._keys)
        self.transfers = self.audits = self.total = 0

    async def open(self) -> None:
        # MSETNX, because an attempt with an unknown outcome may be applied after the first transfers.
        words = [word for key in self._keys for word in (key, b"%d" % BALANCE)]
        while await self._ask([b"MSETNX", *words]) not in (0, 1):  # noqa: ASYNC110 - a retry
            await trio.sleep(PAUSE_S)

    async def run(self) -> None:
        """Transfer and audit concurrently, through any host, until cancelled."""
        async with trio.open_nursery() as nursery:
            for _ in range(2):
                nursery.start_soon(self._transfer)
            while True:
                await self.audit()
                await trio.sleep(2 * PAUSE_S)

    async def _transfer(self) -> None:
        while True:
            (source, target), amount = random.sample(self._keys, 2), b"%d" % random.randint(1, 50)
            reply = await self._ask(
                [b"MULTI"], [b"DECRBY", source, amount], [b"INCRBY", target, amount], [b"EXEC"]
            )
            self.transfers += isinstance(reply, list)
            await trio.sleep(PAUSE_S)

    async def audit(self) -> None:
        while not isinstance(balances := await self._ask([b"MGET", *self._keys]), list):  # noqa: ASYNC110 - a retry
            await trio.sleep(PAUSE_S)
        self.audits += 1
        self.total = sum(int(each or 0) for each in balances)
        if self.total != ACCOUNTS * BALANCE:
            self._ledger.complaints.append(f"the accounts total {self.total}, not {ACCOUNTS * BALANCE}")

    async def _ask(self, *commands: Sequence[bytes]) -> object:
        """The last reply, or None if the connection failed."""
        with suppress(OSError):
            replies = await random.choice(self._cluster.up).door.ask(commands)
            if len(replies) == len(commands):
                return replies[-1]
        return None
