"""Which entries stay in a group's log although a snapshot covers them."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator

from multiraft.config import Unset
from multiraft.engine.groups.group import Group
from multiraft.engine.raft.progress import ProgressState
from multiraft.engine.raft.trace import RaftRole
from multiraft.errors import CorruptRecord
from multiraft.types import Index

TAIL_BYTES = 16 << 20
HELD_INTERVALS = 20
"""A leader keeps the entries behind a snapshot that it has sent, until the member has caught up.
Otherwise that would need the next one as soon as it has this, and might never catch up. Nor would a
snapshot tell a member what became of its own proposals. At most so many times what may be applied between two
snapshots."""


def tail_start(group: Group, point: Index, kept: int) -> Index:
    """The default tail is also limited in bytes, unless a member is known to lack more."""
    start, log = point - kept, group.log
    if not kept or own_tail(group) is not None:
        return start
    limit = log.bytes_after(point) + TAIL_BYTES
    if log.bytes_after(max(start, 0)) <= limit:
        return start
    fits = bisect_left(range(point), True, max(start, 0), key=lambda index: log.bytes_after(index) <= limit)
    leads = group.leader is not None and group.leader.id == group.member_id
    matched = [each.match for each in group.raft.progress.values()] if leads else []
    return max(start, min([fits, *matched]))


def is_set(group: Group, name: str) -> bool:
    """Whether the program has set this limit, for the group or for its host."""
    return group.limits.get(name) is not None or not isinstance(getattr(group.host.config, name), Unset)


def own_tail(group: Group) -> int | None:
    """`snapshot_keep_entries`, if the program has set it."""
    return group.limit("snapshot_keep_entries") if is_set(group, "snapshot_keep_entries") else None


def has_own_interval(group: Group) -> bool:
    return is_set(group, "snapshot_interval_entries") or is_set(group, "snapshot_interval_bytes")


def last_proposal(group: Group, index: Index, most: int) -> Index:
    """Where to cut instead of at `index`, so that a reader that has missed no proposal can resume.

    It resumes at a proposal's index. So Raft's own entries stay until the next proposal goes, unless there
    are more than `most` of them.
    """
    base = group.raft.first_index - 1
    for at in range(index, max(base, index - most - 1), -1):
        try:
            (run,) = group.log.runs(at, at, 0)
        except CorruptRecord:
            return at  # nobody can read it
        if run.origin and not run.kind:
            return at
    return base if index - base <= most else index


def held(group: Group, point: Index, *, for_budget: bool = False) -> Iterator[Index]:
    """Entries above these are needed though there is a snapshot at `point`, as far as is known here.

    A member that lacks more than the group's tail can be sent one snapshot, but should need no second. The
    budget shortens the tail, so it waits for every member that answers.
    """
    if group.raft.role is not RaftRole.LEADER:
        return
    base = group.raft.first_index - 1
    for member, progress in group.raft.tracker.others:
        if progress.state is ProgressState.SNAPSHOT:
            is_near = point - progress.pending_snapshot <= HELD_INTERVALS * group.snapshot_interval_entries
            if is_near and progress.needed_snapshot:  # else it waits for its turn, and gets a newer one
                yield progress.pending_snapshot
            continue
        route = group.routes.get(member)
        if route is None or not route.connected or group.host.disk_full:
            continue
        # One that has not answered of late may go on in a moment, or have stopped.
        intervals = HELD_INTERVALS if progress.recent_active or progress.attachment is not None else 1
        needed = progress.match
        if needed >= group.proposals.last_of(member):
            if needed < base and progress.state is ProgressState.PROBE:
                needed = progress.next - 1  # as behind a snapshot that it is restoring
            if not (route.is_heard and base <= needed < point and (for_budget or progress.needed_snapshot)):
                continue
            if group.log.bytes_after(needed) > intervals * group.snapshot_interval_bytes:
                continue
        if point - needed <= intervals * group.snapshot_interval_entries:
            yield needed
