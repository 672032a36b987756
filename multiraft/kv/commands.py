"""What is proposed to the groups of the store, as bytes, and what is asked of their machines.

A command is one CBOR array, `[format, key, data]`:

    format    how the rest is to be read: 1
    key       where the command belongs: the key that it writes, or the first of several
    data      bytes: the command's kind, one byte, then its operands

    PUT       0    the value
    DELETE    1    nothing
    MULTI     2    a CBOR array: its value, then further keys and values in turn; null deletes
    CLAIM     3    the value; the key is empty
    OPERATE   4    a CBOR array: a moment, keys and their versions, operations; see `encode_operations`
    FOUND     5    the founders of the cluster's directory (founding.py); the key is empty
    CLEAR     6    nothing; it deletes all keys of the group that has this one
    REWIND    7    Unix milliseconds, 8 bytes, big-endian; the key is empty (expiry.py)
    MIGRATED  64   as MULTI; converted from the first release (host/upgrade)

Commands are decoded when they are applied, on every host, and the hosts of a group may run different
versions. So two things are told apart, and stay apart in every version to come:

- Bytes that are no command in any version get a `Refused` for a result, on every host alike: a
  proposal that anybody may have made must not stop a group.
- A command that a later version may know, of a higher format or another kind, raises
  `UnknownCommand`. That stops the group on this host alone. If it were passed over here and applied
  elsewhere, replicas would differ, and nobody would notice.

Hence a new command, or more operands for one that exists, takes a new kind, never the old one.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, cast

import attrs
import cbor2

from multiraft.errors import GroupMerged, MultiraftError
from multiraft.kv.operations import ALL, DELETIONS
from multiraft.types import GroupId, KeyRange

FORMAT: Final = 1

FOUND_PROTOCOL: Final = 5
"""The first version of the protocol whose hosts know `Found`. It is proposed only where all hosts do, or the
others would stop at it."""
CLEAR_PROTOCOL: Final = 6
"""The same for `Clear`."""
REWIND_PROTOCOL: Final = 8
"""The same for `Rewind`."""

KEY_BYTES_MAX: Final = 4096
"""Longest key. Percent-encoded it still fits the request line that HTTP servers accept."""

MOMENT_MAX: Final = (1 << 63) - 1
"""Milliseconds since 1970."""

CLAIM_KEY: Final = b""
"""Where `claim` keeps its value: users' keys have at least one byte, so theirs it cannot be."""

PUT, DELETE, MULTI, CLAIM, OPERATE, FOUND, CLEAR, REWIND = range(8)
_PUT, _DELETE, _MULTI, _CLAIM, _OPERATE, _FOUND, _CLEAR = (bytes((kind,)) for kind in range(7))
MIGRATED: Final = 64

Operation = Sequence[Any]
"""A name of operations.py and its arguments; the first one is a key."""

Write = tuple[bytes, bytes | None]
"""A key and its new value; None deletes it."""


class Migrated(list[Write]):
    """Writes of the first release. Their keys get version 1, like the rows converted from SQLite."""


class UnknownCommand(MultiraftError):
    """A command of a later version. Applied elsewhere, so it must not be passed over here."""

    def __init__(self, what: str) -> None:
        super().__init__(
            f"the log has a command of a later version of multiraft ({what}), which this one cannot "
            "apply; start this host with the version that the others run, and the group goes on here"
        )


@attrs.frozen
class Refused:
    """The result of bytes that are no command in any version. Nothing was changed."""

    reason: str


TWO_GROUPS: Final = Refused("TRYAGAIN the keys of this command were in one group, and are in two now")
"""The result of a command some of whose keys went to another group before its turn came."""


@attrs.frozen
class Moved:
    """The result of a command that has to go elsewhere: its key was another group's when its turn came, or
    its group had left the host. Nothing was changed."""

    command: bytes
    group: GroupId | None
    """The one that did not have the key. None: it may well have it, at other hosts."""

    @property
    def key(self) -> bytes:
        """Where it belongs."""
        key: bytes = cbor2.loads(self.command)[1]
        return key


def undone(error: Exception) -> Moved | None:
    """What a failed command is instead if it was not done, as its group was taken into another first, or its
    member here was removed."""
    if isinstance(error, MultiraftError) and error.proposal is not None:
        return Moved(error.proposal, error.group if isinstance(error, GroupMerged) else None)
    return None


@attrs.frozen
class Claim:
    """Set the group's claim unless it is set; the result is the claim that stands."""

    value: bytes


