"""Clients that count, list and scan all keys, while others create and delete them in bulk.

A key is written only once. So it certainly exists from the reply to its put until a deletion that can reach
it is called, and it is certainly gone after a deletion that was called later.
"""

from contextlib import contextmanager
from itertools import count
from math import inf

import attrs

from multiraft.errors import MultiraftError, OutcomeUnknown
from multiraft.testing.simulator.world import Violation
from tests.sim.database_model import edit
from tests.sim.database_tables import list_all
from tests.sim.store_clients import PREFIXES

CENSUS = ("fill", "fill", "drain", "census")
KEYS_MAX = 40


@attrs.define(eq=False)
class Write:
    start: bytes
    end: bytes
    called: int
    returned: float = inf

    def covers(self, key):
        return self.start <= key < self.end


class CensusClients:
    def __init__(self, clients):
        self._random, self._ticks = clients.world.random("census"), count()
        self._clients, self._puts, self._deletions = clients, {}, []
        self._gone = {}
        """Since when each key is certainly deleted."""

    @contextmanager
    def _writing(self, start=b"", end=b"\xff"):
        write = Write(start, end, next(self._ticks))
        try:
            yield write
        except MultiraftError as error:
            if not isinstance(error, OutcomeUnknown):
                write.called = inf
            raise
        write.returned = next(self._ticks)

    def _span(self):
        first = self._random.randrange(len(PREFIXES))
        return PREFIXES[first], self._random.choice([*PREFIXES[first + 1 : first + 4], b"\xff"][:3])

    def _check(self, what, called, found, start=b"", end=b"\xff", own=None):
        """`found` is keys, or their number."""
        now = next(self._ticks)
        possible = {
            key
            for key, put in self._puts.items()
            if start <= key < end and put.called < now and self._gone.get(key, inf) > called
        }
        certain = {key for key in possible if self._puts[key].returned < called}
        for each in self._deletions:
            if each is not own and each.called < now:
                certain -= {
                    key for key in certain if each.covers(key) and self._puts[key].called < each.returned
                }
        if isinstance(found, int):
            if not len(certain) <= found <= len(possible):
                raise Violation(f"miscounted: {what} gave {found}, not {len(certain)} to {len(possible)}")
        elif found != sorted({*found}) or not certain <= {*found} <= possible:
            raise Violation(
                f"wrong scan: {what} lacks {sorted(certain - {*found})}, or has too much: {found}"
            )

    async def fill(self, db):
        if len(self._puts) - len(self._gone) > KEYS_MAX:
            return
        keys = [
            self._random.choice(PREFIXES) + self._random.choice((b"", b"a")) + b"%d" % next(self._ticks)
            for _ in range(self._random.randint(1, 5))
        ]
        with self._writing() as write:
            self._puts |= dict.fromkeys(keys, write)
            if (how := self._random.randrange(4)) < 2:
                await db.put_many(_Stream(keys) if how else {key: key for key in keys})
            else:
                await db.batch([(edit, key, [("value", key)]) for key in keys])
        self._clients.interject("census")  # while other ranges still have intents

    async def drain(self, db):
        """A deletion with an unknown outcome makes its span uncertain forever, so later ones keep to it."""
        is_clear = self._random.random() < 0.1
        span = () if is_clear else self._span()
        unknown = [each for each in self._deletions if each.returned == inf > each.called]
        if len(unknown) > (0 if is_clear else 1):
            is_clear, span = False, (unknown[0].start, unknown[0].end)
        with self._writing(*span) as write:
            self._deletions.append(write)
            deleted = await (db.clear() if is_clear else db.delete_range(write.start, write.end))
        for key, put in self._puts.items():
            if write.covers(key) and put.returned < write.called:
                self._gone.setdefault(key, write.returned)
        if not is_clear:
            self._check("delete_range", write.called, deleted, write.start, write.end, write)

    async def census(self, db, how=None):
        how, called = (
            how or self._random.choice(("count", "count", "list_keys", "scan", "snapshot")),
            next(self._ticks),
        )
        span, reverse = self._span() if self._random.random() < 0.5 else (), self._random.random() < 0.5
        if how == "count":
            self._check(how, called, await db.count())
        elif how == "list_keys":
            self._check(how, called, sorted(await list_all(db)))
        else:
            if how == "scan":
                keys = [key async for key, _ in db.scan(*span, reverse=reverse)]
            else:
                async with db.snapshot(*span, pause_s=0.2) as view:
                    keys = [key async for key, _ in view.scan(reverse=reverse)]
                    if await view.get_many(keys) != keys:
                        raise Violation(f"wrong scan: a snapshot's get_many differs from {keys}")
            self._check(how, called, keys[::-1] if reverse else keys, *span)

    async def verify(self, db, _skew_ms):
        for how in ("count", "list_keys", "scan") if self._puts else ():
            await self.census(db, how)


class _Stream:
    """An asynchronous iterable that needs no cleanup."""

    def __init__(self, keys):
        self._keys = [*keys]

    def __aiter__(self):
        return self

    async def __anext__(self):
        if not self._keys:
            raise StopAsyncIteration
        return (self._keys.pop(),) * 2
