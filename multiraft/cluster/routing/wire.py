"""What comes of something asked at another host: a value, an error, or that the group is elsewhere."""

from __future__ import annotations

from typing import Any, Final

import cbor2

from multiraft import native
from multiraft.cluster.model.table import GroupRow
from multiraft.error_kinds import Kind
from multiraft.errors import (
    NOT_HERE,
    MembershipRejected,
    MultiraftError,
    NoLeader,
    NotLeader,
    OutcomeUnknown,
    ProposalDropped,
    ProposalTooLarge,
    SnapshotUnavailable,
    StateMachineFailed,
    StorageFull,
)
from multiraft.types import GroupId

VALUE, ELSEWHERE, ERROR = range(3)

_NULL: Final = 0xF6
_HEAD_BYTES: Final = (0,) * 24 + (1, 2, 4, 8)
"""Bytes of a number or length that follow the first byte of a CBOR item, by its low five bits."""

_KINDS: Final[dict[str, type[Exception]]] = {
    kind.__name__: kind
    for kind in (
        *(NoLeader, OutcomeUnknown, ProposalDropped, ProposalTooLarge, SnapshotUnavailable),
        *(MembershipRejected, TypeError),
    )
}


class Elsewhere(Exception):
    """The group is not at this host; certainly nothing was done.

    `row` is what that host knows of it. `failure`: it is there, and what its state machine died of. `full`:
    it is there, and why its disk takes no writes.
    """

    def __init__(
        self, row: GroupRow | None = None, failure: str | None = None, full: str | None = None
    ) -> None:
        super().__init__(row)
        self.row = row
        self.failure = failure
        self.full = full


def is_elsewhere(error: BaseException) -> bool:
    """Whether another host may be asked, without doing anything twice."""
    return isinstance(error, NOT_HERE) and not isinstance(error, OutcomeUnknown)


def owner_of(body: bytes) -> bytes:
    """The encoded group and verb of `[group, key, verb, arguments]`, whose arguments can be large.

    Each verb has its own share of the calls, so that a group's long polls do not hold up its writes.
    """
    try:
        key = 2 + _HEAD_BYTES[body[1] & 31]
        verb, size = key + 1, body[key] & 31
        if body[key] != _NULL:
            verb += _HEAD_BYTES[size]
            verb += size if size < 24 else int.from_bytes(body[key + 1 : verb])
        return body[1:key] + body[verb : verb + 1 + (body[verb] & 31)]
    except IndexError:
        return b""


def group_of(owner: bytes) -> GroupId | None:
    """The group in a result of `owner_of`. None: the body was malformed."""
    if not owner:
        return None
    size = _HEAD_BYTES[owner[0] & 31]
    return int.from_bytes(owner[1 : 1 + size]) if size else owner[0]


def plain(value: object) -> Any:
    """`value` as another host would get it. Raises: TypeError when CBOR does not have it."""
    if value is None or type(value) in (bytes, int, bool) or (type(value) is str and value.isascii()):
        return value
    if type(value) is list and len(value) == 1 and type(value[0]) is bytes:  # it can be a large result
        return value.copy()
    try:
        return native.loads(native.dumps(value))
    except (cbor2.CBOREncodeError, UnicodeEncodeError) as error:
        raise TypeError(Kind.UNENCODABLE.text(error)) from None


def encode_value(value: object, leader: str | None) -> bytes:
    """`leader`: where the group was led, so that the next question goes there."""
    try:
        return native.dumps([VALUE, value, leader])
    except UnicodeEncodeError as error:
        raise cbor2.CBOREncodeError(str(error)) from None


def failure_of(error: BaseException | None) -> str | None:
    """What a state machine died of. None: it did not."""
    return str(error) if isinstance(error, StateMachineFailed) else None


def full_of(error: BaseException | None) -> str | None:
    """Why a disk takes no writes. None: it is another error."""
    return str(error) if isinstance(error, StorageFull) else None


def encode_elsewhere(row: GroupRow | None, error: BaseException | None = None) -> bytes:
    """`error`: why the group does nothing here, if it is here."""
    return cbor2.dumps([ELSEWHERE, None if row is None else row.encoded(), failure_of(error), full_of(error)])


def encode_error(error: Exception) -> bytes:
    if isinstance(error, ProposalTooLarge):
        return cbor2.dumps([ERROR, "ProposalTooLarge", [error.size, error.limit]])
    text = str(error).encode(errors="replace").decode()
    if isinstance(error, OutcomeUnknown):
        return cbor2.dumps([ERROR, "OutcomeUnknown", [text]])
    if isinstance(
        error, NotLeader
    ):  # forwarding is off there, and on here: a moment later there is another leader
        return cbor2.dumps([ERROR, "NoLeader", [text]])
    if isinstance(error, cbor2.CBOREncodeError):  # of the answer
        return cbor2.dumps([ERROR, "TypeError", [Kind.UNENCODABLE.text(error)]])
    name = type(error).__name__
    if name in _KINDS and isinstance(error, MultiraftError):  # and not a TypeError of the program's
        return cbor2.dumps([ERROR, name, [text]])
    return cbor2.dumps([ERROR, "", [f"{name}: {text}"]])


def decode(answer: bytes) -> tuple[Any, str | None]:
    """The value, and where the group is led. Raises: Elsewhere, and whatever error it carries."""
    row = cbor2.loads(answer)
    if row[0] == VALUE:
        return row[1], row[2]
    if row[0] == ELSEWHERE:
        raise Elsewhere(None if row[1] is None else GroupRow.decoded(row[1]), *row[2:4])
    raise _KINDS.get(row[1], MultiraftError)(*row[2])
