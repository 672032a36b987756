"""Clients of the simulated database.

A key's second byte names its workload: `L` is a list, `b` a bank account and `c` a counter. Tables, locks and
the census have their own modules.
"""

from collections import Counter, defaultdict
from contextlib import contextmanager, suppress
from math import inf
from types import SimpleNamespace

import trio

from multiraft.errors import MultiraftError, OutcomeUnknown
from multiraft.ranges import Abort, BackupFailed, Conflict, SnapshotLost, function
from multiraft.ranges.model.item import OverLimit
from multiraft.testing.simulator.world import Violation, between
from tests.sim.clients import CERTAIN, LEFT
from tests.sim.database_backups import backups
from tests.sim.database_census import CensusClients
from tests.sim.database_connected import ConnectedClients
from tests.sim.database_feeds import FeedReader
from tests.sim.database_locks import LockClients
from tests.sim.database_model import edit, look, version
from tests.sim.database_tables import WRITES, TableClients
from tests.sim.linearizability import Outcome
from tests.sim.serializability import ListTransaction, check_lists
from tests.sim.store_clients import PREFIXES

CLIENTS = 8
ACCOUNTS = [prefix + b"b" for prefix in PREFIXES[::2]]
COUNTERS = [prefix + b"c" for prefix in PREFIXES[1::2]]
CREDIT = 2
WORKLOADS = ("append", "batch", "transact", "read", "pipeline", "count", "transfer", "audit", "feed", "crowd")


@function("append")
def append(item, value):
    before = item.value or b""
    item.value = before + b" " + value
    return before


@function("read", read_only=True)
def read(item):
    return item.value


@function("add")
def add(item, amount):
    """An empty account is deleted, so keys come and go under the audits."""
    total = int(item.value or 0) + amount
    if total < -CREDIT:
        raise Abort("overdrawn")
    item.value = b"%d" % total if total else None
    return total


FUNCTIONS = [append, read, add, edit, look, version]


def edition(random):
    """The functions of one start of a host. They store other bytes than anywhere else, and some are slow."""
    fee = random.randrange(1, 4)

    def edited(original):
        def run(item, argument):
            if random.random() < 0.03 and item._fields_max < inf:
                raise OverLimit
            result = original(item, argument)
            if item.value and original is not edit:
                item.value += b" " * random.randint(0, fee)
            return result

        return function(original.name, max_fields=None)(run)

    return [edited(append), read, edited(add), edited(edit), look, version]


