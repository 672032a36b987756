"""How much disk space compactions need, from the list of SST files. No I/O.

A compaction deletes its inputs only after it has written all its outputs, which can be as large.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from itertools import accumulate
from typing import NamedTuple

Span = tuple[bytes, bytes]
"""Rows from the first, included, to the second, excluded."""


class File(NamedTuple):
    first: bytes
    last: bytes
    size: int
    level: int


def overlapping(files: Iterable[File], spans: Sequence[Span]) -> list[File]:
    """The files that may have rows of these sorted, disjoint spans."""
    ends = [end for _, end in spans]
    return [f for f in files if (at := bisect_right(ends, f.first)) < len(spans) and spans[at][0] <= f.last]


def top_bytes(files: Iterable[File], base_level: int) -> int:
    """The input of a compaction of level 0. Its files all overlap, so it cannot be divided."""
    return sum(each.size for each in files if each.level in (0, base_level))


def deep_bytes(files: Sequence[File], compaction_bytes: int) -> int:
    """The largest input of another compaction: RocksDB's limit, or one file with all that it overlaps."""
    largest = min(compaction_bytes, sum(each.size for each in files))
    upper: list[File] = []
    for level in sorted({each.level for each in files} - {0}):
        lower = sorted(each for each in files if each.level == level)
        firsts, lasts, sizes, _ = zip(*lower, strict=True)
        sums, largest = [0, *accumulate(sizes)], max(largest, *sizes)
        for each in upper:
            overlap = sums[bisect_right(firsts, each.last)] - sums[bisect_left(lasts, each.first)]
            largest = max(largest, each.size + overlap)
        upper = lower
    return largest


def steps(files: Sequence[File], spans: Sequence[Span], step_bytes: int) -> list[Span]:
    """Cover sorted spans by pieces with about `step_bytes` of files. Spans that share a file go together."""
    deep = sorted((each for each in files if each.level), key=lambda each: each.last)
    wanted, found, size = set(overlapping(deep, spans)), list[Span](), 0
    ends = [end for _, end in spans]
    start = spans[0][0]
    for each in deep:
        size += each.size if each in wanted else 0
        end = each.last + b"\0" if each in wanted else each.first
        if start < end < ends[-1] and (size >= step_bytes or each not in wanted):
            found.append((start, end))
            start, size = max(end, spans[bisect_right(ends, end)][0]), 0
    return [*found, (start, ends[-1])]
