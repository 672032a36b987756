"""A range's replicated state in a form that is equal on all healthy replicas, for the consistency check.

It leaves out what each replica arranges for itself: spaces, slots, derived indexes, the item count, and the
fields of deleted items. Stored results are encoded again, because releases up to 0.3 wrote their sets in the
order of each process. Everything else is taken as it is stored, so new fields of a row are covered.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from hashlib import sha256
from typing import Any, Final

import cbor2

from multiraft import native
from multiraft.ranges.machine.clients import CLIENT
from multiraft.ranges.machine.deletions import FIRST_SLOT
from multiraft.ranges.machine.keyspace import Keyspace
from multiraft.ranges.machine.receipts import LOCK, RECEIPT
from multiraft.ranges.model.locks import Footprint, Lock
from multiraft.ranges.state.rows import HEAD_BYTES, KEY_AT, NUMBER, STRING, Head, Row, after, pending_rows
from multiraft.types import Chunk

VERSION: Final = 2
"""Raise it whenever an unchanged state would give other chunks."""


def canonical_state(keys: Keyspace, ahead: int) -> Iterator[Chunk]:
    """Capture the state now; a worker reads it later. Items have their keys, other parts a text name."""
    return _chunks(keys.pinned(), ahead, () if keys.history is None else keys.history.snapshot())


def _chunks(keys: Keyspace, ahead: int, history: Iterable[Row]) -> Iterator[Chunk]:
    iterate, slots = keys.rows.iterate, pending_rows(keys.group)
    buckets = slots + NUMBER.pack(FIRST_SLOT)
    for row, value in history:
        yield "change history", _pair(row, cbor2.dumps(cbor2.loads(value), canonical=True))
    for row, value in iterate(buckets, after(slots)):
        yield "deleted versions", _pair(row[len(slots) :], value)
    for row, value in keys.side.by_anchor(iterate):
        yield "idempotency keys", _pair(row[KEY_AT:], _idempotency_row(value))
    for digest in sorted(sha256(_record(value)).digest() for _, value in iterate(slots, buckets)):
        yield "receipts and locks", digest
    yield "time", cbor2.dumps([keys.time, ahead])
    for row, value in keys.parts.by_key(iterate, b"\0", None):
        key = row[KEY_AT:]
        yield key, value
        if (len(value) < HEAD_BYTES or value[0] != STRING) and (birth := Head.decode(value).birth):
            prefix = keys.parts.of(key).fields_of(key, birth)
            for name, field in iterate(prefix, after(prefix)):
                yield key, _pair(name[len(prefix) :], field)


def _pair(name: bytes, value: bytes) -> bytes:
    return b"%d:%b%b" % (len(name), name, value)


def _results(data: Any) -> Any:
    """Encoded results with sorted sets and maps. What cannot be decoded is compared as it is."""
    try:
        return cbor2.dumps(cbor2.loads(data), canonical=True) if type(data) is bytes else data
    except (cbor2.CBORError, ValueError, RecursionError):
        return data


def _idempotency_row(row: bytes) -> bytes:
    try:
        digest, issued_ms, *stored = cbor2.loads(row[NUMBER.size :])
        return row[: NUMBER.size] + cbor2.dumps([digest, issued_ms, *map(_results, stored)])
    except (cbor2.CBORError, ValueError, TypeError):  # damage must show as a difference
        return row


def _record(row: bytes) -> bytes:
    """A slot's record without the orders that depend on a restart or on string hashing."""
    record: list[Any]
    kind, *record = native.loads(row)
    if kind == RECEIPT and record[-1] is not None:
        # Only the code of a rejection: its detail lists the blocking locks in this replica's order.
        record[-1] = [each[:1] if type(each) is list else _results(each) for each in record[-1]]
    elif kind == CLIENT:
        record[-1] = [*map(_results, record[-1])]
    elif kind == LOCK:
        lock = Lock.decode(record, 0)
        footprint = Footprint(dict(sorted(lock.footprint.points.items())), lock.footprint.spans)
        intents = [each._replace(fields=dict(sorted(each.fields.items()))) for each in lock.intents]
        record = lock.holding(footprint, intents).encode()
    return cbor2.dumps([kind, *record])
