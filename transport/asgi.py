"""hypercorn, made safe for streams that never end.

Three things it does otherwise:

- In hypercorn 0.18, DATA for a stream that was already answered raises KeyError out of the
  connection's task and takes the whole server with it: anyone who posts a body to an unknown
  path could stop a host. Here each connection's trouble ends with that connection.
- A hypercorn connection that is cancelled leaves its socket to the garbage collector.
- Over HTTP/2 it buffers a response without limit while the client's flow-control window is closed.
"""

from __future__ import annotations

import os
import socket
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import ExitStack, asynccontextmanager, suppress
from contextvars import ContextVar
from functools import partial
from typing import Any, Final, cast

import h2.connection
import h2.settings
import trio
from hypercorn.config import Config
from hypercorn.events import Closed, Event, RawData
from hypercorn.protocol import ProtocolWrapper
from hypercorn.protocol.h2 import H2Protocol, StreamBuffer
from hypercorn.protocol.h11 import H11Protocol
from hypercorn.protocol.http_stream import HTTPStream
from hypercorn.trio.tcp_server import TCPServer
from hypercorn.trio.worker_context import WorkerContext
from hypercorn.typing import ConnectionState, Framework
from hypercorn.utils import wrap_app

from multiraft.libraries import require_internals
from multiraft.logs import get_logger
from multiraft.runtime.exception_groups import bare
from multiraft.runtime.forks import close_on_fork
from multiraft.runtime.frozen import dismantle
from multiraft.transport.accepted import AcceptedStream, UnreadStream
from multiraft.transport.app import Body
from multiraft.transport.entrance import Entrance, Stream
from multiraft.transport.listening import BACKLOG
from multiraft.transport.visits import Visits, connections_max

require_internals(
    "hypercorn", TCPServer, "_read_data", "_idle_timeout", "idle_task", "protocol_send", "stream", "config"
)
require_internals("hypercorn", ProtocolWrapper, "protocol", "handle")
require_internals("hypercorn", H11Protocol, "stream")
require_internals("hypercorn", H2Protocol, "connection", "stream_buffers")
require_internals("hypercorn", StreamBuffer, "buffer", "drain")
require_internals("hypercorn", HTTPStream, "closed", "app_send", "stream_id")
require_internals("hypercorn", WorkerContext, "terminated")
require_internals("h2", h2.connection.H2Connection, "max_inbound_frame_size")

logger = get_logger(__name__)

STREAM_WINDOW_BYTES: Final = 4 << 20
"""HTTP/2's default of 64 KiB would hold a link with a round trip of 20 ms to 3 MB/s."""
FRAME_BYTES: Final = 256 << 10
"""HTTP/2 frames of up to this size: each costs both sides tens of microseconds."""
UNSENT_BYTES_MAX: Final = 64 << 10
"""With more of an HTTP/2 response buffered, its app waits. Smaller parts can still share a frame."""

App = Callable[[Any, Any, Any], Awaitable[None]]
"""Any ASGI app."""

_connection: ContextVar[_Connection] = ContextVar("multiraft_connection")


class ErrorLog:
    """hypercorn's log, reduced to errors, which an operator can act on, and written as lines like ours."""

    def __init__(self, config: Config) -> None:
        del config

    async def access(self, *_: object) -> None: ...

    async def exception(self, message: str, *_: object, **__: object) -> None:
        logger.exception("error while serving", detail=message)

    async def _nothing(self, *_: object, **__: object) -> None: ...

    critical = error = warning = info = debug = log = _nothing


class _Connection(TCPServer):
    """Ends as soon as its client is gone.

    hypercorn would keep a closed connection until its idle timeout, and one that breaks in the middle of
    pipelined requests forever.
    """

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._reading = trio.CancelScope()
        self._has_read = trio.Event()

    async def run(self) -> None:
        try:
            await super().run()
        finally:
            if hasattr(self, "protocol"):  # unless the connection broke at once
                if isinstance(protocol := self.protocol.protocol, H2Protocol):
                    dismantle(protocol.connection)
                dismantle(protocol, self)

    async def _read_data(self) -> None:
        with self._reading:
            await super()._read_data()
        self._reading.cancel()
        await self.idle_task.stop()
        self._has_read.set()

    async def _idle_timeout(self) -> None:
        if not self._reading.cancel_called:
            await super()._idle_timeout()

    async def protocol_send(self, event: Event) -> None:
        request = getattr(self.protocol.protocol, "stream", None)  # only HTTP/1.1 has it
        try:
            await super().protocol_send(event)
        finally:
            if isinstance(event, RawData) and request is not None and request.closed:
                self._reading.cancel()


