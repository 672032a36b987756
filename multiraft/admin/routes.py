"""The one table of what the admin API offers: served, checked and described from here."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final, Literal

import attrs

from multiraft.admin import calls, check
from multiraft.admin.calls import Call
from multiraft.admin.events import EVENT
from multiraft.admin.health import BUSIEST, HEALTH
from multiraft.admin.kinds import (
    COUNT,
    ID,
    Address,
    Choice,
    Field,
    Flag,
    Integer,
    Kind,
    Many,
    Maybe,
    Number,
    Record,
    Size,
    Text,
)
from multiraft.admin.status import (
    GROUP,
    GROUP_PAGE,
    LEADER,
    MEMBER,
    MEMBERS,
    PAGE_ARGUMENTS,
    STATUS,
)
from multiraft.config import OWN_LIMITS
from multiraft.types import Role

TIMEOUT_S: Final = 30.0
TIMEOUT_S_MAX: Final = 600.0
GROUPS_AT_ONCE: Final = 10_000
CHANGES_MAX: Final = 64
"""Members in one change: more are refused by the API as well."""
KEY_BYTES_MAX: Final = 1 << 14

PREFIX: Final = "/admin"
GROUP_PATH: Final = f"{PREFIX}/groups/{{group}}"
GROUP_ARGUMENT: Final = Field("group", ID, "The group's id.")


@attrs.frozen(kw_only=True)
class Route:
    """One operation.

    Attributes:
        name: Names it in the description (`operationId`).
        path: With `{group}` where a group's id stands.
        summary: A sentence for the description.
        run: Does it. None: it is a stream of events (events.py).
        answer: What a success is answered with; each line of a stream.
        query: The arguments of one that looks.
        body: The arguments of one that changes something; None: it only looks.
        status: Of a success. Default: 200.
    """

    name: str
    path: str
    summary: str
    run: Callable[[Call], Awaitable[object]] | None
    answer: Kind
    query: tuple[Field, ...] = ()
    body: Record | None = None
    status: int = 200

    @property
    def method(self) -> Literal["GET", "POST"]:
        return "GET" if self.body is None else "POST"

    @property
    def of_group(self) -> bool:
        return "{group}" in self.path


TIMEOUT: Final = Field(
    "timeout_s", Number(TIMEOUT_S_MAX), "How long to wait for the outcome, in seconds.", default=TIMEOUT_S
)
EXPECTED: Final = Field(
    "expected",
    Maybe(COUNT),
    "Apply only if the membership is at this `version`. Null skips the check.",
    default=None,
)
_ROLES: Final = Choice(tuple(role.value for role in Role if role is not Role.REMOVED))
_ROLE: Final = Field("role", _ROLES, "The member's role.", default=Role.VOTER.value)
_ADDRESS: Final = Field("address", Address(), "host:port where other hosts reach the member's host.")
_MEMBER_ID: Final = Field("member", ID, "The member's id.")

PREDEFINED: Final = Record("PredefinedMember", (Field("id", ID, "The member's id."), _ADDRESS, _ROLE))
NEW_MEMBER: Final = Record(
    "NewMember",
    (
        Field("id", Maybe(ID), "An id never used in the group. Null picks one.", default=None),
        _ADDRESS,
        _ROLE,
    ),
)
GROUP_LIMITS: Final = Record(
    "Limits",
    tuple(
        Field(
            name,
            Maybe(Size() if name.endswith("_bytes") else COUNT),
            "Overrides the host's limit unless null.",
            default=None,
        )
        for name in OWN_LIMITS
    ),
)
_LIMITS: Final = Field("limits", Maybe(GROUP_LIMITS), "Per-group limits.", default=None)
_MEMBERS: Final = Field(
    "members",
    Many(PREDEFINED, CHANGES_MAX),
    "The same list on every host; this host finds itself by its address.",
)
CHANGED: Final = Record(
    "ChangedMembers",
    (Field("added", Many(MEMBER, CHANGES_MAX), "The members added, with their ids."), *MEMBERS.fields),
)
LEADERSHIP: Final = Record(
    "Leadership",
    (
        Field("leader", Maybe(LEADER), "The leader, or null if unknown."),
        Field("term", COUNT, "The current term."),
    ),
)
SNAPSHOT: Final = Record(
    "Snapshot",
    (
        Field("path", Text(1 << 16), "Path on the host."),
        Field("index", COUNT, "Index of the last included entry."),
        Field("term", COUNT, "Term of the last included entry."),
        Field("bytes", COUNT, "File size."),
    ),
)


def _body(name: str, *fields: Field) -> Record:
    return Record(name, (*fields, TIMEOUT))


def _ids(name: str, about: str) -> Field:
    return Field(name, Many(ID, CHANGES_MAX), about, default=())


_ONE_MEMBER: Final = _body("OneMember", _MEMBER_ID, EXPECTED)
_NOTHING: Final = _body("Nothing")

HOST_ROUTES: Final = (
    Route(
        name="getStatus",
        path=f"{PREFIX}/status",
        summary="The host, its statistics, and a page of its groups.",
        query=PAGE_ARGUMENTS,
        answer=STATUS,
        run=calls.get_status,
    ),
    Route(
        name="getHealth",
        path=f"{PREFIX}/health",
        summary="Unhealthy groups and unreachable hosts.",
        answer=HEALTH,
        run=calls.get_health,
    ),
    Route(
        name="getBusiest",
        path=f"{PREFIX}/busiest",
        summary="The groups with the most writes, bytes or lag during a sampling interval.",
        query=(
            Field("interval_ms", Integer(100, 60_000), "Sampling interval.", default=1000),
            Field("limit", Integer(1, 1000), "Maximum groups per ranking.", default=20),
        ),
        answer=BUSIEST,
        run=calls.get_busiest,
    ),
    Route(
        name="listen",
        path=f"{PREFIX}/events",
        summary="Stream the host's events, one JSON object per line.",
        answer=EVENT,
        run=None,
    ),
    Route(
        name="compact",
        path=f"{PREFIX}/compact",
        summary="Return the disk space of deleted data. It continues after a timeout.",
        body=_NOTHING,
        answer=Record(
            "Compaction",
            (
                Field("bytes_before", COUNT, "Size of RocksDB's files before."),
                Field("bytes_after", COUNT, "Their size afterwards, with what was in memory before."),
            ),
        ),
        run=calls.compact,
    ),
    Route(
        name="listGroups",
        path=f"{PREFIX}/groups",
        summary="A page of the host's groups.",
        query=PAGE_ARGUMENTS,
        answer=GROUP_PAGE,
        run=calls.list_groups,
    ),
    Route(
        name="getGroup",
        path=GROUP_PATH,
        summary="One group as this host sees it.",
        answer=GROUP,
        run=calls.get_group,
    ),
    Route(
        name="createGroup",
        path=f"{PREFIX}/groups",
        summary="Create a group with the given members, or with this host alone.",
        body=_body(
            "CreateGroup",
            Field("id", ID, "The group's id."),
            attrs.evolve(
                _MEMBERS,
                kind=Maybe(_MEMBERS.kind),
                about=f"{_MEMBERS.about} Null: this host alone, with a random member id.",
                default=None,
            ),
            _LIMITS,
        ),
        answer=GROUP,
        status=201,
        run=calls.create_group,
    ),
    Route(
        name="createGroups",
        path=f"{PREFIX}/groups/batch",
        summary="Create many groups in one batch.",
        body=_body(
            "CreateGroups",
            Field(
                "groups",
                Many(
                    Record("PredefinedGroup", (Field("id", ID, "The group's id."), _MEMBERS)),
                    GROUPS_AT_ONCE,
                    shortest=1,
                ),
                "The groups, each with its members.",
            ),
            _LIMITS,
        ),
        answer=Record("CreatedGroups", (Field("groups", Many(ID, GROUPS_AT_ONCE), "Ids, in order."),)),
        status=201,
        run=calls.create_groups,
    ),
    Route(
        name="joinGroup",
        path=f"{GROUP_PATH}/join",
        summary="Add this host to an existing group. Safe to repeat.",
        body=_body(
            "JoinGroup",
            Field("via", Address(), "Listen address of any existing member."),
            _ROLE,
        ),
        answer=GROUP,
        run=calls.join_group,
    ),
    Route(
        name="checkGroup",
        path=f"{GROUP_PATH}/check",
        summary="Compare the group's replicas, and remove those that differ.",
        body=_body("CheckGroup", *check.ARGUMENTS),
        answer=check.RESULT,
        run=check.check_group,
    ),
    Route(
        name="splitGroup",
        path=f"{GROUP_PATH}/split",
        summary="Split the group and return the new one, which has the same members.",
        body=_body(
            "SplitGroup",
            Field(
                "at",
                Maybe(Text(3 * KEY_BYTES_MAX)),
                "The first key of the new group, percent-encoded. Null: the group has no range of keys.",
                default=None,
            ),
            Field(
                "request",
                Text(1 << 16, empty=True),
                "Split request for the state machine. Defaults to the key `at`.",
                default="",
            ),
            Field("id", Maybe(ID), "An unused id for the new group. Null picks one.", default=None),
            EXPECTED,
        ),
        answer=GROUP,
        status=201,
        run=calls.split_group,
    ),
    Route(
        name="mergeGroup",
        path=f"{GROUP_PATH}/merge",
        summary="Merge another group into this one. Both must be on the same hosts.",
        body=_body("MergeGroup", Field("right", ID, "The group that starts where this one ends."), EXPECTED),
        answer=GROUP,
        run=calls.merge_group,
    ),
    Route(
        name="removeGroup",
        path=f"{GROUP_PATH}/remove",
        summary="Stop the group on this host and delete its data here. The other members are not told.",
        body=_NOTHING,
        answer=Record("RemovedGroup", (Field("removed", ID, "The group's id."),)),
        run=calls.remove_group,
    ),
)

RECOVERY_ROUTES: Final = (
    Route(
        name="restoreGroup",
        path=f"{GROUP_PATH}/restore",
        summary="Create a group from a snapshot file, with this host as its only member.",
        body=_body("RestoreGroup", Field("snapshot", Text(), "Path of the file, on the host."), _LIMITS),
        answer=GROUP,
        status=201,
        run=calls.restore_group,
    ),
    Route(
        name="forceNewGroup",
        path=f"{GROUP_PATH}/force-new",
        summary="Restart a group that permanently lost its quorum from this host's replica. May lose writes.",
        body=_NOTHING,
        answer=GROUP,
        run=calls.force_new_group,
    ),
)

MEMBER_ROUTES: Final = (
    Route(
        name="listMembers",
        path=f"{GROUP_PATH}/members",
        summary="The group's members, and their version.",
        answer=MEMBERS,
        run=calls.list_members,
    ),
    Route(
        name="addMember",
        path=f"{GROUP_PATH}/members/add",
        summary="Add a member. Its host must then join the group.",
        body=_body("AddMember", *NEW_MEMBER.fields, EXPECTED),
        answer=CHANGED,
        run=calls.add_member,
    ),
    Route(
        name="removeMember",
        path=f"{GROUP_PATH}/members/remove",
        summary="Remove a member, dead or alive. Its id is never used again.",
        body=_ONE_MEMBER,
        answer=CHANGED,
        run=calls.remove_member,
    ),
    Route(
        name="updateMember",
        path=f"{GROUP_PATH}/members/update",
        summary="Change a member's address.",
        body=_body("UpdateMember", _MEMBER_ID, _ADDRESS, EXPECTED),
        answer=CHANGED,
        run=calls.update_member,
    ),
    Route(
        name="promoteMember",
        path=f"{GROUP_PATH}/members/promote",
        summary="Make a learner a voter.",
        body=_ONE_MEMBER,
        answer=CHANGED,
        run=calls.promote_member,
    ),
    Route(
        name="demoteMember",
        path=f"{GROUP_PATH}/members/demote",
        summary="Make a voter a learner.",
        body=_ONE_MEMBER,
        answer=CHANGED,
        run=calls.demote_member,
    ),
    Route(
        name="changeMembers",
        path=f"{GROUP_PATH}/members/change",
        summary="Apply several membership changes atomically.",
        body=_body(
            "ChangeMembers",
            Field("add", Many(NEW_MEMBER, CHANGES_MAX), "Members to add.", default=()),
            _ids("remove", "Ids of members to remove."),
            _ids("promote", "Ids of learners to make voters."),
            _ids("demote", "Ids of voters to make learners."),
            EXPECTED,
        ),
        answer=CHANGED,
        run=calls.change_members,
    ),
    Route(
        name="leaveGroup",
        path=f"{GROUP_PATH}/leave",
        summary="Remove this host's member from the group. Its data stays here until the group is removed.",
        body=_NOTHING,
        answer=CHANGED,
        run=calls.leave,
    ),
)

LEADER_ROUTES: Final = (
    Route(
        name="transferLeadership",
        path=f"{GROUP_PATH}/transfer",
        summary="Transfer leadership to a voter and wait until it leads.",
        body=_body("Transfer", Field("to", ID, "The voter's id.")),
        answer=LEADERSHIP,
        run=calls.transfer_leadership,
    ),
    Route(
        name="stepDown",
        path=f"{GROUP_PATH}/step-down",
        summary="If this host leads the group, transfer leadership to the most up-to-date voter.",
        body=_NOTHING,
        answer=LEADERSHIP,
        run=calls.step_down,
    ),
    Route(
        name="takeSnapshot",
        path=f"{GROUP_PATH}/snapshot",
        summary="Take a snapshot of the group here, without stopping it.",
        body=_body(
            "TakeSnapshot",
            Field("latest", Flag(), "Include every write acknowledged before the call.", default=False),
        ),
        answer=SNAPSHOT,
        run=calls.take_snapshot,
    ),
)

ROUTES: Final = HOST_ROUTES + RECOVERY_ROUTES + MEMBER_ROUTES + LEADER_ROUTES
