"""The answering side: hellos, streams of frames, and the sessions that tie them together.

A session belongs to whoever said hello on it. It is over when its answer's connection is,
when its stream breaks or carries what does not decode, when the same host opens the same lane
again, or when this host closes; its stream's task is cancelled in that same step, so that no
frame of an old session is received after one of a new session.
"""

from __future__ import annotations

import secrets
import time
from collections import OrderedDict, deque
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from typing import TypeVar

import attrs
import trio

from multiraft.interfaces import Receiver
from multiraft.logs import get_logger
from multiraft.messages import Hello, Lane, Question
from multiraft.transport import handshake
from multiraft.transport.app import Answer, App, Body, Disconnected
from multiraft.transport.asgi import LaneBody, open_window
from multiraft.transport.bounds import Bounds
from multiraft.transport.frames import FrameSplitter, WireError
from multiraft.transport.handshake import Accepted, Ended, Event, StreamOpen
from multiraft.transport.parts import FIRST, LAST, Parts
from multiraft.transport.starts import KnownStarts
from multiraft.transport.visits import kept
from multiraft.transport.wire import decode

logger = get_logger(__name__)

LARGE_OPENINGS_MAX = 16
"""Snapshot offers above `MAX_HELLO_BYTES` that are read at a time."""
STRANGERS_REMEMBERED = 256
"""Hosts of other clusters whose refusal was logged already."""

T = TypeVar("T")
StreamHandler = Callable[["ServerSession", Body], Awaitable[None]]


class ServerSession:
    """One session as the answering host sees it.

    `key` says what it is for; a newer session with the same key takes its place. `take` reads
    the stream; when it returns the session ends without a reason, which means success.
    """

    def __init__(self, key: tuple[object, ...], hello: Hello, take: StreamHandler, offset: int = 0) -> None:
        self.key = key
        self.hello = hello
        self.token = secrets.token_hex(16)
        self.offset = offset
        self.ended: Ended | None = None
        self.finished = trio.Event()
        """The task of its stream is over, or there never was one."""
        self.closed = trio.Event()
        """Everything else of the session is over too."""
        self.streaming = False
        self._take = take
        self._scope = trio.CancelScope()
        self._events: deque[Event] = deque()
        self._news = trio.Event()

    def tell(self, event: Event) -> None:
        self._events.append(event)
        self._news.set()

    def end(self, reason: str, *, retry: bool = True) -> None:
        """Tell the client, and stop its stream. The first reason counts."""
        if self.ended is None:
            self.ended = Ended(reason, retry)
            self.tell(self.ended)
            self._scope.cancel()
            if not self.streaming:
                self.finished.set()

    async def next_event(self) -> Event | None:
        """The next event for the client; None after the last."""
        while not self._events:
            if self.ended is not None:
                return None
            self._news = trio.Event()
            await self._news.wait()
        return self._events.popleft()

    async def stream(self, body: Body) -> None:
        """Take the stream until it, or the session, ends."""
        self.streaming = True
        try:
            with self._scope, kept():
                await open_window()
                self.tell(StreamOpen())
                try:
                    await self._take(self, body)
                    self.end("", retry=False)
                except Disconnected:
                    self.end("the stream broke")
        finally:
            self.finished.set()


class _Events:
    """The answer to a hello: events, as they happen."""

    def __init__(self, session: ServerSession, close: Callable[[ServerSession], Awaitable[None]]) -> None:
        self._session = session
        self._close = close
        self._kept = kept()

    async def __aenter__(self) -> _Events:
        self._kept.__enter__()
        return self

    async def __aexit__(self, *_: object) -> None:
        self._kept.__exit__(None, None, None)
        self._session.end("the client is gone")
        with trio.CancelScope(shield=True):
            await self._close(self._session)

    def __aiter__(self) -> AsyncIterator[bytes]:
        return self

    async def __anext__(self) -> bytes:
        event = await self._session.next_event()
        if event is None:
            raise StopAsyncIteration
        return handshake.encode_event(event)


