"""Requests for single keys over HTTP/1.1, read and answered without a framework.

    PUT, GET, DELETE /kv/<key>

A task, a parser and a dozen objects for each request cost more than the write itself. So connections are
read here first. A plain request of these three goes into the store with an object that waits
for its outcome, and answers that are ready at the same time leave together. At any other request the
connection goes on to the HTTP server, with that request unread: other paths, arguments, long bodies,
mistakes. app.py answers all requests in the same words.
"""

from __future__ import annotations

import os
import select
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from contextlib import AbstractContextManager, asynccontextmanager, nullcontext, suppress
from email.utils import formatdate
from functools import cached_property
from time import time
from typing import Final, cast

import httptools
import outcome
import trio

from multiraft.admin.memory import SMALL_BYTES, Pool, Reservation
from multiraft.engine.host.unexpected import contained
from multiraft.errors import MultiraftError
from multiraft.exposure import is_loopback
from multiraft.failover import CLUSTER_HEADER, is_same_cluster
from multiraft.kv.http.access import OPEN, KeyGuard
from multiraft.kv.http.answers import NO_SUCH_KEY, Failure, failure_of, timed_out, wrong_type
from multiraft.kv.http.bodies import JSON, BadRequest, Format
from multiraft.kv.http.requests import CONDITIONAL, IDEMPOTENCY_KEY, read_idempotency_key, read_key
from multiraft.kv.types import keys, strings
from multiraft.ranges import Database, Refused
from multiraft.transport.accepted import UnreadStream
from multiraft.transport.asgi import HttpServer
from multiraft.transport.entrance import Stream
from multiraft.transport.records import below_tls, records_of
from multiraft.transport.visits import Visit, present

FollowTrace = Callable[[Mapping[str, str]], AbstractContextManager[None]]

READ_BYTES: Final = 1 << 16
REQUEST_BYTES_MAX: Final = 1 << 16
"""A longer request is the HTTP server's, which takes it in piece by piece."""
SLOW_S: Final = 30
"""Seconds after which a connection is closed whose client does not read its answer."""
DRAIN_S: Final = 5.0
"""How long closing waits for answers."""
LAST_ANSWER_S: Final = 0.1
"""How long closing waits for one more request on each connection. Who pauses for longer hardly ever sends one
just when its connection is closed."""

BEGINNINGS: Final = (b"GET /kv/", b"PUT /kv/", b"DELETE /kv/")
TRACE: Final = (b"traceparent", b"tracestate")
CLUSTER: Final = CLUSTER_HEADER.lower().encode()
USED: Final = frozenset(
    (b"host", b"authorization", b"content-length", b"connection", IDEMPOTENCY_KEY, CLUSTER, *TRACE)
)
UNSUPPORTED: Final = CONDITIONAL | {b"expect", b"transfer-encoding", b"upgrade"}
"""A request with one of these headers, or with a USED one twice, goes to the HTTP server. Both ignore all
other headers, such as those that proxies add."""

DONE: Final = b""
VALUE: Final = b"cache-control: no-store\r\ncontent-type: application/octet-stream\r\n"
PROBLEM: Final = b"content-type: application/json\r\n"
"""Headers of the answers, as app.py's have them."""


