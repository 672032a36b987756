"""The time and the seed that a proposal carries, so that all replicas see the same clock and randomness."""

from __future__ import annotations

import os
from typing import Final, NamedTuple

SEED_BYTES: Final = 16


class Moment(NamedTuple):
    time_ms: int
    seed: bytes


def new_moment(time_ms: int) -> Moment:
    return Moment(time_ms, new_seed(SEED_BYTES))


new_seed = os.urandom
"""Unpredictable, because applications make tokens from it. The simulator replaces it."""
