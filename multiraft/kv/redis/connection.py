"""A client's connection: bytes in, commands out; replies in, bytes out. It touches its own socket alone."""

from __future__ import annotations

import select
import socket
import ssl
from collections import deque
from contextlib import suppress
from typing import Final, cast

import trio

from multiraft.kv.redis.limits import GUARANTEED_BYTES, TOTAL_REQUEST_BYTES_MAX
from multiraft.kv.redis.parser import ProtocolError, RequestParser
from multiraft.kv.redis.session import Session
from multiraft.transport.entrance import TLS_HANDSHAKE
from multiraft.transport.records import Records

RECEIVE_BYTES: Final = 64 * 1024
MORE_BYTES, FEW_CLIENTS = 192 << 10, 64
"""Read after a full buffer: a pipeline that is cut in two costs each of its ranges a second entry. Many
clients share entries anyway, and their unparsed input would take too much memory."""
PART_BYTES: Final = 1 << 30
"""Taken from a client that is told why its connection ends."""
PART_S: Final = 30.0
"""How long that may take, however it sends: it holds one of the host's files meanwhile."""


class Broken(Exception):
    """The client does not speak the protocol. The text is for it; empty: it is gone."""


def has_hung_up(sock: socket.socket) -> bool:
    """Whether the peer has closed its side, even if there is unread data."""
    poll = select.poll()
    poll.register(sock, getattr(select, "POLLRDHUP", select.POLLHUP))
    return bool(poll.poll(0))


