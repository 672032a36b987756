"""The time and the seed that a proposal carries, so that all replicas see the same clock and randomness."""

from __future__ import annotations

import os
from typing import Final, NamedTuple

SEED_BYTES: Final = 16
FORMAT_TIMED: Final = 3
"""Of proposals with a `Moment`, and perhaps an idempotency key. Release 0.6 knows no later one."""
FORMAT_REVISED: Final = 4
"""The same fields, for the revised rules of SQL: see `sqlite/rules.py`."""


class Moment(NamedTuple):
    time_ms: int
    seed: bytes
    format: int = FORMAT_REVISED
    """Of its proposal."""


def new_moment(time_ms: int, format_: int = FORMAT_REVISED) -> Moment:
    return Moment(time_ms, new_seed(SEED_BYTES), format_)


new_seed = os.urandom
"""Unpredictable, because applications make tokens from it. The simulator replaces it."""
