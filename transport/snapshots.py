"""Snapshot transfers: each one a session of its own, beside the lanes.

The offer goes out with the hello; the answer says how many bytes of that very file are there
already; the stream carries the rest, raw; the answer's last word is the verdict. There is no
limit on the whole, only on how long nothing may move. Small ones first try it with less (small_snapshots.py).
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager

import httpx
import trio

from multiraft.backoff import Backoff
from multiraft.errors import HostClosed, MultiraftError
from multiraft.interfaces import SnapshotOffer, SnapshotSink
from multiraft.logs import get_logger
from multiraft.messages import Hello
from multiraft.runtime.shares import Limiter
from multiraft.runtime.threads import run_in_thread
from multiraft.transport import handshake
from multiraft.transport.app import Answer, Body, Disconnected
from multiraft.transport.asgi import LaneBody
from multiraft.transport.client import ClientSession, Dialer
from multiraft.transport.handshake import Accepted, SnapshotNotSent
from multiraft.transport.server import Server, ServerSession
from multiraft.transport.small_snapshots import SmallSnapshots, transfer_key

logger = get_logger(__name__)

BLOCK_BYTES = 1 << 20
"""Passed back and forth between the host's thread and one worker."""
SMALL_BYTES = 256 << 10
"""The transfer of a smaller file is mostly waiting for the other side, and for turns of busy processors."""
SMALL_TIMES = 8
"""So many more of those run at once."""
PAUSES_MAX = 1 << 16
"""Failed transfers that are remembered. The oldest is forgotten, and tried again at once."""

Chunks = Callable[[int], Iterator[bytes]]
Done = Callable[[BaseException | None], None]


# --- out ---------------------------------------------------------------------------------------


class _Turns:
    """Slots for transfers. Peers take turns, as one may hang, and a group leaves a slot to the others."""

    def __init__(self, slots: int) -> None:
        self._peers, self._groups = Limiter(share=slots), Limiter(share=max(1, slots - 1))
        self._slots = trio.Semaphore(slots)

    @asynccontextmanager
    async def take(self, address: str, group: int) -> AsyncIterator[None]:
        # The peer comes first, or a group that waits for a hung one would keep its other members waiting.
        async with self._peers.hold(address), self._groups.hold(group), self._slots:
            yield