class Singles:
    """Reads connections before the HTTP server does. Made by `open_singles`."""

    def __init__(
        self,
        db: Database,
        not_ready: Callable[[], str | None],
        timeout_s: float,
        nursery: trio.Nursery,
        follow_trace: FollowTrace = lambda _: nullcontext(),
        *,
        guard: KeyGuard = OPEN,
        replies: Pool | None = None,
        idle_s: float = SLOW_S,
    ) -> None:
        self.guard = guard
        self.replies = replies or Pool()
        self._idle_s = idle_s
        self.db = db
        self.follow_trace = follow_trace
        self.not_ready = not_ready
        self.tick = 0
        """Seconds."""
        self._timeout_s = timeout_s
        self.nursery = nursery
        self._clients: set[_Client] = set()
        self.closing = False
        self._answered: list[_Client] = []
        self._writing = trio.lowlevel.ParkingLot()
        self._date = (0, b"")

    async def __call__(self, stream: Stream) -> UnreadStream | None:
        """Serve a connection. None: it is over. Otherwise what came last is for the HTTP server.

        Raises:
            OSError, trio.ClosedResourceError: It broke, or was closed here.
        """
        client = _Client(self, stream)
        self._clients.add(client)
        try:
            return await client.serve()
        finally:
            self._clients.discard(client)
            client.finish()
            del client._stream, client._tls  # it is in cycles, which would keep the buffers of TLS

    def answered(self, client: _Client) -> None:
        """It has an answer to send."""
        self._answered.append(client)
        self._writing.unpark()

    def head(self, status: int, size: int, fields: bytes) -> bytes:
        """Of an answer, as the HTTP server writes it."""
        now = int(time())
        if self._date[0] != now:
            self._date = (now, formatdate(now, usegmt=True).encode())
        # What never has a body may not tell its length either (RFC 9110, 8.6).
        length = b"" if status == 204 else b"content-length: %d\r\n" % size
        if self.closing:
            length += b"connection: close\r\n"
        return b"HTTP/1.1 %d \r\n%b%bdate: %b\r\n\r\n" % (status, fields, length, self._date[1])

    async def write(self) -> None:
        """Send answers, in one task for all clients: those that are ready after the same pass leave in the
        same turn."""
        while True:
            if not self._answered:
                await self._writing.park()
            answered, self._answered = self._answered, []
            for client in answered:
                if not client.send():
                    self.nursery.start_soon(contained, client.send_rest)
                elif client.ends:
                    client.close()
            await trio.lowlevel.checkpoint()

    async def watch(self) -> None:
        """Once a second: close idle connections, and answer requests that took too long."""
        while True:
            await trio.sleep(1)
            self.tick += 1
            for client in [*self._clients]:
                waits_s = self.tick - client.since
                if client.reply is None or client.sending:
                    if waits_s > (SLOW_S if client.sending else self._idle_s):
                        client.close()
                elif waits_s > self._timeout_s:
                    client.reply.failed(timed_out(self._timeout_s))
                    client.pipeline = self.db.pipeline()  # its next request must not queue behind this one

    async def close(self) -> None:
        """Take no more requests, and let those under way have their answers, for a while.

        A client whose connection ends while it sends a request cannot know what became of that. So each first
        has a moment for one more request, and is told that the connection ends with the answer.
        """
        self.closing = True
        with trio.move_on_after(LAST_ANSWER_S):
            while self._clients:  # noqa: ASYNC110 - many tasks, once
                await trio.sleep(0.01)
        with trio.move_on_after(DRAIN_S):
            while self._clients:
                for client in self._idle():
                    client.close()
                await trio.sleep(0.01)

    def _idle(self) -> Iterable[_Client]:
        """Clients that wait for no answer, and have sent nothing that this host has yet to read."""
        idle = {client.number: client for client in self._clients if client.reply is None}
        unread = select.poll()
        for number in idle:
            unread.register(number, select.POLLIN)
        for number, _ in unread.poll(0):
            del idle[number]
        return idle.values()


