"""What a client is told when something is not done: a status, the error's name, and why.

The names are those of `multiraft.errors` where the error is one of them, so that programs that know
the API know them. `applied` says whether the call may have had its effect all the same.
"""

from __future__ import annotations

from typing import Final, Literal

import attrs

from multiraft.admin.kinds import BadRequest, Choice, Field, Integer, Maybe, Record, Text
from multiraft.errors import (
    ConfigError,
    GroupExists,
    GroupFailed,
    GroupNotFound,
    HostClosed,
    HostUnreachable,
    LaterVersion,
    MemberRemoved,
    MembershipRejected,
    MultiraftError,
    NoLeader,
    NotLeader,
    NotMember,
    OutcomeUnknown,
    ProposalDropped,
    SnapshotInvalid,
    SnapshotUnavailable,
    StateMachineFailed,
    StorageFailed,
    StorageFull,
    TransferFailed,
)
from multiraft.types import GroupId

Applied = Literal["no", "maybe"]


@attrs.frozen
class Failure:
    """One outcome that is no success."""

    status: int
    error: str
    reason: str
    applied: Applied = "no"
    field: str | None = None
    group: GroupId | None = None
    leader: str | None = None

    def body(self) -> dict[str, object]:
        """Without what is not known."""
        return attrs.asdict(self, filter=lambda at, value: value is not None and at.name != "status")


ERROR: Final = Record(
    "Error",
    (
        Field("error", Text(), "Machine-readable error name."),
        Field("reason", Text(empty=True), "Human-readable explanation."),
        Field("applied", Choice(("no", "maybe")), "Whether the change may have been applied."),
        Field("field", Maybe(Text()), "With status 400, the invalid field.", default=None),
        Field("group", Maybe(Integer()), "The group that is missing or already exists.", default=None),
        Field("leader", Maybe(Text()), "The leader's address, if the request must go there.", default=None),
    ),
)

# The first class that fits counts. OutcomeUnknown comes first: an error that stops a group may be an
# OutcomeUnknown as well, and then "no" would be wrong.
STATUSES: Final[tuple[tuple[type[MultiraftError], int, Applied], ...]] = (
    (OutcomeUnknown, 504, "maybe"),
    (ConfigError, 400, "no"),
    (SnapshotInvalid, 400, "no"),
    (GroupNotFound, 404, "no"),
    (GroupExists, 409, "no"),
    (NotMember, 409, "no"),
    (MembershipRejected, 409, "no"),
    (TransferFailed, 504, "maybe"),
    (MemberRemoved, 409, "no"),
    (GroupFailed, 409, "no"),
    (LaterVersion, 409, "no"),
    (NoLeader, 503, "no"),
    (NotLeader, 503, "no"),
    (ProposalDropped, 503, "no"),
    (SnapshotUnavailable, 503, "no"),
    (HostClosed, 503, "no"),
    (HostUnreachable, 503, "no"),
    (StorageFull, 507, "maybe"),
    (StorageFailed, 500, "maybe"),
    (StateMachineFailed, 500, "maybe"),
    (MultiraftError, 500, "maybe"),
)


def failure_of(error: MultiraftError) -> Failure:
    kind, status, applied = next(row for row in STATUSES if isinstance(error, row[0]))
    # An error that is an OutcomeUnknown as well has the name of the other one.
    name = kind.__name__ if kind is OutcomeUnknown else type(error).__name__
    leader = error.leader.address if isinstance(error, NotLeader) and error.leader is not None else None
    group = error.group if isinstance(error, (GroupNotFound, GroupExists)) else None
    if isinstance(error, ConfigError):
        return Failure(status, name, str(error), applied, field=error.field)
    return Failure(status, name, str(error), applied, group=group, leader=leader)


def bad_request(error: BadRequest) -> Failure:
    return Failure(400, "BadRequest", str(error), field=error.field)


def timed_out(seconds: float, *, changes: bool) -> Failure:
    """`changes`: the call was one that changes something, and may be carried out yet."""
    return Failure(504, "Timeout", f"no outcome within {seconds:g} s", "maybe" if changes else "no")


class Refused(Exception):
    """A request that gets nowhere."""

    def __init__(self, failure: Failure) -> None:
        super().__init__(failure.reason)
        self.failure = failure
