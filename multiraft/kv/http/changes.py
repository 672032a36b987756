"""A change feed as server-sent events. Each page is an event, whose id is its cursor."""

from __future__ import annotations

from base64 import b64decode, urlsafe_b64encode
from collections.abc import AsyncIterator, Callable
from typing import Final

import trio
from quart import Response
from quart.wrappers.response import ResponseBody

from multiraft.admin.web import HttpApp
from multiraft.engine.host.unexpected import failure
from multiraft.kv.http.answers import Failure, failure_of
from multiraft.kv.http.bodies import JSON, BadRequest, Format
from multiraft.kv.types.changed import visible
from multiraft.ranges import Change, ChangePage, Database

EVENT_STREAM: Final = "text/event-stream"
HEARTBEAT_S: Final = 10.0
STREAMS_MAX: Final = 4096
FORMAT: Final = Format(JSON)
END: Final = b"event: end\ndata: {}\n\n"
COMMENT: Final = b":\n\n"


def read_cursor(text: bytes) -> bytes | None:
    try:
        return b64decode(text + b"=" * (-len(text) % 4), b"-_", validate=True) or None
    except ValueError:
        raise BadRequest("the cursor is not the id of an event") from None


def _described(change: Change) -> dict[str, object]:
    value, fields = change.value, change.fields
    return {
        "key": FORMAT.key(change.key),
        "value": None if value is None else FORMAT.value(value),
        "tag": change.tag,
        "expires_ms": change.expires_ms,
        "fields": {FORMAT.key(k): None if v is None else FORMAT.value(v) for k, v in fields.items()},
        "replaced": change.replaced,
    }


def _failed(failure: Failure) -> bytes:
    return b"event: failed\ndata: %b\n\n" % FORMAT.dumps(failure.body())


class Streams:
    """The open feeds of one HTTP address."""

    def __init__(self, app: HttpApp, db: Database) -> None:
        self.app, self.db = app, db
        self.count = 0
        self.nursery: trio.Nursery | None = None
        self._closing = trio.Event()
        app.beside(self._run)
        app.at_close(self._closing.set)

    async def _run(self) -> None:
        async with trio.open_nursery() as nursery:
            self.nursery = nursery
            try:
                await self._closing.wait()
            finally:
                self.nursery = None
            nursery.cancel_scope.cancel()

    async def start(self, start: bytes, end: bytes | None, after: bytes | None, *, follow: bool) -> Response:
        """Reads the first page before the headers, so that a bad request gets a status and no reconnects."""
        stream = _Stream(
            self, lambda cursor, waits: self.db.changes(start, end, after=cursor, follow=waits), after
        )
        try:
            await stream.read_first(follow=follow)
        except ValueError as error:
            raise BadRequest(str(error)) from None
        response = Response(
            content_type=EVENT_STREAM, headers={"Cache-Control": "no-store", "X-Accel-Buffering": "no"}
        )
        response.response, response.timeout = stream, None
        return response


class _Stream(ResponseBody):
    """Reads a page only when the previous one has been sent, and within the address's reply budget."""

    def __init__(
        self,
        streams: Streams,
        open_feed: Callable[[bytes | None, bool], AsyncIterator[ChangePage]],
        cursor: bytes | None,
    ) -> None:
        self._streams, self._open_feed, self._cursor = streams, open_feed, cursor
        self._budget, self._reservation = streams.app.replies, streams.app.reservation()
        self._feed: AsyncIterator[ChangePage] | None = None
        self._follow = self._ended = False
        self._event = b""
        self._reading: trio.Event | None = None
        self._scope = trio.CancelScope()

    async def read_first(self, *, follow: bool) -> None:
        self._event = await self._read()
        if follow:
            self._feed, self._follow = None, True

    async def _read(self) -> bytes:
        while True:
            self._feed = self._feed or self._open_feed(self._cursor, self._follow)
            page = await anext(self._feed)
            event = b"id: %b\ndata: %b\n\n" % (
                urlsafe_b64encode(page.cursor).rstrip(b"="),
                FORMAT.dumps({"changes": [_described(visible(each)) for each in page.changes]}),
            )
            if self._budget.try_reserve(self._reservation, size := len(event)):
                self._cursor = page.cursor
                return event
            del page, event
            self._feed = None
            await self._budget.reserve(self._reservation, size)

    async def _read_next(self, done: trio.Event) -> None:
        """A task of its own. If each heartbeat cancelled the read, its timeouts would never be reported."""
        event, ended = b"", True
        try:
            with self._scope:
                event, ended = await self._read(), False
        except StopAsyncIteration:
            event = END
        except ValueError as error:
            event = _failed(Failure(400, "bad_request", str(error), "no"))
        except Exception as error:
            event = _failed(failure_of(failure(error, may_be_applied=False)))
        finally:
            self._event, self._ended, self._reading = event, ended, None
            done.set()

    async def __aenter__(self) -> _Stream:
        self._streams.count += 1
        return self

    async def __aexit__(self, *_: object) -> None:
        self._streams.count -= 1
        self._scope.cancel()

    def __aiter__(self) -> _Stream:
        return self

    async def __anext__(self) -> bytes:
        if not self._event:
            if self._ended or self._streams.nursery is None:
                raise StopAsyncIteration
            if self._reading is None:
                if self._reservation.size:
                    self._budget.release(self._reservation)
                    return COMMENT  # the server keeps the last chunk in memory until it gets another
                self._reading, self._scope = trio.Event(), trio.CancelScope()
                self._streams.nursery.start_soon(self._read_next, self._reading)
            with trio.move_on_after(HEARTBEAT_S):
                await self._reading.wait()
        event, self._event = self._event, b""
        return event or COMMENT
