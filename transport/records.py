"""TLS for code that reads and writes its socket itself.

trio's `SSLStream` takes several turns of the event loop for each write, which doubles the cost of a lone one.
So trio only shakes hands. The fast paths keep `os.read` and `os.write`, and put these steps around them.
"""

from __future__ import annotations

import os
import ssl
from typing import Any, Final, cast

import trio

from multiraft.libraries import require_internals

require_internals("trio", trio.SSLStream, "_ssl_object")

RECORD_BYTES: Final = 1 << 14
"""The most that one record holds (RFC 8446, 5.1), so that a read of this size leaves nothing of it behind."""
WRITE_BYTES: Final = 1 << 16
"""A connection's buffer never shrinks, so it stays as large as its largest write."""


class Records(ssl.SSLObject):
    """The TLS of one connection, from bytes to bytes. Every context of `tls.new_context` makes these.

    A trio stream on the same object may take turns with these methods. It keeps no bytes of its own, as the
    contexts send no session tickets, which trio would hold back.
    """

    incoming: ssl.MemoryBIO
    outgoing: ssl.MemoryBIO
    has_ended = False
    """The other side has said that it sends no more."""
    _failure: ssl.SSLError | None = None
    """Never kept with a traceback, which would refer back to this object and delay freeing it."""

    def do_handshake(self) -> None:
        """Sends the alert before it fails.

        When a handshake fails, trio drops what waits to be sent: the alert, which is all that the other side
        would learn. If asked for more bytes instead, trio sends first and then tries again.
        """
        if self._failure is not None:
            try:
                raise self._failure
            finally:
                self._failure = None
        try:
            super().do_handshake()
        except ssl.SSLWantReadError:
            raise
        except ssl.SSLError as error:
            if not self.outgoing.pending:
                raise
            self._failure = error.with_traceback(None)
            raise ssl.SSLWantReadError from None

    def seal(self, data: bytes | memoryview) -> bytes:
        """`data` for the socket. All of it must be written, and before anything that is sealed later."""
        if len(data) > WRITE_BYTES:
            view = memoryview(data)
            return b"".join(
                [self.seal(view[at : at + WRITE_BYTES]) for at in range(0, len(data), WRITE_BYTES)]
            )
        if data:
            self.write(data)
        return self.outgoing.read()

    def unseal(self, data: bytes) -> bytes:
        """The content of the records that `data` completes; perhaps nothing. Raises: ssl.SSLError."""
        incoming, parts = self.incoming, []
        incoming.write(data)
        try:
            while incoming.pending:
                if not (part := self.read(RECORD_BYTES)):
                    self.has_ended = True
                    break
                parts.append(part)
        except ssl.SSLWantReadError:
            pass
        return b"".join(parts)

    def read_ahead(self) -> bytes:
        """What trio has read and not returned. Call it first: the socket will not tell of these bytes."""
        return (self.read(RECORD_BYTES) if self.pending() else b"") + self.unseal(b"")

    def read_from(self, file: int, size: int) -> bytes:
        """As `os.read`, but it may return up to a record more. Raises: BlockingIOError, OSError."""
        data = os.read(file, size)
        if data and not (data := self.unseal(data)) and not self.has_ended:
            raise BlockingIOError
        return data


def records_of(stream: Any) -> Records | None:
    """None: it is cleartext."""
    return cast("Records", stream._ssl_object) if isinstance(stream, trio.SSLStream) else None


def below_tls(stream: Any) -> trio.SocketStream:
    return cast(
        "trio.SocketStream", stream.transport_stream if isinstance(stream, trio.SSLStream) else stream
    )
