"""The database's workloads and their checks: append-only lists, counters, a bank and sessions."""

from collections import defaultdict
from contextlib import AsyncExitStack
from itertools import count, pairwise

import trio

from multiraft import MultiraftError, OutcomeUnknown
from multiraft.ranges.remote.client.client import connected
from multiraft.remote.settings import configure
from multiraft.testing.simulator.world import Violation
from tests.nemesis import lists
from tests.nemesis.load import Load
from tests.nemesis.requests import Requests
from tests.nemesis.sessions import Session
from tests.sim.linearizability import Outcome
from tests.sim.serializability import ListTransaction, check_lists

ACCOUNTS, COUNTERS, LISTS, RETRIED = (
    [b"%s/%d" % (name, number) for number in range(size)]
    for name, size in ((b"bank", 8), (b"counter", 3), (b"list", 6), (b"retried", 3))
)
TOTAL = 800
LIST_S = 5
"""Lists are replaced this often, so they stay short and scans meet new keys."""
SESSIONS_MAX = 3
LOCKERS_MAX = 32
"""A lock has one holder at a time. On a small machine callers arrive faster than that, and would take all
places for requests in flight."""
READS = ("get", "get_many", "query", "scan", "reverse")


def check_bank(items, where):
    accounts = {key: int(items[key]) for key in ACCOUNTS if key in items}
    if sum(accounts.values()) != TOTAL or min(accounts.values()) < 0:
        raise Violation(f"unbalanced: {where} has {accounts}")


def check_counter(key, value, results):
    """`results` are what its increments returned; None stands for an unknown outcome."""
    known = [each for each in results if each is not None]
    if len(set(known)) < len(known) or not max(known, default=0) <= value <= len(results):
        raise Violation(f"miscounted: {key} is {value} after {len(results)} increments: {results[-50:]}")


def check_tokens(tokens):
    """`tokens` are the list, its length and the lock's fencing token for each append under the lock."""
    for (key, _, earlier), (other, _, later) in pairwise(sorted(tokens)):
        if key == other and earlier >= later:
            raise Violation(f"the fencing token of the writers of {key} went from {earlier} to {later}")


class Connected:
    """A client in this process, which is asked like a `Host` and fails over between them."""

    ready, is_embedded = True, False

    def __init__(self, db, remote, outcomes):
        self._requests, self._remote, self._outcomes = Requests(db), remote, outcomes

    def __repr__(self):
        return "connect()"

    async def ask(self, name, *arguments):
        try:
            return Outcome.DONE, await getattr(self._requests, name)(*arguments)
        except MultiraftError as error:
            return Outcome.UNKNOWN if isinstance(error, OutcomeUnknown) else Outcome.FAILED, repr(error)
        finally:
            self._outcomes["direct"] += self._remote.direct_requests
            self._remote.direct_requests = 0


