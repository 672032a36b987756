"""Small snapshots, each in one frame of the lane that is open anyway.

A transfer of its own takes two connections and many times the processor time. Where hosts come and go,
hundreds of groups of a few kilobytes move, beside clients who wait for the same processors. The receiver
says whether it has the file on disk. If it has not, or says nothing, the file is offered as larger ones are,
and the answer to that says what is wrong.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Final, Protocol

import cbor2
import trio

from multiraft.errors import MultiraftError
from multiraft.interfaces import SnapshotOffer, SnapshotSink
from multiraft.logs import get_logger
from multiraft.messages import Envelope, Hello, Lane, Question
from multiraft.runtime.threads import run_in_thread
from multiraft.transport.frames import WireError, loads
from multiraft.transport.handshake import offer_row, read_offer
from multiraft.transport.server import Server

SNAPSHOT: Final = "snapshot"
TAKEN: Final = "snapshot-taken"
"""Topics of the two words."""
FRAME_BYTES: Final = 64 << 10
"""A larger file would keep the lane's other frames waiting."""
COMING_MAX: Final = 32
"""Files written here at once; others come by transfers, which wait their turn."""
ANSWER_S: Final = 3.0
"""How long the receiver may take to write the file."""
ANSWER_AGAIN_S: Final = 0.05
"""Before an answer is sent again for which there was no link, or no room."""

logger = get_logger(__name__)


class Lanes(Protocol):
    """The lanes to other hosts."""

    def version(self, address: str, lane: Lane) -> int: ...

    def send(self, address: str, lane: Lane, items: Sequence[Envelope]) -> bool: ...


class SmallSnapshots:
    """Both sides."""

    def __init__(self, server: Server, lanes: Lanes, nursery: trio.Nursery) -> None:
        self._server = server
        self._lanes = lanes
        self._nursery = nursery
        self._number = server.hello.first_number()
        self._sent: dict[int, trio.Event] = {}
        self._taken: set[int] = set()
        self.coming: set[tuple[object, ...]] = set()
        """Those that are being written here; see `transfer_key`."""
        server.hears.update({SNAPSHOT: self._offered, TAKEN: self._answered})

    # --- out ----------------------------------------------------------------------------------------

    async def send(
        self, address: str, offer: SnapshotOffer, chunks: Callable[[int], Iterator[bytes]]
    ) -> bool:
        """Whether the file is on the other host's disk now. False: it may be, but nobody said so."""
        if offer.file_bytes > FRAME_BYTES or not self._lanes.version(address, Lane.BULK):
            return False
        try:
            data = await run_in_thread(lambda: b"".join(chunks(0)))
        except (MultiraftError, OSError):
            return False  # a transfer says why
        self._number += 1
        number, answered = self._number, trio.Event()
        self._sent[number] = answered
        try:
            if self._say(address, SNAPSHOT, [number, offer_row(offer), data]):
                with trio.move_on_after(ANSWER_S):
                    await answered.wait()
            return number in self._taken
        finally:
            del self._sent[number]
            self._taken.discard(number)

    def _say(self, address: str, topic: str, row: list[object]) -> bool:
        return self._lanes.send(address, Lane.BULK, [(0, 0, Question(0, topic, cbor2.dumps(row), topic))])

    def _answered(self, _: Hello, body: bytes) -> None:
        row = loads(body)
        if type(row) is not list or tuple(map(type, row)) != (int, bool):
            raise WireError("what became of a snapshot is a number and a truth value")
        number, taken = row
        if number in self._sent:
            if taken:
                self._taken.add(number)
            self._sent[number].set()

    # --- in -----------------------------------------------------------------------------------------

    def _offered(self, hello: Hello, body: bytes) -> None:
        row = loads(body)
        if type(row) is not list or tuple(map(type, row)) != (int, list, bytes):
            raise WireError("a snapshot in a frame is a number, an offer and the file")
        number, offer, data = row
        self._nursery.start_soon(self._take, hello, number, read_offer(offer), data)

    async def _take(self, hello: Hello, number: int, offer: SnapshotOffer, data: bytes) -> None:
        key, taken = transfer_key(offer), False
        busy = key in self.coming or self._server.session_for(key) is not None  # two never write one file
        if not busy and len(self.coming) < COMING_MAX:
            self.coming.add(key)
            try:
                taken = await self._write(hello, offer, data)
            finally:
                self.coming.discard(key)
        with trio.move_on_after(ANSWER_S):
            while not self._say(hello.address, TAKEN, [number, taken]):  # noqa: ASYNC110 - a lane says nothing
                await trio.sleep(ANSWER_AGAIN_S)

    async def _write(self, hello: Hello, offer: SnapshotOffer, data: bytes) -> bool:
        receiver = self._server.receiver
        try:
            sink = receiver.snapshot_sink(hello, offer)
            await run_in_thread(_write, sink, data)
            receiver.snapshot_received(hello, offer, sink)
        except (MultiraftError, OSError, ValueError) as error:
            logger.info(
                "incoming snapshot rejected", group=offer.group, peer=hello.address, reason=str(error)
            )
            return False
        except Exception as error:
            self._server.crash(error)
            return False
        return True


def transfer_key(offer: SnapshotOffer) -> tuple[object, ...]:
    """What two transfers have in common that would write one file."""
    return ("snapshot", offer.group, offer.to)


def _write(sink: SnapshotSink, data: bytes) -> None:
    """In a worker."""
    try:
        sink.write(data[sink.offset :])
        sink.finish()
    except BaseException:
        sink.abort()
        raise
