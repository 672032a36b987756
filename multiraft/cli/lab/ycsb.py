"""The workloads of YCSB, the Yahoo! Cloud Serving Benchmark, as its core package has them. Pure.

Cooper et al., "Benchmarking Cloud Serving Systems with YCSB" (2010). Popular records are chosen by the
algorithm of Gray et al., "Quickly Generating Billion-Record Synthetic Databases" (1994), section 3.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from itertools import accumulate
from typing import Final

import attrs

MODE: Final = "ycsb-"
"""How the names of these modes begin in `multiraft bench`; the workload's letter follows."""
SKEW: Final = 0.99
"""YCSB's constant: the record of rank r is chosen in proportion to 1 / r ** SKEW."""
RANKS: Final = 10_000_000_000
"""Zipfian choices are made among so many, and scattered over the records there are."""
RANKS_SUM: Final = 26.46902820178302
"""Of 1 / r ** SKEW over all of them."""
SCAN_MAX: Final = 100
"""Records of a scan: 1 to so many, each number as often."""

Random = Callable[[], float]
"""Uniform in [0, 1)."""


@attrs.frozen
class Workload:
    """Which operations, and on which records."""

    about: str
    operations: Mapping[str, float]
    """Their shares."""
    latest: bool = False
    """New records are the popular ones. Otherwise popularity has nothing to do with age."""

    def operation(self, random: Random) -> str:
        """The next one."""
        at = random()
        for name, up_to in zip(self.operations, accumulate(self.operations.values()), strict=True):
            if at < up_to:
                return name
        return next(iter(self.operations))  # the shares may add up to a hair less than 1


WORKLOADS: Final[Mapping[str, Workload]] = {
    "A": Workload("50% reads, 50% updates", {"read": 0.5, "update": 0.5}),
    "B": Workload("95% reads, 5% updates", {"read": 0.95, "update": 0.05}),
    "C": Workload("100% reads", {"read": 1.0}),
    "D": Workload(
        "95% reads, mostly of recent records, 5% inserts", {"read": 0.95, "insert": 0.05}, latest=True
    ),
    "E": Workload("95% scans of up to 100 records, 5% inserts", {"scan": 0.95, "insert": 0.05}),
    "F": Workload("50% reads, 50% read-modify-writes", {"read": 0.5, "modify": 0.5}),
}


class Zipfian:
    """Ranks from 0 on, 0 the most popular."""

    def __init__(self, count: int, total: float | None = None) -> None:
        """`total`: the sum of 1 / r ** SKEW up to `count`, where it is known."""
        self._summed = 0
        self._total = 0.0
        if total is None:
            self.grow(count)
        else:
            self._summed, self._total = count, total

    def grow(self, count: int) -> None:
        """There are more ranks now."""
        self._total += sum(1 / rank**SKEW for rank in range(self._summed + 1, count + 1))
        self._summed = max(self._summed, count)

    def next(self, random: Random) -> int:
        count, total = self._summed, self._total
        uniform = random()
        if uniform * total < 1:
            return 0
        two = 1 + 0.5**SKEW
        if uniform * total < two:
            return 1
        eta = (1 - (2 / count) ** (1 - SKEW)) / (1 - two / total)
        return min(count - 1, int(count * (eta * uniform - eta + 1) ** (1 / (1 - SKEW))))


class Chooser:
    """Which record an operation is about, by its place in the order of inserts."""

    def __init__(self, workload: Workload, records: int, random: Random) -> None:
        self._latest = Zipfian(records) if workload.latest else None
        self._popular = Zipfian(RANKS, RANKS_SUM)
        self._records = records
        self._random = random

    def next(self, count: int) -> int:
        """One of the `count` records that there are."""
        if self._latest is None:
            return scattered(self._popular.next(self._random)) % self._records
        self._latest.grow(count)
        return count - 1 - self._latest.next(self._random)


def scattered(number: int) -> int:
    """FNV-1a over eight bytes, as YCSB takes it, without a sign."""
    value = 0xCBF29CE484222325
    for _ in range(8):
        value = ((value ^ (number & 0xFF)) * 0x100000001B3) & 0xFFFFFFFFFFFFFFFF
        number >>= 8
    return abs(value - (1 << 64) if value >> 63 else value)


def key_of(number: int) -> bytes:
    """The key of the record that was inserted as number `number`. The order of keys is not the order of
    inserts."""
    return b"user%019d" % scattered(number)