class Server:
    """The routes of a host, and its open sessions.

    Args:
        crash: Called with what a `Receiver` raised: a bug of the engine, which must stop it
            rather than end as an HTTP status.
        starts: Those of other hosts.
    """

    def __init__(
        self,
        hello: Hello,
        receiver: Receiver,
        bounds: Bounds,
        crash: Callable[[Exception], None],
        starts: KnownStarts,
    ) -> None:
        self.hello = hello
        self.receiver = receiver
        self.bounds = bounds
        self.crash = crash
        self.app = App()
        self.app.route(handshake.HELLO_PATH, self._say_hello)
        self.app.route(f"{handshake.STREAM_PATH}/", self._take_stream)
        self.hears: dict[str, Callable[[Hello, bytes], None]] = {}
        """Who hears words that are the transport's own, by topic. May raise WireError."""
        self.met: Callable[[str], None] = lambda _: None
        """Told the address of each host that is let in."""
        self.welcomes: Callable[[Hello], bool] = lambda _: True
        """Whether a host may open a lane."""
        self._sessions: dict[str, ServerSession] = {}
        self._by_key: dict[tuple[object, ...], ServerSession] = {}
        self._strangers: OrderedDict[tuple[str, str], None] = OrderedDict()
        self._starts = starts
        self._closing = False
        self._large_openings = trio.Semaphore(LARGE_OPENINGS_MAX)

    # --- sessions -----------------------------------------------------------------------------

    def close(self) -> None:
        """End every session, and refuse new ones."""
        self._closing = True
        for session in list(self._sessions.values()):
            session.end(f"{self.hello.address} is closing")

    async def drained(self) -> None:
        """Return when nothing of the sessions is left."""
        for session in list(self._sessions.values()):
            await session.closed.wait()

    def open_session(
        self, session: ServerSession, close: Callable[[ServerSession], Awaitable[None]]
    ) -> Answer:
        """Register the session and answer with its events. `close` is called once at its end."""
        self._sessions[session.token] = session
        if session.key[0] != "lane" or session.key not in self._by_key:  # else see `take_over`
            self._by_key[session.key] = session
        hello = attrs.evolve(self.hello, time_ms=int(time.time() * 1000))
        session.tell(Accepted(hello, session.token, session.offset))

        async def forget(session: ServerSession) -> None:
            await session.finished.wait()
            await close(session)
            del self._sessions[session.token]
            if self._by_key.get(session.key) is session:
                del self._by_key[session.key]
            session.closed.set()

        return Answer(200, handshake.CONTENT_TYPE, _Events(session, forget))

    def take_over(self, session: ServerSession) -> None:
        """A lane's stream has arrived, and replaces the host's earlier one.

        Its hello alone does not: the client may find that it has reached the wrong host, and hang up.
        """
        older = self._by_key.setdefault(session.key, session)
        if older.hello.epoch > session.hello.epoch:
            session.end(handshake.REPLACED)
        elif older is not session:
            older.end(handshake.REPLACED)
            self._by_key[session.key] = session

    def wrong_host(self, address: str, found: Hello) -> str | None:
        """See `KnownStarts.wrong_host`."""
        return self._starts.wrong_host(
            address, found, lambda id_: any(("lane", id_, lane) in self._by_key for lane in Lane)
        )

    def session_for(self, key: tuple[object, ...]) -> ServerSession | None:
        """The open session with that key."""
        return self._by_key.get(key)

    def callers(self) -> list[str]:
        """The addresses of the hosts that have a lane to this one."""
        return sorted({each.hello.address for key, each in self._by_key.items() if key[0] == "lane"})

    def refuse(self, status: int, reason: str, *, retry: bool = True, stale_folder: bool = False) -> Answer:
        """An answer that is one event: why not."""
        event = handshake.encode_event(Ended(reason, retry, stale_folder))
        return Answer(status, handshake.CONTENT_TYPE, event)

    async def read_opening(
        self, body: Body, read: Callable[[bytes], tuple[Hello, T]], *, may_be_large: bool = False
    ) -> tuple[Hello, T] | Answer:
        """The decoded request, or its refusal: it is too long, too slow, invalid, or from a stranger.

        Hosts of another cluster or version are logged once each.
        """
        if self._closing:
            return self.refuse(503, f"{self.hello.address} is closing")
        opening, most = bytearray(), handshake.MAX_HELLO_BYTES
        try:
            with trio.move_on_after(self.bounds.handshake_timeout_s) as waiting:
                fits = await body.read_into(opening, most)
                if not fits and may_be_large:
                    async with self._large_openings:
                        fits = await body.read_into(opening, most := handshake.MAX_REQUEST_BYTES)
            if waiting.cancelled_caught:
                return self.refuse(408, "the request did not arrive in time")
            if not fits:
                return self.refuse(413, f"a request of more than {most} bytes")
            hello, wanted = read(bytes(opening))
        except WireError as error:
            return self.refuse(400, str(error), retry=False)
        except Disconnected:
            return self.refuse(400, "")
        if (reason := handshake.mismatch(self.hello, hello)) is not None:
            self._log_refused(hello, reason)
            return self.refuse(409, reason, retry=False)
        return hello, wanted

    async def _refuse_copy(self, hello: Hello) -> Answer | None:
        """A refusal for hosts whose data folder is a copy of another one's, or an old one."""

        def beside() -> str:
            """Where an earlier start is connected from. It runs, or has gone without a word: then
            the system breaks the connection soon (`client.SOCKET_OPTIONS`)."""
            for lane in Lane:
                session = self._by_key.get(("lane", hello.host_id, lane))
                if session is not None and session.ended is None and session.hello.epoch < hello.epoch:
                    return "" if session.hello.address == hello.address else session.hello.address
            return ""

        refusal = await self._starts.admit(hello, beside)
        if refusal is None:
            return None
        self._log_refused(hello, refusal.reason)
        return self.refuse(409, refusal.reason, retry=not refusal.final, stale_folder=refusal.final)

    def _log_refused(self, hello: Hello, reason: str) -> None:
        who = (hello.address, reason)
        if who not in self._strangers:
            self._strangers[who] = None
            if len(self._strangers) > STRANGERS_REMEMBERED:
                self._strangers.popitem(last=False)
            logger.error("host refused", peer=hello.address, reason=reason)

    # --- routes -------------------------------------------------------------------------------

    async def _say_hello(self, body: Body, _: str) -> Answer:
        opening = await self.read_opening(body, handshake.read_lane_request)
        if isinstance(opening, Answer):
            return opening
        hello, lane = opening
        refusal = await self._refuse_copy(hello)
        if refusal is not None:
            return refusal
        if not self.welcomes(hello):
            return self.refuse(503, f"{self.hello.address} is closing")
        key = ("lane", hello.host_id, lane)
        older = self._by_key.get(key)
        if older is not None and hello.epoch < older.hello.epoch:
            return self.refuse(409, f"epoch {hello.epoch} of {hello.address} is over")
        session = ServerSession(key, hello, _LaneReader(self, lane))
        answer = self.open_session(session, _nothing)
        if older is not None and hello.epoch > older.hello.epoch:
            self.take_over(session)
        # Before its first request is read: the reply must not take a link that leads to another host.
        self.met(hello.address)
        return answer

    async def _take_stream(self, body: Body, token: str) -> Answer:
        session = self._sessions.get(token)
        if session is None or session.ended is not None or session.streaming:
            return self.refuse(410, "no such session, or not any more")
        await session.stream(body)
        return self._verdict(session)

    def _verdict(self, session: ServerSession) -> Answer:
        ended = session.ended
        assert ended is not None
        return self.refuse(400 if ended.reason else 200, ended.reason, retry=ended.retry)


