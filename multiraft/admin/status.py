"""What a host says about itself and its groups, as plain values, and the kinds that describe them."""

from __future__ import annotations

import enum
import math
from bisect import bisect_right
from collections.abc import Iterable, Mapping
from itertools import islice
from typing import Any, Final
from urllib.parse import quote

import attrs
import trio

from multiraft.admin.kinds import (
    COUNT,
    ID,
    Address,
    Choice,
    Field,
    Flag,
    Integer,
    Many,
    Maybe,
    Number,
    Open,
    Record,
    Table,
    Text,
)
from multiraft.engine.groups.group import Group
from multiraft.engine.groups.logged import freezes_of
from multiraft.engine.host.host import Host
from multiraft.status import GroupStatus
from multiraft.types import GroupId, KeyRange, Member, Role

PAGE_GROUPS: Final = 1_000
PAGE_GROUPS_MAX: Final = 10_000
MEMBERS_MAX: Final = 10_000
ROWS_AT_ONCE: Final = 200
"""A row takes some 10 µs, in the thread that the groups run in."""

# --- kinds ---------------------------------------------------------------------------------------

LEADER: Final = Record(
    "Leader", (Field("id", ID, "Member id."), Field("address", Address(), "Host address."))
)
MEMBER: Final = Record(
    "Member",
    (
        Field("id", ID, "Member id, never reused in its group."),
        Field("address", Address(), "Host address."),
        Field("role", Choice(tuple(r.value for r in Role if r is not Role.REMOVED)), "The member's role."),
    ),
)
KEYS: Final = Field(
    "keys",
    Maybe(
        Record(
            "KeyRange",
            (
                Field("start", Text(1 << 20, empty=True), "The first key, percent-encoded."),
                Field("end", Maybe(Text(1 << 20)), "The exclusive end, or null for the last range."),
            ),
        )
    ),
    "The group's key range, or null if it has none.",
)
_MEMBERS: Final = (
    Field("members", Many(MEMBER, MEMBERS_MAX), "The locally applied membership, ordered by id."),
    Field("removed", Many(ID, MEMBERS_MAX), "Ids that were removed, and are never used again."),
    Field("version", COUNT, "Membership version, for use as `expected`."),
)
MEMBERS: Final = Record("Members", _MEMBERS)
_LOG: Final = (
    Field("commit", COUNT, "The last index known to be committed."),
    Field("applied", COUNT, "The last index applied here."),
    Field("first_index", COUNT, "The first index in the log here."),
    Field("last_index", COUNT, "The last index in the log here."),
)
_HEAD: Final = (
    Field("id", ID, "Group id."),
    Field("member_id", ID, "Id of the local member."),
    Field("leader", Maybe(LEADER), "The leader, or null if unknown."),
    Field(
        "role", Choice(("follower", "pre_candidate", "candidate", "leader")), "Raft role of the local member."
    ),
    Field("term", COUNT, "The current term."),
    *_LOG,
    KEYS,
)
_STATE: Final = (
    Field("frozen", Flag(), "Whether it waits to be merged into another group."),
    Field("damaged", Flag(), "Whether a repair of the log has stopped it here."),
    Field("at_rest", Flag(), "Whether the group is idle (quiesced)."),
    Field("failed", Maybe(Text(1 << 16, empty=True)), "Why the local replica stopped, or null."),
)
GROUP_ROW: Final = Record(
    "GroupRow", (*_HEAD, Field("members", COUNT, "Number of current members."), *_STATE)
)
PROGRESS: Final = Record(
    "Progress",
    (
        Field("match", COUNT, "The last index the member is known to have on disk."),
        Field("next", COUNT, "The next index to send."),
        Field("state", Choice(("probe", "replicate", "snapshot")), "Replication state."),
        Field("active", Flag(), "Whether the member responded recently."),
    ),
)
STAGING: Final = Record(
    "Staging",
    (
        Field("match", COUNT, "The last index the member is known to have on disk."),
        Field("needed", COUNT, "The index required to count as caught up."),
        Field("caught_up_for_s", Number(math.inf, zero=True), "Seconds continuously caught up."),
        Field("reason", Text(1 << 16, empty=True), "What the promotion is waiting for."),
    ),
)
GROUP: Final = Record(
    "Group",
    (
        *_HEAD,
        Field("last_term", COUNT, "Term of the last entry in the log here."),
        Field("snapshot_index", COUNT, "Index of the newest snapshot."),
        *_MEMBERS,
        Field("progress", Table(PROGRESS), "By member id. Empty where this host does not lead."),
        Field("staging", Table(STAGING), "Progress of staging members by id. Empty on followers."),
        *_STATE,
        Field("generation", COUNT, "0, or a random number since the group was recovered by force."),
        Field("damaged_at", Many(Address(), 1000), "Other hosts of its cluster where it is `damaged`."),
        Field("warnings", Many(Text(1 << 16), 1000), "Warnings for the operator, newest last."),
    ),
)
_PAGE: Final = (
    Field("groups_total", COUNT, "Number of groups on this host."),
    Field("groups", Many(GROUP_ROW, PAGE_GROUPS_MAX), "Groups ordered by id."),
    Field("next", Maybe(ID), "`after` for the next page, or null on the last."),
)
GROUP_PAGE: Final = Record("GroupPage", _PAGE)
STATISTICS: Final = Record(  # more counters come with every version, so none is promised by name
    "Statistics",
    (
        Field("scheduler", Open(), "Groups here, led and stopped; passes; entries applied."),
        Field("log", Open(), "Segments, bytes, syncs, cache."),
        Field("transport", Many(Open(), 1 << 20), "Each lane to each other host."),
        Field("collections", COUNT, "Young-generation garbage collections."),
        Field("collection_ms_max", Number(math.inf, zero=True), "Longest collection in ms."),
        Field("timings", Open(), "How long writes, reads, passes, syncs and applying took."),
        Field("store", Open(), "Metrics of the state store. Empty on a host without one."),
        Field("transactions", Open(), "Commits, conflicts, recoveries and locks. Empty without a database."),
        Field("functions", Open(), "Calls, failures and seconds of each function that has run here."),
        Field(
            "unswitched",
            Maybe(Many(Address(), 1 << 20)),
            "Hosts that may still run logged calls. Null without a database.",
        ),
    ),
)
STATUS: Final = Record(
    "Status",
    (
        Field("address", Address(), "The host's advertised address."),
        Field("cluster_id", Text(), "Cluster name."),
        Field("statistics", STATISTICS, "Counters since the host was opened."),
        *_PAGE,
    ),
)
PAGE_ARGUMENTS: Final = (
    Field("after", Integer(), "Return groups with larger ids.", default=0),
    Field("limit", Integer(0, PAGE_GROUPS_MAX), "Maximum number of groups.", default=PAGE_GROUPS),
)

