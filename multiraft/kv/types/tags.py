"""The tag of each data type, and the check that a key holds the type that a function expects."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Concatenate, Final, ParamSpec, TypeVar

from multiraft.kv.types.reading import TOO_LARGE, TooLarge
from multiraft.ranges import Function, Item, Refused, function

P = ParamSpec("P")
R = TypeVar("R")

STRING, HASH, LIST, SET, SORTED_SET = range(5)
NAMES: Final = {STRING: "string", HASH: "hash", LIST: "list", SET: "set", SORTED_SET: "zset"}

WRONG_TYPE: Final = Refused("WRONGTYPE Operation against a key holding the wrong kind of value")


def typed(
    tag: int, name: str, *, read_only: bool = False, frees_space: bool = False
) -> Callable[[Callable[Concatenate[Item, P], R]], Function[P, R | Refused]]:
    """Declare a function that runs only if its item is missing or has `tag`."""

    def declare(run: Callable[Concatenate[Item, P], R]) -> Function[P, R | Refused]:
        @wraps(run)
        def checked(item: Item, /, *args: P.args, **kwargs: P.kwargs) -> R | Refused:
            if item.tag != tag and item.value is not None:
                return WRONG_TYPE
            try:
                return run(item, *args, **kwargs)
            except TooLarge:
                return TOO_LARGE

        return function(
            name, read_only=read_only, frees_space=frees_space or read_only, max_fields=None, timeout_s=None
        )(checked)

    return declare
