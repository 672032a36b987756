"""Random choices that depend only on a seed, so that every replica makes the same ones."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import cache
from random import Random
from typing import Final

from multiraft.ranges import Refused

Pair = tuple[bytes, bytes]

_REPEATS_MAX: Final = 1_000_000
_REPEATS_BYTES_MAX: Final = 64 << 20
_TOO_MANY: Final = Refused(
    "ERR value is out of range: a negative count returns at most 1000000 elements and 64 MiB"
)


def chooser(seed: int) -> Callable[[int], int]:
    """Return a function that picks a number below its argument."""
    random = Random(seed).random  # the only method whose sequence is the same in all Python versions
    return lambda size: int(random() * size)


def sample(read: Callable[[int], Pair], size: int, count: int, seed: int) -> list[Pair] | Refused:
    """Read up to `count` distinct positions below `size`, or exactly `-count` that may repeat."""
    if not size:
        return []
    if count < 0:
        if -count > _REPEATS_MAX:
            return _TOO_MANY
        read, below = cache(read), chooser(seed)
        found = [read(below(size)) for _ in range(-count)]
        return _TOO_MANY if sum(len(a) + len(b or b"") for a, b in found) > _REPEATS_BYTES_MAX else found
    return [*map(read, distinct(size, count, seed))]


def distinct(size: int, count: int, seed: int) -> Iterator[int]:
    """Yield up to `count` distinct positions below `size`."""
    below = chooser(seed)
    swapped: dict[int, int] = {}  # a Fisher-Yates shuffle that stores only the positions it moved
    for last in reversed(range(max(size - count, 0), size)):
        at = below(last + 1)
        yield swapped.get(at, at)
        swapped[at] = swapped.get(last, last)
