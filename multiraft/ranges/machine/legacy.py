"""Applies entries of earlier releases, mostly of format 1. The items must end up exactly as there."""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from multiraft.ranges.machine import claims
from multiraft.ranges.machine.apply import apply as apply_command
from multiraft.ranges.machine.execution import RESULT_BYTES_MAX, effects_of, run_calls
from multiraft.ranges.model import commands
from multiraft.ranges.model.commands import Call, UnknownCommand
from multiraft.ranges.model.item import Item
from multiraft.ranges.model.legacy import (
    CLAIM,
    CLEAR,
    DELETIONS,
    FOUND,
    LOCKED,
    MANY_KEYS,
    MIGRATED,
    OPERATE,
    READS,
    TWO_GROUPS,
    Command,
    Moved,
    calls_of,
    decode,
    dumps,
)
from multiraft.ranges.model.outcomes import UNKNOWN_FUNCTION, Rejected
from multiraft.types import Entry
from multiraft.values import Refused

if TYPE_CHECKING:
    from multiraft.ranges.machine.machine import RangeMachine


def apply(machine: RangeMachine, entry: Entry) -> object:
    command, keys = decode(entry.data), machine.keys
    if command is None:
        return Refused("not a command")
    kind, key, operands = command
    if kind in (CLAIM, FOUND):
        return (claims.claim if kind == CLAIM else claims.found)(keys, operands)
    if any(each not in machine.span for each in _keys_of(command, first_only=True)):
        return TWO_GROUPS if key in machine.span else Moved(entry.data, machine.group)
    has_locks = keys.pending is not None and keys.pending.locks is not None
    if has_locks and (kind == CLEAR or any(map(keys.is_locked, _keys_of(command)))):
        return LOCKED
    if kind == OPERATE:
        if keys.switched and any(operation[0] != "sweep" for operation in operands[2]):
            return LOCKED  # its sender takes that for "not applied"
        return _operate(machine, *operands)
    if kind == CLEAR:
        keys.clear()
        return machine.span.end
    mark = keys.mark
    if kind == MIGRATED:
        keys.begin(1)  # the version of the rows that were converted from SQLite
    for key, value in operands:
        if value is None:
            keys.delete(key)
        else:
            keys.put(key, value)
    if kind == MIGRATED:
        keys.mark = keys.deleted = mark
    return entry.index


def apply_unchecked(machine: RangeMachine, command: commands.Command) -> object:
    """Apply an entry of format 2 with a malformed watch, which `Pipeline.batch` of version 0.2 lets through.

    Replicas of that version apply it up to the point where the watch raises, if it does.
    """
    try:
        return apply_command(machine, command)
    except (TypeError, ValueError, LookupError, struct.error) as error:
        return Refused(f"malformed command: {error!r}")


def _keys_of(command: Command, *, first_only: bool = False) -> list[bytes]:
    """`first_only`: of each operation, as in the range check of protocol 7."""
    if command.kind != OPERATE:
        return [key for key, _ in command.operands]
    _, watched, operations = command.operands
    calls = operations if first_only else [call for each in operations for call in calls_of(each)]
    return [key for key in (*watched[::2], *(call[1] for call in calls)) if type(key) is bytes]


def _operate(machine: RangeMachine, now: int, watched: Sequence[Any], operations: Sequence[Call]) -> object:
    keys = machine.keys
    keys.time = max(keys.time, now)
    for key, version in zip(watched[::2], watched[1::2], strict=True):
        if type(key) is not bytes:
            return Refused("ERR a watched key is not bytes")
        if keys.version(key) != version:
            return None
    results, room = list[object](), RESULT_BYTES_MAX
    for operation in operations:
        if room >= 0:
            results.append(_run(machine, operation))
            room -= len(dumps(results[-1]))
        elif operation[0] not in READS:  # the limit changes only the result
            _run(machine, operation)
    return results if room >= 0 else Refused("UNKNOWN the command ran, but its reply is too large")


def _run(machine: RangeMachine, operation: Call) -> object:
    """Each operation is atomic by itself."""
    keys, name, calls, items = machine.keys, operation[0], calls_of(operation), dict[bytes, Item]()
    if any(type(call[1]) is not bytes or not call[1] for call in calls):
        return Refused(f"ERR {name}: not a key")
    calls = [call for call in calls if call[1] in machine.span]
    if name == "sweep":
        for _, key in calls:
            keys.sweep(key)
        return None
    try:
        results: list[Any] = run_calls(keys, machine.functions, calls, items)
    except Rejected as rejected:
        if rejected.code == UNKNOWN_FUNCTION:
            raise UnknownCommand(f"function {name!r}") from None
        return Refused(f"ERR {rejected.detail}")
    for effect in effects_of(items)[0]:
        if name == "put" and effect.value is None:
            # An old replica stores a value that has expired already, and relies on the leader to sweep it.
            effect = effect._replace(value=operation[2], expires_ms=operation[3])
        keys.store(effect)
    return sum(results) if name in MANY_KEYS else results[0]


def frees_space(data: bytes) -> bool:
    """Whether an entry is accepted on a full disk. A host may need a claim to start."""
    command = decode(data)
    if command is None:
        return False
    if command.kind == OPERATE:
        return all(operation[0] in DELETIONS for operation in command.operands[2])
    return command.kind in (CLAIM, FOUND) or all(value is None for _, value in command.operands)
