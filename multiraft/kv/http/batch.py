"""`POST /batch`: conditions, and writes or reads of any keys, as one atomic request."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import attrs

from multiraft.kv.http.bodies import BadRequest, Format, Write, read_field, read_object, read_write
from multiraft.kv.types import keys, strings
from multiraft.kv.types.tags import STRING
from multiraft.ranges import KEYS_MAX, Abort, Item, function

FIELDS: Final = ("if", "writes", "reads")


@function("expect", read_only=True, frees_space=True)
def expect(item: Item, value: bytes | None, number: int) -> None:
    """Abort with `number` unless the key holds this string, or is missing for None."""
    if item.value != value or item.tag != STRING:
        raise Abort(number)


@attrs.frozen
class Batch:
    conditions: list[Write]
    writes: list[Write]
    reads: list[bytes]

    def calls(self) -> list[tuple[Any, ...]]:
        calls: list[tuple[Any, ...]] = [(expect, *each, at) for at, each in enumerate(self.conditions)]
        for key, value in self.writes:
            calls.append(
                (keys.delete, key) if value is None else (strings.put, key, value, 0, False, None, False)
            )
        return calls + [(strings.get, key) for key in self.reads]


def read_batch(body: bytes, form: Format) -> Batch:
    """Raises: BadRequest, which names the first mistake."""
    found = form.loads(body)
    if not isinstance(found, Mapping):
        raise BadRequest("the body must be an object")
    for name, items in found.items():
        if name not in FIELDS:
            raise BadRequest(f"{name}: no such field; there are: {', '.join(FIELDS)}")
        if not isinstance(items, list) or len(items) > KEYS_MAX:
            raise BadRequest(f"{name}: must be a list of at most {KEYS_MAX} items")
    conditions, writes, reads = (found.get(name, ()) for name in FIELDS)
    if writes and reads:  # a read can be repeated until there is memory for its reply; a write cannot
        raise BadRequest("reads: cannot be combined with writes; use `if` to make writes depend on values")
    return Batch(
        [_read_condition(each, f"if[{at}]", form) for at, each in enumerate(conditions)],
        [read_write(each, f"writes[{at}]", form) for at, each in enumerate(writes)],
        [read_field(form.read_key, each, f"reads[{at}]") for at, each in enumerate(reads)],
    )


def _read_condition(item: object, where: str, form: Format) -> Write:
    fields = read_object(item, where, {"key", "value"})
    key, value = read_field(form.read_key, fields["key"], f"{where}.key"), fields["value"]
    return key, None if value is None else read_field(form.read_value, value, f"{where}.value")
