"""Replays the change feed, resuming from its cursor on one random host after another."""

import trio

from multiraft.testing.simulator.world import Violation
from tests.nemesis.clients import COUNTERS, RETRIED
from tests.nemesis.requests import lasts
from tests.sim.linearizability import Outcome

RETAIN_S = 300


class FeedReader:
    def __init__(self, hosts, random, counts):
        self._hosts, self._random, self._counts = hosts, random, counts
        self._items, self._cursor = {}, None

    async def start(self):
        await self._hosts[0].require("direct", "retain_changes", (b"", None, RETAIN_S))
        self._replay(await self._hosts[0].require("changes", None))

    async def run(self, stop):
        while not stop.is_set():
            outcome, result = await self._random.choice(self._hosts).ask("changes", self._cursor, 1.0)
            if outcome is Outcome.DONE:
                self._replay(result)
            elif result.startswith("Compacted"):
                raise Violation(f"the feed has lost its history: {result}")
            await trio.sleep(self._random.uniform(0, 2))

    def _replay(self, pages):
        """Counters and lists show whether each change comes once and in order."""
        for page in pages:
            for change in page.changes:
                key, value, before = change.key, change.value, self._items.pop(change.key, b"")
                if (key in COUNTERS + RETRIED and int(value) != int(before or 0) + 1) or (
                    key.startswith(b"list/") and value.split()[:-1] != before.split()
                ):
                    raise Violation(f"the feed takes {key} from {before} to {value}")
                if value is not None and lasts(key):
                    self._items[key] = value
            self._cursor = page.cursor
            self._counts["changes"] += len(page.changes)

    async def check(self, final):
        self._replay(await self._hosts[0].require("changes", self._cursor))
        if different := self._items.items() ^ final.items():
            raise Violation(f"the replayed feed and the final state differ in {sorted(different)[:10]}")
