"""What a group with a damaged log continues from, when it is forced. Reads only; recovery.py acts on it.

The log's repair has kept all that could be read of the group, with placeholders for the entries that could
not (storage/salvage.py). Its machine or a snapshot may have those entries all the same. So the group starts
from its newest state, and applies what follows up to the first entry that is really lost. Later proposals may
depend on that one, and are dropped. Later splits and merges are not: other groups exist because of them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress

import attrs

from multiraft.engine.groups.forced import Forced
from multiraft.engine.groups.halves import Split
from multiraft.engine.groups.logged import CHECKED_BYTES
from multiraft.engine.groups.members import Change, Membership
from multiraft.engine.groups.meta import GroupMeta
from multiraft.engine.groups.unions import Unite
from multiraft.engine.snapshots.standing import INITIAL_INDEX, Standing, applied_in, standing_of
from multiraft.errors import MembershipRejected
from multiraft.interfaces import GroupLog, SnapshotFile, StateMachine, is_lost, lost_runs
from multiraft.messages import ConfChange, Run, Snapshot
from multiraft.types import DIRECTORY, GroupId, Index, KeyRange


@attrs.frozen
class Surroundings:
    """What the host knows of a group's keys without its log, which may have lost a split or a merge."""

    listed: KeyRange | None
    """By the cluster's routing table. For a log that has lost them altogether."""
    first_inside: Callable[[KeyRange], bytes | None]
    """Where the first of the cluster's other ranges on this host starts within these keys."""
    merged_end: Callable[[bytes], bytes | None]
    """Where a range ends that seems to end at this key, given the merges that the host has completed."""
    may_replay: Callable[[Split], bool]
    """False for a split whose new group is here, but has forgotten its generation."""
    lost_merge: Callable[[Membership], Unite | None]
    """A merge that the machines show, and that a group with these members does not know of."""


@attrs.frozen
class Remains:
    """The log of a group with one member, and how its machine gets to the start of that log."""

    standing: Standing
    point: Snapshot
    runs: list[Run]
    """All entries behind `point`."""
    missing: str
    """Which writes the group may lack, for the operator."""

    @property
    def last(self) -> Index:
        return self.runs[-1].last if self.runs else self.point.index

    @property
    def term(self) -> int:
        return self.runs[-1].term if self.runs else self.point.term


def newest_file(log: GroupLog, files: Sequence[SnapshotFile]) -> SnapshotFile | None:
    """Unlike `usable_file`, it asks for no matching entry: that may be lost."""
    meta, point = GroupMeta.decode(log.meta) if log.meta else None, log.snapshot_point
    for file in files:
        index = file.snapshot.index
        is_covered = not point.data or index >= point.index
        if is_covered and (meta is None or meta.counts(file.generation, index)):
            return file
    return log.state_file()


def remains_of(
    log: GroupLog, file: SnapshotFile | None, machine: StateMachine, forced: Forced, around: Surroundings
) -> Remains:
    """`file`: see `newest_file`. Raises: SnapshotInvalid if the log needs a state that is gone."""
    standing = _standing(log, file, machine)
    stands, since = standing.index, log.snapshot_point if file is None else file.snapshot
    members = Membership.decode(since.data) if since.data else Membership({}, key_range=around.listed)
    members = _replayed(members, log, since.index, stands)
    if (unite := around.lost_merge(members)) is not None:
        members = members.changed(Change(merging=unite), stands)
    if standing.file is not None:
        term = standing.file.snapshot.term
    else:
        term = max(1, since.term, log.term(min(max(stands, log.first_index() - 1), log.last_index())))
    # The member may have a new id, and still has to delete the groups that were merged.
    unions = tuple(attrs.evolve(each, members=(forced.member,)) for each in members.unions)
    start = members = attrs.evolve(forced.after(members, members.version), unions=unions)
    point_term, runs, lost_at, lost_to = term, list[Run](), 0, 0
    sure_to = stands  # empty entries behind it may be placeholders
    cuts: list[bytes] = []
    for run in _runs(log, stands):
        term, kept = max(term, run.term), None  # one from before the damage may have been replaced in it
        if run.kind:
            change = _change_in(run, members)
            if change is not None and change.split is not None and not around.may_replay(change.split):
                cuts.append(change.split.at or b"")
            elif change is not None and not change.steps:  # members do not matter any more
                with suppress(MembershipRejected):
                    members = members.changed(change, run.last)
                    kept = [change.conf_change().encode()]
        elif is_lost(run) or (lost_at and run.origin and log.group != DIRECTORY):
            # The directory's commands check their own conditions, and later ones may have created ranges.
            lost_at, lost_to = lost_at or sure_to + 1, run.last
        else:
            kept = run.payloads
        if run.origin or run.kind:
            sure_to = run.last
        if kept is None:  # not marked as lost, or the next repair would drop all that follows
            runs.append(Run.of([b""] * (run.last - run.first + 1), first=run.first, term=term))
        else:
            runs.append(
                Run.of(kept, run.kind, first=run.first, term=term, origin=run.origin, sequence=run.sequence)
            )
    start = attrs.evolve(start, key_range=_keys(start.key_range, members.key_range, around, cuts))
    point = Snapshot(stands, point_term, start.conf_state(), start.encode())
    last = runs[-1].last if runs else stands
    return Remains(standing, point, runs, _missing(log.group, lost_at, lost_to, last))


