"""The writes that a transaction has buffered. A preview replaces a key's calls by their effect. No I/O."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from typing import Any

import attrs

from multiraft.ranges.model.commands import Call
from multiraft.ranges.model.effects import Layer, check_effect_bytes, field_bytes, pack
from multiraft.ranges.model.functions import EFFECT, PUT
from multiraft.ranges.model.item import Effect
from multiraft.ranges.model.previews import NAMED_FIELDS
from multiraft.ranges.model.standard import PUT_TTL


@attrs.define
class Draft:
    """What the previewed calls of one key have done.

    Attributes:
        name: Under which a replica may have kept `layer`.
        is_put: The last write was not an application's function, so `get` can answer.
    """

    layer: Layer | None = None
    name: bytes | None = None
    frees_space: bool = True
    is_put: bool = False


class Writes:
    """Each write has a position. A preview takes its own when it is called, and fills it when it returns."""

    def __init__(self) -> None:
        self.by_key: dict[bytes, list[int]] = {}
        self._writes: dict[int, Call | Draft] = {}
        self._position = self.written_bytes = self._deleted_bytes = 0

    def reserve(self, count: int) -> int:
        """Return the first of `count` new positions."""
        self._position += count
        return self._position - count

    def add(self, call: Call, position: int) -> None:
        positions = self.by_key.setdefault(call[1], [])
        positions.insert(bisect_left(positions, position), position)
        self._writes[position] = call

    def calls(self) -> list[Call]:
        """What the commit has to run."""
        calls: list[Call] = []
        for _, each in sorted(self._writes.items()):
            if not isinstance(each, Draft):
                calls.append(each)
            elif each.layer is not None:
                key, *rest = pack(each.layer.total())
                calls.append([EFFECT, key, each.frees_space, *rest])
        return calls

    def value(self, key: bytes) -> bytes | None:
        """Raises: ValueError unless the key's last write is a put or a delete."""
        last = self._writes[self.by_key[key][-1]]
        if isinstance(last, Draft):
            if last.is_put and last.layer is not None:
                return last.layer.last.value
        elif last[0] in (PUT, PUT_TTL):
            value: bytes | None = last[2]
            return value
        raise ValueError(f"key {key!r} cannot be read after call() in the same transaction; use preview()")

    def before(self, key: bytes, position: int) -> tuple[Draft | None, dict[int, Call]]:
        """What decides the key's state at a position: perhaps a draft, and then calls."""
        positions, calls, draft = self.by_key.get(key, []), [], None
        for at in reversed(range(bisect_left(positions, position))):
            each = self._writes[positions[at]]
            if isinstance(each, Draft):
                draft = each
                break
            calls.append((positions[at], each))
            if each[0] == PUT:
                break
        return draft, dict(reversed(calls))

    def bases(self, keys: Sequence[bytes], position: int, *, by_name: bool) -> list[Sequence[Any]]:
        bases: list[Sequence[Any]] = []
        for key in keys:
            draft = self.before(key, position)[0]
            if draft is not None and draft.layer is not None:
                is_kept = by_name and draft.name and len(draft.layer.fields) > NAMED_FIELDS
                bases.append([key, draft.name] if is_kept else pack(draft.layer.total()))
        return bases

    def fold(self, key: bytes, position: int, effect: Effect | None) -> Draft:
        """Replace what `before` returns by a draft, with `effect` in place of the calls."""
        draft, calls = self.before(key, position)
        positions = self.by_key.setdefault(key, [])
        end = bisect_left(positions, position)
        replaced = slice(end - len(calls) - (draft is not None), end)
        for each in positions[replaced]:
            del self._writes[each]
        positions[replaced] = [position]
        draft = self._writes[position] = draft or Draft()
        draft.name = None
        if effect is not None:
            written, deleted = field_bytes(effect)
            self.written_bytes += written + len(effect.value or b"")
            self._deleted_bytes += deleted
            if draft.layer is None:
                draft.layer = Layer(effect)
            else:
                self.written_bytes -= len(draft.layer.last.value or b"")
                draft.layer.add(effect)
        return draft

    def check_size(self) -> None:
        check_effect_bytes(self.written_bytes, self._deleted_bytes)
