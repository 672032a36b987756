"""Clients that compete for locks, and write under their fences. Short leases make them lose some."""

from contextlib import suppress
from itertools import pairwise, permutations
from math import inf

import attrs
import trio

from multiraft.ranges import LockLost, WatchConflict
from multiraft.ranges.model.limits import LEASE
from multiraft.testing.simulator.world import Violation

LOCKS = (b"\x50k", b"\xb0k")
"""Only the last one is broken by deleting it."""
SPLITS = [key + suffix for key in LOCKS for suffix in (b"", b"\0")]
"""At a lock, and between it and its lease."""
GUARDED = dict(zip(LOCKS, (b"\x50m", b"\x30m"), strict=True))
"""Lists of the tokens with which they were written."""


@attrs.define(eq=False)
class Block:
    key: bytes
    token: int
    ttl: float
    asked: float
    entered: float
    left: float = inf
    is_intact: bool = False
    """It ended without `LockLost`."""
    is_released: bool = False


class LockClients:
    def __init__(self, clients, append):
        self._clients, self._world, self._append = clients, clients.world, append
        self._random, self._blocks = clients.world.random("locks"), []

    async def lock(self, db):
        key, ttl = self._random.choice(LOCKS), self._random.choice((0.02, 0.06, 0.3))
        if key == LOCKS[-1] and self._random.random() < 0.2:
            await db.delete(key)
        with trio.move_on_after(0.6):
            for _ in range(self._random.randint(1, 2)):
                await self._hold(db, key, ttl, self._random.choice((0, 0.01, 0.08)))

    async def _hold(self, db, key, ttl, seconds):
        asked, block = self._world.now, None
        try:
            async with db.lock(key, ttl=ttl) as lock:
                self._blocks.append(block := Block(key, lock.token, ttl, asked, self._world.now))
                try:
                    await trio.sleep(seconds)
                    with suppress(WatchConflict):
                        await self._write(db, lock, block)
                finally:
                    block.left = self._world.now
            block.is_intact, block.is_released = True, lock._is_released
        except LockLost:
            self._clients.outcomes["lock lost"] += 1
        if self._random.random() < 0.5:
            with suppress(WatchConflict):
                await self._write(db, lock, block)
        return block

    async def _write(self, db, lock, block):
        key, token = GUARDED[block.key], b"%d" % lock.token
        is_over = block.is_released or any(
            each.key == block.key and each.token > lock.token for each in self._blocks
        )

        async def body(tx):
            await tx.check([lock.seen])
            tx.call(self._append, key, token)

        how = self._random.randrange(3)
        if how == 0:
            await db.transact(body)
        elif how == 1:
            await db.batch([(self._append, key, token)], watch=[lock.seen])
        else:
            await db.put(key + b"p", token, watch=[lock.seen])
        if is_over:
            raise Violation(f"wrong lock: a write passed the fence of {block}, which had ended")

    async def verify(self, db, skew_ms):
        if not self._blocks:
            return
        for key, guarded in GUARDED.items():
            await db.delete(key + LEASE)  # or it could expire during the final reads
            tokens = [*map(int, (await db.get(guarded) or b"").split())]
            if any(earlier > later for earlier, later in pairwise(tokens)):
                raise Violation(f"wrong lock: the fence of {key} passed writes in the order {tokens}")
        for first, second in permutations(self._blocks, 2):
            if first.key == second.key and (fault := _fault(first, second, skew_ms() / 1000 + 0.003)):
                raise Violation(f"wrong lock: {fault}: {first} and {second}")


def _fault(first, second, skew_s):
    if first.token == second.token or (first.entered < second.asked and first.token > second.token):
        return "the token has not grown"
    if first.token > second.token or second.entered >= first.left:
        return None
    is_breakable = first.key == LOCKS[-1]
    if first.is_released or (first.is_intact and not is_breakable and second.entered < first.left - skew_s):
        return "two holders, and no LockLost"
    if not is_breakable and first.left < inf and second.entered < first.asked + first.ttl - skew_s:
        return "taken over before its time"
    return None
