"""Idempotency keys as a client sends them."""

from __future__ import annotations

import os
import time

from multiraft.ranges.model.tokens import IdempotencyKey, make_token


def encode_key(key: IdempotencyKey | None) -> bytes:
    """Check the caller's key, or make one: a UUIDv7, so that no delay can get a request applied twice."""
    if key is not None:
        return make_token(key, None, None, 0, 0).key
    raw = bytearray((time.time_ns() // 1_000_000).to_bytes(6) + os.urandom(10))
    raw[6], raw[8] = 0x70 | raw[6] & 0x0F, 0x80 | raw[8] & 0x3F
    return bytes(raw)
