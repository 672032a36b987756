"""Correct machines for `open_host` pass `check_machine` with only the arguments of earlier releases."""

import json
import warnings
from collections import Counter
from contextlib import nullcontext
from dataclasses import dataclass

import pytest

from multiraft import StateMachine
from multiraft.testing import check_machine

pytestmark = pytest.mark.slow

PROPOSALS = [b"a 1", b"b 2", b"c 3", b"a 4", b"c 5", b"b 6"] * 2


@dataclass
class Receipt:
    total: int


class Sums(StateMachine):
    def __init__(self):
        self.sums, self.steps = Counter(), 0

    def apply(self, entries):
        return [self.add(*entry.data.decode().split()) for entry in entries]

    def add(self, name, amount):
        self.sums[name] += int(amount)
        self.steps += 1
        return self.sums[name]

    def query(self, request):
        return self.sums[request]

    def snapshot(self):
        return [json.dumps([self.sums, self.steps]).encode()]

    def restore(self, chunks):
        sums, self.steps = json.loads(b"".join(chunks))
        self.sums = Counter(sums)

    def check_split(self, request):
        pass

    def check_merge(self, right):
        pass

    def boundary(self, request):
        return request.decode()

    def split(self, entry, right):
        at = self.boundary(entry.data)
        moved = Counter({name: self.sums.pop(name) for name in [*self.sums] if name >= at})
        self.steps += 1
        if right is not None:
            right.sums = moved

    def merge(self, _, right):
        self.sums.update(right.sums)


class ResultsAreObjects(Sums):
    def add(self, name, amount):
        return Receipt(super().add(name, amount))


class RequestHasWords(Sums):
    def boundary(self, request):
        return request.decode().split()[1]


class RequestNamesAPlan(Sums):
    def boundary(self, request):
        return {b"halve": "b"}[request]


class RequestIsAsserted(Sums):
    def boundary(self, request):
        assert request.startswith(b"at:")
        return request[3:].decode()


class ResultsCountSplits(Sums):
    def add(self, name, amount):
        return super().add(name, amount), self.steps


class AnswersCountSplits(Sums):
    def query(self, request):
        return self.sums[request], self.steps


class QueryReadsTwoKeys(Sums):
    def query(self, _):
        return min(self.sums["a"], self.sums["c"])


class HasItsOwnKeyRange(Sums):
    key_range = property(lambda _: ("a", "z"))


class StoreOfOneGroup:
    batch = staticmethod(nullcontext)

    def __call__(self, group):
        return {1: Sums}[group]()


@pytest.mark.parametrize("make", [Sums, *Sums.__subclasses__(), StoreOfOneGroup])
def test_a_correct_machine_passes(make):
    with warnings.catch_warnings(record=True, action="error"):
        check_machine(lambda: make(), PROPOSALS, queries=["a", "b", "c"])