class _Client:
    """One connection; one request at a time."""

    def __init__(self, singles: Singles, stream: Stream) -> None:
        self.singles = singles
        self.pipeline = singles.db.pipeline()
        self.since = singles.tick
        """When it sent something last, or was answered."""
        self.reply: _Reply | None = None
        """What it waits for."""
        self.sending = False
        """It has its answer, or a part of it."""
        self.ends = False
        """The answer says that the connection ends with it."""
        self._answer: bytes | memoryview = b""
        self.reservation: Reservation | None = None
        self._stream, self._tls = stream, records_of(stream)
        self._socket = below_tls(stream).socket
        self.number = self._socket.fileno()
        self._visit = present() or Visit(below_tls(stream))
        self._unread = b""
        self._size = 0
        """Of the request that has begun, once its head is there."""
        self._head_bytes = 0
        self._parser = httptools.HttpRequestParser(self)
        self._url = self._cluster = b""
        self._headers: dict[bytes, bytes] = {}
        self._plain = True
        self._parked: trio.lowlevel.Task | None = None

    async def serve(self) -> UnreadStream | None:
        """As `Singles.__call__`."""
        read = os.read if self._tls is None else self._tls.read_from
        ahead = b"" if self._tls is None else self._tls.read_ahead()
        while self._socket.fileno() >= 0:
            data, ahead = ahead, b""
            if not data:
                await trio.lowlevel.wait_readable(self._socket)
                try:
                    data = read(self._socket.fileno(), READ_BYTES)
                except BlockingIOError:
                    continue
            if not data:
                if self.reply is not None:
                    await self._wait_answered()  # it sends no more, and may still read
                return None
            self._unread += data
            if self.reply is None:
                self.since = self.singles.tick
            while self._unread:
                if self.reply is not None:
                    await self._wait_answered()  # it sends more before it has its answer
                    if self._socket.fileno() < 0:
                        # The client was told that the connection ends, and may send the rest again elsewhere.
                        # Carried out here as well, it could undo what came after that.
                        return None
                size = self._size or self._measure()
                if size < 0 or (0 < size <= len(self._unread) and not self._take(size)):
                    return UnreadStream(self._stream, self._unread)
                if not 0 < size <= len(self._unread):
                    break
                self._unread = self._unread[size:]
                self._size = 0
        return None

    async def _wait_answered(self) -> None:
        self._parked = trio.lowlevel.current_task()
        await trio.lowlevel.wait_task_rescheduled(self._unpark)

    def _unpark(self, _: object) -> trio.lowlevel.Abort:
        self._parked = None
        return trio.lowlevel.Abort.SUCCEEDED

    def close(self) -> None:
        """Its task ends, too, whatever it waits for."""
        self._socket.close()
        self.finish()

    # --- requests -----------------------------------------------------------------------------

    def _measure(self) -> int:
        """Bytes of the request that has begun; 0: nobody knows yet; below 0: it is not for us."""
        data = self._unread
        if not data.startswith(BEGINNINGS):
            return 0 if any(each.startswith(data) for each in BEGINNINGS) else -1
        end = data.find(b"\r\n\r\n") + 4
        if end < 4:
            return 0 if len(data) < REQUEST_BYTES_MAX else -1
        headers = self._headers
        headers.clear()
        self._plain = True
        try:
            self._parser.feed_data(data[:end])
        except (httptools.HttpParserError, httptools.HttpParserUpgrade):
            return -1
        length = headers.get(b"content-length", b"0")
        if (
            not self._plain
            or b"host" not in headers
            or headers.get(b"connection", b"keep-alive").lower() != b"keep-alive"
            or self._parser.get_http_version() != "1.1"
            or not length.isdigit()
            or len(length) > 20  # int() raises on thousands of leading zeros
            or int(length) > REQUEST_BYTES_MAX
        ):
            return -1
        self._head_bytes = end
        self._size = end + int(length)
        return self._size

    def on_url(self, url: bytes) -> None:
        """Called by the parser."""
        self._url = url

    def on_header(self, name: bytes, value: bytes) -> None:
        """Called by the parser."""
        name = name.lower()
        if name in UNSUPPORTED or name in self._headers:
            self._plain = False
        elif name in USED:
            self._headers[name] = value

    def _take(self, size: int) -> bool:
        """Carry out the request, which is here as a whole. False: it is not for us."""
        singles, method = self.singles, self._parser.get_method()
        body = self._unread[self._head_bytes : size]
        if b"?" in self._url or (body and method != b"PUT") or singles.not_ready() is not None:
            return False
        authorization = self._headers.get(b"authorization", b"").decode("latin-1")
        if singles.guard.refusal(self._headers[b"host"].decode("latin-1"), authorization) is not None:
            return False
        if singles.guard.tokens.are_in(authorization) and not self._is_private:
            return False
        self._cluster = b""
        if CLUSTER in self._headers:
            told = singles.db.client_headers()
            if not is_same_cluster(self._headers[CLUSTER].decode("latin-1"), told[CLUSTER_HEADER]):
                return False
            self._cluster = "".join(f"{name.lower()}: {value}\r\n" for name, value in told.items()).encode()
        try:
            key = read_key(self._url)
            once = read_idempotency_key(self._headers.items()) if IDEMPOTENCY_KEY in self._headers else None
        except BadRequest:
            return False
        if body:
            self._parser.feed_data(body)
        self.since = singles.tick
        self.reply = reply = _Reply(self, key)
        self._visit.kept = 1
        try:
            if method == b"GET":
                reply.read()
            elif b"traceparent" in self._headers:
                singles.db.flush()  # other clients' writes do not belong to this trace
                with singles.follow_trace(self._trace_headers()):
                    reply.write(body if method == b"PUT" else None, once)
                    singles.db.flush()
            else:
                reply.write(body if method == b"PUT" else None, once)
        except MultiraftError as error:
            reply.fail(error)
        return True

    @cached_property
    def _is_private(self) -> bool:
        """Whether nothing crosses a network in cleartext. Raises: OSError."""
        return self._tls is not None or is_loopback(self._socket.getpeername()[0])

    def _trace_headers(self) -> dict[str, str]:
        return {
            name.decode(): value.decode("latin-1") for name, value in self._headers.items() if name in TRACE
        }

    # --- answers ------------------------------------------------------------------------------

    def send(self) -> bool:
        """Send the answer. False: not all of it could leave."""
        if self.reply is None:
            return True  # the connection is over
        try:
            sent = os.write(self._socket.fileno(), self._answer)
        except BlockingIOError:
            sent = 0
        except OSError:
            self.finish()  # nobody reads it
            return True
        if sent < len(self._answer):
            if self.reservation is not None:
                self.reservation.sent += sent
            self._answer = memoryview(self._answer)[sent:]
            return False
        self.finish()
        return True

    async def send_rest(self) -> None:
        """Send what did not fit into the socket. `watch` closes the connection of whoever does not read."""
        with suppress(OSError, trio.ClosedResourceError):
            while not self.send():
                await self._visit.sending(trio.lowlevel.wait_writable, self._socket)
            if not self.ends:
                return
        self.close()

    def finish(self) -> None:
        """End the current request and free its reply."""
        if self.reservation is not None:
            self.singles.replies.release(self.reservation)
            self.reservation = None
        self._answer = b""
        self.reply = None
        self._visit.kept = 0
        self.sending = False
        self.since = self.singles.tick
        if (task := self._parked) is not None:
            self._parked = None
            trio.lowlevel.reschedule(task, outcome.Value(None))

    def reserve(self, size: int) -> bool:
        """Reserve space for a large reply. False: the key is read again when there is space."""
        if self.reservation is None:
            self.reservation = Reservation(self._visit, self.close)
        if self.singles.replies.try_reserve(self.reservation, size):
            return True
        assert self.reply is not None
        self.singles.nursery.start_soon(contained, self._read_later, self.reply, self.reservation, size)
        return False

    async def _read_later(self, reply: _Reply, reservation: Reservation, size: int) -> None:
        if reply.is_awaited():  # otherwise nothing would release the reservation
            await self.singles.replies.reserve(reservation, size)
        if reply.is_awaited():
            try:
                reply.read()
            except MultiraftError as error:
                reply.fail(error)

    def answer(self, status: int, fields: bytes, body: bytes) -> None:
        """Have an answer sent."""
        self._answer = self.singles.head(status, len(body), fields + self._cluster) + body
        if self._tls is not None:
            self._answer = self._tls.seal(self._answer)
        self.ends = self.singles.closing
        self.sending = True
        self.since = self.singles.tick
        self.singles.answered(self)


