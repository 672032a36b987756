"""Holds back the new writes of one host for a limited time. Backups need it for progress, not for safety."""

from __future__ import annotations

from collections.abc import Callable

import trio


class Pause:
    """`held` is None unless writes are paused. Then it has what to call when the pause ends, in order."""

    def __init__(self) -> None:
        self.held: list[Callable[[], None]] | None = None
        self._holders = 0

    def begin(self) -> None:
        self._holders += 1
        self.held = self.held or []

    def end(self) -> None:
        """What is held is released even if pauses overlap, so that no write waits for more than one."""
        self._holders -= 1
        held, self.held = self.held or [], None
        for resume in held:
            resume()
        if self._holders:
            self.held = []

    async def wait(self) -> None:
        if self.held is not None:
            ended = trio.Event()
            self.held.append(ended.set)
            await ended.wait()
