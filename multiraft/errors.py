"""Every exception that multiraft raises on purpose.

Three kinds of trouble never mix: the caller's (`NotLeader`, `ProposalTooLarge`), the
outside world's (`StorageFailed`, `CorruptRecord`), and our own bugs, which are `assert`s
and so do not appear here.
"""

from __future__ import annotations

import errno
import re
from typing import TYPE_CHECKING, Final, cast

if TYPE_CHECKING:
    from multiraft.types import Member

NOT_SHOWN: Final = "(not shown)"
_CREDENTIAL: Final = re.compile(
    r"mr1\.(?:metrics|data|admin)\.[\w-]{20,}[\w.-]*|multiraft-secret:\w+|"
    r"(?<=_token=)[^\s)]+|(?<=_password=)[^\s)]+|(?<=://)\S*(?=@)"
)


def without_credentials(text: str) -> str:
    """For a message that quotes its input, which may be a token where its file was wanted."""
    return _CREDENTIAL.sub(NOT_SHOWN, text)


class MultiraftError(Exception):
    """Base class of all multiraft errors."""

    proposal: bytes | None = None
    """The failed proposal, if a callback-based caller may retry it on another member or group."""
    done: tuple[object, ...] | None = ()
    """For `Group.propose_many`, the results of the first proposals if the rest were definitely not applied.
    None if any may have been.
    """

    def __reduce__(self) -> tuple[object, ...]:
        """For `copy` and `pickle`: without this they call the class with nothing but the text."""
        kind = type(self)
        both = kind in _BOTH.values()
        return _made_again, (kind.__bases__[0] if both else kind, both, self.args), self.__dict__


def _made_again(kind: type[MultiraftError], both: bool, args: tuple[object, ...]) -> MultiraftError:
    made = _both(kind) if both else kind
    return made.__new__(made, *args)


def fresh(error: Exception) -> Exception:
    """A copy of `error` to raise once more.

    Raised in many tasks, one object would gather all their tracebacks.
    """
    copy = error.__class__.__new__(error.__class__)
    copy.args = error.args
    copy.__dict__.update(error.__dict__)
    copy.__cause__ = error.__cause__
    return copy


def about(error: MultiraftError, proposal: bytes) -> Exception:
    """The same, for who proposed that: it was certainly not applied."""
    copy = cast("MultiraftError", fresh(error))
    copy.proposal = proposal
    return copy


# --- configuration and start ---------------------------------------------------------------


class ConfigError(MultiraftError):
    """A configuration value cannot be used. `field` names it, `reason` says why."""

    def __init__(self, field: str, reason: str) -> None:
        self.field = field
        self.reason = without_credentials(reason)
        super().__init__(f"{field}: {self.reason}")


class DataDirInUse(MultiraftError):
    """Another host, in this process or another, has the data directory open."""


class AddressInUse(MultiraftError, OSError):
    """The listen address cannot be bound. The message names it and says why; `errno` is the system's."""


class ClusterMismatch(MultiraftError):
    """The other side is a host of another cluster, or is not a multiraft host at all."""


class HostClosed(MultiraftError):
    """The host is closing or closed. The request was not applied, unless this is also `OutcomeUnknown`."""


# --- groups --------------------------------------------------------------------------------


class GroupNotFound(MultiraftError):
    """No group of that id lives on this host."""

    def __init__(self, group: int) -> None:
        super().__init__(f"group {group!r} is not on this host")
        self.group = group


class GroupMerged(GroupNotFound):
    """The group was merged into the group `into`. The request was not applied; retry it there."""

    def __init__(self, group: int, into: int) -> None:
        super().__init__(group)
        self.args = (f"group {group} was merged into group {into}",)
        self.into = into


class GroupExists(MultiraftError):
    """A group of that id already lives on this host."""

    def __init__(self, group: int) -> None:
        super().__init__(f"group {group} already exists on this host")
        self.group = group


class NotMember(MultiraftError):
    """This host is not in the group's member list."""


class MemberRemoved(MultiraftError):
    """This host's member was removed from the group; the group is stopped here."""


class MembershipRejected(MultiraftError):
    """A membership change was refused. `reason` says why; nothing was changed."""

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason


# --- proposals and reads -------------------------------------------------------------------


class NoLeader(MultiraftError):
    """The group had no leader before the call's deadline."""


class NotLeader(MultiraftError):
    """Forwarding is off and this host does not lead the group. `leader` does, if known."""

    def __init__(self, leader: Member | None) -> None:
        super().__init__(f"not the leader; the leader is {leader if leader is not None else 'unknown'}")
        self.leader = leader


class ProposalDropped(MultiraftError):
    """The proposal was certainly not applied, and never will be. `reason` says why."""

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason


class ProposalTooLarge(MultiraftError):
    """The proposal's `size` in bytes is above the `limit`; nothing was proposed."""

    def __init__(self, size: int, limit: int) -> None:
        super().__init__(f"proposal of {size} bytes is above the limit of {limit} bytes (max_proposal_bytes)")
        self.size = size
        self.limit = limit


class OutcomeUnknown(MultiraftError):
    """The proposal or call may have taken effect, or may still do so."""


