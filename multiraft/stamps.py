"""Stamps: how `connect` and `Client` have a write applied once, without a lasting record."""

from __future__ import annotations

import os
import re
import time
from typing import Any, Final

SLOT_BYTES: Final = 12
TIME_HEADER: Final = "Multiraft-Time"
"""The cluster's time in milliseconds. A host sends it with its identity once all hosts take stamps."""
ATTEMPT_HEADER: Final = "Multiraft-Attempt"
"""A stamp for one attempt of a conditional batch, so that a proxy's copy of it does not run."""
_AS_KEY: Final = re.compile(rb"multiraft-stamp:([0-9a-f]{24}):([1-9][0-9]{0,17})")


def as_key(slot: bytes, time_us: int) -> str:
    """A stamp in the form of an idempotency key, for the store's HTTP API."""
    return f"multiraft-stamp:{slot.hex()}:{time_us}"


def stamp_in(key: bytes) -> tuple[bytes, int] | None:
    found = _AS_KEY.fullmatch(key)
    return None if found is None else (bytes.fromhex(found[1].decode()), int(found[2]))


class Stamps:
    """Names a client's writes as `[slot, time in microseconds]`. See ranges/machine/clients.py.

    A slot has one write at a time, so reusing it tells a range that the previous result is no longer needed.
    """

    def __init__(self) -> None:
        self._free: list[bytes] = []
        self._last_us = 0

    def take(self, clock_offset_us: int) -> list[Any]:
        self._last_us = max(self._last_us + 1, time.time_ns() // 1000 + clock_offset_us)
        return [self._free.pop() if self._free else os.urandom(SLOT_BYTES), self._last_us]

    def release(self, stamp: bytes | list[Any] | None) -> None:
        if type(stamp) is list:
            self._free.append(stamp[0])
