"""Commands about all keys: SCAN, KEYS, DBSIZE, FLUSHDB.

A cursor is where to go on in the order of the keys' sums (rows.py), so it means the same on every host, and
one that is taken up days later is as good as new.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final

from multiraft.kv.commands import Refused
from multiraft.kv.pages import SUMS
from multiraft.kv.redis.glob import matcher
from multiraft.kv.redis.words import SYNTAX, Words, Wrong, read_cursor, read_options
from multiraft.kv.store import Store

KEYS_BYTES_MAX: Final = 64 << 20
"""Of the reply of KEYS."""

Listing = Callable[[Store], Awaitable[object]]


def _scan(words: Words) -> Listing:
    _arguments(words, 1, 7, "scan")
    start = read_cursor(words[0])
    pattern, count, kind = read_options(words[1:], kinds=True)
    wanted = matcher(pattern)

    async def scan(store: Store) -> object:
        if start == SUMS:
            return [b"0", []]
        following, keys = await store.names(start, count, wanted, kind)
        return [b"%d" % (following % SUMS), keys]

    return scan


def _keys(words: Words) -> Listing:
    _arguments(words, 1, 1, "keys")
    wanted = matcher(words[0])

    async def keys(store: Store) -> object:
        _, found = await store.names(0, None, wanted)
        if sum(map(len, found)) > KEYS_BYTES_MAX:
            return Refused("ERR there are too many keys for one reply; use SCAN")
        return found

    return keys


def _size(words: Words) -> Listing:
    _arguments(words, 0, 0, "dbsize")
    return lambda store: store.count()


def _flush(words: Words) -> Listing:
    if [word.upper() for word in words] not in ([], [b"ASYNC"], [b"SYNC"]):
        raise Wrong(SYNTAX)

    async def flush(store: Store) -> object:
        await store.clear()
        return "OK"

    return flush


def _arguments(words: Words, least: int, most: int, name: str) -> None:
    if not least <= len(words) <= most:
        raise Wrong(f"ERR wrong number of arguments for '{name}' command")


LISTINGS: Final[dict[bytes, Callable[[Words], Listing]]] = {
    b"SCAN": _scan,
    b"KEYS": _keys,
    b"DBSIZE": _size,
    b"FLUSHDB": _flush,
    b"FLUSHALL": _flush,
}
FLUSHES: Final = frozenset({b"FLUSHDB", b"FLUSHALL"})
"""Those that write."""
