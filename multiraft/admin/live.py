"""What the page shows: samples of the last minutes, then news as it comes, in one stream.

One task takes a sample every two seconds: what the host has counted, how its groups are, and what each range
of keys did, as a row of the heat map. Samples are kept for five minutes, so the page shows at once what
happened before it was opened. Very many ranges share rows, so a sample stays small, and costs a host with ten
thousand groups about a thousandth of a processor.
"""

from __future__ import annotations

import json
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from functools import lru_cache
from typing import Any, Final
from urllib.parse import quote

import attrs
import trio
from quart import Response
from quart.wrappers.response import ResponseBody

from multiraft.admin.events import about, check_room, endless
from multiraft.admin.health import described_health
from multiraft.admin.status import plain
from multiraft.engine.groups.tally import TallyReader
from multiraft.engine.host.host import Host
from multiraft.errors import MultiraftError
from multiraft.events import Event
from multiraft.status import HostHealth
from multiraft.types import GroupId

SAMPLE_S: Final = 2.0
SAMPLES_MAX: Final = 150
ROWS_MAX: Final = 128
"""Of the heat map."""
EVENTS_MAX: Final = 50_000
"""Between two samples. Of earlier ones a sample only says how many they were."""
KINDS_MAX: Final = 50
"""Kinds of events in a sample. Events of one kind about the same host are counted together."""
SAFE_MAX: Final = (1 << 53) - 1
"""Browsers round larger numbers."""


@attrs.frozen
class Span:
    """What one group holds."""

    group: GroupId
    start: str
    """Where its keys begin, for people. Empty: at the very first, or it is not divided by keys."""


def by_key(host: Host) -> Sequence[Span]:
    """Return the host's ranges in key order, or all groups by id if none has a key range."""
    ranges = ((group.membership.key_range, group.id) for group in host.groups.values())
    starts = tuple((keys.start, group) for keys, group in ranges if keys is not None)
    return _sorted(starts or tuple((b"", group) for group in host.groups))


@lru_cache(maxsize=1)
def _sorted(starts: tuple[tuple[bytes, GroupId], ...]) -> Sequence[Span]:
    return [Span(group, quote(start, safe="")) for start, group in sorted(starts)]


class Sample:
    """One moment of a host, as the page gets it."""

    def __init__(self, values: dict[str, object], health: HostHealth) -> None:
        self._values, self._health = values, health
        self._encoded: bytes | None = None

    def encoded(self) -> bytes:
        if self._encoded is None:
            self._encoded = message("sample", {**self._values, "health": described_health(self._health)})
            self._values.clear()
        return self._encoded

    def outdate(self) -> None:
        """There is a later one. Only the latest has to name the groups that are not well: after the loss of a
        host these are hundreds, and as a rule no page is open."""
        self._health = attrs.evolve(self._health, worst=(), ranges=())
        self.encoded()


