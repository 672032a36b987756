"""Deletes the files that a durable state machine has only for a transfer, once that is over.

Such a file doubles the group's size on disk. It goes when a restart can do without it: the machine is synced,
and the log shows that it lacks nothing up to the snapshot point.

A machine's `applied_index` is that of its last proposal, but a received snapshot may end with entries of
Raft's own, which the log here never had. Then the group's metadata says so in its place
(`GroupMeta.restored`). That waits until a peer has accepted this host: see `Upgraded.is_accepted`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from functools import partial
from itertools import islice
from typing import Final

import attrs

from multiraft.engine.groups.group import Group
from multiraft.engine.peers.upgraded import Upgraded
from multiraft.engine.queues.log_batch import LogBatch
from multiraft.engine.snapshots.files import KeptFiles, is_temporary
from multiraft.engine.snapshots.standing import lacks_nothing
from multiraft.interfaces import SnapshotFile
from multiraft.types import Index

LOOKS_MAX: Final = 256
"""Files that had to stay, and are looked at again in one election timeout."""
WAVE_BYTES: Final = 32 << 20
"""Restored machines are synced together, once in an election timeout or when their files have this size.
Each sync may flush a store that they share, so one after each restore would multiply its writes."""
FILE_BYTES_MIN: Final = 32 << 10
"""What a smaller file counts for."""


@attrs.define
class _Spare:
    file: SnapshotFile
    synced: Index | None
    """The machine's `applied_index` at a sync with which it had the file's state. None: there was none."""
    captured: Index
    """The entries that the group had applied then."""


class SpareFiles:
    """The files of durable machines that are to go."""

    def __init__(
        self,
        files: KeptFiles,
        log: LogBatch,
        upgraded: Upgraded,
        is_busy: Callable[[Group], bool],
        sync: Callable[[Group], None],
    ) -> None:
        """`is_busy`: the group cannot be captured now. `sync`: has it synced, and `synced` called."""
        self._files = files
        self._log = log
        self._upgraded = upgraded
        self._is_busy = is_busy
        self._sync = sync
        self._spare: dict[Group, _Spare] = {}
        self._unsynced: dict[Group, SnapshotFile] = {}
        """Those that wait for their sync."""
        self._unsynced_bytes = 0
        self._wave: dict[Group, None] = {}
        """Those of them whose sync was not asked for yet."""
        self._transfers: Counter[Group] = Counter()

    def add(self, group: Group, synced: Index | None = None) -> None:
        """The group has a new `snapshot_file`."""
        self.forget(group)
        file = group.snapshot_file
        if file is not None and group.machine.snapshot_on_demand and is_temporary(file):
            self._spare[group] = _Spare(file, synced, file.snapshot.index)

    def synced(self, group: Group, captured: Index, stands: Index) -> None:
        """The machine was synced with the entries up to `captured`, and says that it is at `stands`."""
        spare = self._spare.get(group)
        if spare is not None and captured >= spare.file.snapshot.index:
            spare.synced, spare.captured = stands, captured
            self._stop_waiting(group)

    def forget(self, group: Group) -> None:
        self._spare.pop(group, None)
        self._stop_waiting(group)

    def _stop_waiting(self, group: Group) -> None:
        if (file := self._unsynced.pop(group, None)) is not None:
            self._unsynced_bytes -= max(file.file_bytes, FILE_BYTES_MIN)

    def backlog(self) -> Iterable[tuple[Group, SnapshotFile]]:
        """The files that wait for their sync, if they are more than two waves."""
        return self._unsynced.items() if self._unsynced_bytes > 2 * WAVE_BYTES else ()

    def hold(self, group: Group) -> None:
        """A transfer has its turn."""
        self._transfers[group] += 1

    def release(self, group: Group) -> None:
        self._transfers[group] -= 1
        if not self._transfers[group]:
            del self._transfers[group]
            self.look(group)

    def look_again(self) -> None:
        """Once in each election timeout."""
        for group in [*islice(self._spare, LOOKS_MAX)]:
            self._spare[group] = self._spare.pop(group)
            self.look(group)
        self._sync_wave()

    def _sync_wave(self) -> None:
        wave, self._wave = self._wave, {}
        for group in filter(self._unsynced.__contains__, wave):
            self._sync(group)

    def look(self, group: Group) -> None:
        """Take the next step towards deleting the group's file, if it has one to delete."""
        spare = self._spare.get(group)
        if spare is None or group in self._transfers or group.raft.log.unstable.snapshot is not None:
            return
        point = group.log.snapshot_point.index
        if group.snapshot_file is not spare.file:
            self.forget(group)  # it goes with the next compaction, as any that is outdated
        elif self._is_busy(group):
            return  # after a split, this may be the only snapshot that a member can get
        elif spare.synced is None:
            if group not in self._unsynced:
                self._unsynced[group] = spare.file
                self._unsynced_bytes += max(spare.file.file_bytes, FILE_BYTES_MIN)
            self._wave[group] = None
            if self._unsynced_bytes >= WAVE_BYTES:
                self._sync_wave()
        elif lacks_nothing(group.log, spare.synced, point):
            # Only after the sync and the metadata: until then a restart restores the machine from the file.
            self.forget(group)
            group.snapshot_file = None
            self._files.drop(group, spare.file)
        elif group.meta.restored != (spare.synced, point) and self._upgraded.is_accepted():
            group.meta = attrs.evolve(group.meta, restored=(spare.synced, point))
            group.host.call_soon(partial(self._record, group))
        elif group.applied > spare.captured:
            spare.synced = None  # if a proposal has followed, another sync does without the metadata

    def _record(self, group: Group) -> None:
        if group.failed is None:
            self._log.record_meta(group, partial(self.look, group))
