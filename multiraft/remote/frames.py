"""WebSocket messages with many requests or replies: the CBOR array `[id, body, id, body, ...]`. No I/O."""

from __future__ import annotations

import logging
from typing import Any, Final

from websockets.frames import CloseCode, Opcode
from websockets.protocol import Protocol, Side, State
from websockets.streams import StreamReader

from multiraft import cbor, native
from multiraft.libraries import require_internals

require_internals("websockets", Protocol, "reader", "writes", "parser_exc")
require_internals("websockets", StreamReader, "buffer")

SUBPROTOCOL: Final = "multiraft.db.1"
BODIES_MAX: Final = 1024
"""In one message."""
BATCH_BYTES: Final = 1 << 16
"""Bodies share a message up to this size."""
HEAD_BYTES: Final = 32
"""A message is at most this much longer than its only body."""

NOT_READ: Final = 4000
"""A host's close code. The reason is the id of the last request that it has read, and no later one runs."""

_QUIET: Final = logging.Logger("multiraft.frames", logging.ERROR)
"""With an application's DEBUG level, the library would log keys and values."""


class Frames:
    """One end of a connection after its handshake.

    Attributes:
        ended: Why nothing more can be sent or received. `take` may still return a close frame.
        has_control: `take` has a pong or a close frame to return.
        last_read: The id that came with the close code `NOT_READ`.
    """

    def __init__(self, *, is_client: bool, body_bytes_max: int) -> None:
        side = Side.CLIENT if is_client else Side.SERVER
        self._protocol = Protocol(side, max_size=body_bytes_max + HEAD_BYTES, logger=_QUIET)
        self._fragments = bytearray()
        self._batch: list[Any] = []
        self._batch_bytes = 0
        self.ended: str | None = None
        self.has_control = False
        self.last_read: int | None = None

    def receive(self, data: bytes) -> list[tuple[int, bytes]]:
        """Return the ids and bodies that `data` completes."""
        protocol = self._protocol
        found: list[tuple[int, bytes]] = []
        protocol.receive_data(data)
        frame: Any
        for frame in protocol.events_received():
            try:
                if frame.opcode is Opcode.BINARY and frame.fin:
                    found += _bodies(bytes(frame.data))
                elif frame.opcode in (Opcode.BINARY, Opcode.CONT):
                    self._fragments += frame.data
                    if frame.fin:
                        message, self._fragments = bytes(self._fragments), bytearray()
                        found += _bodies(message)
                elif frame.opcode is Opcode.TEXT:
                    self.close("messages must be binary", CloseCode.UNSUPPORTED_DATA)
                    break
            except ValueError:
                self.close(f"a message must have up to {BODIES_MAX} ids and bodies", CloseCode.INVALID_DATA)
                break
        if protocol.state is not State.OPEN:
            if (close := protocol.close_rcvd) and close.code == NOT_READ and close.reason.isdecimal():
                self.last_read = int(close.reason)
                self.ended = "the host is stopping, or the connection was idle"
            self.ended = self.ended or str(protocol.close_rcvd or protocol.parser_exc)
        self.has_control = bool(protocol.writes)
        return found

    def buffered(self) -> int:
        """The bytes of an incomplete message."""
        return len(self._protocol.reader.buffer) + len(self._fragments)

    def add(self, id_: int, body: bytes) -> None:
        if self._batch_bytes + len(body) > BATCH_BYTES or len(self._batch) == 2 * BODIES_MAX:
            self._end_message()
        self._batch.append(id_)
        self._batch.append(body)
        self._batch_bytes += len(body)

    def ping(self) -> None:
        if self._protocol.state is State.OPEN:
            self._protocol.send_ping(b"")

    def take(self) -> bytes:
        """Return all that is to be sent."""
        self._end_message()
        return b"".join(self._protocol.data_to_send())

    def close(self, reason: str, code: int = CloseCode.GOING_AWAY) -> None:
        if self.ended is None:
            self._end_message()
            self.ended = reason
            self._protocol.fail(code, reason)

    def _end_message(self) -> None:
        if self._batch:
            message, self._batch, self._batch_bytes = native.dumps(self._batch), [], 0
            if self._protocol.state is State.OPEN:
                self._protocol.send_binary(message)


def _bodies(message: bytes) -> list[tuple[int, bytes]]:
    items = cbor.loads(message, depth_max=2, items_max=2 * BODIES_MAX + 1)
    if type(items) is list:
        pairs = [*zip(items[::2], items[1::2], strict=True)]
        for id_, body in pairs:
            if type(id_) is not int or type(body) is not bytes:
                break
        else:
            return pairs
    raise ValueError("not ids and bodies")
