"""Commands about all keys: SCAN, KEYS, RANDOMKEY, DBSIZE, FLUSHDB and FLUSHALL.

Inside a transaction they see its writes, but are not isolated from other clients.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from multiraft.kv.redis.commands.reply import Reply
from multiraft.kv.redis.glob import matcher
from multiraft.kv.redis.limits import REPLY_BYTES_MAX
from multiraft.kv.redis.words import COUNT_MAX, SYNTAX, Words, Wrong, read_cursor, read_options
from multiraft.kv.redis.workspace import Workspace
from multiraft.kv.types import keys
from multiraft.kv.types.hashed import CURSOR_END
from multiraft.ranges import Database

if TYPE_CHECKING:
    from multiraft.kv.redis.session import Handler, Session


async def _page(
    db: Database, tx: Workspace | None, cursor: int, count: int, tag: int | None = None
) -> tuple[int, list[bytes]]:
    following, found = await db.list_keys(cursor, count, tag=tag)
    if tx is not None:
        found = [key for key in found if key not in tx.written]
        if not following:  # the transaction's own keys go on the last page
            own = sorted(tx.written)
            tags = await tx.preview_many([(keys.describe, key) for key in own])
            found += [
                key for key, (its, _) in zip(own, tags, strict=True) if its is not None and tag in (None, its)
            ]
    return following, found


async def _all(db: Database, tx: Workspace | None, wanted: Callable[[bytes], object]) -> list[bytes]:
    cursor, size, found = 0, 0, list[bytes]()
    while True:
        cursor, page = await _page(db, tx, cursor, COUNT_MAX)
        page = [*filter(wanted, page)]
        found += page
        if (size := size + sum(map(len, page))) > REPLY_BYTES_MAX:
            raise Wrong("ERR there are too many keys for one reply; use SCAN")
        if not cursor:
            return found


async def _scan(session: Session, words: Words, tx: Workspace | None) -> Reply:
    cursor = read_cursor(words[1])
    pattern, count, tag = read_options(words[2:], kinds=True)
    wanted = matcher(pattern)
    if cursor == CURSOR_END:
        return [b"0", []]
    cursor, found = await _page(session.server.db, tx, cursor, count, tag)
    return [b"%d" % cursor, [*filter(wanted, found)]]


async def _keys(session: Session, words: Words, tx: Workspace | None) -> Reply:
    return await _all(session.server.db, tx, matcher(words[1]))


async def _random_key(session: Session, _: Words, tx: Workspace | None) -> Reply:
    db = session.server.db
    cursor, found = await _page(db, tx, random.randrange(CURSOR_END), 1)
    if not cursor or not found:  # wrap around
        cursor, first = await _page(db, tx, 0, 1)
        found += first
    while cursor and not found:
        cursor, found = await _page(db, tx, cursor, 1)
    return random.choice([*{*found}]) if found else None


async def _size(session: Session, _: Words, tx: Workspace | None) -> Reply:
    db = session.server.db
    if tx is None:
        return await db.count()
    calls = [(keys.exists, key) for key in tx.written]
    return await db.count() - sum(await db.batch(calls)) + sum(await tx.preview_many(calls))


async def _flush(session: Session, words: Words, tx: Workspace | None) -> Reply:
    if [word.upper() for word in words[1:]] not in ([], [b"ASYNC"], [b"SYNC"]):
        raise Wrong(SYNTAX)
    if tx is None:
        await session.server.db.clear()
    else:
        for key in await _all(session.server.db, tx, bool):
            tx.call(keys.delete, key)
    return "OK"


HANDLERS: Final[dict[bytes, Handler]] = {
    b"SCAN": _scan,
    b"KEYS": _keys,
    b"RANDOMKEY": _random_key,
    b"DBSIZE": _size,
    b"FLUSHDB": _flush,
    b"FLUSHALL": _flush,
}
