"""Clients that use every way to read and write on one small table, which the operator cuts into ranges.

`database_history.py` checks each table. Concurrent writes make that search slow, so their number is limited.
After a few unknown outcomes the clients move to a new table.
"""

from contextlib import contextmanager, suppress
from functools import partial
from inspect import isawaitable
from itertools import count
from math import ceil, inf
from types import SimpleNamespace

import trio

from multiraft.errors import MultiraftError, OutcomeUnknown
from multiraft.ranges import Seen, SnapshotLost, WatchConflict
from multiraft.testing.simulator.world import Violation
from tests.sim.database_history import Operation, Search
from tests.sim.database_model import (
    ADDED_MAX,
    REFUSALS,
    VALUES,
    Watch,
    edit,
    frozen,
    look,
    refusal,
    step,
    version,
)
from tests.sim.store_clients import PREFIXES

WRITES = ("write", "write_batch", "write_transaction", "write_bulk", "write_pipeline", "repeat", "write_if")
READS = ("read_one", "read_many", "read_scan", "read_snapshot", "read_transaction", "watch")
TABLES = (*WRITES, *WRITES, *READS)
NAMES = (b"a", b"a\0", b"b", b"b\0", b"c")
FIELDS = (b"", b"f", b"f\0", b"g")
TTLS = (0.008, 0.015, 0.015, 0.03, 0.25)
OPEN_MAX, UNKNOWN_MAX = 7, 4


class Table:
    def __init__(self, base):
        self.keys, self.end = [base + name for name in NAMES], base + b"z"
        self.history, self.watches, self.repeats, self.stale_reads = [], [], [], []
        self.focus = self.keys
        """The keys of the last write."""

    def read_by(self, one):
        name, (first, *rest), _ = one
        if name in ("scan", "delete_range"):
            return self.within(first, *rest)
        if name in ("check", "preview_many"):
            return [each.seen.key if name == "check" else each[1] for each in first]
        return first if name == "get_many" else [rest[0] if callable(first) else first]

    def within(self, start, end):
        return [key for key in self.keys if start <= key < end]


