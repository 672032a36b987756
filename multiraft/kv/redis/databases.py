"""SELECT. There is only database 0.

Some clients, such as ioredis and `redis-cli --pipe`, continue after a refused SELECT. Their commands are
meant for another database, so they must not reach this one.
"""

from __future__ import annotations

from typing import Final

from multiraft.kv.redis import listing
from multiraft.kv.redis.commands import COMMANDS
from multiraft.kv.redis.words import Words, Wrong, number

_ON_DATA: Final = frozenset({*COMMANDS, *listing.HANDLERS, *b"WATCH EVAL EVAL_RO EVALSHA EVALSHA_RO".split()})


class Selection:
    """The database that a connection, a MULTI block or one run of a script has asked for."""

    __slots__ = ("refused",)

    def __init__(self, *, refused: bool = False) -> None:
        self.refused = refused

    def check(self, name: bytes, words: Words) -> None:
        """Call for each command, in order, after its arity is checked. Raises: Wrong."""
        if name == b"SELECT":
            self.refused = True
            if number(words[1]):
                raise Wrong("ERR DB index is out of range")
            self.refused = False
        elif self.refused and name in _ON_DATA:
            raise Wrong("ERR the last SELECT was refused: only database 0 exists, so SELECT 0 first")