def members_in(log: GroupLog) -> Membership:
    """The last members and keys that a damaged log is sure of."""
    point = log.snapshot_point
    if not point.data:
        return Membership({})
    return _replayed(Membership.decode(point.data), log, point.index, log.hard_state.commit)


def _standing(log: GroupLog, file: SnapshotFile | None, machine: StateMachine) -> Standing:
    applied, point = applied_in(log, machine), log.snapshot_point
    if file is not None and applied <= file.snapshot.index:
        return Standing(file, file.snapshot.index, restore=applied < file.snapshot.index)
    if point.data and applied < point.index:
        return standing_of(log, [], machine)
    return Standing(None, max(applied, INITIAL_INDEX), restore=False)


def _runs(log: GroupLog, after: Index) -> Iterator[Run]:
    """The entries behind an index. Those that the log has compacted count as lost."""
    base, last = log.first_index() - 1, log.last_index()
    yield from lost_runs(after + 1, base, log.term(base))
    after = max(after, base)
    while after < last:
        for run in log.runs(after + 1, last, CHECKED_BYTES):
            after = run.last
            yield run


def _replayed(members: Membership, log: GroupLog, after: Index, until: Index) -> Membership:
    for run in _runs(log, after) if log.changed_at() > after else ():
        if run.last > until:
            break
        if run.kind and not run.payloads[0]:  # it ends a joint change
            members = attrs.evolve(members, version=run.last)
        elif run.kind and (change := _change_in(run, members)) is not None:
            with suppress(MembershipRejected):
                members = members.changed(change, run.last)
        elif run.kind:
            with suppress(ValueError):
                if (forced := Forced.of(ConfChange.decode(run.payloads[0]))) is not None:
                    members = forced.after(members, run.last)
    return members


def _change_in(run: Run, members: Membership) -> Change | None:
    """None: it is none, or came too late. One that expects a later version follows a change that is gone."""
    try:
        change = Change.of(ConfChange.decode(run.payloads[0]))
    except (MembershipRejected, ValueError):
        return None
    is_late = change.expected is not None and change.expected < members.version
    return None if is_late else attrs.evolve(change, expected=None)


def _keys(
    keys: KeyRange | None, final: KeyRange | None, around: Surroundings, cuts: Sequence[bytes]
) -> KeyRange | None:
    """The keys to start with, given that the log's splits and merges make `final` of `keys`."""
    if keys is None or final is None:
        return keys
    if keys == final and keys.end is not None:
        keys = final = KeyRange(keys.start, around.merged_end(keys.end))
    inside = [each for each in (*cuts, around.first_inside(final)) if each and each in keys]
    return KeyRange(keys.start, min(inside)) if inside else keys


def _missing(group: GroupId, lost_at: Index, lost_to: Index, last: Index) -> str:
    later = f"writes after index {last} may be missing"
    if not lost_at:
        return f"it has all writes up to index {last}; {later}"
    which = "some of the writes" if group == DIRECTORY else "the writes"
    return f"{which} at indexes {lost_at} to {lost_to} are missing, and {later}"