# --- values --------------------------------------------------------------------------------------


async def host_status(host: Host, *, after: GroupId, limit: int) -> dict[str, object]:
    """The host, and up to `limit` of its groups with ids above `after`."""
    return {
        "address": host.address,
        "cluster_id": host.config.cluster_id,
        "statistics": plain(host.statistics()),
        **await group_page(host, after=after, limit=limit),
    }


async def group_page(host: Host, *, after: GroupId, limit: int) -> dict[str, object]:
    """`next` is what to pass as `after` for the groups that follow; None: there are none.

    A long page lets others run on the way, so its groups are not all as of one moment.
    """
    ids = sorted(host.groups)
    start = bisect_right(ids, after)
    page = ids[start : start + limit]
    rows: list[dict[str, object]] = []
    for place, group_id in enumerate(page):
        if place % ROWS_AT_ONCE == 0:
            await trio.lowlevel.checkpoint()
        group = host.groups.get(group_id)
        if group is not None:  # it may be gone by now
            rows.append(group_row(group))
    return {
        "groups_total": len(ids),
        "groups": rows,
        "next": page[-1] if page and len(ids) > start + len(page) else None,
    }


def group_row(group: Group) -> dict[str, object]:
    """One of many: its members are only counted."""
    status = group.status()
    present = sum(member.role is not Role.REMOVED for member in status.members.values())
    return {**_head(group, status), "members": present, **_state(group, status)}


