"""Holds back the new writes of one host for a limited time. Cuts need it for progress, not for safety."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from multiraft.engine.groups.later import Later
from multiraft.ranges.model.spans import EVERYTHING, Span, overlap, within


class Pause:
    """`held` is None unless writes are paused. Then it has what to call when the pause ends, in order."""

    def __init__(self) -> None:
        self.held: list[Callable[[], None]] | None = None
        self._spans: list[Span] = []

    def begin(self, span: Span) -> None:
        self._spans.append(span)
        self.held = self.held or []

    def end(self, span: Span) -> None:
        """What is held is released even if pauses overlap, so that no write waits for more than one."""
        self._spans.remove(span)
        held, self.held = self.held or [], None
        for resume in held:
            resume()
        if self._spans:
            self.held = []

    def covers(self, keys: bytes | Span) -> bool:
        return any(
            within(keys, *each) if isinstance(keys, bytes) else overlap(keys, each) for each in self._spans
        )

    async def wait(self, used: Iterable[bytes | Span] = (EVERYTHING,)) -> None:
        if self.held is not None and any(map(self.covers, used)):
            ended = Later()
            self.held.append(lambda: ended.resolve(None))
            await ended
