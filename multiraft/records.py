"""Requests and replies as typed records. Each travels as an array: its method, if any, then its fields."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import MISSING, dataclass, fields
from types import UnionType
from typing import Any, ClassVar, Final, Self, dataclass_transform, get_args, get_origin, get_type_hints

UNKNOWN_REQUEST: Final = "the request has an unknown method, or an argument of the wrong type"


@dataclass_transform(eq_default=False)
class Record:
    """Subclasses are dataclasses, whose annotations are also their codec.

    Fields with defaults are left out while all have them, so older peers get the array that they know.
    A field that is a record is a nested array. With `inline`, the last one continues the outer array instead.
    """

    method: ClassVar[str]
    _is_inline: ClassVar[bool]
    _names: ClassVar[list[str]]
    _defaults: ClassVar[list[object]]
    _classes: ClassVar[list[tuple[type, ...]]]
    _nested: ClassVar[dict[int, Decoder]]

    def __init_subclass__(cls, method: str = "", *, inline: bool = False) -> None:
        declared, hints = fields(dataclass(cls, eq=False)), get_type_hints(cls)  # type: ignore[arg-type]
        cls.method, cls._is_inline, cls._names = method, inline, [each.name for each in declared]
        cls._defaults = [each.default for each in declared if each.default is not MISSING]
        cls._classes, cls._nested = [_classes_of(hints[each.name]) for each in declared], {}
        for at, classes in enumerate(cls._classes):
            if records := [each for each in classes if issubclass(each, Record)]:
                cls._nested[at] = Decoder(*records)

    def encode(self) -> list[Any]:
        values = [getattr(self, name) for name in self._names]
        for at in self._nested:
            if isinstance(values[at], Record):
                values[at] = values[at].encode()
        if self._is_inline:
            values += values.pop()
        elif self._defaults and values[-len(self._defaults) :] == self._defaults:
            del values[-len(self._defaults) :]
        return [self.method, *values] if self.method else values

    @classmethod
    def trusted(cls, values: Sequence[Any]) -> Self:
        """Decode what a host has sent, without checks. Fields of later releases are ignored."""
        return cls(*values[: len(cls._classes)])

    @classmethod
    def checked(cls, values: list[Any]) -> Self | None:
        """Decode fields that are not trusted, or return None. The items of lists are left to the receiver."""
        classes = cls._classes
        if cls._is_inline:
            values[len(classes) - 1 :] = [values[len(classes) - 1 :]]
        if not 0 <= len(classes) - len(values) <= len(cls._defaults):
            return None
        for at in cls._nested:
            if type(values[at]) is list:
                values[at] = cls._nested[at].decode(values[at])
        if not _are_instances(values, classes):
            return None
        record = cls(*values)
        return record if record.is_valid() else None

    def is_valid(self) -> bool:
        """What `checked` requires besides the types."""
        return True


def _are_instances(values: list[Any], classes: list[tuple[type, ...]]) -> bool:
    for at, value in enumerate(values):  # noqa: SIM110 - compiled, it needs no generator
        if not isinstance(value, classes[at]):
            return False
    return True


def _classes_of(hint: Any) -> tuple[type, ...]:
    """What a field may be after CBOR, where every sequence is a list."""
    if get_origin(hint) is UnionType:
        return tuple(kind for each in get_args(hint) for kind in _classes_of(each))
    return (object if hint is Any else list if get_origin(hint) else hint,)


class Decoder:
    """Decodes an array that is not trusted into one of some kinds of records."""

    def __init__(self, *kinds: type[Record]) -> None:
        self._kinds = {kind.method: [each for each in kinds if each.method == kind.method] for kind in kinds}

    def decode(self, array: object) -> Any:
        """Raises: TypeError."""
        if type(array) is list and array:
            method = array[0] if type(array[0]) is str else ""
            for kind in self._kinds.get(method, ()):
                if (record := kind.checked(array[1:] if method else array[:])) is not None:
                    return record
            if method and method in self._kinds:
                names = ", ".join(vars(self._kinds[method][0])["__match_args__"])
                raise TypeError(f"{UNKNOWN_REQUEST}: {method!r} takes {names or 'none'}")
        raise TypeError(UNKNOWN_REQUEST)
