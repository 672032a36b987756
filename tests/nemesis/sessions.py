"""A client that has some keys to itself, so that a dictionary predicts every answer from every host."""

import trio

from multiraft.testing.simulator.world import Violation
from tests.sim.linearizability import Outcome

STEPS = 15
EXPIRY_S = 60
"""An item that is still there this long after its expiry will never go."""


class Model:
    """Has the methods of the database that a session calls, with their results."""

    def __init__(self):
        self.items = {}
        """The value and the field names of each key."""

    def get(self, key):
        return self.items.get(key, (None,))[0]

    def get_many(self, keys):
        return [self.get(key) for key in keys]

    def scan(self, start, end, reverse=False, limit=None):
        keys = sorted((key for key in self.items if start <= key < end), reverse=reverse)
        return [(key, self.get(key)) for key in keys[:limit]]

    def put(self, key, value, **_):
        self.items[key] = (value, frozenset())

    def put_many(self, pairs):
        for pair in pairs:
            self.put(*pair)

    def insert(self, key, value, **_):
        return key not in self.items and self.put(key, value) is None

    def add(self, key, amount):
        value, fields = self.items.get(key, (b"0", frozenset()))
        self.items[key] = (b"%d" % (int(value) + amount), fields)
        return int(value) + amount

    def delete(self, key):
        self.items.pop(key, None)

    def delete_range(self, start, end):
        return len([self.delete(key) for key, _ in self.scan(start, end)])

    def call(self, key, name):
        value, fields = self.items.pop(key, (b"0", frozenset()))
        if fields != {name}:
            self.items[key] = (value, fields ^ {name})
        return sorted(fields ^ {name}) + sorted(fields ^ {name}, reverse=True)

    preview = call


class Session:
    """It ends early if a write without an idempotency key has an unknown outcome."""

    def __init__(self, load, number):
        self._load, self._random, self._model = load, load.random, Model()
        self._span = (b"session/%d/" % number, b"session/%d0" % number)
        self.keys = [self._span[0] + b"%d" % each for each in range(5)]
        self._keyed, self._is_known = [], True

    async def run(self):
        steps = (
            [self._write] * 5
            + [self._read] * 3
            + [self._repeat, self._watch, self._list, self._expire, self._toggle]
        )
        for _ in range(STEPS):
            await self._load.draw("session's step", steps)()
            if not self._is_known:
                return
        await self._send("direct", "delete_range", self._span, {}, keyed=False)
        self._load.outcomes["sessions"] += 1

    def _expect(self, what, found, expected):
        if found != expected:
            raise Violation(f"wrong answer: {what} returned {found}, not {expected}")

    def _some_span(self):
        return sorted(self._random.sample([*self._span, *self.keys], 2))

    async def _write(self):
        random = self._random
        key, value = random.choice(self.keys), b"%d" % random.getrandbits(32)
        pairs, ttl = [(each, value) for each in random.sample(self.keys, 3)], {"ttl": 7 * 86400}
        field = (key, random.choice((b"a", b"b")))
        single = [(name, (key, value), options) for name in ("put", "insert") for options in ({}, ttl)]
        single += [("add", (key, 1), {}), ("delete", (key,), {})]
        bulk = [("put_many", (pairs,), {}), ("delete_range", self._some_span(), {})]
        keyable = [("direct", *each) for each in (*single, ("call", field, {}))]
        keyable += [("in_transaction", *each) for each in (*single, *bulk, ("preview", field, {}))]
        keyable += [("in_pipeline", *bulk[0])]
        others = [("in_pipeline", *single[0]), *(("direct", *each) for each in bulk)]
        writes = [(*each, True) for each in keyable] + [(*each, False) for each in keyable + others]
        await self._send(*self._load.draw("session's write", writes))

    async def _send(self, way, name, arguments, options, keyed):
        load, embedded = self._load, way == "in_pipeline"
        if keyed:
            request = (way, name, arguments, options | {"idempotency_key": self._random.randbytes(12)})
            result = await load.insist(*request, embedded=embedded)
            self._keyed.append((result, request))
        else:
            outcome, result = await load.ask(way, name, arguments, options, embedded=embedded)
            self._is_known = outcome is not Outcome.UNKNOWN
            if outcome is not Outcome.DONE:
                return
        self._expect((way, name, arguments), result, getattr(self._model, name)(*arguments, **options))

    async def _repeat(self):
        """Later reads show whether it changed anything."""
        if self._keyed:
            result, request = self._random.choice(self._keyed)
            await self._load.repeat_keyed(result, *request, embedded=request[0] == "in_pipeline")

    async def _read(self):
        random = self._random
        bounds = {"reverse": random.random() < 0.5, "limit": random.choice((None, 1, 3))}
        name, arguments, options = random.choice(
            [
                ("get", (random.choice(self.keys),), {}),
                ("get_many", (random.choices(self.keys, k=4),), {}),
                ("scan", self._some_span(), bounds),
                ("scan", self._span, {}),
            ]
        )
        way, *span = random.choice((["direct"], ["in_transaction"], ["in_snapshot", self._span]))
        found = await self._load.insist(way, name, arguments, options, *span)
        self._expect((way, name, arguments), found, getattr(self._model, name)(*arguments, **options))

    async def _toggle(self):
        """The item goes with its only field."""
        arguments = (self._random.choice(self.keys), b"c")
        await self._send("direct", "delete", arguments[:1], {}, keyed=True)
        for _ in range(2):
            await self._send("direct", "call", arguments, {}, keyed=True)

    async def _list(self):
        items = self._model.items
        self._expect("list_keys", await self._load.insist("list_keys", self._span[0]), sorted(items))
        if (count := await self._load.insist("direct", "count")) < len(items):
            raise Violation(f"wrong answer: count() is {count}, and one client alone has {len(items)} keys")

    async def _watch(self):
        """A change ends a wait, and refuses a write that watches the key, also when that is sent again."""
        load, key = self._load, self._random.choice(self.keys)
        seen = [await load.insist("direct", "watch", (key,))]
        async with trio.open_nursery() as nursery:
            nursery.start_soon(load.insist, "direct", "wait", (seen,))
            await self._send("direct", "add", (key, 1), {}, keyed=True)
        writes = (("put", key, b"1"), ("insert", key, b"1"), ("delete", key), ("add", key, 1))
        name, *arguments = load.draw("session's watch", writes)
        options = {"watch": seen, "idempotency_key": self._random.choice((None, self._random.randbytes(12)))}
        for _ in range(2):
            if (await load.ask("direct", name, arguments, options))[0] is Outcome.DONE:
                raise Violation(f"wrong answer: {name}{arguments} ignored the change of a watched key")

    async def _expire(self):
        """Later scans show whether it comes back."""
        key, options = self._span[0] + b"brief", {"ttl": 0.2, "idempotency_key": self._random.randbytes(12)}
        await self._load.insist("direct", "put", (key, b"1"), options)
        deadline = trio.current_time() + EXPIRY_S
        while True:
            called = trio.current_time()
            if await self._load.insist("direct", "get", (key,)) is None:
                return
            if called > deadline:
                raise Violation(f"wrong answer: {key} has not expired")
            await trio.sleep(0.3)