class DatabaseClients:
    """Each client runs one random workload after another, each on a random host."""

    def __init__(self, fleet):
        self.fleet, self.world = fleet, fleet.world
        self.busy = True
        self.workloads, self.gap_s = WORKLOADS, 0.04
        self.outcomes = Counter()
        self.pending = {}
        self._random = self.world.random("database clients")
        self._reader = FeedReader(self.world)
        self.feed = self._reader.follow
        self.tables = TableClients(self)
        self._parts = (self, self.tables, LockClients(self, append), CensusClients(self))
        self._parts += (ConnectedClients(self),)
        self._history = []
        self._increments = []
        """The counters of each increment. Its position is its idempotency key."""
        self._totals = {}
        """The first result of each increment."""

    def start(self):
        if self.busy:
            self._try(self._random.randrange(CLIENTS), self._random.choice(self.workloads))
            self.world.after(between(self._random, 0.002, self.gap_s), self.start)

    def interject(self, workload):
        """Start a workload now, in the middle of another one."""
        self._try(CLIENTS + self._random.randrange(CLIENTS), workload)

    def _try(self, client, workload):
        host = self._random.choice(self.fleet.hosts)
        if workload in (*WRITES, "interfere") and self.tables.is_crowded():
            return
        if self.busy and client not in self.pending and host.ready:
            self.run(client, host, workload)

    def run(self, client, host, workload):
        database, incarnation = host.server, host.incarnation
        timeout_s = between(self._random, 0, 0.1) if self.busy and self._random.random() < 0.1 else inf

        async def task():
            self.world.log(host.name, f"client {client} starts {workload}")
            try:
                with trio.move_on_after(timeout_s) as scope:
                    await next(getattr(each, workload) for each in self._parts if hasattr(each, workload))(
                        database
                    )
                outcome = "cancelled" if scope.cancelled_caught else workload
            except (OutcomeUnknown, Abort, Conflict, SnapshotLost, *CERTAIN, *LEFT) as error:
                self.world.log(host.name, f"client {client} gets {error!r}")
                outcome = type(error).__name__
            if host.incarnation == incarnation:
                self.world.log(host.name, f"client {client} ends {workload}")
                self.outcomes[outcome] += 1
                del self.pending[client]

        self.pending[client] = host
        host.tasks.start_soon(task)

    def host_down(self, host):
        self.pending = {client: each for client, each in self.pending.items() if each is not host}

    # --- lists ------------------------------------------------------------------------------------

    def _lists(self, least, most):
        """The keys change every second, so lists stay short and scans meet new keys."""
        prefixes = self._random.sample(PREFIXES, self._random.randint(least, most))
        return [prefix + b"L%d" % self.world.now for prefix in prefixes]

    def _begin(self, writes):
        self._history.append(ListTransaction(b"%d" % len(self._history), writes, self.world.now))
        return self._history[-1]

    @contextmanager
    def _recording(self, record):
        """Yield a dictionary for the values that were read."""
        found = {}
        try:
            yield found
        except MultiraftError as error:
            record.outcome = Outcome.UNKNOWN if isinstance(error, OutcomeUnknown) else Outcome.FAILED
            raise
        record.outcome, record.returned = Outcome.DONE, self.world.now
        record.reads = {key: (value or b"").split() for key, value in found.items()}

    async def append(self, db):
        (key,) = self._lists(1, 1)
        with self._recording(record := self._begin([key])) as found:
            found[key] = await db.call(append, key, record.value)

    def _batch(self, keys):
        record = self._begin([key for key in keys if self._random.random() < 0.7])
        return record, [(append, key, record.value) if key in record.writes else (read, key) for key in keys]

    async def batch(self, db):
        record, calls = self._batch(keys := self._lists(2, 3))
        with self._recording(record) as found:
            found.update(zip(keys, await db.batch(calls), strict=True))

    async def read(self, db):
        keys, how = self._lists(1, 3), self._random.choice(("get", "get_many", "scan"))
        if how == "get_many":
            with self._recording(self._begin([])) as found:
                found.update(zip(keys, await db.get_many(keys), strict=True))
            return
        for key in keys:
            with self._recording(self._begin([])) as found:
                if how == "get":
                    found[key] = await db.get(key)
                else:
                    found[key] = dict((await db.scan_page(key, key + b"\0")).items).get(key)

    async def transact(self, db):
        keys, record, scans = self._lists(1, 3), self._begin(self._lists(0, 2)), self._random.random() < 0.5

        async def body(tx):
            seen = {}
            for key in keys:
                seen[key] = dict(await tx.scan(key, key + b"!")).get(key) if scans else await tx.get(key)
            for key in record.writes:
                if key in seen:
                    tx.put(key, (seen[key] or b"") + b" " + record.value)
                elif scans:
                    tx.call(append, key, record.value)
                else:
                    seen[key] = await tx.preview(append, key, record.value)
            return seen

        token = record.value if self._random.random() < 0.2 else None
        with self._recording(record) as found:
            found.update(await db.transact(body, idempotency_key=token))

    async def rewrite(self, db):
        """Only gets and puts, so that a connected client can commit it as a batch."""
        keys = self._lists(2, 3)
        record = self._begin(keys[: self._random.randint(1, 2)])

        async def body(tx):
            seen = {key: await tx.get(key) for key in keys}
            for key in record.writes:
                tx.put(key, (seen[key] or b"") + b" " + record.value)
            return seen

        with self._recording(record) as found:
            found.update(await db.transact(body))

    async def crowd(self, db):
        """Transactions of one host on one key, so that they share commits. Some only read, or fail."""
        keys = self._lists(1, 2)

        async def body(tx, record, how):
            seen = {key: await tx.get(key) for key in keys}
            for key in record.writes:
                if how == "put":
                    tx.put(key, (seen[key] or b"") + b" " + record.value)
                else:
                    seen[key] = await tx.preview(append, key, record.value)
            if how == "fail":
                tx.delete(keys[0])
                raise Abort(seen)
            return seen

        async def run(how):
            record = self._begin(keys * (how in ("put", "preview")))
            with suppress(Conflict, OutcomeUnknown, *CERTAIN, *LEFT), self._recording(record) as found:
                try:
                    found.update(await db.transact(body, record, how))
                except Abort as abort:
                    found.update(abort.value)

        db._local.coordinator.convoys.contention.heat(keys[0], trio.current_time())
        async with trio.open_nursery() as nursery:
            for how in self._random.choices(("put", "put", "preview", "read", "fail"), k=4):
                nursery.start_soon(run, how)

    async def pipeline(self, db):
        pipeline, lists, earlier = db.pipeline(), self._lists(2, 3), defaultdict(list)
        gap_s = self._random.choice((0, 0, 0.01))

        async def collect(record, keys, replies):
            with suppress(Conflict, OutcomeUnknown, *CERTAIN, *LEFT), self._recording(record) as found:
                if isinstance(reply := await replies.receive(), Exception):
                    raise reply
                found.update(zip(keys, reply, strict=True))

        async with trio.open_nursery() as nursery:
            for _ in range(8):
                keys = self._random.sample(lists, 2 if self._random.random() < 0.15 else 1)
                record, calls = self._batch(keys)
                for key in keys:
                    record.after += earlier[key]
                for key in keys:
                    earlier[key].append(record)
                send, replies = trio.open_memory_channel(1)
                pipeline.batch(calls, SimpleNamespace(resolve=send.send_nowait, fail=send.send_nowait))
                nursery.start_soon(collect, record, keys, replies)
                if gap_s:
                    await trio.sleep(gap_s)

    # --- counters ---------------------------------------------------------------------------------

    async def count(self, db):
        """Send a new increment, or repeat a recent one that may still be in progress on another host."""
        self._increments.append(self._random.sample(COUNTERS, self._random.randint(1, 2)))
        await self._increment(db, self._random.choice(range(len(self._increments))[-3:]))

    async def _increment(self, db, number):
        calls = [(add, key, 1) for key in self._increments[number]]
        totals = await db.batch(calls, idempotency_key=b"increment %d" % number)
        if self._totals.setdefault(number, totals) != totals:
            raise Violation(f"applied twice: increment {number} gave {self._totals[number]}, then {totals}")

    # --- the bank ---------------------------------------------------------------------------------

    async def transfer(self, db):
        source, target = self._random.sample(ACCOUNTS, 2)

        async def close(tx):
            tx.call(add, target, int(await tx.get(source) or 0))
            tx.delete(source)

        if self._random.random() < 0.5:
            await db.transact(close)
        else:
            await db.batch([(add, source, -1), (add, target, 1)])

    async def audit(self, db):
        """The body raises on inconsistent reads, and such an exception must never reach the caller."""

        async def body(tx, how):
            if how == "scan":
                values = [value for key, value in await tx.scan(b"", None) if key in ACCOUNTS]
            elif how == "get":
                values = [await tx.get(key) for key in ACCOUNTS]
            else:
                values = await tx.preview_many([(read, key) for key in ACCOUNTS])
            if sum(int(value or 0) for value in values):
                raise ArithmeticError(values)

        if sum(int(value or 0) for value in await db.get_many(ACCOUNTS)):
            raise Violation("unbalanced: get_many found another sum")
        try:
            await db.transact(body, self._random.choice(("scan", "get", "parallel")))
        except ArithmeticError as error:
            raise Violation(f"unbalanced: an audit found {error}") from None

    async def backup(self, db):
        """A backup must be as good as a read-only transaction, with or without a pause."""
        with backups(db, self._random.choice((0, 0.1, 0.5))) as take:
            for _ in range(3):
                keys = self._lists(3, len(PREFIXES))
                try:
                    with self._recording(self._begin([])) as found:
                        state = await take()
                        found.update({key: state.get(key) for key in keys})
                except BackupFailed as error:
                    if "Take a full backup" in str(error):
                        raise Violation("an increment does not fit its base") from None
                    return
                if sum(int(state.get(key, 0)) for key in ACCOUNTS):
                    raise Violation(f"unbalanced: a backup has {[state.get(key) for key in ACCOUNTS]}")
                self.outcomes["restored"] += 1
                await trio.sleep(0.3)

    # --- after the faults -------------------------------------------------------------------------

    async def verify(self, db):
        for part in self._parts[1:]:
            await part.verify(db, self.fleet.skew_ms)
        for number in range(len(self._increments)):
            await self._increment(db, number)
        await self.audit(db)
        final = {key: value async for key, value in db.scan()}
        with backups(db, pause_s=2) as take:
            if await take() != final:
                raise Violation("lost write: the last backup differs from the final state")
        check_lists(self._history, {key: value.split() for key, value in final.items() if key[1:2] == b"L"})
        for key in COUNTERS:
            totals = [
                self._totals[at][keys.index(key)] for at, keys in enumerate(self._increments) if key in keys
            ]
            if sorted(totals) != [*range(1, int(final.get(key, 0)) + 1)]:
                raise Violation(f"miscounted: {key} is {final.get(key)} after increments to {totals}")
        if "feed" in self.workloads:
            await self._reader.verify(db, final)
