"""Snapshots on their way to members that the log cannot bring up any more.

The file takes a stream of its own, beside the lanes; where that is full, the transport has it wait.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

from multiraft.engine.groups.group import Group
from multiraft.engine.groups.host_state import HostState
from multiraft.errors import SnapshotInvalid
from multiraft.events import SnapshotNotSent, SnapshotSent
from multiraft.interfaces import SnapshotFile, SnapshotOffer, SnapshotStore, Transport
from multiraft.messages import Message


class SnapshotSender:
    """Hands files to the transport."""

    def __init__(self, host: HostState, transport: Transport, store: SnapshotStore) -> None:
        self._host = host
        self._transport = transport
        self._store = store
        self._events = host.events
        self._latest: dict[tuple[int, int], SnapshotOffer] = {}
        """The newest transfer in progress for each group and member."""

    def send(self, group: Group, message: Message) -> None:
        """Send the group's newest file where `message` of type SNAP says; raft is told what came of it."""
        peer = group.routes.get(message.to)
        if peer is None:
            return  # a member that left; nobody there to tell
        file = group.snapshot_file or group.log.state_file()
        to = message.to
        if file is None or message.snapshot is None or file.snapshot.index < message.snapshot.index:
            group.raft.report_snapshot(to, False)
            return
        offer = SnapshotOffer(
            group=group.id,
            generation=group.generation,
            sender=group.member_id,
            to=to,
            term=message.term,
            snapshot=file.snapshot,
            file_bytes=file.file_bytes,
            digest=file.digest,
        )
        faults: list[Exception] = []

        def chunks(offset: int) -> Iterator[bytes]:
            """In a worker."""
            try:
                yield from self._store.raw(file, offset)
            except (SnapshotInvalid, OSError) as error:
                faults.append(error)
                raise

        def done(error: BaseException | None) -> None:
            """Called by the transport, perhaps in the middle of a pass."""
            self._host.call_soon(partial(self._sent, group, offer, peer.address, error))
            if faults:
                self._host.call_soon(partial(self._forget, group, file))

        self._latest[group.id, to] = offer
        self._transport.send_snapshot(peer.address, offer, chunks, done)

    @staticmethod
    def _forget(group: Group, file: SnapshotFile) -> None:
        """The file is damaged, or gone. Raft asks for one again, and then another is taken."""
        if group.snapshot_file is file:
            group.snapshot_file = None

    def _sent(self, group: Group, offer: SnapshotOffer, address: str, error: BaseException | None) -> None:
        place = (group.id, offer.snapshot.index, offer.file_bytes, address, offer.to)
        if error is not None:
            self._events.emit(SnapshotNotSent(*place, str(error)))
        elif self._events.on:
            self._events.emit(SnapshotSent(*place))
        if self._latest.get((group.id, offer.to)) is offer:
            del self._latest[group.id, offer.to]
        elif error is not None:
            return  # a newer transfer has replaced it. A retry would replace that one, and so on forever
        if group.failed is None:
            group.raft.report_snapshot(offer.to, error is None)
            self._host.mark_dirty(group)