class _LaneReader:
    """Takes the frames of one lane's stream."""

    def __init__(self, server: Server, lane: Lane) -> None:
        self._server = server
        self._lane = lane
        self._splitter = FrameSplitter()
        self._parts = Parts()
        self._frames: deque[bytes] = deque()
        """Of the last read, while the receiver has no room for them."""
        self._stopped = False
        """No further frame may be handed on now."""
        self._crashed = False

    async def __call__(self, session: ServerSession, body: Body) -> None:
        self._server.take_over(session)
        lane = LaneBody(body, partial(self._take, session))
        try:
            async for chunk in lane:
                if not self._stopped:  # else by a step, and there are no bytes
                    self._take(session, chunk)
                while self._stopped:
                    if session.ended is not None:
                        return
                    if self._crashed:  # the host is going down; there is nothing left to do on this stream
                        await trio.sleep_forever()
                    await self._server.receiver.wait_room()
                    self._take(session, b"")
            session.end("the stream ended")
        except WireError as error:
            reason = f"{self._server.hello.address} cannot read a frame of {session.hello.address}: {error}"
            logger.warning(
                "stream refused", peer=session.hello.address, lane=self._lane.name, reason=str(error)
            )
            session.end(reason)
        finally:
            lane.close()

    def _take(self, session: ServerSession, chunk: bytes) -> bool:
        """Hand on the frames that are whole. True: no more may be read now. Raises: WireError."""
        frames, server = self._frames, self._server
        frames += self._splitter.feed(chunk)
        self._stopped = session.ended is not None  # cancellation may come late
        while frames and not self._stopped:
            body = frames.popleft()
            whole = self._parts.add(body) if FIRST <= body[0] <= LAST else body
            if whole is None:
                continue
            items = decode(whole)
            if len(items) == 1 and type(word := items[0][2]) is Question and word.topic in server.hears:
                server.hears[word.topic](session.hello, word.body)
                continue
            try:
                server.receiver.receive(session.hello, self._lane, items)
            except Exception as error:
                self._crashed = True
                server.crash(error)
            self._stopped = self._crashed or not server.receiver.has_room
        return self._stopped


async def _nothing(_: ServerSession) -> None:
    pass