class SnapshotSender:
    """The transfers a host has under way or waiting."""

    def __init__(self, dialer: Dialer, small: SmallSnapshots, nursery: trio.Nursery) -> None:
        self._dialer = dialer
        self._small = small
        self._nursery = nursery
        most = dialer.bounds.max_snapshots_out
        self._turns = {False: _Turns(most), True: _Turns(SMALL_TIMES * most)}
        """Of large and of small files."""
        self._scopes: dict[trio.CancelScope, str] = {}
        self._queued: dict[tuple[str, int], trio.CancelScope] = {}
        """By address and group, the transfer that has not started. Each election offers a snapshot again."""
        self._pauses: dict[tuple[str, int], Backoff] = {}
        """By address and group, after a transfer that failed."""
        self._closing = False

    def start(self, address: str, offer: SnapshotOffer, chunks: Chunks, done: Done) -> None:
        """See `Transport.send_snapshot`."""
        scope = trio.CancelScope()
        self._scopes[scope] = address
        if (older := self._queued.get((address, offer.group))) is not None:
            older.cancel()
        self._queued[address, offer.group] = scope
        self._nursery.start_soon(self._run, scope, address, offer, chunks, done)

    def release(self, address: str) -> None:
        """Give up what is under way or waiting for `address`."""
        for scope, target in self._scopes.items():
            if target == address:
                scope.cancel()

    def close(self) -> None:
        """Give everything up."""
        self._closing = True
        for scope in self._scopes:
            scope.cancel()

    async def _run(
        self, scope: trio.CancelScope, address: str, offer: SnapshotOffer, chunks: Chunks, done: Done
    ) -> None:
        error: BaseException | None = HostClosed("the transport closed during a snapshot transfer")
        try:
            with scope:
                if backoff := self._pauses.pop((address, offer.group), None):
                    await trio.sleep_until(backoff.until)
                async with self._turns[_is_small(offer)].take(address, offer.group):
                    self._dequeue(scope, address, offer)
                    if await self._small.send(address, offer, chunks):
                        error = None
                    else:
                        error = await self._transfer(address, offer, chunks)
                if error is not None:
                    self._pause(address, offer, backoff)
            if scope.cancelled_caught and not self._closing:
                reason = "the link was released, or a newer transfer replaced this one"
                error = SnapshotNotSent(address, reason, retry=False)
        finally:
            self._dequeue(scope, address, offer)
            del self._scopes[scope]
            done(error)

    def _dequeue(self, scope: trio.CancelScope, address: str, offer: SnapshotOffer) -> None:
        if self._queued.get((address, offer.group)) is scope:
            del self._queued[address, offer.group]

    def _pause(self, address: str, offer: SnapshotOffer, backoff: Backoff | None) -> None:
        """Raft offers it again at once, and a host without room would refuse it many times a second."""
        bounds = self._dialer.bounds
        if len(self._pauses) >= PAUSES_MAX:
            del self._pauses[next(iter(self._pauses))]
        backoff = backoff or Backoff(bounds.retry_min_s, bounds.retry_max_s)
        backoff.failed(trio.current_time())
        self._pauses[address, offer.group] = backoff

    async def _transfer(self, address: str, offer: SnapshotOffer, chunks: Chunks) -> SnapshotNotSent | None:
        opening = handshake.snapshot_request(self._dialer.hello, offer)
        bodies: list[_FileBody] = []

        def body(accepted: Accepted) -> httpx.AsyncByteStream:
            bodies.append(_FileBody(chunks, min(accepted.offset, offer.file_bytes)))
            return bodies[-1]

        # The lanes know whether the other host is there. One that is busy would only be asked again.
        limit_s = self._dialer.bounds.stall_timeout_s
        session = ClientSession(self._dialer, address, handshake.SNAPSHOT_PATH, opening, body, limit_s)
        try:
            ended = await session.run(lambda _: None)
        finally:
            with trio.CancelScope(shield=True):
                for each in bodies:
                    await run_in_thread(each.close)
        for each in bodies:
            if each.error is not None:
                return SnapshotNotSent(address, f"the file cannot be read: {each.error}")
        if ended.reason or ended.retry:
            return SnapshotNotSent(address, ended.reason, retry=ended.retry)
        return None


class _FileBody(httpx.AsyncByteStream):
    """The file from an offset on, read in a worker thread block by block as the link takes it."""

    def __init__(self, chunks: Chunks, offset: int) -> None:
        self._chunks = chunks
        self._offset = offset
        self._iterator: Iterator[bytes] | None = None
        self._rest = b""
        self.error: Exception | None = None

    def __aiter__(self) -> AsyncIterator[bytes]:
        return self

    async def __anext__(self) -> bytes:
        try:
            block = await run_in_thread(self._next_block)
        except Exception as error:
            self.error = error
            raise OSError(f"reading the snapshot: {error}") from error
        if not block:
            raise StopAsyncIteration
        return block

    def _next_block(self) -> bytes:
        if self._iterator is None:
            self._iterator = iter(self._chunks(self._offset))
        parts = [self._rest]
        size = len(self._rest)
        while size < BLOCK_BYTES:
            chunk = next(self._iterator, None)
            if chunk is None:
                break
            parts.append(chunk)
            size += len(chunk)
        whole = b"".join(parts)
        self._rest = whole[BLOCK_BYTES:]
        return whole[:BLOCK_BYTES]

    def close(self) -> None:
        """Let go of the file. Runs in a worker thread."""
        close = getattr(self._iterator, "close", None)
        if close is not None:
            close()


# --- in ----------------------------------------------------------------------------------------


