"""Runs one request on a replica: validates its reads and calls its functions. Nothing is written here."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import inf
from typing import Final

from multiraft.errors import StorageFailed
from multiraft.ranges.machine.keyspace import Keyspace, ReadFailed
from multiraft.ranges.model.commands import Call, Check
from multiraft.ranges.model.errors import Abort
from multiraft.ranges.model.functions import VERSION, AnyFunction
from multiraft.ranges.model.item import Effect, Item, OverLimit
from multiraft.ranges.model.outcomes import (
    ABORTED,
    CHANGED,
    FAILED,
    SLOW,
    TOO_LARGE,
    UNKNOWN_FUNCTION,
    Rejected,
)
from multiraft.ranges.model.values import copied, dumps

RESULT_BYTES_MAX: Final = 64 << 20
"""Values that the calls of one request return."""
MESSAGE_MAX: Final = 1000
LOCAL_ERRORS: Final = (StorageFailed, MemoryError, RecursionError, KeyboardInterrupt)
"""These can happen on one replica and not on another. As an outcome they would make replicas diverge."""


def validate(keys: Keyspace, checks: Sequence[Check], *, lock_free: bool = False) -> None:
    """Raise `Rejected` unless the reads would return the same now.

    Args:
        lock_free: They must also have been valid all the time in between. A key can come and go without a
            trace, so any deletion in the range invalidates a read of a missing key or of a span.
    """
    for check in checks:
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
) -> list[object]:
    """Return the calls' results, and leave their changes in `items`.

    Args:
        now: A reader's clock.
        inline_fields: A read that touches more fields is rejected as `SLOW`.

    Raises:
        Rejected: A call failed.
    """
    results: list[object] = []
    size = 0
    for name, key, *arguments in calls:
        item = items.get(key)
        if item is None:
            item = items[key] = keys.load(key, now)
        if name == VERSION:
            version = item.version or (arguments and keys.version_since(key, arguments[0]))
            results.append(version or -1 - keys.mark)
            continue
        function, writes, expires = functions.get(name), item._writes, item._expires_ms
        if function is None:  # only in a read: for an entry, `footprint_of` has stopped the replica
            raise Rejected(UNKNOWN_FUNCTION, f"a host of key {key!r} does not have function {name!r}")
        item._fields_max, item._touched = min(function.max_fields, inline_fields), None
        try:
            try:
                result = copied(function.run(item, *arguments))
            except Abort as abort:
                raise Rejected(ABORTED, dumps(copied(abort.value))) from None
        except OverLimit:
            if function.max_fields > inline_fields:
                raise Rejected(SLOW) from None
            raise Rejected(TOO_LARGE, f"{name} touched more than {function.max_fields} fields") from None
        except ReadFailed as failed:
            raise failed.args[0] from None
        except (Rejected, *LOCAL_ERRORS):
            raise
        except BaseException as error:
            text = f"{name}({key!r:.100}) raised {_describe(error)}"[:MESSAGE_MAX]
            raise Rejected(FAILED, text.encode(errors="replace").decode()) from None
        if item._writes != writes:
            if function.read_only:
                raise Rejected(FAILED, f"{name} is declared read_only, but changed its item")
            if item._value is None or (item._expires_ms != expires and 0 < item._expires_ms <= keys.time):
                item.delete()
        inline_fields -= len(item._touched or ())
        if len(calls) > 1 and (size := size + result_bytes(result)) > RESULT_BYTES_MAX:
            raise Rejected(
                TOO_LARGE, f"the result exceeds {RESULT_BYTES_MAX >> 20} MiB; request fewer values at once"
            )
        results.append(result)
    return results


def _describe(error: BaseException) -> str:
    try:
        return f"{type(error).__name__}: {error}"
    except Exception:  # `__str__` is the application's code too
        return type(error).__name__


def result_bytes(result: object) -> int:
    """The total length of the strings in a result."""
    if isinstance(result, (bytes, str)):
        return len(result)
    if isinstance(result, dict):
        result = [*result, *result.values()]
    return sum(map(result_bytes, result)) if isinstance(result, (list, tuple)) else 0


def effects_of(items: Mapping[bytes, Item]) -> tuple[list[Effect], int]:
    """What has to be written for the items, and its size in bytes."""
    effects, size = [], 0
    for key, item in items.items():
        if item._writes:
            effects.append(item._effect(key))
            size += item._written_bytes + len(item._value or b"")
    return effects, size
