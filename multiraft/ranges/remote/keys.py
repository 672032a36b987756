"""Idempotency keys as a client sends them."""

from __future__ import annotations

import os
import time
from typing import Any

from multiraft.ranges.model.tokens import IdempotencyKey, make_token
from multiraft.ranges.remote.wire import SLOT_BYTES


def encode_key(key: IdempotencyKey | None) -> bytes:
    """Check the caller's key, or make one: a UUIDv7, so that no delay can get a request applied twice."""
    if key is not None:
        return make_token(key, None, None, 0, 0).key
    raw = bytearray((time.time_ns() // 1_000_000).to_bytes(6) + os.urandom(10))
    raw[6], raw[8] = 0x70 | raw[6] & 0x0F, 0x80 | raw[8] & 0x3F
    return bytes(raw)


class Stamps:
    """Names a client's writes as `[slot, time in microseconds]`. See machine/clients.py.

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
