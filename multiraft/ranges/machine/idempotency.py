"""Idempotency keys: rows that keep a request's result, so that a repeat is answered and not applied."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

import cbor2

from multiraft.cbor import sort_sets
from multiraft.ranges.model.limits import TIME_MAX
from multiraft.ranges.model.outcomes import REPLAYED, REUSED, Rejected
from multiraft.ranges.model.tokens import Token
from multiraft.ranges.state.rows import IDEMPOTENCY, KEY_AT, NUMBER, Row, ended, key_of_field
from multiraft.values import dumps

if TYPE_CHECKING:
    from multiraft.ranges.machine.keyspace import Keyspace

EXPIRED_MAX: Final = 500
"""Rows that one entry deletes."""
_NONE: Final = dumps(None)


def _row(keys: Keyspace, anchor: bytes, key: bytes) -> bytes:
    return keys.side.of(anchor).start + IDEMPOTENCY + ended(anchor) + key


def check_unused(keys: Keyspace, token: Token) -> None:
    """Raises: Rejected, with the stored result if this is a repeat."""
    if not token.key:
        for each in token.results:
            check_unused(keys, Token(*each))
        return
    if not token.digest:
        if keys.pending is not None and keys.pending.clients is not None:
            keys.pending.clients.check_unused(token.key, token.issued_ms)
        return
    row = keys.rows.find(_row(keys, token.anchor, token.key))
    if row is not None:
        digest, _, *stored = cbor2.loads(row[NUMBER.size :])
        if digest != token.digest:
            raise Rejected(REUSED, f"idempotency key {token.key!r} was already used with other arguments")
        raise Rejected(REPLAYED, stored)
    if keys.pending is not None and 0 < token.issued_ms <= keys.pending.uuid_horizon:
        reason = f"idempotency key {token.key!r} is older than idempotency_s; it may have been used before"
        raise Rejected(REUSED, reason)


def remember(keys: Keyspace, token: Token, results: bytes) -> None:
    if not token.key:
        for each in token.results:
            remember(keys, Token(*each), dumps([]))
        return
    # Each replica has decoded these results, so their sets are in the order of its process.
    elsewhere = _NONE if token.results is None else sort_sets(dumps(token.results))
    if not token.digest:
        assert keys.pending is not None
        keys.pending.own_clients().remember(token.key, token.issued_ms, (elsewhere, results))
        return
    keys.allocate_side()
    record = cbor2.dumps((token.digest, token.issued_ms, elsewhere, results))
    keys.state.writes[_row(keys, token.anchor, token.key)] = NUMBER.pack(token.expires_ms) + record
    keys.next_token_expiry = min(keys.next_token_expiry, token.expires_ms)


def forget(keys: Keyspace, anchor: bytes, key: bytes, now: int) -> None:
    """Delete a row if it has expired."""
    name = _row(keys, anchor, key)
    row = keys.rows.find(name)
    if row is not None and NUMBER.unpack_from(row)[0] <= now:
        assert keys.pending is not None
        keys.state.writes[name] = None
        keys.pending.raise_horizons(uuid_horizon=cbor2.loads(row[NUMBER.size :])[1])


def find_expired(rows: Iterator[Row], now: int, max_bytes: int) -> tuple[list[tuple[bytes, bytes]], int]:
    """Read on for one entry's worth of expired keys. Also returns the earliest expiry among the others."""
    found, earliest = list[tuple[bytes, bytes]](), TIME_MAX
    for row, value in rows:
        expires = NUMBER.unpack_from(value)[0]
        if expires > now:
            earliest = min(earliest, expires)
            continue
        found.append((key_of_field(row), row[row.index(b"\0\1", KEY_AT) + 2 :]))
        max_bytes -= len(row)
        if len(found) == EXPIRED_MAX or max_bytes <= 0:
            break
    return found, earliest
