"""All that runs against a database: its clients, a reader of its change feed, and backups."""

from random import Random

import trio

from multiraft.testing.simulator.world import Violation
from tests.nemesis.backups import run_backups
from tests.nemesis.clients import ACCOUNTS, TOTAL, Clients
from tests.nemesis.feed import FeedReader
from tests.public_calls import DATABASE, needing_generators


class DatabaseLoad(Clients):
    EVIDENCE = ("audits", "changes", "backups", "connected", "locks", "snapshots", "sessions", "repeats")
    EVIDENCE += ("direct",)
    CALLS = needing_generators(DATABASE) - {"Database.clear"}
    """`clear` comes last."""

    def __init__(self, cluster, random, options):
        super().__init__(cluster.hosts, random, options.stale_reads)
        self._cluster = cluster
        self._feed = FeedReader(cluster.hosts, Random(random.random()), self.outcomes)

    async def start(self):
        await self.hosts[0].require("add", dict.fromkeys(ACCOUNTS, TOTAL // len(ACCOUNTS)))
        await self._feed.start()

    async def run(self, rate, stop):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._feed.run, stop)
            nursery.start_soon(run_backups, self._cluster, self, Random(self.random.random()), stop)
            await super().run(rate, stop)

    async def check(self, final):
        self.check_history(final)
        await self._feed.check(final)

    async def finish(self):
        await self.hosts[0].require("direct", "clear")
        if left := await self.hosts[1].require("dump"):
            raise Violation(f"clear() has left {left}")