@attrs.frozen
class Found:
    """Say who founds the directory, unless that was said; the result is what stands. It needs a claim."""

    value: bytes


@attrs.frozen
class Clear:
    """Delete all keys of the group; the result is the first key of the next one, or None."""

    key: bytes
    """One of the group's, by which it is found."""


@attrs.frozen
class Rewind:
    """Delete expired keys, then set the range's time back; the result is False while some remain."""

    now: int


@attrs.define
class Operations:
    """Operations that take effect together; the result is a list of theirs."""

    now: int
    """Milliseconds since 1970, where it was proposed. The group's time is at least that from here on."""
    watched: Sequence[Any]
    """Keys and versions in turn. If one is another by now nothing is done, and the result is None."""
    operations: Sequence[Operation]


@attrs.frozen
class Ask:
    """A query: one operation that changes nothing; the answer is its result."""

    operation: Operation
    now: int = 1
    """The asking host's clock: a key that has expired by it, but not by the log, raises `MomentPassed`.
    Default: none has."""


@attrs.frozen
class Scan:
    """A query for strings from `start`, included, to `end`, excluded; the answer is `Rows`, of a `Page`."""

    start: bytes
    end: bytes | None
    limit: int
    """Rows at most. At least 1."""
    max_bytes: int = 4 << 20
    """Keys and values at most, but always one row. Default: 4 MiB."""
    now: int = 1
    """As in `Ask`."""


@attrs.frozen
class List:
    """A query for keys in the order of their sums, which are numbers from 0 on; the answer is `Names`."""

    start: int = 0
    count: int | None = None
    """Keys to look at, some more if they have the same sum. Default: all."""
    now: int = 1
    """As in `Ask`."""


@attrs.frozen
class GetClaim:
    """A query for the group's claim; the answer is bytes or None."""


@attrs.frozen
class GetFounders:
    """A query for what `Found` said; the answer is bytes or None."""


@attrs.frozen
class Page:
    """Rows in key order."""

    items: list[tuple[bytes, bytes]]
    complete: bool
    """False: the range goes on behind the last row."""


def check_key(key: bytes) -> None:
    """Raises: ValueError when `key` cannot be a user's key; says why."""
    if not key:
        raise ValueError("the key is empty")
    if len(key) > KEY_BYTES_MAX:
        raise ValueError(f"the key has {len(key)} bytes; at most {KEY_BYTES_MAX} are allowed")


def encode_put(key: bytes, value: bytes) -> bytes:
    check_key(key)
    return cbor2.dumps((FORMAT, key, _PUT + value))


def encode_delete(key: bytes) -> bytes:
    check_key(key)
    return cbor2.dumps((FORMAT, key, _DELETE))


def encode_multi(writes: Sequence[Write]) -> bytes:
    """Several writes that take effect together, in order. At least one."""
    if not writes:
        raise ValueError("there is nothing to write")
    flat: list[bytes | None] = []
    for key, value in writes:
        check_key(key)
        flat += (key, value)
    return cbor2.dumps((FORMAT, flat[0], _MULTI + cbor2.dumps(flat[1:])))


def encode_claim(value: bytes) -> bytes:
    return cbor2.dumps((FORMAT, CLAIM_KEY, _CLAIM + value))


def encode_found(founders: bytes) -> bytes:
    return cbor2.dumps((FORMAT, CLAIM_KEY, _FOUND + founders))


def encode_clear(key: bytes) -> bytes:
    check_key(key)
    return cbor2.dumps((FORMAT, key, _CLEAR))


def encode_rewind(now: int) -> bytes:
    return cbor2.dumps((FORMAT, b"", bytes((REWIND,)) + now.to_bytes(8, "big")))


def encode_operations(now: int, operations: Sequence[Operation], watched: Sequence[Any] = ()) -> bytes:
    """Operations on keys of one group. Their names and what they do: operations.py."""
    return cbor2.dumps((FORMAT, operations[0][1], _OPERATE + cbor2.dumps((now, watched, operations))))


