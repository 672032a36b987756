"""What a pass writes to the log, for all groups in one batch, and what waits for that.

Whoever promises something here hands in the write and the promise together; the promise is kept
back until the batch is on disk, and with it everything of that group before it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

from multiraft.engine.groups.group import Group
from multiraft.engine.groups.host_state import HostState
from multiraft.errors import StorageFailed
from multiraft.interfaces import LoggedState, LogStore, WriteBatch
from multiraft.messages import Message, Run, Snapshot
from multiraft.types import Index, MemberId, Term

Stored = tuple[Group, Term, Index, MemberId]
"""Entries up to an index, appended at a term by `fast_path.py`, and the leader to tell once they are
on disk."""

AFTER_SYNC_PIECE: Final = 64
STORED_PIECE: Final = 256
"""Items of a batch that is on disk that are handled in one piece: a millisecond or two of work."""


@dataclass(eq=False)
class AfterSync:
    """Responses of one group that wait for a batch, and a snapshot to install before them."""

    group: Group
    responses: list[Message]
    snapshot: Snapshot | None


Written = Callable[[Iterable[AfterSync], Sequence[Stored]], None]
"""`ReadyHandler.written`. Called when a batch is on disk: once for each piece, and at least once. A pass may
end between two pieces."""


class LogBatch:
    """The batch that is being gathered, and those under way."""

    def __init__(self, host: HostState, store: LogStore) -> None:
        self._host = host
        self._store = store
        self.batch: WriteBatch = store.batch()
        self.after_sync: list[AfterSync] = []
        self.stored: list[Stored] = []
        self.calls: list[Callable[[], None]] = []
        """Callbacks for when the batch that is being gathered is on disk."""
        self._last_after_sync: list[AfterSync] = []
        """What waits for the batch that was submitted last."""
        self.under_way = 0
        self.completed = 0
        self.pass_bytes = 0
        """Payload in the batch that is being gathered."""
        self.waiting_bytes = 0
        """The same of those under way."""
        self._behind: list[tuple[WriteBatch, Callable[[], None]]] = []
        """Batches of others that follow the one that is being gathered."""

    def hold(self, group: Group, responses: list[Message], snapshot: Snapshot | None) -> None:
        """Keep `responses` until the batch that is being gathered is on disk."""
        group.unsynced += 1
        self.after_sync.append(AfterSync(group, responses, snapshot))

    def append(self, group: Group, run: Run, leader: MemberId) -> None:
        """Write `run`, which the core has appended already; `leader` is told once it is on disk."""
        self.batch.append(group.id, (run,))
        self.pass_bytes += run.size
        self.stored.append((group, run.term, run.last, leader))
        group.unsynced += 1

    def record_meta(self, group: Group, then: Callable[[], None] | None = None) -> None:
        """Write what this host remembers of the group beside its log; `then` is called when it is on disk."""
        self.batch.meta(group.id, group.meta.encoded)
        if then is not None:
            self.calls.append(then)

    def compact(
        self,
        group: Group,
        snapshot: Snapshot,
        index: Index,
        then: Callable[[], None],
        state: LoggedState | None = None,
    ) -> None:
        """Record `snapshot`, with its `state` or else a durable file, and drop entries up to `index`; then
        call `then`.

        It is called between two stages of a pass, so the record leaves with that pass.
        """
        self.batch.compact(group.id, snapshot, index, state)
        self.calls.append(then)

    def flush(self, then: Written) -> None:
        """The end of a pass: submit what was gathered. `then` is told of it when it is on disk."""
        if self.stored or self.batch:
            self._submit_batch(then)
        elif self.after_sync:
            # There are only answers that wait for earlier batches of their groups. They follow the last of
            # these.
            self._last_after_sync.extend(self.after_sync)
            self.after_sync = []
        if self._behind:
            behind, self._behind = self._behind, []
            for batch, done in behind:
                self.submit(batch, done)

    def _submit_batch(self, then: Written) -> None:
        batch, self.batch = self.batch, self._store.batch()
        after_sync, stored, calls, size = self.after_sync, self.stored, self.calls, self.pass_bytes
        self.after_sync, self.stored, self.calls, self.pass_bytes = [], [], [], 0
        self._last_after_sync = after_sync
        self.under_way += 1
        self.waiting_bytes += size
        self.submit(batch, partial(self._on_disk, after_sync, stored, calls, size, then))

    def _on_disk(
        self,
        after_sync: list[AfterSync],
        stored: list[Stored],
        calls: list[Callable[[], None]],
        size: int,
        then: Written,
    ) -> None:
        """A batch is on disk: have `then` called for all that waited for it.

        In pieces, as this may be about thousands of groups: between any two a pass may end.
        """
        self.under_way -= 1
        self.completed += 1
        self.waiting_bytes -= size
        parts = [
            partial(then, (), stored[at : at + STORED_PIECE]) for at in range(0, len(stored), STORED_PIECE)
        ]
        if after_sync:
            parts += [
                partial(then, after_sync[at : at + AFTER_SYNC_PIECE], ())
                for at in range(0, len(after_sync), AFTER_SYNC_PIECE)
            ]
            after_sync.clear()  # as `_last_after_sync`, it would keep removed groups in an idle host's memory
        self._host.call_next([*(parts or [partial(then, (), ())]), *calls])

    def submit(self, batch: WriteBatch, done: Callable[[], None]) -> None:
        """Submit a batch that the caller has filled; `done` is called between two passes.

        It follows what this pass has gathered so far. If it removes a group, a record of that group behind it
        would keep the log from being opened again.
        """
        if self.batch:
            self._behind.append((batch, done))
            return
        host = self._host
        try:
            self._store.submit(batch, partial(host.call_soon, done))
        except StorageFailed as error:
            self._host.fail(error)
