"""The time and the seed that a proposal carries, so that all replicas see the same clock and randomness."""

from __future__ import annotations

import os
from typing import Final, NamedTuple

SEED_BYTES: Final = 16
FORMAT_TIMED: Final = 3
"""Of proposals with a `Moment`, and perhaps an idempotency key. Logs of 0.6 and 0.7 have them."""
FORMAT_REVISED: Final = 4
"""The same fields, for the revised rules of SQL: see `sqlite/rules.py`."""
FORMAT_TERMS: Final = 5
"""With `Terms` too."""


class Terms(NamedTuple):
    """The proposer's settings that decide what a write does. Replicas go by these, and never by their own."""

    library: str
    max_steps: int
    max_bytes: int


class Moment(NamedTuple):
    time_ms: int
    seed: bytes
    format: int = FORMAT_REVISED
    """Of its proposal."""
    terms: Terms | None = None


def new_moment(time_ms: int, terms: Terms | None = None) -> Moment:
    return Moment(time_ms, new_seed(SEED_BYTES), FORMAT_REVISED if terms is None else FORMAT_TERMS, terms)


new_seed = os.urandom
"""Unpredictable, because applications make tokens from it. The simulator replaces it."""
