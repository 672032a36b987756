"""The workloads, their history and its checks: append-only lists, counters and a bank."""

from collections import Counter, defaultdict
from contextlib import AsyncExitStack
from functools import partial

import trio

from multiraft import MultiraftError, OutcomeUnknown
from multiraft.ranges import connect
from multiraft.testing.simulator.world import Violation
from tests.nemesis.application import Requests
from tests.sim.linearizability import Outcome
from tests.sim.serializability import ListTransaction, check_lists

ACCOUNTS, COUNTERS, LISTS, RETRIED = (
    [b"%s/%d" % (name, number) for number in range(size)]
    for name, size in ((b"bank", 8), (b"counter", 3), (b"list", 6), (b"retried", 3))
)
TOTAL = 800
LIST_S = 5
"""Lists are replaced this often, so they stay short and scans meet new keys."""
IN_FLIGHT_MAX = 50
"""For each host."""


def check_bank(items, where):
    accounts = {key: int(items[key]) for key in ACCOUNTS if key in items}
    if sum(accounts.values()) != TOTAL or min(accounts.values()) < 0:
        raise Violation(f"unbalanced: {where} has {accounts}")


def check_counter(key, value, results):
    """`results` are what its increments returned; None stands for an unknown outcome."""
    known = [each for each in results if each is not None]
    if len(set(known)) < len(known) or not max(known, default=0) <= value <= len(results):
        raise Violation(f"miscounted: {key} is {value} after {len(results)} increments: {results[-50:]}")


class Connected:
    """A client in this process, which is asked like a `Host` and fails over between them."""

    ready = True

    def __init__(self, db):
        self._requests = Requests(db)

    def __repr__(self):
        return "connect()"

    async def ask(self, name, *arguments):
        try:
            return Outcome.DONE, await getattr(self._requests, name)(*arguments)
        except MultiraftError as error:
            return Outcome.UNKNOWN if isinstance(error, OutcomeUnknown) else Outcome.FAILED, repr(error)


class Clients:
    """Requests start at a fixed mean rate, however long the earlier ones take. Half use `connect`."""

    def __init__(self, cluster, random, stale_reads):
        self._hosts, self._random, self._stale_reads = [*cluster.hosts], random, stale_reads
        self.outcomes, self.errors = Counter(), Counter()
        self.unknown = []
        """Host, start, end and error of each request with an unknown outcome."""
        self.snapshots = []
        """Name, start, end and items of each backup. It counts as a transaction that reads all lists."""
        self._in_flight = Counter()
        self._history, self._increments = [], defaultdict(list)

    async def run(self, rate, stop):
        workloads = [self.get, self.batch, self.transact, self.transfer] * 2
        workloads += [self.count, self.count_with_retries, self.audit]
        addresses = [host.http for host in self._hosts]
        async with AsyncExitStack() as stack, trio.open_nursery() as nursery:
            for first in range(len(addresses)):
                opening = connect(addresses[first:] + addresses[:first], attempt_s=2, timeout_s=60)
                self._hosts.append(Connected(await stack.enter_async_context(opening)))
            while not stop.is_set():
                await trio.sleep(self._random.expovariate(rate))
                nursery.start_soon(self._random.choice(workloads))

    async def _ask(self, name, *arguments):
        host, called = self._random.choice(self._hosts), trio.current_time()
        if not host.ready or self._in_flight[host] >= IN_FLIGHT_MAX:
            return Outcome.FAILED, None
        self._in_flight[host] += 1
        outcome, result = await host.ask(name, *arguments)
        self._in_flight[host] -= 1
        self.outcomes[outcome.name.lower()] += 1
        self.outcomes["connected"] += isinstance(host, Connected) and outcome is Outcome.DONE
        if outcome is not Outcome.DONE:
            self.errors[result.partition("(")[0]] += 1
        if outcome is Outcome.UNKNOWN:
            self.unknown.append((host, called, trio.current_time(), f"{name}{arguments}: {result}"))
        return outcome, result

    async def _use_lists(self, name, count, write_share, *options):
        now = trio.current_time()
        keys = [b"%s/%d" % (each, now // LIST_S) for each in self._random.sample(LISTS, count)]
        writes = [key for key in keys if self._random.random() < write_share]
        self._history.append(record := ListTransaction(b"%d" % len(self._history), writes, now))
        record.outcome, found = await self._ask(name, keys, writes, record.value, *options)
        if record.outcome is Outcome.DONE:
            record.returned = trio.current_time()
            record.reads = {key: (value or b"").split() for key, value in found.items()}

    async def get(self):
        await self._use_lists("get", 1, 0, self._stale_reads)

    async def batch(self):
        await self._use_lists("batch", self._random.randint(1, 3), 0.7)

    async def transact(self):
        await self._use_lists("transact", self._random.randint(1, 3), 0.5, self._random.random() < 0.5)

    async def count(self):
        keys = self._random.sample(COUNTERS, self._random.randint(1, 2))
        outcome, totals = await self._ask("add", dict.fromkeys(keys, 1))
        if outcome is not Outcome.FAILED:
            for at, key in enumerate(keys):
                self._increments[key].append(totals[at] if outcome is Outcome.DONE else None)

    async def count_with_retries(self):
        """With an idempotency key, on any host, until it has succeeded twice."""
        keys, results = self._random.sample(RETRIED, self._random.randint(1, 2)), []
        send = partial(self._ask, "add", dict.fromkeys(keys, 1), self._random.randbytes(12))
        while len(results) < 2:
            outcome, totals = await send()
            if outcome is Outcome.DONE:
                results.append(totals)
            await trio.sleep(self._random.random())
        if results[0] != results[1]:
            raise Violation(f"applied twice: an increment of {keys} returned {results}")
        for key, total in zip(keys, totals, strict=True):
            self._increments[key].append(total)

    async def transfer(self):
        source, target = self._random.sample(ACCOUNTS, 2)
        if self._random.random() < 0.2:
            await self._ask("close_account", source, target)
        else:
            amount = self._random.randint(1, 5)
            await self._ask("add", {source: -amount, target: amount})

    async def audit(self):
        outcome, items = await self._ask("snapshot", b"bank/", b"bank0")
        if outcome is Outcome.DONE:
            check_bank(items, "an audit")
            self.outcomes["audits"] += 1

    def check(self, final):
        check_bank(final, "the final state")
        lists = {key: final[key].split() for key in final if key.startswith(b"list/")}
        for name, called, returned, items in self.snapshots:
            reads = {key: items.get(key, b"").split() for key in lists}
            self._history.append(ListTransaction(name, [], called, returned, Outcome.DONE, reads))
        check_lists(self._history, lists)
        for key in COUNTERS + RETRIED:
            check_counter(key, int(final.get(key, 0)), self._increments[key])