class Recorder:
    """The samples of one host, and those who wait for the next one."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._rows = _Rows((), ())
        self._news = trio.lowlevel.ParkingLot()
        self.samples: deque[Sample] = deque(maxlen=SAMPLES_MAX)
        self.count = 0
        """Taken so far."""
        self.views: set[_View] = set()
        """Pages that are open now."""
        self._closing = False

    def start_view(self) -> Response:
        """Raises: Refused when too many are open already."""
        check_room(len(self.views), "web UI sessions", closing=self._closing)
        return endless(_View(self._host, self), "text/event-stream")

    def end_views(self) -> None:
        """The host closes."""
        self._closing = True
        for view in list(self.views):
            view.end()

    async def run(self) -> None:
        """Take samples, for as long as the host serves."""
        events = self._host.events(limit=EVENTS_MAX)
        tally, due = self._host.tally(), trio.current_time()
        is_well = False
        while True:
            values = self._values(tally, events.take())
            # A check covers all hosts, so in a large cluster it would be much of an idle host's work.
            health = await self._host.health(cached=is_well and not self.views)
            sample, is_well = Sample(values, health), health.verdict == "healthy"
            if self.samples:
                self.samples[-1].outdate()
            self.samples.append(sample)
            self.count += 1
            self._news.unpark_all()
            due = max(due + SAMPLE_S, trio.current_time())
            await trio.sleep_until(due)

    async def wait(self) -> None:
        """Return when there is another sample."""
        await self._news.park()

    def _values(self, tally: TallyReader, events: Iterable[Event]) -> dict[str, object]:
        statistics = self._host.statistics()
        happened: dict[tuple[type[Event], object], tuple[int, Event]] = {}  # how often, and the last one
        for event in events:
            alike = type(event), getattr(event, "address", None)
            count, _ = happened.get(alike, (0, event))
            if count or len(happened) < KINDS_MAX:
                happened[alike] = count + 1, event
        return {
            "at": round(time.time() * 1000),
            "news": [
                {"event": kind.__name__, "count": count, "about": about(event)}
                for (kind, _), (count, event) in happened.items()
            ],
            "scheduler": {
                name: getattr(statistics.scheduler, name)
                for name in ("applied_entries", "leading", "at_rest", "uncommitted_bytes", "passes")
            },
            "log": {
                name: getattr(statistics.log, name)
                for name in ("segments", "bytes", "live_bytes", "bytes_written", "syncs")
            },
            "laggards": list(statistics.scheduler.holding_log),
            "transactions": dict(statistics.transactions),
            "timings": plain(statistics.timings),
            **self._operations(tally.look()),
        }

    def _operations(self, done: Mapping[GroupId, tuple[int, int]]) -> dict[str, object]:
        """What was written and read since the last sample, and where.

        A row of `heat` is a range, or some that are neighbours: first key, groups, operations, busiest group.
        """
        spans = by_key(self._host)
        if spans is not self._rows.spans or self._host.groups.keys() != self._rows.groups:
            self._rows = _Rows(spans, self._host.groups)
        return {
            "writes": sum(writes for writes, _ in done.values()),
            "reads": sum(reads for _, reads in done.values()),
            "heat": self._rows.of({group: sum(counts) for group, counts in done.items()}),
        }


class _Rows:
    """The rows of the heat map, as long as the same groups are here and have the same keys."""

    def __init__(self, spans: Sequence[Span], groups: Iterable[GroupId]) -> None:
        self.spans, self.groups = spans, set(groups)
        spans = [span for span in spans if span.group in self.groups]
        size = -(-len(spans) // ROWS_MAX) or 1
        parts = [spans[start : start + size] for start in range(0, len(spans), size)]
        self._idle = [(part[0].start, len(part), 0, part[0].group) for part in parts]
        self._places = {span.group: place // size for place, span in enumerate(spans)}

    def of(self, done: Mapping[GroupId, int]) -> list[tuple[str, int, int, GroupId]]:
        """What each row's groups did in all, and the busiest of them."""
        rows, most = self._idle.copy(), dict.fromkeys(range(len(self._idle)), 0)
        for group, count in done.items():
            place = self._places.get(group)
            if place is not None:
                start, groups, total, busiest = rows[place]
                if count > most[place]:
                    most[place], busiest = count, group
                rows[place] = start, groups, total + count, busiest
        return rows


class _View(ResponseBody):
    """One answer: the samples there are, then each event and each further sample."""

    def __init__(self, host: Host, recorder: Recorder) -> None:
        self._events = host.events(limit=1000)
        self._recorder = recorder
        self._seen = 0
        self._first = message("host", {"address": host.address, "cluster_id": host.config.cluster_id})
        self._over = False
        self._waiting = trio.CancelScope()

    def end(self) -> None:
        self._over = True
        self._waiting.cancel()

    async def __aenter__(self) -> _View:
        self._recorder.views.add(self)
        return self

    async def __aexit__(self, *_: object) -> None:
        self._recorder.views.discard(self)
        with trio.CancelScope(shield=True):
            await self._events.aclose()

    def __aiter__(self) -> AsyncIterator[bytes]:
        return self

    async def __anext__(self) -> bytes:
        if self._first:
            first, self._first = self._first, b""
            return first
        recorder = self._recorder
        if self._seen < recorder.count:
            missed = recorder.count - self._seen
            self._seen = recorder.count
            return b"".join([each.encoded() for each in [*recorder.samples][-missed:]])
        found: list[bytes] = []

        async def news(source: Callable[[], Any]) -> None:
            event = await source()
            if event is not None:
                found.append(message("event", {"event": type(event).__name__, "about": about(event)}))
            nursery.cancel_scope.cancel()

        with trio.CancelScope() as self._waiting:
            try:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(news, self._events.__anext__)
                    nursery.start_soon(news, recorder.wait)
            except* (MultiraftError, StopAsyncIteration):
                self._over = True  # the host is closed, or failed
        if self._over:
            raise StopAsyncIteration
        return b"".join(found) or await self.__anext__()


def message(kind: str, value: object) -> bytes:
    """One server-sent event."""
    return f"event: {kind}\ndata: {json.dumps(with_text_ids(value))}\n\n".encode()


def with_text_ids(value: Any) -> Any:
    """`value` with numbers as text that a browser would round."""
    if isinstance(value, int):
        return str(value) if abs(value) > SAFE_MAX else value
    if isinstance(value, dict):
        return {name: with_text_ids(each) for name, each in value.items()}
    if isinstance(value, (list, tuple)):
        return [with_text_ids(each) for each in value]
    return value
