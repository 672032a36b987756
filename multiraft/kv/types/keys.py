"""Functions for keys of any type."""

from __future__ import annotations

from typing import Final

from multiraft.kv.types.tags import HASH, NAMES, STRING, WRONG_TYPE
from multiraft.ranges import Item, Refused, function

_CONTENTS_FIELDS_MAX: Final = 1000
_PAGE_BYTES: Final = 256 << 10
_DUMP_BYTES_MAX: Final = 8 << 20


@function("delete", frees_space=True)
def delete(item: Item) -> int:
    existed = item.value is not None
    item.delete()
    return int(existed)


@function("exists", read_only=True, frees_space=True)
def exists(item: Item) -> int:
    return int(item.value is not None)


@function("kind", read_only=True, frees_space=True)
def kind(item: Item) -> str:
    return "none" if item.value is None else NAMES.get(item.tag, "unknown")


@function("version", read_only=True, frees_space=True)
def version(item: Item) -> int:
    return 0 if item.value is None else item.version


@function("key.watch", read_only=True, frees_space=True)
def watch(item: Item) -> int:
    """Return the argument of `Seen.of`."""
    return item.version or -1 - item.mark


@function("expiry", read_only=True, frees_space=True)
def expiry(item: Item) -> int | None:
    """Return when the key expires: 0 for never, None if it is missing."""
    return None if item.value is None else item.expires_ms


@function("expire", frees_space=True)
def expire(item: Item, when_ms: int, condition: str) -> int:
    """Set the expiry, or remove it with 0, and return whether that was done.

    `condition` is EXPIRE's options in lower case, sorted and joined.
    """
    if item.value is None:
        return 0
    old = item.expires_ms
    allowed = {
        "": True,
        "nx": not old,
        "xx": old > 0,
        "gt": 0 < old < when_ms,
        "lt": not old or when_ms < old,
        "gtxx": 0 < old < when_ms,
        "ltxx": when_ms < old,
    }[condition if when_ms else "xx"]
    if allowed:
        item.expires_ms = when_ms
    return int(allowed)


expire.trusts_expiry = True


@function("contents", read_only=True, frees_space=True)
def contents(item: Item) -> list[object] | Refused | None:
    """Return version, expiry and data of a string or hash. Hosts before protocol 8 run scripts on this."""
    if item.value is None:
        return None
    if item.tag == STRING:
        return [item.version, item.expires_ms, item.value]
    if item.tag != HASH:
        return WRONG_TYPE
    if len(item.fields) > _CONTENTS_FIELDS_MAX:
        return Refused(f"ERR a script may have hashes of up to {_CONTENTS_FIELDS_MAX} fields")
    pairs = [each for name, value in item.fields.scan() for each in (name[4:], value)]
    return [item.version, item.expires_ms, pairs]


@function("key.describe", read_only=True, frees_space=True)
def describe(item: Item) -> tuple[int | None, int]:
    """Return the tag, or None for a missing key, and the number of fields."""
    return None if item.value is None else item.tag, len(item.fields)


@function("key.dump", read_only=True, frees_space=True, max_fields=None, timeout_s=None)
def dump(item: Item) -> tuple[int, int, bytes, list[tuple[bytes, bytes]]] | Refused | None:
    """Return the tag, expiry, value and fields, unless no transaction could write that much."""
    if item.value is None:
        return None
    rows: list[tuple[bytes, bytes]] = []
    size = len(item.value)
    while page := item.fields.scan(rows[-1][0] + b"\0" if rows else b"", limit=128):
        rows += page
        size += sum([len(name) + len(value) for name, value in page])
        if size > _DUMP_BYTES_MAX:
            return Refused("ERR a key that takes more than 8 MiB cannot be copied or renamed")
    return item.tag, item.expires_ms, item.value, rows


@function("key.dump_if_small", read_only=True, frees_space=True, max_fields=None, timeout_s=None)
def dump_if_small(item: Item, fields_max: int, bytes_max: int) -> object:
    """Return what `dump` does, or False if the item is over a limit."""
    if item.value is None:
        return None
    if len(item.fields) > fields_max or isinstance(found := dump(item), Refused) or found is None:
        return False
    return len(item.value) + sum([len(name) + len(value) for name, value in found[3]]) <= bytes_max and found


@function("key.dump_page", read_only=True, frees_space=True, max_fields=None)
def dump_page(item: Item, start: bytes) -> tuple[int, int, bytes, list[tuple[bytes, bytes]]]:
    """Like `dump`, with some of the fields from `start` on; with none after the last."""
    rows: list[tuple[bytes, bytes]] = []
    size = 0
    while size < _PAGE_BYTES and (page := item.fields.scan(start, limit=min(len(rows) + 1, 128))):
        rows += page
        size += sum([len(name) + len(value) for name, value in page])
        start = page[-1][0] + b"\0"
    return item.tag, item.expires_ms, item.value or b"", rows


@function("key.load", max_fields=None, timeout_s=None)
def load(item: Item, tag: int, more: bytes, rows: list[tuple[bytes, bytes]]) -> None:
    """Add one piece of a dump to the item."""
    item.value = (item.value or b"") + more
    item.tag = tag
    for name, value in rows:
        item.fields.put(name, value)