class SnapshotReceiver:
    """Takes snapshots that other hosts send: one route of the server."""

    def __init__(self, server: Server, small: SmallSnapshots) -> None:
        self._server = server
        self._small = small
        self._open = {False: 0, True: 0}
        """Transfers of large and of small files."""
        server.app.route(handshake.SNAPSHOT_PATH, self._take_offer)

    async def _take_offer(self, body: Body, _: str) -> Answer:
        server = self._server
        opening = await server.read_opening(body, handshake.read_snapshot_request, may_be_large=True)
        if isinstance(opening, Answer):
            return opening
        hello, offer = opening
        if (refusal := await self._make_way(hello, offer)) is not None:
            return refusal
        try:
            sink = server.receiver.snapshot_sink(hello, offer)
        except (MultiraftError, OSError) as error:
            return server.refuse(409, str(error))
        small = _is_small(offer)
        self._open[small] += 1
        incoming = _Incoming(server, offer, sink)

        async def close(_: ServerSession) -> None:
            self._open[small] -= 1
            await incoming.close()

        return server.open_session(
            ServerSession(transfer_key(offer), hello, incoming.take, sink.offset), close
        )

    async def _make_way(self, hello: Hello, offer: SnapshotOffer) -> Answer | None:
        """Two transfers never write one file: the older is stopped, or the newer refused."""
        key = transfer_key(offer)
        if key in self._small.coming:
            return self._server.refuse(503, f"a snapshot of group {offer.group} is being written")
        older = self._server.session_for(key)
        if older is not None and older.hello.host_id != hello.host_id:
            reason = f"another snapshot of group {offer.group} is coming from {older.hello.address}"
            return self._server.refuse(503, reason)
        if older is not None:
            older.end("the sender restarted the transfer")
            with trio.move_on_after(self._server.bounds.handshake_timeout_s / 2):
                await older.closed.wait()
            if not older.closed.is_set():
                return self._server.refuse(503, "an earlier try has not ended yet")
        small = _is_small(offer)
        if self._open[small] >= self._server.bounds.max_snapshots_in * (SMALL_TIMES if small else 1):
            return self._server.refuse(503, f"{self._open[small]} snapshots are coming in; try again later")
        return None


class _Incoming:
    """One snapshot on its way in. Whatever may block runs in a worker thread."""

    def __init__(self, server: Server, offer: SnapshotOffer, sink: SnapshotSink) -> None:
        self._server = server
        self._offer = offer
        self._sink = sink
        self._complete = False
        self._block = bytearray()

    async def take(self, session: ServerSession, body: Body) -> None:
        """The stream's handler: write, verify, say so."""
        direct = LaneBody(body, self._add)  # h2 would format every frame for a log
        try:
            if await self._write_all(session, direct):
                await run_in_thread(self._sink.finish)
                self._complete = True
        except Disconnected:
            raise
        except (MultiraftError, OSError) as error:
            self._fail(session, str(error))
        except Exception as error:
            self._server.crash(error)
            self._fail(session, f"{self._server.hello.address} failed")
        finally:
            direct.close()
        if self._complete:
            try:
                self._server.receiver.snapshot_received(session.hello, self._offer, self._sink)
            except Exception as error:
                self._server.crash(error)

    async def close(self) -> None:
        """The session is over, and so is `take`."""
        if not self._complete:
            await run_in_thread(self._abort)

    def _abort(self) -> None:
        try:
            self._sink.abort()
        except (MultiraftError, OSError) as error:
            logger.warning(
                "could not clean up a partial snapshot", group=self._offer.group, reason=str(error)
            )

    def _add(self, data: bytes) -> bool:
        self._block += data
        return bool(data)

    async def _write_all(self, session: ServerSession, body: LaneBody) -> bool:
        """True when every byte of the file is here."""
        missing = self._offer.file_bytes - self._sink.offset
        stall_s = self._server.bounds.stall_timeout_s
        block = self._block
        chunk: bytes | None = b""
        while chunk is not None:
            with trio.move_on_after(stall_s) as scope:
                chunk = await anext(body, None)
            if scope.cancelled_caught:
                self._fail(session, f"no data arrived for {stall_s:g} s")
                return False
            block += chunk or b""
            if len(block) > missing:
                self._fail(session, f"more than the {self._offer.file_bytes} bytes that were offered")
                return False
            if len(block) >= BLOCK_BYTES or (chunk is None and block):
                await run_in_thread(self._sink.write, bytes(block))
                missing -= len(block)
                block.clear()
        if missing:
            self._fail(session, f"{missing} of {self._offer.file_bytes} bytes are missing")
        return not missing

    def _fail(self, session: ServerSession, reason: str) -> None:
        group, peer = self._offer.group, session.hello.address
        logger.warning("incoming snapshot rejected", group=group, peer=peer, reason=reason)
        session.end(reason)


def _is_small(offer: SnapshotOffer) -> bool:
    return offer.file_bytes <= SMALL_BYTES
