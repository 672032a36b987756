"""Machines for these tests, and for the processes that they start."""

import os
import time
from collections import Counter

import cbor2

from multiraft import StateMachine


class Tally(StateMachine):
    """Counts the proposals for each key. A query is a key, or a span whose counts it adds up."""

    def __init__(self, _group):
        self.counts = Counter()

    def check_proposal(self, data):
        if data == b"malformed":
            raise ValueError("not a proposal")

    def apply(self, entries):
        results = []
        for entry in entries:
            assert entry.data != b"poison"
            assert entry.key in self.key_range
            self.counts[entry.key] += 1
            results.append(self.counts[entry.key])
        return results

    def query(self, request):
        if isinstance(request, bytes):
            return self.counts[request]
        start, end = request
        return sum(n for key, n in self.counts.items() if start <= key and (end is None or key < end))

    def snapshot(self):
        return [cbor2.dumps(dict(self.counts))]

    def restore(self, chunks):
        self.counts = Counter(cbor2.loads(b"".join(chunks)))

    def check_split(self, request):
        pass

    def split(self, entry, right):
        moved = {key: self.counts.pop(key) for key in [*self.counts] if key >= entry.data}
        if right is not None:
            right.counts = Counter(moved)

    def check_merge(self, right):
        pass

    def merge(self, _entry, right):
        self.counts += right.counts


class SlowWhenMany(Tally):
    made = 0

    def __init__(self, group):
        super().__init__(group)
        self.blocking = True
        SlowWhenMany.made += 1

    def apply(self, entries):
        time.sleep(1 if self.made > 4 else 0)
        return super().apply(entries)


class Answer(list):
    alive = 0

    def __del__(self):
        Answer.alive -= 1


class Verbose(Tally):
    """Answers with the number of answers in memory, and as many bytes as were asked for."""

    blocking = True

    def query(self, request):
        time.sleep(0.05)
        Answer.alive += 1
        return Answer([Answer.alive, bytes(request)])


def payload(n):
    with open(os.environ.get("NUMBERS", os.devnull), "a") as file:
        file.write(f"{n}\n")
    return b"%05d" % n


def poison(_):
    return b"poison"


def malformed(_):
    return b"malformed"


class LargeResults(Tally):
    def apply(self, entries):
        return [b"x" * int(entry.data) for entry in entries]