def _state(group: Group, status: GroupStatus) -> dict[str, object]:
    is_damaged = bool(group.log.damage)
    is_readable = group.failed is None or is_damaged  # its log may be what has stopped it
    frozen = bool(freezes_of(group) if is_readable else group.membership.frozen)
    return {"frozen": frozen, "damaged": is_damaged, "at_rest": status.at_rest, "failed": status.failed}


def group_status(host: Host, group: Group) -> dict[str, object]:
    """All that the host knows of a group."""
    status = group.status()
    return {
        **_head(group, status),
        "last_term": status.last_term,
        "snapshot_index": status.snapshot_index,
        **_members(status.members, status.version),
        "progress": plain(status.progress),
        "staging": plain(status.staging),
        "generation": status.generation,
        "damaged_at": list(host.upper.damaged_at(group.id)),
        "warnings": list(status.warnings),
        **_state(group, status),
    }


def described_keys(keys: KeyRange | None) -> dict[str, str | None] | None:
    """Return a key range with percent-encoded bounds."""
    if keys is None:
        return None
    return {
        "start": quote(keys.start, safe=""),
        "end": None if keys.end is None else quote(keys.end, safe=""),
    }


def with_keys(host: Host, rows: Any) -> list[dict[str, object]]:
    """Add the key range to each row that names a `group`."""
    groups = (host.groups.get(row["group"]) for row in rows)
    return [
        {**row, "keys": None if group is None else described_keys(group.membership.key_range)}
        for row, group in zip(rows, groups, strict=True)
    ]


def _head(group: Group, status: GroupStatus) -> dict[str, object]:
    leader = status.leader
    return {
        "id": status.id,
        "member_id": status.member_id,
        "leader": None if leader is None else {"id": leader.id, "address": leader.address},
        "role": status.role,
        "term": status.term,
        "commit": status.commit,
        "applied": status.applied,
        "first_index": status.first_index,
        "last_index": status.last_index,
        "keys": described_keys(group.membership.key_range),
    }


def members_status(group: Group) -> dict[str, object]:
    """The members of a group and their version, which belong together."""
    status = group.status()
    return _members(status.members, status.version)


def member_row(member: Member) -> dict[str, object]:
    return {"id": member.id, "address": member.address, "role": member.role.value}


def _members(members: Mapping[int, Member], version: int) -> dict[str, object]:
    listed = sorted(members.values(), key=lambda member: member.id)
    return {
        "members": [member_row(member) for member in listed if member.role is not Role.REMOVED],
        "removed": [member.id for member in listed if member.role is Role.REMOVED],
        "version": version,
    }


def plain(value: object) -> object:
    """`value` with attrs classes as objects and nothing that JSON does not have."""
    kind = type(value)
    if value is None or kind is str or kind is int:  # most values; the checks below are slow
        return value
    if attrs.has(kind):
        return {field.name: plain(getattr(value, field.name)) for field in attrs.fields(kind)}
    if isinstance(value, Mapping):
        return {str(key): plain(each) for key, each in value.items()}
    if isinstance(value, enum.Enum):
        return value.value if isinstance(value.value, str) else value.name.lower()
    if isinstance(value, float):
        return value if math.isfinite(value) else None
    if isinstance(value, (str, int)):
        return value
    if isinstance(value, Iterable):
        return [plain(each) for each in islice(value, 10_000)]
    return str(value)
