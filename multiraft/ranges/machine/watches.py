"""The spans of a replica that readers wait for. A write wakes only the readers of its key."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

import attrs

from multiraft.ranges.model.spans import Span
from multiraft.span_map import SpanMap


@attrs.define
class Watch:
    wakers: dict[Callable[[], None], None] = attrs.Factory(dict)
    position: int | None = None
    """Once it has fired: the span had no change from the start of the watch up to here."""


class Watches:
    def __init__(self) -> None:
        self._watches: dict[Span, Watch] = {}
        self._by_key = SpanMap[tuple[Span, ...]](())

    @contextmanager
    def watching(self, span: Span, wake: Callable[[], None]) -> Iterator[Watch]:
        if span not in self._watches:
            self._watches[span] = Watch()
            self._by_key.update((a, b, (*spans, span)) for a, b, spans in self._by_key.pieces(*span))
        watch = self._watches[span]
        watch.wakers[wake] = None
        try:
            yield watch
        finally:
            del watch.wakers[wake]
            if watch.position is None and not watch.wakers:
                self._remove(span)

    def notify(self, key: bytes, position: int) -> None:
        for span in self._by_key.get(key):
            self._fire(span, position)

    def notify_all(self, position: int) -> None:
        for span in [*self._watches]:
            self._fire(span, position)

    def _fire(self, span: Span, position: int) -> None:
        watch = self._remove(span)
        watch.position = position
        for wake in watch.wakers:
            wake()

    def _remove(self, span: Span) -> Watch:
        for start, end, spans in self._by_key.pieces(*span):
            at = spans.index(span)
            self._by_key.set(start, end, spans[:at] + spans[at + 1 :])
        return self._watches.pop(span)
