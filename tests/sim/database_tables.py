"""Clients that use every way to read and write on one small table, which the operator cuts into ranges.

`database_history.py` checks each table. Concurrent writes make that search slow, so their number is limited.
After a few unknown outcomes the clients move to a new table.
"""

from contextlib import contextmanager, suppress
from functools import partial
from inspect import isawaitable
from itertools import count
from math import inf

import trio

from multiraft.errors import MultiraftError, OutcomeUnknown
from multiraft.ranges import Seen, SnapshotLost, WatchConflict
from multiraft.testing.simulator.world import Violation
from tests.sim.database_history import Operation, Search
from tests.sim.database_model import REFUSALS, VALUES, Watch, edit, frozen, look, refusal, step, version
from tests.sim.database_requests import TTLS, Requests, Table
from tests.sim.store_clients import PREFIXES

WRITES = ("write", "write_batch", "write_transaction", "write_bulk", "write_pipeline", "repeat", "write_if")
READS = ("read_one", "read_many", "read_scan", "read_snapshot", "read_transaction", "watch")
TABLES = (*WRITES, *WRITES, *READS)
OPEN_MAX, UNKNOWN_MAX = 7, 4


class TableClients(Requests):
    """Each public method is a workload, or a check."""

    def __init__(self, clients):
        super().__init__(clients.world.random("tables"))
        self._clients, self._world = clients, clients.world
        self._tables, self._clock, self._clearing = [], 0.0, []
        self._next_table()

    def _next_table(self):
        self.table = Table(self._random.choice(PREFIXES) + b"t%03d" % len(self._tables))
        self.cuts = self._random.sample(self.table.keys[1:], self._random.randint(1, 3))
        self._tables.append(self.table)
        if self._clearing:
            self._clear(self.table)

    def _now(self):
        """Distinct times, since a client can call again in the instant of a reply."""
        self._clock = max(self._world.now, self._clock + 1e-9)
        return self._clock

    # --- recording --------------------------------------------------------------------------------

    def _begin(self, how, steps, keys, number=0, table=None, **options):
        table, keys = table or self.table, {*keys, options.get("token")} - {None}
        table.history.append(op := Operation(how, number, steps, keys, self._now(), **options))
        return op

    def _end(self, table, op, reply):
        op.returned, op.outcome = self._now(), frozen(reply)
        if isinstance(reply, REFUSALS):
            op.outcome, op.is_read = refusal(reply), True
            self._clients.outcomes["refused"] += 1
        watches = [each for name, arguments, _ in op.steps if name == "check" for each in arguments[0]]
        if isinstance(reply, WatchConflict) and not all(each.seen.version for each in watches):
            table.history.remove(op)  # a watch on a missing key can conflict spuriously

    @contextmanager
    def _failing(self, table, *ops):
        """Forget requests that certainly had no effect."""
        try:
            yield
        except MultiraftError as error:
            for op in () if isinstance(error, OutcomeUnknown) else ops:
                table.history.remove(op)
            raise

    async def _atomic(self, table, op, send):
        with self._failing(table, op):
            try:
                reply = await send()
            except REFUSALS as error:
                reply = error
        self._end(table, op, reply)

    def _observed(self, table, how, called, steps, results, keys, **options):
        options = {"is_read": True, "outcome": frozen(results), "returned": self._now()} | options
        table.history.append(Operation(how, 0, steps, {*keys}, called, **options))

    def _written(self, table, keys):
        """Read at once, while other ranges still have the write as intents."""
        table.focus = sorted({*keys}) or table.keys
        if self._chance(0.7 if len(table.focus) > 1 else 0.2):
            self._clients.interject(self._random.choice((*READS, "read_snapshot", "read_scan")))

    async def _meanwhile(self, table, keys, probability):
        """Between two steps of a client, others write its keys or the ranges change."""
        if self._chance(probability) and self._clients.busy:
            table.focus = sorted({*keys}) or table.focus
            if self._chance(0.3):
                self._clients.fleet.reshape_soon()
            self._clients.interject("interfere")
            await trio.sleep(self._random.choice((0.01, 0.025, 0.05)))

    async def interfere(self, db):
        """The read shows that a waiting transaction has not committed before the write."""
        table, key = self.table, self._random.choice(self.table.focus)
        await self._plainly(db, table, key, self._random.choice(("put", "put", "delete", "put delete")))
        called, one = self._now(), step("batch", [(look, key) for key in table.keys])
        self._observed(table, "batch", called, [one], await _alone(one, db), table.keys)

    def is_crowded(self):
        """Whether to start no further write for now."""
        open_ = [op for op in self.table.history if op.returned == inf]
        if (
            sum(op.called < self._world.now - 0.5 for op in open_) > UNKNOWN_MAX
            or len(self.table.history) > 400
        ):
            self._next_table()
        return len(open_) > OPEN_MAX

    # --- writes -----------------------------------------------------------------------------------

    async def _send(self, db, how, number, steps, keys, watches, token, send):
        """`send(db, **options)` returns a result for each step."""
        table, checks = self.table, [step("check", watches)] * bool(watches)
        keys = [*keys, *(each.seen.key for each in watches)]
        options = {"watch": [each.seen for each in watches]} if watches else {}
        options |= {"idempotency_key": token[0]} if token else {}

        async def attempt(db):
            async def results():
                return [None] * len(checks) + await send(db, **options)

            op = self._begin(how, checks + steps, keys, number, table, token=token)
            await self._atomic(table, op, results)
            self._written(table, keys)

        if number % 7 < self._expiring and len(keys) > 1:  # read just as they expire
            for reader in "read_snapshot", self._random.choice(READS):
                due_s = TTLS[number % len(TTLS)] + self._random.uniform(-0.004, 0.004)
                self._world.after(due_s, partial(self._clients.interject, reader))
        if token:
            table.repeats.append(attempt)
            if self._chance(0.5):
                self._world.after(
                    self._random.choice((0, 0.01, 0.04)), partial(self._clients.interject, "repeat")
                )
        await attempt(db)

    async def repeat(self, db):
        """A request with an idempotency key again, after any outcome or while it is in progress."""
        if repeats := self.table.repeats[-self._random.choice((1, 1, 4, 30)) :]:
            await self._random.choice(repeats)(db)

    async def _plainly(self, db, table, key, names):
        for name in names.split():
            number = next(self._numbers)
            one = step(name, key, *[self._value(number)] * (name == "put"))
            await self._atomic(
                table, self._begin(name, [one], [key], number, table), partial(_alone, one, db)
            )

    async def write_if(self, db):
        """Watch a key, often a missing one, and write later on that condition."""
        table, key = self.table, self._key()
        if self._chance(0.5):
            await self._plainly(db, table, key, "delete")
        watch = await self._watch(db, table, key)
        if self._chance(0.4):
            await self._plainly(db, table, key, "put delete")
        if self._chance(0.4):
            self._clients.fleet.reshape_soon(key if self._chance(0.3) else self._random.choice(self.cuts))
            await trio.sleep(0.05)
        if table is self.table:
            await self._random.choice((self.write, self.write_batch, self.write_transaction))(db, [watch])

    async def write(self, db, watches=None):
        number, key = next(self._numbers), self._key()
        one, token = self._write(key, number, "call"), self._token(number, key)
        if one.name != "put" and token and token[0] != b"request %d" % number:
            token = None  # the arguments could equal those of the key's first use
        watches = [] if one.name == "call" else watches or self._watches(0.3)
        await self._send(db, one.name, number, [one], [key], watches, token, partial(_alone, one))

    async def write_batch(self, db, watches=None):
        number, keys = next(self._numbers), self._keys(2, 3)
        calls, token = self._calls(keys, number)
        one, watches = step("batch", calls), watches or self._watches(0.1)
        await self._send(db, "batch", number, [one], keys, watches, token, partial(_alone, one))

    def _body(self, steps):
        table, attempts = self.table, count()

        async def body(tx, _number):
            results, is_early = [], next(attempts) < 4
            for each in steps:
                found = tx.check([w.seen for w in each.arguments[0]]) if each.name == "check" else each.on(tx)
                results.append(await found if isawaitable(found) else found)
                if is_early and isawaitable(found):
                    await self._meanwhile(
                        table, table.read_by(each), 0.5 if each.name in ("check", "scan") else 0.2
                    )
            return results

        return body

    async def write_transaction(self, db, watches=None):
        steps, keys = self._program(number := next(self._numbers), watches or self._watches(0.1))
        token, body = self._token(number, b""), self._body(steps)

        def send(db, **options):
            return db.transact(body, number, **options)

        await self._send(db, "transact", number, steps, keys, [], token, send)

    async def write_bulk(self, db):
        """Each key has its own operation. Of two values for a key, the first may be skipped."""
        table, ops = self.table, []
        if self._chance(0.3):
            span = self._span()
            ops = [self._begin("delete_range", [step("delete", key)], [key]) for key in table.within(*span)]
            request = step("delete_range", *span)
        else:
            pairs = [(key, self._value(next(self._numbers))) for key in self._keys(2, 4)]
            for key, value in pairs:
                earlier = [op for op in ops if key in op.keys]
                ops.append(self._begin("put_many", [step("put", key, value)], [key], after=earlier))
                ops[-1].number = int(value) // VALUES
            request = step("put_many", pairs)
        with self._failing(table, *ops):
            await request.on(db)
        for op in ops:
            self._end(table, op, [None])
            for each in op.after:
                each.outcome = None
        self._written(table, [key for op in ops for key in op.keys])

    def _clear(self, table):
        """Ranges that merge meanwhile are cleared more than once."""
        self._clearing += [
            self._begin("clear", [step("delete", key)], [key], 0, table, recurs=True) for key in table.keys
        ]

    async def clear(self, db):
        """One at a time, and none after an unknown outcome: it would excuse a lost write in every table."""
        if self._clearing or self._chance(0.7):
            return
        for table in self._tables:
            self._clear(table)
        certain = len(self._clearing)
        await db.clear()
        for at, op in enumerate(self._clearing):
            op.returned, op.outcome = self._now(), (None,) if at < certain else None
        self._clearing = []

    async def write_pipeline(self, db):
        """Requests that share a key take effect in order, and a chained one after all unfinished ones."""
        table, pipeline, own_keys, keys = self.table, db.pipeline(), {}, self._keys(2, 3)
        gap_s, chains = self._random.choice((0, 0, 0.002)), self._chance(0.5)

        async def collect(op, waiter):
            with suppress(MultiraftError):
                await self._atomic(table, op, partial(waiter.results, op))

        async with trio.open_nursery() as nursery:
            for _ in range(5):
                used, waiter = self._random.sample(keys, 2 if self._chance(0.2) else 1), _Waiter()
                op, submit = self._pipelined(table, used, waiter)
                op.after = [each for each in own_keys if own_keys[each] & op.keys]
                unfinished, own_keys[op] = [each for each in own_keys if each.outcome is None], op.keys
                if chains and op.keys == {used[0]} and pipeline.chain(used[0]):
                    op.after, op.keys = unfinished, op.keys.union(*(each.keys for each in unfinished))
                is_paused = chains and self._chance(0.3) and pipeline.pause()
                submit.on(pipeline)
                nursery.start_soon(collect, op, waiter)
                try:
                    if gap_s:
                        db.flush()
                        await trio.sleep(gap_s)
                finally:
                    if is_paused:
                        pipeline.resume()
        self._written(table, keys)

    def _pipelined(self, table, keys, waiter):
        """Return an operation, and the step that submits it."""
        number = next(self._numbers)
        pairs = [(key, self._value(number) if self._chance(0.8) else None) for key in keys]
        begin = partial(self._begin, "pipeline", number=number, table=table)
        if self._chance(0.5):
            calls, watches = self._calls(keys, number)[0], self._watches(0.1) * (table is self.table)
            seen = [each.seen for each in watches]
            op = begin([step("check", watches), step("batch", calls)], [*keys, *(each.key for each in seen)])
            return op, step("batch", calls, waiter, watch=seen)
        if len(keys) == 1 and self._chance(0.7):
            return begin([step("put", *pairs[0])], keys), step("put", *pairs[0], waiter)
        name = b"request %d" % number if self._chance(0.5) else None
        begin = partial(begin, [step("put_many", pairs)], keys, token=name and (name, keys[0]))

        async def again(db):
            op = begin()
            db.pipeline().put_many(pairs, waiter := _Waiter(), idempotency_key=name)
            await self._atomic(table, op, partial(waiter.results, op))

        table.repeats += [again] * bool(name)
        return begin(), step("put_many", pairs, waiter, idempotency_key=name)

    # --- reads ------------------------------------------------------------------------------------

    async def read_one(self, db):
        table, called, key = self.table, self._now(), self._key()
        one = step("get", key) if self._chance(0.5) else step("query", *self._look(key))
        if self._chance(0.15):
            found = await one.on(db, stale=True)
            table.stale_reads.append(found if one.name == "get" else found[0])
        else:
            self._observed(table, one.name, called, [one], [await one.on(db)], [key])

    async def read_many(self, db):
        table, called, keys = self.table, self._now(), [self._key(), *self._keys(0, 3)]
        one = step("get_many", keys) if self._chance(0.5) else step("batch", [*map(self._look, keys)])
        self._observed(table, one.name, called, [one], [await one.on(db)], keys)

    async def read_transaction(self, db):
        table, called = self.table, self._now()
        reads = [self._read() for _ in range(self._random.randint(1, 3))]
        steps, keys = [one for one, _ in reads], [key for _, keys in reads for key in keys]
        self._observed(table, "transact", called, steps, await db.transact(self._body(steps), 0), keys)

    async def read_scan(self, db):
        """A page is of one moment. A whole scan or listing shows each key as it was at some time."""
        table, called, (start, end) = self.table, self._now(), self._span()
        how, tag = (
            self._random.choice(("scan", "scan", "scan_page", "list_keys")),
            self._random.choice((None, 0, 7)),
        )
        if how == "scan_page":
            is_stale, room = self._chance(0.15), self._random.choice((1, 1000))
            page = await db.scan_page(start, end, limit=2, max_bytes=room, tag=tag, stale=is_stale)
            if is_stale:
                table.stale_reads += [value for _, value in page.items]
            else:
                steps = [step("page", start, page.end, tag)]
                self._observed(table, how, called, steps, [page.items], table.within(start, page.end))
        elif how == "list_keys":
            listed = await list_all(db, tag)
            for key in table.keys:
                self._observed(
                    table, how, called, [step("listed", key, tag)], [key in listed], [key], is_punctual=False
                )
        else:
            order = self._order()
            pairs = [pair async for pair in db.scan(start, end, **order)]
            keys, found = sorted(table.within(start, end), reverse=order["reverse"]), dict(pairs)
            if [key for key, _ in pairs] != [key for key in keys if key in found][: order["limit"]]:
                raise Violation(f"wrong scan: {start} to {end} with {order} gave {pairs}")
            for key in keys[: keys.index(pairs[-1][0]) + 1] if len(pairs) == order["limit"] else keys:
                self._observed(table, how, called, [step("get", key)], [found.get(key)], [key])

    async def read_snapshot(self, db):
        """Whenever it is read, it shows one moment during its opening."""
        table, called, (start, end) = self.table, self._now(), self._span()
        keys, steps, results = table.within(start, end), [], []
        if self._chance(0.5):
            self._clients.interject("write_batch")
        async with db.snapshot(start, end, self._random.choice((0.02, 0.2))) as view:
            self._observed(table, "snapshot", called, steps, results, keys, is_punctual=False)
            op = table.history[-1]
            with suppress(SnapshotLost):
                for _ in range(3 * bool(keys)):
                    key, some = self._random.choice(keys), self._random.choices(keys, k=4)
                    scan = step("scan", self._random.choice((start, key)), end, **self._order())
                    reads = (
                        step("get", key),
                        step("get_many", some),
                        step("query", *self._look(key)),
                        scan,
                        scan,
                    )
                    found = (one := self._random.choice(reads)).on(view)
                    results.append(await found if isawaitable(found) else [pair async for pair in found])
                    steps.append(one)
                    op.outcome = frozen(results)
                    await self._meanwhile(table, keys, 0.2)

    async def _watch(self, db, table, key):
        called = self._now()
        seen = await db.watch(key) if self._chance(0.7) else Seen.of(key, await db.query(version, key))
        watch = Watch(next(self._numbers), seen)
        self._observed(table, "watch", called, [step("watched", watch)], [None], [key], is_read=False)
        table.watches.append(watch)
        return watch

    async def watch(self, db):
        await self._watch(db, table := self.table, self._key())
        if self._chance(0.3):
            watches, called = table.watches[-self._random.randint(1, 2) :], self._now()
            with trio.move_on_after(0.2):
                await db.wait([each.seen for each in watches])
                keys = [each.seen.key for each in watches]
                self._observed(table, "wait", called, [step("changed", watches)], [True], keys)

    # --- after the faults -------------------------------------------------------------------------

    async def verify(self, db, skew_ms):
        self._tables = [table for table in self._tables if table.history]
        for table in self._tables:
            for attempt in table.repeats[-10:]:
                await attempt(db)
            called, one = self._now(), step("batch", [(look, key) for key in table.keys])
            self._observed(table, "batch", called, [one], [await one.on(db)], table.keys)
            await db.batch([(edit, key, [("ttl", 0)]) for key in table.keys])  # for the final reads
        for table in self._tables:
            Search(table.keys, table.history, skew_ms()).check()
            writers = {0, *(op.number for op in table.history if not op.is_read)}
            if dirty := [each for each in table.stale_reads if int(each or 0) // VALUES not in writers]:
                raise Violation(f"applied despite an error: stale reads found {dirty}")


class _Waiter:
    def __init__(self):
        send, self._replies = trio.open_memory_channel(1)
        self.resolve = self.fail = send.send_nowait

    async def results(self, op):
        if isinstance(reply := await self._replies.receive(), Exception):
            raise reply
        return [None, reply] if op.steps[-1].name == "batch" else [None]


async def _alone(one, db, **options):
    return [await one.on(db, **options)]


async def list_all(db, tag=None):
    cursor, listed = await db.list_keys(0, 3, tag=tag)
    while cursor:
        cursor, more = await db.list_keys(cursor, 3, tag=tag)
        listed += more
    if len({*listed}) < len(listed):
        raise Violation(f"wrong scan: a key is listed twice in {listed}")
    return listed
