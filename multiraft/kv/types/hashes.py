"""Hashes: an empty value, and one field per entry in checksum order."""

from __future__ import annotations

from multiraft.kv.types import hashed, reading
from multiraft.kv.types.hashed import Pair, stored_name
from multiraft.kv.types.numbers import float_sum, integer_sum
from multiraft.kv.types.tags import HASH, typed
from multiraft.ranges import Item, Refused


def _put(item: Item, field: bytes, value: bytes) -> int:
    item.tag = HASH
    return int(item.fields.put(stored_name(field), value))


@typed(HASH, "set_fields")
def set_fields(item: Item, *pairs: bytes) -> int:
    """Set alternating fields and values, and return how many fields are new."""
    return sum([_put(item, field, value) for field, value in zip(pairs[::2], pairs[1::2], strict=True)])


@typed(HASH, "set_new_field")
def set_new_field(item: Item, field: bytes, value: bytes) -> int:
    return _put(item, field, value) if item.fields.get(stored_name(field)) is None else 0


@typed(HASH, "get_field", read_only=True)
def get_field(item: Item, field: bytes) -> bytes | None:
    return item.fields.get(stored_name(field))


@typed(HASH, "get_fields", read_only=True)
def get_fields(item: Item, *fields: bytes) -> list[bytes | None] | Refused:
    values, size = list[bytes | None](), 0
    for field in fields:  # a short request can name a large value many times
        values.append(item.fields.get(stored_name(field)))
        if (size := size + len(values[-1] or b"")) > 64 << 20:
            return Refused("ERR the result exceeds 64 MiB; request fewer values at once")
    return values


@typed(HASH, "delete_fields", frees_space=True)
def delete_fields(item: Item, *fields: bytes) -> int:
    deleted = sum([item.fields.delete(stored_name(field)) for field in fields])
    if deleted and not item.fields:
        item.delete()
    return deleted


@typed(HASH, "count_fields", read_only=True)
def count_fields(item: Item) -> int:
    return len(item.fields)


@typed(HASH, "add_to_field")
def add_to_field(item: Item, field: bytes, amount: int) -> int | Refused:
    total = integer_sum(item.fields.get(stored_name(field)), amount, "ERR hash value is not an integer")
    if isinstance(total, int):
        _put(item, field, b"%d" % total)
    return total


@typed(HASH, "get_all", read_only=True)
def get_all(item: Item) -> dict[bytes, bytes | None]:
    """Once the values exceed any reply, the remaining ones are None.

    Refusing all would break HKEYS, and let batches in the logs of earlier releases succeed that have failed.
    """
    found, size = {}, 0
    for name, value in reading.rows(item.fields, b"", None, len(item.fields), page_max=8192):
        found[name[4:]] = value if size <= reading.BYTES_MAX else None
        size += len(value)
    return found


@typed(HASH, "scan_fields", read_only=True)
def scan_fields(item: Item, cursor: int, count: int) -> tuple[int, list[Pair]]:
    return hashed.scan(item, cursor, count)


@typed(HASH, "hash.add_float")
def add_float(item: Item, field: bytes, amount: bytes) -> bytes | Refused:
    total = float_sum(item.fields.get(stored_name(field)), amount, "ERR hash value is not a float")
    if isinstance(total, bytes):
        _put(item, field, total)
    return total


@typed(HASH, "hash.sample", read_only=True)
def sample(item: Item, count: int, seed: int) -> list[hashed.Sampled] | Refused:
    return hashed.sample(item, count, seed)
