"""The latches that a host grants to all hosts, for contended keys of the ranges that it leads."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import trio

from multiraft.engine.groups.later import Later
from multiraft.engine.host.host import Host
from multiraft.ranges.requests.tasks import Tasks
from multiraft.ranges.transactions.latch_table import Claim, LatchTable, Modes
from multiraft.values import loads

ACQUIRE, RELEASE = "ranges-latch", "ranges-unlatch"
WAITED: Final = b"waited"
SWEEP_S: Final = 0.1
CLAIMS_MAX: Final = 1024
"""Further requests go ahead without latches."""


class LatchServer:
    """`on_contended` is told the keys that other hosts ask for, so that this one queues with them."""

    def __init__(self, host: Host, tasks: Tasks, on_contended: Callable[[Modes], None]) -> None:
        self._host, self._tasks, self._on_contended = host, tasks, on_contended
        self._table, self._is_sweeping = LatchTable(), False
        self._claims: dict[bytes, tuple[Claim, Later, str]] = {}
        host.answer(ACQUIRE, self._answer_acquire)
        host.answer(RELEASE, self.release)

    def _answer_acquire(self, body: bytes) -> Later:
        id_, owner, age, pairs, lease_ms, *_ = loads(body)
        self._on_contended(keys := dict(pairs))
        return self.acquire(id_, owner, age, keys, lease_ms / 1000)

    def acquire(self, id_: bytes, owner: str, age: bytes, keys: Modes, lease_s: float) -> Later:
        """The answer is `WAITED`, or empty."""
        if len(self._claims) >= CLAIMS_MAX or self._tasks.closed:
            return Later.of(b"")
        claim, granted = Claim(keys, age), Later()

        def grant(answer: bytes = WAITED) -> None:
            claim.until = trio.current_time() + lease_s
            granted.resolve(answer)

        self._claims[id_], claim.on_grant = (claim, granted, owner), grant
        if self._table.enter(claim):
            grant(b"")
        if not self._is_sweeping:
            self._is_sweeping = True
            self._tasks.start(self._sweep)
        return granted

    def release(self, id_: bytes) -> Later:
        if id_ in self._claims:
            claim, granted, _ = self._claims.pop(id_)
            self._table.leave(claim)
            del claim.on_grant  # a cycle
            if not granted.is_known:
                granted.resolve(WAITED)
        return Later.of(b"")

    async def _sweep(self) -> None:
        while self._claims:
            await trio.sleep(SWEEP_S)
            for id_, (claim, _, owner) in [*self._claims.items()]:
                if claim.until < trio.current_time() or self._host.is_closing or self._host.is_silent(owner):
                    self.release(id_)
        self._is_sweeping = False