class TableClients:
    """Each public method is a workload, or a check."""

    def __init__(self, clients):
        self._clients, self._world = clients, clients.world
        self._random, self._numbers = clients.world.random("tables"), count(1)
        self._serials = count()
        self._tables, self._clock, self._clearing = [], 0.0, []
        self._expiring, self._edits = self._random.choice((0, 2, 4)), self._random.choice((1, 2, 6))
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

    def _chance(self, probability):
        return self._random.random() < probability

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

    # --- arguments --------------------------------------------------------------------------------

    def _value(self, number):
        return b"%d" % (number * VALUES + next(self._serials) * ADDED_MAX % VALUES)

    def _key(self):
        return self._random.choice(self.table.focus if self._chance(0.6) else self.table.keys)

    def _keys(self, least, most):
        return self._random.choices(self.table.keys, k=self._random.randint(least, most))

    def _span(self):
        bounds = [*self.table.keys, self.table.end]
        first = last = bounds.index(self._key())
        first = max(0, first - self._random.choice((0, 0, 1, 1, 4)))
        last = min(len(NAMES), last + self._random.choice((0, 1, 1, 1, 2, 5, 5)))
        return bounds[first], bounds[last]

    def _order(self):
        return {"reverse": self._chance(0.4), "limit": self._random.choice((None, None, 1, 2))}

    def _ttl(self, number):
        """Keys of one request mostly expire together, and often before they are written again."""
        return TTLS[number % len(TTLS)] if number % 7 < self._expiring and self._chance(0.8) else None

    def _look(self, key):
        pick = self._random.choice
        return look, key, pick(FIELDS), pick((None, None, *FIELDS)), pick((None, 1)), self._chance(0.5)

    def _edit(self, key, number):
        pick, changes = self._random.choice, []
        for _ in range(2):
            changes += [("put", pick(FIELDS), self._value(number)) for _ in range(2)]
            changes += [("delete", pick(FIELDS)), ("value", self._value(number))]
        changes += [("tag", pick((0, 7))), ("clear",), ("abort", self._chance(0.5))]
        changes = self._random.sample(changes, self._random.randint(1, 3))
        changes[:0] = [("clear",)] * self._chance(0.1)
        ttl = self._ttl(number)
        return edit, key, changes + [("ttl", ceil(1000 * (ttl or 0)))] * bool(ttl or self._chance(0.05))

    def _write(self, key, number, call):
        value = self._value(number)
        return self._random.choice(
            [
                step("put", key, value, ttl=self._ttl(number)),
                step("insert", key, value, ttl=self._ttl(number)),
                step("add", key, self._random.randint(0, 3)),
                step("delete", key),
                *[step(call, *self._edit(key, number))] * self._edits,
            ]
        )

    def _read(self):
        (start, end), key = self._span(), self._key()
        return self._random.choice(
            [
                (step("get", key), [key]),
                (step("get_many", keys := self._keys(1, 4)), keys),
                (step("query", *self._look(key)), [key]),
                (step("scan", start, end, **self._order()), self.table.within(start, end)),
            ]
        )

    def _watches(self, probability):
        recent = self.table.watches[-4:]
        return (
            self._random.choices(recent, k=self._random.randint(1, 2)) * bool(self._chance(probability))
            if recent
            else []
        )

    def _token(self, number, anchor):
        """Sometimes a key that is in use, here or with another anchor."""
        used = [op.token[0] for op in self.table.history[-30:] if op.token]
        if used and self._chance(0.1):
            return self._random.choice(used), anchor
        return (b"request %d" % number, anchor) if self._chance(0.35) else None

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

    def _calls(self, keys, number):
        calls = [self._edit(key, number) if self._chance(0.8) else self._look(key) for key in keys]
        return calls, (b"request %d" % number, keys[0]) if self._chance(0.35) else None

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

    def _program(self, number, watches):
        """A transaction's steps and keys. A buffered call comes last, since reads cannot follow it."""
        steps, keys, edited = [], [], set()
        for _ in range(self._random.randint(1, 4)):
            span, some = self._span(), self._keys(1, 3)
            one, used = self._random.choice(
                [
                    *[(self._write(some[0], number, "preview"), some[:1])] * 5,
                    *[self._read()] * 4,
                    (step("put_many", [(key, self._value(number)) for key in some]), some),
                    (step("preview_many", self._calls(some, number)[0]), some),
                    (step("delete_range", *span), self.table.within(*span)),
                ]
            )
            if one.name.startswith("preview"):
                edited.update(used)
            elif one.name in ("get", "get_many", "scan", "delete_range") and edited & {*used}:
                continue  # only a preview can read what a function has written
            steps.append(one._replace(name="preview") if one.name == "query" and used[0] in keys else one)
            keys += used
        if watches:
            steps.insert(self._random.randint(0, len(steps)), step("check", watches))
            keys += [each.seen.key for each in watches]
        if self._chance(0.4):
            keys.append(key := self._key())
            steps.append(step("call", *self._edit(key, number)))
            steps += [step("preview", *self._look(key))] * self._chance(0.2)
        return steps, keys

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
        table, pipeline, ops, keys = self.table, db.pipeline(), [], self._keys(2, 3)
        gap_s, chains = self._random.choice((0, 0, 0.002)), self._chance(0.5)

        async def collect(op, replies, is_batch):
            async def results():
                if isinstance(reply := await replies.receive(), Exception):
                    raise reply
                return [None] * (len(op.steps) - 1) + [reply if is_batch else None]

            with suppress(MultiraftError):
                await self._atomic(table, op, results)

        async with trio.open_nursery() as nursery:
            for _ in range(5):
                used = self._random.sample(keys, 2 if self._chance(0.2) else 1)
                send, replies = trio.open_memory_channel(1)
                waiter = SimpleNamespace(resolve=send.send_nowait, fail=send.send_nowait)
                op, submit = self._pipelined(table, used, waiter)
                op.after = [each for each in ops if each.keys & op.keys]
                if chains and op.keys == {used[0]} and pipeline.chain(used[0]):
                    op.after = [each for each in ops if each.outcome is None]
                    op.keys = op.keys.union(*(each.keys for each in op.after))
                    self._clients.outcomes["chained"] += 1
                ops.append(op)
                is_paused = chains and self._chance(0.3) and pipeline.pause()
                submit.on(pipeline)
                nursery.start_soon(collect, op, replies, submit.name == "batch")
                try:
                    if gap_s:
                        db.flush()
                        await trio.sleep(gap_s)
                finally:
                    if is_paused:
                        pipeline.resume()
        self._written(table, keys)

    def _pipelined(self, table, keys, waiter):
        number, token, watches = next(self._numbers), None, []
        pairs = [(key, self._value(number) if self._chance(0.8) else None) for key in keys]
        if self._chance(0.5):
            calls, watches = self._calls(keys, number)[0], self._watches(0.1) * (table is self.table)
            one, submit = step("batch", calls), step("batch", calls, waiter, watch=[w.seen for w in watches])
        elif len(keys) == 1 and self._chance(0.7):
            one, submit = step("put", *pairs[0]), step("put", *pairs[0], waiter)
        else:
            token = (b"request %d" % number, keys[0]) if self._chance(0.5) else None
            one, submit = step("put_many", pairs), step("put_many", pairs, waiter)
            submit.options["idempotency_key"] = token and token[0]

        async def again(db):
            send, replies = trio.open_memory_channel(1)

            async def results():
                if isinstance(reply := await replies.receive(), Exception):
                    raise reply
                return [None]

            waiter = SimpleNamespace(resolve=send.send_nowait, fail=send.send_nowait)
            op = self._begin("pipeline", [one], keys, number, table, token=token)
            db.pipeline().put_many(pairs, waiter, idempotency_key=token[0])
            await self._atomic(table, op, results)

        table.repeats += [again] * bool(token)
        steps, keys_ = (
            [*[step("check", watches)] * bool(watches), one],
            [*keys, *(w.seen.key for w in watches)],
        )
        return self._begin("pipeline", steps, keys_, number, table, token=token), submit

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
        table, called, reads = (
            self.table,
            self._now(),
            [self._read() for _ in range(self._random.randint(1, 3))],
        )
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
