"""Random requests on a table of five keys. They crowd on the keys of the last write, and on edges."""

from itertools import count
from math import ceil

from tests.sim.database_model import ADDED_MAX, VALUES, edit, look, step

NAMES = (b"a", b"a\0", b"b", b"b\0", b"c")
FIELDS = (b"", b"f", b"f\0", b"g")
TTLS = (0.008, 0.015, 0.015, 0.03, 0.25)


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


class Requests:
    """Draws for `self.table`. The seed decides how many items expire, and how many have fields."""

    def __init__(self, random):
        self._random, self._numbers, self._serials = random, count(1), count()
        self._expiring, self._edits = random.choice((0, 2, 4)), random.choice((1, 2, 6))

    def _chance(self, probability):
        return self._random.random() < probability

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

    def _calls(self, keys, number):
        calls = [self._edit(key, number) if self._chance(0.8) else self._look(key) for key in keys]
        return calls, (b"request %d" % number, keys[0]) if self._chance(0.35) else None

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