class Connection:
    """One client.

    Args:
        sock: Connected, and not blocking.
        session: What its commands mean.
        tls: Its settings, if the connection may be encrypted. With a secret, its first byte decides.
    """

    __slots__ = (
        "_context",
        "_parser",
        "_pieces",
        "_sent",
        "_tls",
        "ended",
        "events",
        "held",
        "more",
        "number",
        "progress",
        "queued",
        "request_bytes",
        "running_bytes",
        "seen_at",
        "session",
        "sock",
        "taken_at",
        "unsent",
    )

    def __init__(self, sock: socket.socket, session: Session, tls: ssl.SSLContext | None) -> None:
        self.sock = sock
        self.number = sock.fileno()
        self.session = session
        self._context = tls
        """Until the first bytes have come."""
        self._tls: Records | None = None
        self._parser = RequestParser()
        self.request_bytes = self.running_bytes = 0
        """This client's shares of `Buffered.requests` and `Buffered.running`."""
        self.held: list[bytes] | None = None
        """A command that has to wait."""
        self.more = False
        """There may be whole commands that were not looked at."""
        self._pieces: deque[bytes] = deque()
        self._sent = 0
        """Of the first piece."""
        self.unsent = 0
        """Bytes of replies that the client did not take yet."""
        self.progress = 0
        """When it last took something of `unsent`; the server's count of seconds."""
        self.ended = 0
        """When it had nothing more to send, by the server's count of seconds; 0: it may send more."""
        self.seen_at = 0.0
        """When it was last known not to have ended its side, while its commands were not read."""
        self.taken_at = 0.0
        """When its commands were last looked at, by `perf_counter`."""
        self.events = 0
        self.queued = False

    # --- in -----------------------------------------------------------------------------------

    def receive(self) -> None:
        """Take what there is. Raises: Broken."""
        try:
            data = self.sock.recv(RECEIVE_BYTES)
        except BlockingIOError:
            return
        except OSError:
            raise Broken("") from None
        if not data:
            if self.session.closing or not (self.session.replies or self.unsent):
                raise Broken("")
            # It sends nothing more, and may wait for its replies all the same: `printf … | nc -N`.
            self.session.close()
            self.ended = max(self.session.server.tick, 1)
            return
        if len(data) == RECEIVE_BYTES and self.session.allowed:
            data += self._receive_more()
        if self._context is not None:
            self._begin(self._context, data)
        if self._tls is not None:
            try:
                data = self._tls.unseal(data)  # the first reads shake hands
            except ssl.SSLError:
                raise Broken("") from None
            if self._tls.has_ended:  # so that the next read is an end of file, after these commands
                with suppress(OSError):
                    self.sock.shutdown(socket.SHUT_RD)
            self.send(b"")  # its own words, if any
            if not data:
                return
        self._parser.feed(data)
        self.more = self._parser.more

    def _begin(self, context: ssl.SSLContext, first: bytes) -> None:
        self._context = None
        if first[0] == TLS_HANDSHAKE or not self.session.server.tokens.roles:
            self._tls = cast("Records", context.wrap_bio(ssl.MemoryBIO(), ssl.MemoryBIO(), server_side=True))
            self.session.login.is_private = True

    def _receive_more(self) -> bytes:
        try:
            return self.sock.recv(MORE_BYTES) if len(self.session.server.sessions) <= FEW_CLIENTS else b""
        except OSError:  # if the connection has ended, the next read shows that
            return b""

    def next(self) -> list[bytes] | None:
        """Return the next command, which may be empty, or None if it is incomplete. Raises: Broken."""
        try:
            words = self._parser.next(self.session.allowed)
        except ProtocolError as error:
            raise Broken(str(error)) from None
        self.more = self._parser.more
        return words

    def peek_key(self) -> bytes:
        return self._parser.peek_key()

    def incomplete_bytes(self) -> int:
        return self._parser.pending_bytes() + self.session.queued_bytes()

    def count_requests(self) -> bool:
        """Update the totals, and return whether a share has shrunk. Raises: Broken above the limit."""
        if started := self.session.running_bytes() - self.running_bytes:
            self.running_bytes += started
            self.session.total.running += started
        size = self._parser.pending_bytes() + self.session.held_bytes()
        if self.held is not None:
            size += sum(map(len, self.held))
        if growth := size - self.request_bytes:
            self.request_bytes = size
            total = self.session.total
            total.requests += growth
            if growth > 0 and size > GUARANTEED_BYTES and total.requests > TOTAL_REQUEST_BYTES_MAX:
                raise Broken(f"pending commands of all clients exceed {TOTAL_REQUEST_BYTES_MAX >> 20} MiB")
        return started < 0 or 2 * growth < -size  # not when the parser merely drops a header

    def release(self) -> None:
        """Free the buffers of a client that is no longer served. Its commands may still be in flight."""
        self.session.total.requests -= self.request_bytes
        self.session.total.running -= self.running_bytes
        self._parser, self.held = RequestParser(), None
        self._pieces.clear()
        self.session.left()

    # --- out ----------------------------------------------------------------------------------

    def send(self, data: bytes) -> None:
        """Send as much as the client takes now, and keep the rest. Raises: Broken."""
        if self._tls is not None:
            try:
                data = self._tls.seal(data)
            except ssl.SSLError:  # the handshake is not over, or has failed
                raise Broken("") from None
        if data and not self._pieces:
            sent = self._send(data)
            if sent == len(data):
                return
            self._sent = sent
            self.unsent -= sent
            self.progress = self.session.server.tick
        if data:
            self._pieces.append(data)
            self.unsent += len(data)
            self.session.charge(len(data))
        while self._pieces:
            first = self._pieces[0]
            sent = self._send(memoryview(first)[self._sent :])
            if not sent:
                return
            self.progress = self.session.server.tick
            self.unsent -= sent
            self._sent += sent
            self.session.large_reply.sent += sent
            if self._sent == len(first):
                self.session.charge(-len(self._pieces.popleft()))
                self._sent = 0

    def _send(self, data: bytes | memoryview) -> int:
        """How much of it the client takes now. Raises: Broken."""
        try:
            return self.sock.send(data)
        except BlockingIOError:
            return 0
        except OSError:
            raise Broken("") from None

    async def part(self) -> None:
        """Close the connection once the client has heard why.

        The system forgets what was sent last if there is something unread by then, and a client reads nothing
        while it sends. So the rest is taken, up to a bound.
        """
        try:
            with trio.move_on_after(PART_S), suppress(OSError):
                self.sock.shutdown(socket.SHUT_WR)
                for _ in range(PART_BYTES // RECEIVE_BYTES):
                    await trio.lowlevel.wait_readable(self.sock)
                    if not self.sock.recv(RECEIVE_BYTES):
                        break
        finally:
            self.close()

    def close(self) -> None:
        with suppress(OSError):
            self.sock.close()
