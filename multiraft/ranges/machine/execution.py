"""Runs one request on a replica: validates its reads and calls its functions. Nothing is written here."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import inf
from typing import Any, Final

from multiraft.database_errors import Abort
from multiraft.error_kinds import Kind
from multiraft.errors import StorageFailed
from multiraft.ranges.machine.keyspace import Keyspace, ReadFailed
from multiraft.ranges.machine.loaded import DROPPED, HELD_BYTES, Kept, restore
from multiraft.ranges.machine.runner import Runner, describe
from multiraft.ranges.model.calls import expires_at_once, result_bytes
from multiraft.ranges.model.commands import Call, Check
from multiraft.ranges.model.effects import field_bytes, is_packed, pack
from multiraft.ranges.model.functions import BUILT_IN_NAMES, EFFECT, UNRETAINED, VERSION, AnyFunction
from multiraft.ranges.model.item import Effect, Item, OverLimit
from multiraft.ranges.model.limits import BYTES_MAX, WRITES_TOO_MUCH
from multiraft.ranges.model.outcomes import (
    ABORTED,
    CHANGED,
    FAILED,
    LATE,
    SLOW,
    TOO_LARGE,
    UNKNOWN_FUNCTION,
    Rejected,
)
from multiraft.ranges.model.timing import Timing
from multiraft.values import copied, dumps

RESULT_BYTES_MAX: Final = 64 << 20
"""Values that the calls of one request return."""
CHANGED_BYTES_MAX: Final = 8 * BYTES_MAX
"""Changed values and fields beyond what it may write."""
UNDECIDED_FACTOR: Final = 4
"""So many times as much if later calls could still delete it."""
LOCAL_ERRORS: Final = (StorageFailed, MemoryError, RecursionError, KeyboardInterrupt)
"""These can happen on one replica and not on another. As an outcome they would make replicas diverge
in a range that has not switched."""
_PASSED_ON: Final = (OverLimit, ReadFailed, Rejected, *LOCAL_ERRORS)


def validate(keys: Keyspace, checks: Sequence[Check], *, lock_free: bool = False) -> None:
    """Raise `Rejected` unless the reads would return the same now.

    Args:
        lock_free: They must also have been valid all the time in between. A key can come and go without a
            trace, so any deletion in the range invalidates a read of a missing key or of a span.
    """
    for check in checks:
        if len(check) == 1:
            if 0 < tuple.__new__(Timing, check[0]).deadline <= keys.time:
                raise Rejected(LATE)
            continue
        if len(check) == 2:
            key, version = check
            valid = keys.version(key) == max(version, 0)
            if valid and lock_free and version < 0:
                expired = keys.head(key)
                valid = max(keys.deleted, 0 if expired is None else expired.version) <= -1 - version
        elif len(check) == 3:
            key, _, mark = check
            valid = not (keys.version(key) or keys.version_since(key, mark))
        else:
            key, end, mark, count = check
            valid = not (lock_free and keys.deleted > mark) and _is_unchanged(keys, key, end, mark, count)
        if not valid:
            raise Rejected(CHANGED, key)


def _is_unchanged(keys: Keyspace, start: bytes, end: bytes | None, mark: int, count: int) -> bool:
    for key, head in keys.heads(start, end):
        if head.version > mark:
            return False
        count -= not keys.has_expired(key, head.expires)
    return count == 0


def run_calls(
    keys: Keyspace,
    functions: Mapping[str, AnyFunction],
    calls: Sequence[Call],
    items: dict[bytes, Item],
    *,
    now: int = 0,
    inline_fields: float = inf,
    runner: Runner | None = None,
    time: int | None = None,
    read_only: bool = False,
    results: list[object] | None = None,
    max_bytes: int = 0,
) -> list[object]:
    """Return the calls' results, and leave their changes in `items`. Unchanged ones may lack their values.

    Args:
        now: A reader's clock.
        inline_fields: A request that touches more fields is rejected as `SLOW`.
        runner: Runs the application's functions. None in apply.
        time: `Item.now_ms`, in place of the range's time. None in apply.
        read_only: The caller will store nothing, whatever this host's functions declare.
        results: An empty list to fill. After a failure, its length tells which call it was.
        max_bytes: What the request may write. The caller checks that; only far more is refused here.

    Raises:
        Rejected: A call failed.
    """
    results = [] if results is None else results
    size, deadline_s = 0, inf if runner is None else runner.turns.spent_s + runner.limit_s
    loaded, changed, kept = 0, 0, None
    for name, key, *arguments in calls:
        item = items.get(key)
        if item is None or (item._value is DROPPED and name != VERSION):
            if item is None:
                item = items[key] = keys.load(key, now)
            else:
                restore(keys, item)
            loaded += len(item._value or b"")
            if loaded > HELD_BYTES:
                kept = kept or Kept(calls, is_inline=inline_fields < inf, is_apply=runner is None)
                kept.add(key, item, len(results))
        if time is not None:
            item._now_ms = time
        if name == UNRETAINED:
            if keys.history is not None and keys.history.retained.get(key) is not None:
                raise Rejected(CHANGED, key)
            results.append(None)
            continue
        if name == VERSION:
            version = item.version or (arguments and keys.version_since(key, arguments[0]))
            results.append(version or -1 - item.mark)
            continue
        function, writes, expires = functions.get(name), item._writes, item._expires_ms
        if function is None:  # in apply, `footprint_of` has stopped the replica
            host = "a host" if runner is None else runner.host
            raise Rejected(
                UNKNOWN_FUNCTION, f"{host}, which has key {key!r}, does not have function {name!r}"
            )
        before = item._written_bytes + (len(item._value or b"") if writes else 0)
        result = _call(name, function, item, key, arguments, runner, deadline_s, inline_fields)
        if item._writes != writes:
            if function.read_only or read_only:
                raise _failed(runner, name, FAILED, f"{name} is declared read_only, but changed its item")
            is_new = item._expires_ms != expires and name != EFFECT
            if item._value is None or (
                is_new
                and (0 < item._expires_ms <= keys.time if time is None else expires_at_once(function, item))
            ):
                item.delete()
            if len(calls) > 1 and runner is not None and name not in BUILT_IN_NAMES:
                changed += item._written_bytes + len(item._value or b"") - before
                if changed > CHANGED_BYTES_MAX:
                    _check_changes(calls[len(results) + 1 :], items, max_bytes)
                    changed = CHANGED_BYTES_MAX - CHANGED_BYTES_MAX // 8
        inline_fields -= len(item._touched or ())
        if len(calls) > 1 and (size := size + result_bytes(result)) > RESULT_BYTES_MAX:
            raise Rejected(TOO_LARGE, Kind.RESULT_TOO_LARGE.text(RESULT_BYTES_MAX >> 20))
        results.append(result)
    return results


def _check_changes(remaining: Sequence[Call], items: Mapping[bytes, Item], max_bytes: int) -> None:
    """Raise `Rejected` if the calls so far have changed too much to go on."""
    sizes = {
        key: len(item._value or b"") + field_bytes(item._effect(key))[0]
        for key, item in items.items()
        if item._writes
    }
    if (excess := sum(sizes.values()) - max_bytes) > CHANGED_BYTES_MAX:
        undecided = sum(sizes.get(key, 0) for key in {call[1] for call in remaining})
        if excess - undecided > CHANGED_BYTES_MAX or excess > UNDECIDED_FACTOR * CHANGED_BYTES_MAX:
            raise Rejected(TOO_LARGE, WRITES_TOO_MUCH)


def _call(
    name: str,
    function: AnyFunction,
    item: Item,
    key: bytes,
    arguments: Sequence[Any],
    runner: Runner | None,
    deadline_s: float,
    inline_fields: float,
) -> object:
    item._fields_max, item._touched = min(function.max_fields, inline_fields), None
    try:
        if runner is None or name in BUILT_IN_NAMES:
            return _call_in_apply(function, item, key, arguments)
        if runner.turns.spent_s > deadline_s:
            raise Rejected(SLOW)
        return runner.call(function, item, arguments)
    except OverLimit:
        if function.max_fields > inline_fields:
            raise Rejected(SLOW) from None
        reason = f"{name} touched more than {function.max_fields} fields"
        raise _failed(runner, name, TOO_LARGE, reason) from None
    except ReadFailed as failed:
        raise failed.args[0] from None


def _call_in_apply(function: AnyFunction, item: Item, key: bytes, arguments: Sequence[Any]) -> object:
    """Receipts hold these errors, so their texts must stay as earlier releases made them."""
    try:
        try:
            return copied(function.run(item, *arguments))
        except Abort as abort:
            raise Rejected(ABORTED, dumps(copied(abort.value))) from None
    except _PASSED_ON:
        raise
    except BaseException as error:
        raise Rejected(FAILED, describe(function.name, key, error)) from None


def _failed(runner: Runner | None, name: str, code: int, reason: str) -> Rejected:
    if runner is not None:
        runner.usage[name].failures += 1
    return Rejected(code, reason)


def packed_effect(key: bytes, item: Item) -> list[Any]:
    """The changes of an item, as replicas accept them. Raises: Rejected."""
    try:
        packed = pack(item._effect(key))
        if not is_packed(packed):
            packed = copied(packed)  # turns subclasses of bytes into bytes
        else:
            return packed
    except (TypeError, AttributeError):
        packed = []
    if not is_packed(packed):
        raise Rejected(FAILED, f"a function left key {key!r:.100} in a state that cannot be stored")
    return packed


def effects_of(items: Mapping[bytes, Item]) -> tuple[list[Effect], int]:
    """What has to be written for the items, and its size in bytes."""
    effects, size = [], 0
    for key, item in items.items():
        if item._writes:
            effects.append(item._effect(key))
            size += item._written_bytes + len(item._value or b"")
    return effects, size
