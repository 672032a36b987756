"""Decides which clients may send more of their large commands. The others' bytes stay in their sockets."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from multiraft.admin.memory import POOL_BYTES, STALL_BYTES_S
from multiraft.kv.redis.limits import TOTAL_REQUEST_BYTES_HIGH, UNPACED_BYTES, Buffered

if TYPE_CHECKING:
    from multiraft.kv.redis.connection import Connection


class Intake:
    """While too much is running, all of them wait. While too much is incomplete, one at a time continues."""

    def __init__(self, total: Buffered, resume: Callable[[Connection], None]) -> None:
        self._total, self._resume = total, resume
        self.paused: dict[Connection, None] = {}
        self._turn: Connection | None = None
        self._turn_bytes = 0

    def admits(self, client: Connection) -> bool:
        """False: stop reading from the client until it is resumed."""
        if client.incomplete_bytes() + client.running_bytes > UNPACED_BYTES:
            is_crowded = self._total.requests > TOTAL_REQUEST_BYTES_HIGH
            if self._total.running >= POOL_BYTES or (is_crowded and client is not self._turn):
                self.paused[client] = None
                return False
        self.paused.pop(client, None)
        return True

    def shrank(self, client: Connection) -> None:
        """A command of the client has started or ended."""
        if client is self._turn:
            self._turn = None
        if client in self.paused and self.admits(client):
            self._resume(client)

    def forget(self, client: Connection) -> None:
        self.paused.pop(client, None)
        self.shrank(client)

    def wake(self) -> None:
        if self._total.running >= POOL_BYTES:
            return
        if self._total.requests <= TOTAL_REQUEST_BYTES_HIGH:
            resumed = [*self.paused]
        else:
            if self._turn is None and self.paused:
                self._turn = next(iter(self.paused))
                self._turn_bytes = self._turn.request_bytes - STALL_BYTES_S
            resumed = [self._turn] if self._turn is not None and self._turn in self.paused else []
        for client in resumed:
            del self.paused[client]
            self._resume(client)

    def tick(self) -> None:
        """Call it every second. A client that sends slowly loses its turn."""
        if self._turn is not None and self._turn not in self.paused:
            before, self._turn_bytes = self._turn_bytes, self._turn.request_bytes
            if self._turn_bytes - before < STALL_BYTES_S:
                self._turn = None
