"""Random entries of every kind. Keys, ids and times come from small sets, so they often meet at an edge."""

import sys
import tempfile
from contextlib import closing
from random import Random

import cbor2

from multiraft.ranges.model import commands as c
from multiraft.ranges.model.limits import SKEW_MS
from multiraft.ranges.model.tokens import Token
from multiraft.types import Entry
from multiraft.values import dumps
from tests.ranges.replay import KEYS, SPAN, open_machines

VALUES = [b"", b"1", b"value", None]
NAMES = [b"", b"f", b"f\0", b"g"]
STEP_MS = 1000


def anchor_of(id_):
    return KEYS[int.from_bytes(id_) % len(KEYS)]


class RandomLog:
    """Looks at a range that applies the entries, so that many of them succeed.

    Attributes:
        used: The keys that the last entry needs in one range.
        mistakes: Also draw what callers of earlier releases could get wrong, and keys of another range.
    """

    def __init__(self, seed, machine, *, mistakes=False):
        self.random, self.machine, self.mistakes = Random(seed), machine, mistakes
        self.pick, self._ids = self.random.choice, len(KEYS)
        machine.key_range = SPAN

    def chance(self, share):
        return self.random.random() < share

    def some(self, draw, *counts):
        return [draw() for _ in range(self.pick(counts))]

    def use(self, key):
        self.used.append(key)
        return key

    def key(self):
        if self.mistakes and self.chance(0.02):
            return SPAN.end
        return self.use(self.pick(self.used if self.used and self.chance(0.6) else KEYS))

    def span(self):
        start, end = sorted(self.random.sample([*KEYS, SPAN.end], 2))
        self.used += [key for key in KEYS if start <= key < end]
        return start, None if self.mistakes and self.chance(0.05) else end

    def time(self, *steps):
        return max(self.machine.keys.time + STEP_MS * self.pick(steps), 1)

    def now(self):
        if self.chance(0.85):
            return self.pick([0, self.machine.keys.time])
        return self.time(1, 1, 1, 2, -1, -SKEW_MS // STEP_MS, -SKEW_MS // STEP_MS - 1)

    def locks(self):
        return [*((self.machine.keys.pending and self.machine.keys.pending.locks) or ())]

    def id(self, new=0.0, locked=0.3):
        if self.locks() and self.chance(locked):
            return self.pick(self.locks()).id
        if self.chance(new):
            self._ids += self.pick([1, 1, 2])
            return self._ids.to_bytes(2)
        return (self._ids - self.random.randrange(len(KEYS))).to_bytes(2)

    def anchored_id(self, new=0.0):
        self.use(anchor_of(id_ := self.id(new)))
        return id_

    def call(self):
        pick, key = self.pick, self.key()
        if self.chance(0.05):
            return "misbehave", key, pick(["abort", "write", "mail" if self.mistakes else "not"])
        return pick(
            [
                (".put", key, pick(VALUES)),
                (".version", key, *self.some(self.mark, 0, 1)),
                ("look", key, pick(NAMES), pick([*NAMES, None]), pick([0, 1, None]), self.chance(0.5)),
                ("look", key),
                ("set", key, "value", pick(VALUES)),
                ("set", key, "tag", pick([0, 1, 255, 256])),
                *[("set", key, "expires_ms", self.time(0, 1, 1, 2) * self.chance(0.9))] * 2,
                *[("field", key, pick(NAMES), pick(VALUES))] * 4,
            ]
        )

    def mark(self):
        return self.machine.keys.version_since(self.pick(self.used or KEYS), 0) - self.chance(0.3)

    def check(self):
        keys = self.machine.keys
        if self.mistakes and self.chance(0.05):
            return self.pick([(self.key(), "1"), (self.key(), 0, "1"), (self.key(), 0.0), b"key", b""])
        if self.chance(0.4):
            start, end = self.span()
            count = sum(keys.version(key) > 0 for key, _ in keys.heads(start, end)) + self.chance(0.1)
            return start, end, self.pick([self.mark(), keys.mark]), count
        key = self.key()
        return self.pick([(key, keys.version(key)), (key, self.mark()), (key, -1), (key, 0, self.mark())])

    def token(self):
        issued, results = self.time(-2, -1, 0) * self.chance(0.7), self.pick([None, {1: 5}, [7]])
        return Token(self.key(), b"once", self.pick([b"1", b"1", b"2"]), issued, self.time(0, 1), results)

    def calls(self, id_):
        staged = [each.chunk[0] for each in self.locks() if each.id == id_ and each.chunk]
        if staged and self.chance(0.7):
            key = self.use(KEYS[position := staged[0]])
            return [(".staged", key, position, len(dumps((".put", key, b"staged"))))]
        return self.some(self.call, 0, 1, 1, 2, 3, 5)

    def request(self, id_):
        if self.chance(0.02):
            self.used += KEYS
            return c.Clear(self.key())
        if self.chance(0.3):
            return self.key(), self.pick(VALUES)
        token, max_bytes = self.token() if self.chance(0.3) else None, self.pick([*[None] * 9, 0, 1, 5])
        return c.body_of(self.calls(id_), self.some(self.check, 0, 0, 1), token, max_bytes)

    def write(self):
        id_, drops = self.anchored_id(0.9), self.some(self.anchored_id, 0, 0, 1)
        # A commit releases the attempt's locks in its own range only.
        self.used += [
            key for key in KEYS for each in self.locks() if each.id == id_ and key in each.footprint
        ]
        requests = self.some(lambda: self.request(id_), 1, 1, 2, 3)
        streams = self.pick([None, [self.pick([0, 1]) for _ in requests]])
        spans = self.pick([None, None, [], [(SPAN.end, None)]])
        return c.Write(anchor_of(id_), self.now(), id_, drops, requests, streams, spans)

    def prepare(self):
        id_, key = self.id(0.9, locked=0.6), self.use(self.pick(KEYS))
        staged = [each.chunk for each in self.locks() if each.id == id_ and each.chunk]
        if len(staged) == 1 or (not staged and self.chance(0.2)):
            key = self.use(KEYS[position := staged[0][0] if staged else KEYS.index(key)])
            data = dumps((".put", key, b"staged"))
            body, locks = c.chunk_of(position, data[5:] if staged else data[:5]), [key]
        else:
            body = c.body_of(self.calls(id_), self.some(self.check, 0, 0, 1))
            locks = self.some(lambda: self.pick([self.key, self.span])(), 0, 0, 1)
            locks = [self.pick([each, [each]]) for each in locks]
        return c.Prepare(key, self.now(), id_, anchor_of(id_), "host:1", b"age" + id_, body, locks)

    def settle(self):
        id_ = self.anchored_id(0.1)
        return self.pick([c.Settle, c.Settle, c.Close])(anchor_of(id_), id_)

    def resolve(self):
        return c.Resolve(KEYS[0], self.id(locked=0.9), self.chance(0.7))

    def expire(self):
        ids, tokens = self.some(self.anchored_id, 0, 1), self.some(lambda: (self.key(), b"once"), 1, 2)
        return c.Expire(self.key(), self.time(0), ids, tokens)

    def sweep(self):
        if self.chance(0.2):
            self.used += KEYS
            return c.Rewind(KEYS[0], self.time(-2, -3))
        return c.Sweep(self.key(), self.time(0, 1), self.some(self.key, 1, 3))

    def retain(self):
        id_ = self.anchored_id(0.9)
        return c.Retain(*self.span(), id_, b"epoch" + id_, self.pick([0, STEP_MS, STEP_MS, 4 * STEP_MS]))

    def trim(self):
        return c.Trim(KEYS[0], self.time(0, 0, 0, 1, 4, 60), self.pick([self.machine.mark, self.mark()]))

    def draw(self):
        self.used = []
        often = [self.write] * 9 + [self.prepare] * 4 + [self.resolve, self.settle, self.trim] * 2
        return self.pick([*often, self.expire, self.sweep, self.retain])()


def logs(count, length, *, mistakes):
    with tempfile.TemporaryDirectory() as folder, closing(open_machines(folder)) as machines:
        for seed in range(1, count + 1):
            source, log = RandomLog(seed, machines(seed), mistakes=mistakes), []
            for index in range(1, length + 1):
                log.append(c.encode(source.draw()))
                source.machine.apply([Entry(index, 1, log[-1])])
            yield log


if __name__ == "__main__":
    sys.stdout.buffer.write(cbor2.dumps([*logs(20, 250, mistakes=True)]))
