"""Idempotency keys as requests carry them, and the results of a repeat."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import fields, is_dataclass
from datetime import UTC, time, timedelta
from enum import Enum
from functools import partial
from hashlib import blake2b
from inspect import isclass, isroutine, unwrap
from pathlib import PurePath
from typing import Any, Final, NamedTuple
from uuid import UUID

import attrs
import cbor2

from multiraft.cluster.model.arguments import raw_idempotency_key
from multiraft.ranges.model.limits import check_bytes
from multiraft.values import dumps, loads

IdempotencyKey = bytes | str | UUID

_UUID7: Final = re.compile(rb"(?i)[0-9a-f]{8}-?[0-9a-f]{4}-?7[0-9a-f]{3}-?[89ab][0-9a-f]{3}-?[0-9a-f]{12}")
_UUID7_SINCE_MS: Final = 1_700_000_000_000
_UUID7_AHEAD_MS: Final = 86_400_000
"""Outside these times a key only looks like a UUIDv7, as one in 64 random 16-byte strings does."""


class Token(NamedTuple):
    """An idempotency key as a request carries it."""

    anchor: bytes
    key: bytes
    digest: bytes
    """Of the request's arguments. Empty for a stamp, whose slot and time are in `key` and `issued_ms`."""
    issued_ms: int
    """The timestamp of a UUIDv7, else 0."""
    expires_ms: int
    results: Any = None
    """The results that the committing range does not compute itself: those of prepared calls by position,
    or a list with the result of a transaction's function. A number is their size if they were staged."""

    def with_results(self, results: object) -> Token:
        return tuple.__new__(type(self), (*self[:-1], results))


class ClientToken(Token):
    """Marks a connected client's write, which may be as large as an embedded one even in the store."""

    __slots__ = ()


def stamp_token(anchor: bytes, slot: bytes, time_us: int) -> Token:
    """For a write that its client has named (machine/clients.py). Only in entries of format 3."""
    return tuple.__new__(ClientToken, (anchor, slot, b"", time_us, 0, None))


def make_token(
    key: IdempotencyKey, anchor: bytes | None, arguments: object, now: int, keep_s: float
) -> Token:
    """Without an `anchor`, the key's own hash is the anchor. Raises: TypeError, ValueError."""
    raw = check_bytes(raw_idempotency_key(key), "a key")
    text = raw.hex().encode() if len(raw) == 16 else raw
    issued = int(text.replace(b"-", b"")[:12], 16) if _UUID7.fullmatch(text) else 0
    if not _UUID7_SINCE_MS <= issued <= now + _UUID7_AHEAD_MS:
        issued = 0
    # Counting from `issued` keeps a client with a fast clock from pushing the horizon past other clients.
    expires = max(now, issued) + int(keep_s * 1000)
    return Token(anchor or _hash(raw), raw, _hash(dumps(arguments, canonical=True)), issued, expires)


def bundle(tokens: Sequence[Token]) -> Token:
    """One token without a key that stands for several with the same anchor: all are used, or none."""
    return Token(tokens[0].anchor, b"", b"", 0, 0, [[*each] for each in tokens])


def digest_of(body: Callable[..., object], arguments: Sequence[object]) -> bytes:
    """Hash a transaction's body and arguments, with the same result in every process."""
    digest = blake2b(digest_size=16)
    for each in (unwrap(body), *arguments):
        try:
            digest.update(cbor2.dumps(each, canonical=True, timezone=UTC, default=_encode_object))
        except (cbor2.CBORError, TypeError, ValueError, RecursionError):  # a cycle, for example
            digest.update(dumps(cbor2.undefined))
    return digest.digest()


def _encode_object(encoder: cbor2.CBOREncoder, value: Any) -> None:
    """Encode what `==` would compare. The state of a connection or a lock is not part of a request."""
    kind: Any = type(value)
    state: object
    if isinstance(value, partial):
        state = [value.func, value.args, value.keywords]
    elif isroutine(value) or isclass(value):
        state = getattr(value, "__name__", None)
    elif isinstance(value, (Enum, PurePath, range, time, timedelta)):
        state = str(value)
    elif kind.__eq__ is object.__eq__:
        state = None
    elif is_dataclass(kind):
        state = [getattr(value, each.name, None) for each in fields(kind) if each.compare]
    elif attrs.has(kind):
        state = [getattr(value, each.name, None) for each in attrs.fields(kind) if each.eq]
    else:
        state = getattr(value, "__dict__", None)
    encoder.encode(cbor2.undefined if state is None else [kind.__name__, state])


def _hash(data: bytes) -> bytes:
    return blake2b(data, digest_size=16).digest()


class Replayed(list[Any]):
    """The results of the request that first used an idempotency key."""


def replayed(stored: Sequence[Any]) -> Replayed:
    """Decode the detail of `REPLAYED`."""
    elsewhere, own = map(loads, stored)
    if isinstance(elsewhere, list):
        return Replayed(elsewhere)
    elsewhere, rest = elsewhere or {}, iter(own)
    return Replayed(
        elsewhere[at] if at in elsewhere else next(rest) for at in range(len(elsewhere) + len(own))
    )
