"""Which snapshot files of a group stay on disk, and when the others are deleted."""

from __future__ import annotations

from functools import partial

from multiraft.engine.groups.group import Group
from multiraft.engine.groups.host_state import HostState
from multiraft.engine.queues.background import Background
from multiraft.errors import StorageFailed
from multiraft.interfaces import SnapshotFile, SnapshotStore
from multiraft.types import Index


class KeptFiles:
    """A file may be needed by a restart, an installation or a program. This deletes those that are not."""

    def __init__(self, host: HostState, store: SnapshotStore, background: Background) -> None:
        self._host = host
        self._store = store
        self._background = background
        self.pinned: dict[Group, list[SnapshotFile]] = {}
        """Received files that are not installed yet."""
        self.arriving: dict[Group, Index] = {}
        """The index of each snapshot whose transfer has begun. If it broke, its part waits for the next."""
        self._early: dict[Group, set[str]] = {}
        """Paths of early files, which are not among the `max_snapshot_files`."""

    def pin(self, group: Group, file: SnapshotFile) -> None:
        """Keep a received file until it is installed, or not wanted."""
        if not file.data:
            self.pinned.setdefault(group, []).append(file)

    def unpin(self, group: Group, file: SnapshotFile) -> None:
        pinned = self.pinned.get(group)
        if pinned is None or file.data:
            return  # the group stopped, or the snapshot came in a message
        pinned.remove(file)
        if not pinned:
            del self.pinned[group]

    def refused(self, group: Group, file: SnapshotFile) -> None:
        """Raft does not want a received file.

        One that it may yet want stays until the next installation: a second transfer may be replacing it.
        """
        self.unpin(group, file)
        if not file.data and file.snapshot.index <= group.raft.committed:
            self.drop(group, file)

    def drop_parts(self) -> None:
        """Delete what broken transfers have left to members that have caught up without them."""
        for group in [each for each, index in self.arriving.items() if index <= each.raft.committed]:
            drop = partial(self._store.drop_parts, group.id, self.arriving.pop(group))
            self._background.at_files(group.machine, drop, self._pruned)

    def installed(self, group: Group, file: SnapshotFile) -> None:
        """The machine was restored from a received snapshot, which the log has recorded."""
        had_file = group.snapshot_file is not None
        group.snapshot_file = None if file.data else file  # one in the log is read back when needed
        self.unpin(group, file)  # only now, as a worker may be pruning
        if had_file or not file.data:
            self.compacted(group)

    def taken_early(self, group: Group, file: SnapshotFile) -> None:
        self._early.setdefault(group, set()).add(file.path)
        self.compacted(group)

    def give_away(self, group: Group, file: SnapshotFile) -> None:
        """A program gets the file, so it is among the `max_snapshot_files`."""
        self._early.get(group, set()).discard(file.path)

    def forget(self, group: Group) -> None:
        for each in (self.pinned, self.arriving, self._early):
            each.pop(group, None)

    def shrunk(self, group: Group, replaced: SnapshotFile | None = None, *, has_older: bool = False) -> None:
        """The budget's compaction record is durable. Only now may the file go that the group stood on.

        `has_older`: that file had no compaction record, so the one before it may be there too.
        """
        if group.failed is not None:
            return
        if replaced is not None and group.snapshot_file is replaced:
            group.snapshot_file = None  # the log has the state
        # A start prefers a program's file to a temporary one at the same index, and keeps both.
        has_older |= replaced is not None and not is_temporary(replaced)
        if has_older or self._host.disk_full or group.machine.snapshot_on_demand or group in self._early:
            self.compacted(group)
        elif replaced is not None:
            self.drop(group, replaced)

    def drop(self, group: Group, file: SnapshotFile) -> None:
        """Delete a file that a restart does not need, unless it is a program's or is needed after all."""
        if is_temporary(file) and file.path not in self._needed(group):
            self._background.at_files(group.machine, partial(self._store.drop_outdated, file), self._pruned)

    def compacted(self, group: Group) -> None:
        """The compaction record, or an early file, is durable: older files may go."""
        if group.failed is not None:
            return
        keep = 0 if self._host.disk_full else self._host.config.max_snapshot_files
        file, point = group.snapshot_file, group.log.snapshot_point.index
        below = point if self._host.disk_full or (file is not None and file.received) else 0
        if group.machine.snapshot_on_demand:
            below = group.raft.first_index - 1
            if file is not None and file.snapshot.index < below:
                group.snapshot_file = None  # no log goes on from there
        spent = self._spent(group)

        def prune() -> None:
            # The newest files need not be the ones that count: what was received may not be in the
            # log yet, or never get there.
            # Nor need the newest one be known here: the worker may just have written it.
            self._store.prune(group.id, keep, self._needed(group), below, spent, point)

        self._background.at_files(group.machine, prune, self._pruned)

    def _needed(self, group: Group) -> list[str]:
        # The pinned ones first: `installed` moves a file from there, perhaps while a worker is here.
        files = [*self.pinned.get(group, ()), group.snapshot_file]
        return [each.path for each in files if each is not None]

    def _spent(self, group: Group) -> set[str]:
        """Take the early files that a newer one has replaced, or that the log has left behind."""
        paths = self._early.pop(group, set())
        if needed := paths.intersection(self._needed(group)):
            self._early[group] = needed
        return paths - needed

    def _pruned(self, _: None, error: BaseException | None) -> None:
        if error is not None:
            self._host.fail(StorageFailed(f"deleting old snapshots failed: {error}"))


def is_temporary(file: SnapshotFile) -> bool:
    """Whether it goes as soon as the group can do without it. No program gets such a file."""
    return file.for_budget or file.received
