"""Which snapshot files of a group stay on disk, and when the others are deleted."""

from __future__ import annotations

from functools import partial

from multiraft.engine.groups.group import Group
from multiraft.engine.groups.host_state import HostState
from multiraft.engine.queues.background import Background
from multiraft.errors import StorageFailed
from multiraft.interfaces import SnapshotFile, SnapshotStore


class KeptFiles:
    """A file may be needed by a restart, an installation or a program. This deletes those that are not."""

    def __init__(self, host: HostState, store: SnapshotStore, background: Background) -> None:
        self._host = host
        self._store = store
        self._background = background
        self.pinned: dict[Group, list[str]] = {}
        """Paths of received files that are not installed yet."""
        self._uncounted: dict[Group, set[str]] = {}
        """Paths of files that go once outdated: early ones, and a durable machine's transfers."""

    def pin(self, group: Group, file: SnapshotFile) -> None:
        """Keep a received file until it is installed, or not wanted."""
        self.pinned.setdefault(group, []).append(file.path)

    def unpin(self, group: Group, file: SnapshotFile) -> None:
        pinned = self.pinned.get(group)
        if pinned is None:
            return  # the group stopped
        pinned.remove(file.path)
        if not pinned:
            del self.pinned[group]

    def installed(self, group: Group, file: SnapshotFile) -> None:
        """The machine was restored from a received file."""
        self._drop_outdated(group, group.snapshot_file)
        group.snapshot_file = file
        if group.machine.snapshot_on_demand:
            self.drop_when_outdated(group, file)

    def drop_when_outdated(self, group: Group, file: SnapshotFile) -> None:
        """The file is not among the `max_snapshot_files`."""
        self._uncounted.setdefault(group, set()).add(file.path)

    def give_away(self, group: Group, file: SnapshotFile) -> None:
        """A program gets the file, so it is among them."""
        self._uncounted.get(group, set()).discard(file.path)

    def forget(self, group: Group) -> None:
        self.pinned.pop(group, None)
        self._uncounted.pop(group, None)

    def shrunk(self, group: Group, replaced: SnapshotFile | None = None) -> None:
        """The budget's compaction record is durable. Only now may the file go that the group stood on."""
        if group.failed is not None:
            return
        if replaced is not None and group.snapshot_file is replaced:
            group.snapshot_file = None  # the log has the state
        if replaced is not None and replaced.received:
            self.drop_when_outdated(group, replaced)
        if self._host.disk_full or group.machine.snapshot_on_demand or group in self._uncounted:
            self.compacted(group)
        else:
            self._drop_outdated(group, replaced)

    def _drop_outdated(self, group: Group, file: SnapshotFile | None) -> None:
        if file is not None and file.for_budget:
            self._background.at_files(group.machine, partial(self._store.drop_outdated, file), self._pruned)

    def compacted(self, group: Group) -> None:
        """The compaction record, or an early file, is durable: older files may go."""
        if group.failed is not None:
            return
        keep = 0 if self._host.disk_full else self._host.config.max_snapshot_files
        file, point = group.snapshot_file, group.log.snapshot_point.index
        below = point if self._host.disk_full else 0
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
        file = group.snapshot_file
        return [*self.pinned.get(group, ()), *([] if file is None else [file.path])]

    def _spent(self, group: Group) -> set[str]:
        """Take the uncounted files that a newer one has replaced, or that the log has left behind."""
        paths = self._uncounted.pop(group, set())
        if needed := paths.intersection(self._needed(group)):
            self._uncounted[group] = needed
        return paths - needed

    def _pruned(self, _: None, error: BaseException | None) -> None:
        if error is not None:
            self._host.fail(StorageFailed(f"deleting old snapshots failed: {error}"))


def budget_deletes(group: Group, file: SnapshotFile) -> bool:
    """Whether the file goes when the budget has taken a newer snapshot."""
    return file.for_budget or (file.received and not group.machine.snapshot_on_demand)