def decode(data: bytes) -> Sequence[Write] | Claim | Found | Clear | Rewind | Operations | Refused:
    """Decode a command.

    Raises:
        UnknownCommand: It is one of a later version. Nothing else is ever raised: see the head of
            this file.
    """
    command = _loads(data)
    if type(command) is not list or not command or type(command[0]) is not int or command[0] < 1:
        return Refused("not a command")
    if command[0] > FORMAT:
        raise UnknownCommand(f"format {command[0]}; known is {FORMAT}")
    if len(command) != 3 or type(command[1]) is not bytes or type(command[2]) is not bytes or not command[2]:
        return Refused("a command has a format, a key and data")
    _, key, operands = command
    kind = operands[0]
    if kind == MIGRATED:
        writes = _decode_multi(key, _loads(operands[1:]))
        return writes if isinstance(writes, Refused) else Migrated(writes)
    if kind > REWIND:
        raise UnknownCommand(f"kind {kind}; known are 0 to {REWIND}")
    if kind == MULTI:
        return _decode_multi(key, _loads(operands[1:]))
    if kind == CLAIM and key == CLAIM_KEY:
        return Claim(operands[1:])
    if kind == FOUND and key == CLAIM_KEY and len(operands) > 1:
        return Found(operands[1:])
    if kind == PUT and _is_key(key):
        return ((key, operands[1:]),)
    if kind == DELETE and _is_key(key) and len(operands) == 1:
        return ((key, None),)
    if kind == CLEAR and _is_key(key) and len(operands) == 1:
        return Clear(key)
    if kind == REWIND and not key and len(operands) == 9:
        return Rewind(int.from_bytes(operands[1:], "big"))
    if kind == OPERATE:
        return _decode_operations(_loads(operands[1:]))
    return Refused("a key or an operand that its kind of command cannot have")


def only_deletes(data: bytes) -> bool:
    """Whether a command leaves no more data than there was. A host may need a claim to start, and founders to
    be helped by others."""
    try:
        command = decode(data)
    except UnknownCommand:
        return False
    if isinstance(command, Operations):
        return all(operation[0] in DELETIONS for operation in command.operations)
    if isinstance(command, (Claim, Found, Clear, Rewind, Refused)):
        return not isinstance(command, Refused)
    return all(value is None for _, value in command)


def _loads(data: bytes) -> Any:
    """What `data` is as CBOR; None if it is none."""
    try:
        return cbor2.loads(data)
    except Exception:  # whatever the decoder makes of bytes that anybody may have proposed
        return None


def _decode_multi(first: bytes, rest: Any) -> Sequence[Write] | Refused:
    if type(rest) is not list or not len(rest) % 2:
        return Refused("a multiple write is a list of keys and values in turn")
    keys, values = [first, *rest[1::2]], rest[::2]
    # Without a call for each: most SETs come here, on every host.
    if {*map(type, keys)} != {bytes} or not all(keys) or max(map(len, keys)) > KEY_BYTES_MAX:
        return Refused("a key of a multiple write is not a valid key")
    if not {*map(type, values)} <= {bytes, type(None)}:
        return Refused("a value of a multiple write is neither bytes nor null")
    return list(zip(keys, values, strict=True))


def _decode_operations(operands: Any) -> Operations | Refused:
    if type(operands) is not list or [*map(type, operands)] != [int, list, list]:
        return Refused("operations come with a moment, and with keys and versions")
    now, watched, operations = operands
    if not 0 <= now <= MOMENT_MAX or len(watched) % 2:
        return Refused("operations come with a moment, and with keys and versions in turn")
    for operation in operations:
        if type(operation) is not list or len(operation) < 2 or type(operation[0]) is not str:
            return Refused("an operation is a list of a name, a key and other arguments")
        if operation[0] not in ALL:
            raise UnknownCommand(f"operation {operation[0]!r}")
    return Operations(now, watched, operations)


def _is_key(key: Any) -> bool:
    return type(key) is bytes and 0 < len(key) <= KEY_BYTES_MAX


def _names(command: Operations) -> list[Any]:
    """What stands where keys do. Not each operation has one."""
    return [*command.watched[::2], *(each[1] for each in command.operations)]


def keys_in(data: bytes) -> set[bytes]:
    """The keys that a command names."""
    command = decode(data)
    if isinstance(command, Operations):
        return {name for name in _names(command) if type(name) is bytes}
    return (
        set() if isinstance(command, (Refused, Claim, Found, Clear, Rewind)) else {key for key, _ in command}
    )


def is_for(command: object, keys: KeyRange) -> bool:
    """Whether all that it touches belongs to a group with these keys. What has no key belongs to any."""
    if type(command) is Operations:
        return all(type(name) is not bytes or name in keys for name in _names(command))
    if isinstance(command, (Refused, Claim, Found, Rewind)):
        return True
    if isinstance(command, Clear):
        return command.key in keys
    written = [key for key, _ in cast("Sequence[Write]", command)]
    return min(written) in keys and max(written) in keys
