"""The elements of the store's data types, decoded from an item's first fields for the command line."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from multiraft.kv.types import sets, sorted_sets
from multiraft.kv.types.hashed import Pair, stored_name
from multiraft.kv.types.tags import HASH, LIST, NAMES, SET, SORTED_SET

FIRST_FIELD: Final = {SORTED_SET: sorted_sets._MEMBER}
Element = tuple[bytes] | Pair


def elements(tag: int, count: int, fields: Sequence[Pair]) -> tuple[str, int, list[Element]] | None:
    """The type, the number of elements and some of them. None if an application uses the tag its own way."""
    found: list[Element]
    if not fields:
        return None
    if tag == HASH and all(name == stored_name(name[4:]) for name, _ in fields):
        found = sorted((name[4:], value) for name, value in fields)
    elif tag == LIST and all(len(name) == 8 and name[0] in (0x7F, 0x80) for name, _ in fields):
        found = [(value,) for _, value in fields]
    elif tag == SET and fields[0][0] == sets._slot(0):
        count //= 2
        found = sorted((value,) for _, value in fields[:count])
    elif tag == SORTED_SET and all(a == sorted_sets._name(a[5:]) and len(b) == 8 for a, b in fields):
        count //= 2
        scored = sorted((sorted_sets._score(score), name[5:]) for name, score in fields)
        found = [(member, repr(score).removesuffix(".0").encode()) for score, member in scored]
    else:
        return None
    return NAMES[tag], count, found