class NoSuchRange(MultiraftError):
    """No range owns the key: none was created, or it was dropped. The request was not applied."""


class IdempotencyError(MultiraftError):
    """An idempotency key was used before with other arguments, or is a UUIDv7 that is too old to check."""


class EntriesCompacted(MultiraftError):
    """The log of `group` lacks the requested entries. It can be read after `index`."""

    def __init__(self, group: int, index: int) -> None:
        super().__init__(
            f"the log of group {group} can only be read after index {index}: earlier entries were compacted "
            "(see snapshot_keep_entries), or precede the split that created it"
        )
        self.group, self.index = group, index


class RangeChanged(MultiraftError):
    """A split or merge ended a stream of entries. It is at `index` in the log of `group`, if known."""

    def __init__(self, reason: str, group: int, index: int | None) -> None:
        super().__init__(reason)
        self.group, self.index = group, index


class HostUnreachable(MultiraftError):
    """A call to another host was certainly not delivered."""


class StateMachineFailed(MultiraftError):
    """The state machine raised, so its group is stopped on this host.

    `everywhere` is true if it failed on too many hosts to elect a leader.
    """

    everywhere = False

    def __init__(self, reason: object = "", *args: object, everywhere: bool = False) -> None:
        super().__init__(reason, *args)
        self.everywhere = everywhere


def outcome_unknown(error: MultiraftError, reason: str) -> OutcomeUnknown:
    """What a proposal under way fails with when `error` stops its group.

    It can be caught as either of the two: programs that end on `HostClosed` must see it here as
    well, and programs that propose again must see that this may do it twice.
    """
    if isinstance(error, OutcomeUnknown):
        return error
    if isinstance(error, GroupMerged):
        return OutcomeUnknown(reason)  # who sees the other one may do it again
    both = _both(error.__class__)
    made = both.__new__(both)
    made.args = (reason,)
    made.__dict__.update(error.__dict__)
    made.__cause__ = error.__cause__
    return made


_BOTH: dict[type[MultiraftError], type[OutcomeUnknown]] = {}


def _both(kind: type[MultiraftError]) -> type[OutcomeUnknown]:
    if issubclass(OutcomeUnknown, kind):
        return OutcomeUnknown
    if kind not in _BOTH:
        body = {"__module__": kind.__module__, "__doc__": kind.__doc__}
        _BOTH[kind] = cast("type[OutcomeUnknown]", type(kind.__name__, (kind, OutcomeUnknown), body))
    return _BOTH[kind]


class GroupFailed(MultiraftError):
    """The group's local log is inconsistent or incomplete, so the group is stopped on this host.

    Also raised when creating a group after a log repair, because the host may have voted in it before.
    """


class MemberForgotten(GroupFailed):
    """The local member lost its Raft state: the data directory was wiped or is an old copy.

    The group is stopped here, because the member could vote twice or cause acknowledged writes to be lost.
    """


class TransferFailed(MultiraftError):
    """The target did not become leader in time."""


# --- storage -------------------------------------------------------------------------------


class StorageFailed(MultiraftError):
    """A write or sync failed. The store acknowledges nothing more; restart to recover."""


NO_ROOM: Final = frozenset({errno.ENOSPC, errno.EDQUOT})
"""What the system says when a disk or a quota is full."""


class StorageFull(StorageFailed):
    """The disk that holds the data directory is full.

    The proposal was not applied, unless this is also `OutcomeUnknown`. Writes resume when space is freed.
    """


class CorruptRecord(MultiraftError):
    """The log is damaged in a way that a crash cannot explain.

    `segment` is the file name, and `offset` is where the bad record starts.
    """

    def __init__(
        self, segment: str, offset: int, reason: str = "checksum mismatch", *, later: bool = False
    ) -> None:
        """`later`: nothing is damaged, but a later version wrote it."""
        advice = (
            "start this host with the version of multiraft that ran here last"
            if later
            else "keep the data directory, run 'multiraft wal verify' on it, and see docs/recovery.md"
        )
        super().__init__(f"{segment}: bad record at byte {offset} ({reason}); {advice}")
        self.segment = segment
        self.offset = offset
        self.reason = reason


class LaterVersion(MultiraftError):
    """A newer version of multiraft wrote this data. It was left unchanged."""

    def __init__(self, what: str) -> None:
        super().__init__(
            f"a later version of multiraft wrote this: {what}; start this host with the version that ran "
            "here last, or that the other hosts run"
        )


class SnapshotInvalid(MultiraftError):
    """A snapshot file is damaged, truncated, or not a snapshot. Nothing was restored."""


# --- between the core and its log; never seen by programs ------------------------------------


class LogCompacted(MultiraftError):
    """The index lies below the first one the log still has."""


class LogUnavailable(MultiraftError):
    """The index lies above the last one the log has."""


class SnapshotUnavailable(MultiraftError):
    """The state or its snapshot is temporarily unavailable. Retry later."""


NOT_HERE: Final = (
    GroupNotFound,
    MemberRemoved,
    GroupFailed,
    StateMachineFailed,
    StorageFailed,
    HostClosed,
)
"""Why a group does nothing on one host, which says nothing about others. Unless the same exception is an
`OutcomeUnknown`, what was asked was certainly not done."""
