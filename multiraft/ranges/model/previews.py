"""A transaction's request to run calls without storing anything, and its answer."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from multiraft.ranges.model.commands import Call, is_call
from multiraft.ranges.model.effects import Packed, is_packed
from multiraft.ranges.model.functions import STAGED
from multiraft.ranges.model.limits import check_key

NAMED_FIELDS: Final = 16
"""A base with more fields is kept by the replica."""


class Preview(NamedTuple):
    """Calls to run on top of earlier effects.

    Attributes:
        bases: Packed effects, or `[key, name]` for those that an earlier preview has left.
        name: For what this one leaves. None if it is the last one, and known to be slow.
    """

    calls: Sequence[Call]
    bases: Sequence[Sequence[Any]]
    name: bytes | None

    @classmethod
    def checked(cls, request: Any) -> Preview:
        """For one that a client has sent. Raises: TypeError, ValueError."""
        match request:
            case [list(calls), list(bases), bytes(name)] if len(name) <= 16 and all(map(is_call, calls)):
                for call in calls:
                    check_key(call[1])
                named = [each for each in bases if not is_packed(each)]
                if all([*map(type, each)] == [bytes, bytes] for each in named) and all(
                    call[0] != STAGED for call in calls
                ):
                    return cls(calls, bases, name)
        raise TypeError("a preview has an argument of the wrong type")

    def keys(self) -> list[bytes]:
        return [*dict.fromkeys(call[1] for call in self.calls)]


class Previewed(NamedTuple):
    """The answer to a `Preview`.

    Attributes:
        failure: The outcome of the first call that failed. `AGAIN` if a named base is not there.
        effects: Packed, and relative to the bases.
    """

    failure: Sequence[Any] | None
    results: list[Any]
    effects: Sequence[Packed]