class Clients(Load):
    """Half of the requests use `connect`. The outcome "direct" counts what it sends to hinted leaders."""

    def __init__(self, hosts, random, stale_reads):
        super().__init__(hosts, random)
        self._stale_reads = stale_reads
        self.snapshots = []
        """Name, start, end and items of each backup. It counts as a transaction that reads all lists."""
        self._history, self._increments, self._tokens = [], defaultdict(list), []
        self._sessions, self._numbers, self._lockers = [], count(), 0

    def boundary(self, random):
        """A key to split at."""
        others = ACCOUNTS + COUNTERS + LISTS + RETRIED + [lists.LOCK + b"\0"]
        return random.choice(others + [key for each in self._sessions for key in each.keys])

    @property
    def workloads(self):
        twice = [self.get, self.batch, self.transact, self.transfer, self.snapshot]
        once = [
            self.count,
            self.count_with_retries,
            self.audit,
            self.call,
            self.watch,
            self.lock,
            self.get_stale,
        ]
        return [*twice, *twice, *once, self.insert, self.session, *[self.get] * 4 * self._stale_reads]

    async def run(self, rate, stop):
        addresses, token = [host.http for host in self.hosts], self.hosts[0].cluster.token
        async with AsyncExitStack() as stack:
            for first in range(len(addresses)):
                remote = configure(
                    addresses[first:] + addresses[:first], token=token, attempt_s=2, timeout_s=60
                )
                db = await stack.enter_async_context(connected(remote))
                self.hosts.append(Connected(db, remote, self.outcomes))
            await self.repeat(self.workloads, rate, stop)

    def _lists(self, most, write_share):
        keys = self.random.sample(LISTS, self.random.randint(1, most))
        keys = [b"%s/%d" % (each, trio.current_time() // LIST_S) for each in keys]
        return keys, [key for key in keys if self.random.random() < write_share]

    async def _use_lists(self, form, keys, writes, *options, keyed=False, since=None):
        """Returns what the form found, or None. A keyed write is repeated until it has succeeded twice."""
        called = trio.current_time() if since is None else since
        self._history.append(record := ListTransaction(b"%d" % len(self._history), writes, called))
        request = ("lists", form, keys, writes, record.value, *options)
        if keyed := keyed and writes and self.random.random() < 0.3:
            request += (self.random.randbytes(12),)
            record.outcome, found = Outcome.DONE, await self.insist(*request)
        else:
            embedded = form is lists.in_pipeline or "pipeline" in options
            record.outcome, found = await self.ask(*request, embedded=embedded)
        if record.outcome is not Outcome.DONE:
            return None
        record.returned = trio.current_time()
        record.reads = {key: (value or b"").split() for key, value in zip(keys, found, strict=False)}
        if keyed:
            await self.repeat_keyed(found, *request)
        return found

    async def get(self):
        how = "get" if self._stale_reads else self.draw("get", (*READS, "scan_page"))
        await self._use_lists(
            lists.directly, *self._lists(3 if how == "get_many" else 1, 0), how, self._stale_reads
        )

    async def get_stale(self):
        """It may be of any earlier moment."""
        how = self.draw("stale", ("get", "query", "scan_page"))
        await self._use_lists(lists.directly, *self._lists(1, 0), how, True, since=0)

    async def snapshot(self):
        found = await self._use_lists(lists.in_snapshot, *self._lists(3, 0), self.draw("snapshot", READS))
        self.outcomes["snapshots"] += found is not None

    async def call(self):
        await self._use_lists(lists.by_call, *self._lists(1, 1), keyed=True)

    async def batch(self):
        form = self.random.choice((lists.by_batch, lists.by_batch, lists.in_pipeline))
        await self._use_lists(form, *self._lists(3, 0.7), keyed=form is lists.by_batch)

    async def transact(self):
        how = self.draw("read", (*READS, "preview"))
        write = self.draw("write", ("put", "put_many", "call", "preview_many"))
        await self._use_lists(lists.in_transaction, *self._lists(3, 0.5), how, write, keyed=True)

    async def watch(self):
        keys, _ = self._lists(2, 0)
        await self._use_lists(
            lists.if_unchanged, keys, keys[:1], self.draw("watch", ("put", "batch", "pipeline", "check"))
        )

    async def insert(self):
        await self._use_lists(lists.if_missing, *self._lists(1, 1))

    async def lock(self):
        if self._lockers >= min(LOCKERS_MAX, self.backlog_max / 4):
            return
        keys = [b"list/locked/%d" % (trio.current_time() // LIST_S)]
        self._lockers += 1
        found = await self._use_lists(lists.under_lock, keys, keys)
        self._lockers -= 1
        if found:
            self._tokens.append((keys[0], len(found[0] or b""), found[1]))
            self.outcomes["locks"] += 1

    async def session(self):
        if len(self._sessions) < SESSIONS_MAX:
            self._sessions.append(session := Session(self, next(self._numbers)))
            await session.run()
            await self.ask("compact", embedded=True)
            self._sessions.remove(session)

    async def count(self):
        keys = self.random.sample(COUNTERS, self.random.randint(1, 2))
        outcome, totals = await self.ask("add", dict.fromkeys(keys, 1))
        if outcome is not Outcome.FAILED:
            for at, key in enumerate(keys):
                self._increments[key].append(totals[at] if outcome is Outcome.DONE else None)

    async def count_with_retries(self):
        """With an idempotency key, on any host, until it has succeeded twice."""
        keys = self.random.sample(RETRIED, self.random.randint(1, 2))
        request = ("add", dict.fromkeys(keys, 1), self.random.randbytes(12))
        await self.repeat_keyed(totals := await self.insist(*request), *request)
        for key, total in zip(keys, totals, strict=True):
            self._increments[key].append(total)

    async def transfer(self):
        source, target = self.random.sample(ACCOUNTS, 2)
        if self.random.random() < 0.2:
            await self.ask("close_account", source, target)
        else:
            amount = self.random.randint(1, 5)
            await self.ask("add", {source: -amount, target: amount})

    async def audit(self):
        span = (b"bank/", b"bank0")
        outcome, items = await self.ask(
            *self.random.choice((("audit", *span), ("in_snapshot", "scan", (), {}, span)))
        )
        if outcome is Outcome.DONE:
            check_bank(dict(items), "an audit")
            self.outcomes["audits"] += 1

    def check_history(self, final):
        check_bank(final, "the final state")
        found = {key: final[key].split() for key in final if key.startswith(b"list/")}
        for name, called, returned, items in self.snapshots:
            reads = {key: items.get(key, b"").split() for key in found}
            self._history.append(ListTransaction(name, [], called, returned, Outcome.DONE, reads))
        check_lists(self._history, found)
        check_tokens(self._tokens)
        for key in COUNTERS + RETRIED:
            check_counter(key, int(final.get(key, 0)), self._increments[key])
