"""Reads items for the data commands, and prints them."""

from __future__ import annotations

import math
import time
from base64 import b64encode
from collections.abc import Iterator, Sequence
from typing import Any, Final
from uuid import UUID

import attrs

from multiraft.cli.output import print_json
from multiraft.counts import count
from multiraft.kv.types import shown
from multiraft.ranges import TransactionTooLarge, display
from multiraft.ranges.model.functions import STANDARD
from multiraft.ranges.model.standard import DESCRIBE
from multiraft.sync import Database

BATCH_KEYS: Final = 200
FIELD_BYTES: Final = 16 << 20
"""Of the fields in one reply."""


@attrs.define
class Shown:
    key: bytes
    value: bytes
    tag: int
    expires_ms: int
    version: int
    field_count: int
    """-1 while `restore --live` loads them."""
    fields: Sequence[Any]
    type: str | None = None
    """Of the store. Its value and tag are internal then."""


def read_items(db: Database, keys: Sequence[bytes], fields: int) -> Iterator[Shown]:
    """Those of the keys that exist, each with up to so many fields."""
    describe, size = STANDARD[DESCRIBE], FIELD_BYTES // max(len(keys), 1)
    try:
        found = db.batch([(describe, key, b"", max(fields, 1), size) for key in keys])
    except TransactionTooLarge:
        if len(keys) == 1:
            raise
        for key in keys:
            yield from read_items(db, [key], fields)
        return
    for item in (Shown(key, *each) for key, each in zip(keys, found, strict=True) if each):
        stored = item.fields
        if item.field_count < 0:
            item.type = "being restored"
            yield item
            continue
        if (first := shown.FIRST_FIELD.get(item.tag)) is not None:
            stored = (db.query(describe, item.key, first, max(fields, 1), size) or [()])[-1]
        if (decoded := shown.elements(item.tag, item.field_count, stored)) is not None:
            item.type, item.field_count, item.fields = decoded
        item.fields = item.fields[:fields]
        yield item


def print_item(item: Shown, *, as_json: bool, with_key: bool) -> None:
    left_s = max(item.expires_ms / 1000 - time.time(), 0)
    if as_json:
        print_json(
            json_key(item.key)
            | {
                "value": None if item.type else _json(item.value),
                "version": item.version,
                "expires_ms": item.expires_ms or None,
                "ttl": round(left_s, 3) if item.expires_ms else None,
                "type": item.type,
                "tag": item.tag,
                "field_count": item.field_count,
                "fields": [_json(each[0] if len(each) == 1 else tuple(each)) for each in item.fields],
            }
        )
        return
    elements = f", {count(item.field_count, 'element')}" * (item.field_count >= 0)
    value = f"({item.type}{elements})" if item.type else display.text(item.value)
    print(f"{display.key_text(item.key)} = {value}" if with_key else value)
    if item.expires_ms:
        print(f"  (expires in {_duration(math.ceil(left_s))})")
    if item.tag and not item.type:
        print(f"  (tag {item.tag})")
    for *name, field in item.fields:
        print(f"  {display.key_text(name[0]) + ':' if name else '-'} {display.text(field)}")
    if (more := item.field_count - len(item.fields)) > 0:
        print(f"  ({more:,} more; see --fields)")


def json_key(key: bytes) -> dict[str, object]:
    return {"key": display.key_text(key), "tuple": _json(display.as_tuple(key))}


def _json(value: object) -> object:
    if isinstance(value, tuple):
        return [*map(_json, value)]
    if isinstance(value, bytes):
        try:
            return value.decode()
        except UnicodeDecodeError:
            return {"base64": b64encode(value).decode()}
    is_foreign = isinstance(value, UUID) or (isinstance(value, float) and not math.isfinite(value))
    return str(value) if is_foreign else value


def _duration(seconds: int) -> str:
    for size, unit in ((86400, "days"), (3600, "hours")):
        if seconds >= 2 * size:
            return f"{seconds / size:,.1f} {unit}"
    return f"{seconds} s"
