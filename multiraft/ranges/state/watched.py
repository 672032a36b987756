"""A host's RocksDB as `Host.watch_store` sees it."""

from __future__ import annotations

from concurrent.futures import Future

from multiraft.errors import StorageFailed
from multiraft.ranges.state.shared import SharedState

HEADROOM_BYTES_MAX = 12 << 20


class WatchedStore:
    def __init__(self, state: SharedState) -> None:
        self._state, self._database, self._cleaner = state, state.database, state.cleaner
        self.headroom_bytes = min(4 * state.database._table_bytes, HEADROOM_BYTES_MAX)
        """What must stay free on a full disk, so that the last accepted rows can be flushed."""

    @property
    def damage(self) -> StorageFailed | None:
        return self._database.damage

    def pending_write(self) -> object:
        return self._database.pending_write()

    @property
    def reserved_bytes(self) -> int:
        """Disk space for compactions, and for applied rows that RocksDB does not have yet."""
        return self._database.reserved_bytes() + self._state._staged_bytes

    def metrics(self) -> dict[str, int]:
        found = self._database.metrics()
        deleted = self._cleaner.reclaimer.reclaimable_bytes
        return found | {"reclaimable_bytes": min(deleted, found["sst_bytes"])}

    def compact(self) -> Future[None]:
        self._state.write_back()
        return self._cleaner.compact()
