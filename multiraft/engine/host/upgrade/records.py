"""Converts single records of the first release. No I/O."""

from __future__ import annotations

from typing import Any, Final

import attrs
import cbor2

from multiraft.messages import ConfChange, EntryKind, Run, Snapshot

_FORMAT: Final = 1
_KEY_BYTES_MAX: Final = 4096
_CLAIM: Final = bytes([3])
_MIGRATED_WRITES: Final = bytes([64])
"""The store's command for writes that give their keys a fixed version (see `store.KEY_HEAD`)."""
_NO_COMMAND: Final = cbor2.dumps(None)


def _loads(data: bytes) -> Any:
    try:
        return cbor2.loads(data)
    except Exception:  # applications may propose any bytes
        return None


def convert_meta(data: bytes) -> bytes:
    """Return a group's metadata in a numbered format. Anything else is returned unchanged."""
    match _loads(data):
        case [int(), int(), dict(), bool(), *more] as fields:
            return cbor2.dumps([_FORMAT, *fields[:4], *(more or ([], {})), ""])
    return data


def _convert_members(data: bytes) -> bytes:
    """Member lists and membership changes were `[version, rows]`. Numbered formats have more fields."""
    match _loads(data):
        case [int() | None as version, list(rows)]:
            return cbor2.dumps([_FORMAT, version, rows])
    return data


def convert_point(point: Snapshot) -> Snapshot:
    """Return a snapshot point in a numbered format. One that already has a number is unchanged."""
    return attrs.evolve(point, data=_convert_members(point.data))


def convert_run(run: Run, *, is_store: bool) -> Run:
    """Convert log entries. The result must not depend on the replica: logs have to stay identical."""
    if run.kind is not EntryKind.NORMAL:
        change = ConfChange.decode(run.payloads[0])
        payloads = [attrs.evolve(change, context=_convert_members(change.context)).encode()]
    elif is_store and run.origin:  # entries without an origin are Raft's own
        payloads = [convert_command(each) for each in run.payloads]
    else:
        return run
    return Run.of(
        payloads, run.kind, first=run.first, term=run.term, origin=run.origin, sequence=run.sequence
    )


def convert_command(data: bytes) -> bytes:
    """Convert a command of the key-value store. One that had no effect still has none."""
    command = _loads(data)
    if type(command) is not list or not command or type(command[0]) is not int:
        return _NO_COMMAND
    match command:
        case [0, key, bytes(value)]:
            return _writes([key, value])
        case [1, key]:
            return _writes([key, None])
        case [2, list(keys_and_values)]:
            return _writes(keys_and_values)
        case [3, bytes(fingerprint)]:
            return cbor2.dumps([_FORMAT, b"", _CLAIM + fingerprint])
    return _NO_COMMAND


def _writes(flat: list[Any]) -> bytes:
    keys_valid = all(type(key) is bytes and 0 < len(key) <= _KEY_BYTES_MAX for key in flat[::2])
    values_valid = all(value is None or type(value) is bytes for value in flat[1::2])
    if not flat or len(flat) % 2 or not keys_valid or not values_valid:
        return _NO_COMMAND
    return cbor2.dumps([_FORMAT, flat[0], _MIGRATED_WRITES + cbor2.dumps(flat[1:])])