async def _with_backpressure(app: App, scope: Any, receive: Any, send: Any) -> None:
    """Run `app` with a `send` that waits for a slow client over HTTP/2, as it does over HTTP/1.1.

    hypercorn lets the app continue whenever it could send only a little, and so also when it sent nothing.
    The wait does not end with the connection: an app that streams must stop at `http.disconnect`.
    """
    protocol = _connection.get().protocol.protocol
    if not isinstance(protocol, H2Protocol):
        await app(scope, receive, send)
        return

    async def send_and_wait(message: Any) -> None:
        await send(message)
        unsent = protocol.stream_buffers.get(send.__self__.stream_id)  # `send` is its stream's `app_send`
        if unsent is not None and len(unsent.buffer) > UNSENT_BYTES_MAX:
            await unsent.drain()

    await app(scope, receive, send_and_wait)


class HttpServer:
    """Serves an app on listeners that are bound already, until its task is cancelled.

    Args:
        max_connections: Beyond it the oldest that does nothing for its client makes room (visits.py). Fewer
            where the process may not open enough files.
        ssl_context: None: cleartext HTTP/2 (and HTTP/1.1).
        on_cleartext: As for `Entrance`. Default: with `ssl_context`, cleartext is refused.
        handshake_timeout_s: For a connection's first bytes, and TLS. Default: 5 s.
        idle_timeout_s: A connection without a request is closed after this time. Default: 5 s.
        lanes: Whether handlers may read a body as a `LaneBody`. Default: no.
    """

    def __init__(
        self,
        app: App,
        listeners: list[trio.SocketListener],
        *,
        max_connections: int,
        ssl_context: ssl.SSLContext | None = None,
        on_cleartext: Callable[[], None] | None = None,
        handshake_timeout_s: float = 5.0,
        idle_timeout_s: float = 5.0,
        lanes: bool = False,
    ) -> None:
        self._config = Config()
        self._config.logger_class = cast("Any", ErrorLog)
        self._config.keep_alive_max_requests = 1 << 62
        self._config.keep_alive_timeout = self.idle_timeout_s = idle_timeout_s
        self._config.include_server_header = False
        self._config.h2_max_inbound_frame_size = FRAME_BYTES
        self._app = wrap_app(
            cast("Framework", partial(_with_backpressure, app)), self._config.wsgi_max_body_size, "asgi"
        )
        self._context = WorkerContext(None)
        self._listeners = listeners
        self._visits = Visits(connections_max(max_connections))
        self._lanes = lanes
        self._entrance = Entrance(ssl_context, handshake_timeout_s, on_cleartext)
        self.secure = ssl_context is not None
        self.first: Callable[[Stream], Awaitable[UnreadStream | None]] | None = None
        """Gets each connection first. Returns the stream that the app is to serve; None: there is
        nothing left to serve."""
        self._idle = trio.Event()
        self._accepting = [trio.CancelScope()]
        self._nursery: trio.Nursery | None = None

    async def serve(self) -> None:
        """Accept and serve. Cancelling it closes every connection at once."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            nursery.start_soon(self._accept, nursery, self._listeners, self._accepting[0])
            try:
                await trio.sleep_forever()
            finally:
                # hypercorn shields what it sends: a client that reads nothing would keep us here.
                self._visits.close()

    def serve_also(self, listeners: list[trio.SocketListener]) -> None:
        """Accept on further listeners, while `serve` runs."""
        assert self._nursery is not None
        self._accepting.append(trio.CancelScope())
        self._nursery.start_soon(self._accept, self._nursery, listeners, self._accepting[-1])

    async def _accept(
        self, nursery: trio.Nursery, listeners: list[trio.SocketListener], scope: trio.CancelScope
    ) -> None:
        with ExitStack() as stack:
            # What trio is given it closes, and the system then resets connections that it has let in already.
            copies = [socket.socket(fileno=os.dup(each.socket.fileno())) for each in listeners]
            for copy in copies:
                stack.enter_context(close_on_fork(copy))
            with scope:
                await trio.serve_listeners(self._serve_one, listeners, handler_nursery=nursery)
            for copy in copies:
                with suppress(OSError):
                    for _ in range(BACKLOG):
                        accepted = trio.socket.from_stdlib_socket(copy.accept()[0])
                        nursery.start_soon(self._serve_one, trio.SocketStream(accepted))

    def stop_listening(self) -> None:
        """Have further connections refused, so that clients go elsewhere at once. Those that are there are
        served."""
        for scope in self._accepting:
            scope.cancel()

    @property
    def connections(self) -> int:
        """Open now."""
        return len(self._visits)

    async def let_go(self) -> None:
        """Tell connections without requests to close, and take no further requests."""
        self._entrance.close()
        await self._context.terminated.set()

    async def wait_idle(self) -> None:
        """Return when no connection is open."""
        while self.connections:
            self._idle = trio.Event()
            await self._idle.wait()

    async def _serve_one(self, raw: trio.SocketStream) -> None:
        close_on_fork(raw.socket)
        stream = None
        try:
            if (visit := self._visits.enter(raw)) is not None:
                try:
                    stream = await self._entrance.admit(raw)
                    if stream is not None:
                        await self._talk(stream)
                finally:
                    self._visits.leave(visit)
                    if not self._visits:
                        self._idle.set()
        except* (OSError, trio.BrokenResourceError, trio.ClosedResourceError):
            pass
        except* Exception as errors:
            error = bare(errors)
            # Once this closes, hypercorn refuses what is asked, and then looks for it when its body comes.
            if not (self._context.terminated.is_set() and type(error) is KeyError):
                logger.info("connection ended by an error", error=f"{type(error).__name__}: {error}")
        finally:
            if isinstance(stream, trio.SSLStream):
                dismantle(stream)
            await trio.aclose_forcefully(raw)

    async def _talk(self, stream: Stream) -> None:
        accepted: object = stream
        if self._lanes:
            accepted = AcceptedStream(stream, FRAME_BYTES, STREAM_WINDOW_BYTES)
        elif self.first is not None:
            accepted = await self.first(stream)
            if accepted is None:
                return
        # hypercorn tells cleartext and TLS apart by what they can do
        secure = cast("trio.SSLStream[trio.SocketStream]", accepted)
        server = _Connection(self._app, self._config, self._context, ConnectionState({}), secure)
        _connection.set(server)
        await server


@asynccontextmanager
async def take_connection() -> AsyncIterator[tuple[trio.abc.Stream, float]]:
    """Take the current HTTP/1.1 connection from hypercorn. Yields its stream and its idle timeout."""
    server = _connection.get()
    server._reading.cancel()
    await server._has_read.wait()
    await server.protocol.handle(Closed())  # so that it sends nothing more
    stream: Any = server.stream
    with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
        yield stream._stream if isinstance(stream, UnreadStream) else stream, server.config.keep_alive_timeout
    await trio.aclose_forcefully(stream)


async def open_window() -> None:
    """Widen the flow-control window of the connection whose request this task handles.

    Neither hypercorn nor quart has a setting for it. Measured on loopback: frames of 1 MiB go
    five times as fast as with HTTP/2's defaults, frames of 50 KiB twice.
    """
    server = _connection.get(None)
    protocol = server.protocol.protocol if server is not None else None
    if server is None or not isinstance(protocol, H2Protocol):
        return
    # h2 takes larger frames from its next read after the client's consent, and those may come with it.
    protocol.connection.max_inbound_frame_size = FRAME_BYTES
    protocol.connection.update_settings(
        {
            h2.settings.SettingCodes.INITIAL_WINDOW_SIZE: STREAM_WINDOW_BYTES,
            h2.settings.SettingCodes.MAX_FRAME_SIZE: FRAME_BYTES,
        }
    )
    protocol.connection.increment_flow_control_window(STREAM_WINDOW_BYTES)
    await server.protocol_send(RawData(data=protocol.connection.data_to_send()))


class LaneBody:
    """A request's body. Once the libraries hold nothing of it, whoever iterates reads it from the socket.

    Where that cannot be (another server, HTTP/1.1, several requests on the connection), they
    deliver all of it.

    Args:
        offer: As for `AcceptedStream.read_data`.
    """

    def __init__(self, body: Body, offer: Callable[[bytes], bool]) -> None:
        self._offer = offer
        self._body = body
        self._heard = 0
        self._server = _connection.get(None)
        stream: Any = self._server.stream if self._server is not None else None
        self._accepted = stream if isinstance(stream, AcceptedStream) else None

    def __aiter__(self) -> LaneBody:
        return self

    async def __anext__(self) -> bytes:
        """The next bytes that were not offered; perhaps none. Raises: Disconnected before the body's end."""
        accepted = self._accepted
        if accepted is not None and accepted.take(self._heard):
            if granted := accepted.grant():
                assert self._server is not None
                await self._server.protocol_send(RawData(data=granted))
            if (data := await accepted.read_data(self._offer)) is not None:
                return data
        chunk = await anext(self._body)
        self._heard += len(chunk)
        return chunk

    def close(self) -> None:
        """Leave the rest to the libraries."""
        if self._accepted is not None:
            self._accepted.give_back()
