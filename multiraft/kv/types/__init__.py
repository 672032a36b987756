"""The store's data types, as functions of `multiraft.ranges`: one module per type.

Function names are in the log, so what a function stores and returns under its name never changes. A function
reports an error by returning `Refused`, before it has changed anything. Command syntax and reply formats
belong to `multiraft.kv.redis.commands`.
"""

from typing import Any, Final

from multiraft.kv.types import bits, hashes, keys, lists, sets, sorted_sets, strings
from multiraft.ranges import Function

FUNCTIONS: Final[tuple[Function[..., Any], ...]] = tuple(
    each
    for module in (bits, hashes, keys, lists, sets, sorted_sets, strings)
    for each in vars(module).values()
    if isinstance(each, Function)
)
for _function in FUNCTIONS:
    _function.takes_turns = True
