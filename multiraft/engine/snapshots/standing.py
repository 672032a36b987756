"""Which snapshot a group starts from, given its log, its files and what its machine has on disk."""

from __future__ import annotations

import attrs

from multiraft.engine.groups.contract import applied_of
from multiraft.engine.groups.group import Group
from multiraft.engine.groups.halves import HALF_INDEX
from multiraft.engine.groups.members import Change
from multiraft.engine.groups.meta import GroupMeta
from multiraft.engine.snapshots.files import is_temporary
from multiraft.errors import MemberForgotten, SnapshotInvalid, StorageFailed
from multiraft.interfaces import GroupLog, SnapshotFile, StateMachine
from multiraft.types import Index

INITIAL_INDEX = 1
"""Where a new group's log starts. The empty state there needs no file."""

CHECKED_BYTES = 64 * 1024
"""Entries read at a time where a log is looked through."""

_OR_REJOIN = (
    "If other hosts have the group, you can instead remove it here, and this member from it, and join again"
)


def usable_file(log: GroupLog, files: list[SnapshotFile]) -> SnapshotFile | None:
    """The newest file that fits the log, so that its state may be restored and the log followed.

    A file counts only where the log still has its very entry (same index, same term): then the
    logs agree up to there (thesis §3.5). A received file whose installation was never recorded
    may lie beyond the log or beside it; it is not used. That index and term name one entry is
    so within a generation; a file of an earlier one counts up to where that ended.
    """
    meta = GroupMeta.decode(log.meta) if files else None
    for file in files:
        index, term = file.snapshot.index, file.snapshot.term
        assert meta is not None
        if (
            log.snapshot_point.index <= index <= log.last_index()
            and log.term(index) == term
            and meta.counts(file.generation, index)
        ):
            return file
    return None


@attrs.frozen
class Standing:
    """How a machine is brought up to its group's log."""

    file: SnapshotFile | None
    """The newest one that may be sent."""
    index: Index
    """Where the machine stands then."""
    restore: bool
    """Whether it has to be restored from the file."""


def _check_reached(log: GroupLog, files: list[SnapshotFile]) -> None:
    """A state that was captured here had its log on this disk, committed: that never gets shorter.

    Raises: MemberForgotten.
    """
    last = log.last_index()
    for file in files:
        if not file.received and file.snapshot.index > last:
            if not GroupMeta.decode(log.meta).counts(file.generation, file.snapshot.index):
                continue
            raise MemberForgotten(
                f"group {log.group}: {file.path} was taken here at index {file.snapshot.index}, and the log "
                f"ends at {last}: it lost entries, as when an older copy is put back. Bring back the log "
                f"that belongs to it. {_OR_REJOIN}"
            )


def begins_empty(log: GroupLog) -> bool:
    """Whether the log still begins where its group did, with an empty machine."""
    point = log.snapshot_point
    if point.index <= INITIAL_INDEX:
        return True
    return point.term == 1 and GroupMeta.decode(log.meta).restored == (0, point.index)


def applied_in(log: GroupLog, machine: StateMachine) -> Index:
    """The index whose state the machine has. A new one does not know where its log began."""
    applied, point = applied_of(machine), log.snapshot_point
    is_new_half = applied == HALF_INDEX and point.term == 1  # no leader has that term
    if is_new_half or (not applied and point.index > INITIAL_INDEX and begins_empty(log)):
        return max(applied, point.index)
    return applied


def standing_of(log: GroupLog, files: list[SnapshotFile], machine: StateMachine) -> Standing:
    """How to bring `machine` up to its group's snapshot.

    Raises:
        MemberForgotten: The log ends before a snapshot that was taken here.
        SnapshotInvalid: The file that the log needs is missing or damaged.
        StorageFailed: The machine is ahead of the log, so the log has lost entries.
    """
    _check_reached(log, files)
    file = usable_file(log, files) or log.state_file()
    applied = applied_in(log, machine)
    if applied > log.last_index():
        raise StorageFailed(
            f"group {log.group}: the state machine has applied up to {applied}, but the log ends at "
            f"{log.last_index()}: the log lost entries, or that state is not this log's. Give the host back "
            f"the log that belongs to it. {_OR_REJOIN}"
        )

    def lacks(index: Index) -> bool:
        return applied < index and not (machine.snapshot_on_demand and lacks_nothing(log, applied, index))

    if file is not None and lacks(file.snapshot.index):
        return Standing(file, file.snapshot.index, restore=True)
    point = log.snapshot_point.index
    if point > INITIAL_INDEX and lacks(point):
        raise SnapshotInvalid(
            f"group {log.group}: the log needs an intact snapshot file at index {point} or above, and none "
            f"is left. Restore the `snapshots` directory, or a durable machine's own files. {_OR_REJOIN}"
        )
    return Standing(file, max(applied, point), restore=False)


def is_left_over(file: SnapshotFile, standing: Standing, log: GroupLog, machine: StateMachine) -> bool:
    """Whether a crash has kept a file from being deleted, or from being installed."""
    # An early snapshot above it may fail to restore at the next start.
    is_fallback = file.snapshot.index == log.snapshot_point.index and not machine.snapshot_on_demand
    return is_temporary(file) and file is not standing.file and not is_fallback


def durable_index(group: Group) -> Index:
    """Up to here the group's state outlasts a power cut without its entries.

    `snapshot_index` may be ahead of that: a small state is durable only with its compaction record.
    """
    if group.machine.snapshot_on_demand:
        return group.snapshot_index
    file = group.snapshot_file
    stored = max(group.log.snapshot_point.index, 0 if file is None else file.snapshot.index)
    return min(group.snapshot_index, stored)


def lacks_nothing(log: GroupLog, applied: Index, point: Index) -> bool:
    """Whether the log itself shows that a durable machine at `applied` had all there was up to `point`."""
    at = max(applied, INITIAL_INDEX)
    restored = GroupMeta.decode(log.meta).restored if at < point else None
    if restored is not None and applied >= restored[0]:
        at = max(at, restored[1])
    if at < log.first_index() - 1:
        return False
    while at < point:
        runs = log.runs(at + 1, point, CHECKED_BYTES)
        if any(run.origin and (not run.kind or Change.place_in(run.payloads[0])) for run in runs):
            return False
        at = runs[-1].last
    return True