class _Reply:
    """Waits for one outcome, where a task would."""

    __slots__ = ("_client", "_key", "listening", "writes")

    def __init__(self, client: _Client, key: bytes) -> None:
        self._client = client
        self._key = key
        self.writes = False
        self.listening = True

    def read(self) -> None:
        """Start reading the value. Raises: MultiraftError."""
        self._client.pipeline.batch(((strings.get, self._key),), self)

    def write(self, value: bytes | None, idempotency_key: bytes | None) -> None:
        self.writes = True
        if idempotency_key is None:
            self._client.pipeline.put(self._key, value, self)
        else:
            self._client.pipeline.put_many([(self._key, value)], self, idempotency_key=idempotency_key)

    def resolve(self, value: object) -> None:
        """See `Waiter`."""
        if not self.is_awaited():
            return
        if self.writes:
            self._client.answer(204, DONE, b"")
            return
        (value,) = cast("list[object]", value)
        if isinstance(value, Refused):
            self._tell_kind()
        elif value is None:
            self.failed(NO_SUCH_KEY)
        else:
            assert isinstance(value, bytes)
            if len(value) <= SMALL_BYTES or self._client.reserve(len(value)):
                self._client.answer(200, VALUE, value)

    def fail(self, error: Exception) -> None:
        """See `Waiter`."""
        if self.is_awaited():
            self.failed(failure_of(error))

    def failed(self, failure: Failure) -> None:
        """Answer that it was not done, and why."""
        self.listening = False
        self._client.answer(failure.status, PROBLEM, Format(JSON).dumps(failure.body()))

    def is_awaited(self) -> bool:
        return self.listening and self._client.reply is self

    def _tell_kind(self) -> None:
        """The key holds no string. Look up what it holds, to say so."""
        asked = _Kind(self)
        try:
            self._client.pipeline.batch([(keys.kind, self._key)], asked)
        except MultiraftError as error:
            self.fail(error)


class _Kind:
    """Waits for the type of a key."""

    def __init__(self, reply: _Reply) -> None:
        self._reply = reply
        self.fail = reply.fail

    def resolve(self, kinds: object) -> None:
        """See `Waiter`."""
        if self._reply.is_awaited():
            self._reply.failed(wrong_type(*cast("list[object]", kinds)))


@asynccontextmanager
async def open_singles(
    db: Database, server: HttpServer, *, timeout_s: float, guard: KeyGuard, replies: Pool
) -> AsyncIterator[None]:
    """Read the connections of `server` first, as long as the block runs.

    Args:
        timeout_s: A request without an outcome by then is answered 503, `timeout`.
        guard: Requests that it refuses go to the HTTP server, which sends the refusal.
        replies: The budget that is shared with the HTTP server.
    """
    async with trio.open_nursery() as nursery:
        singles = Singles(
            db,
            db.node.not_ready,
            timeout_s,
            nursery,
            db.cluster.host.follow_trace,
            guard=guard,
            replies=replies,
            idle_s=server.idle_timeout_s,
        )
        nursery.start_soon(singles.write)
        nursery.start_soon(singles.watch)
        server.first = singles
        try:
            yield
        finally:
            server.stop_listening()
            with trio.CancelScope(shield=True):
                await singles.close()
            server.first = None
            nursery.cancel_scope.cancel()
