"""Size limits. Replicas enforce them while they apply the log, so changing one is a protocol change."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, cast

from multiraft.ranges import keys

KEY_BYTES_MAX: Final = 4096
"""The longest key. Percent-encoded, it still fits the request line that HTTP servers accept."""
KEYS_MAX: Final = 10_000
"""Keys that one batch or transaction reads or writes."""
BYTES_MAX: Final = 8 << 20
"""Bytes that one call writes, and bytes of arguments in one batch or transaction."""
WRITES_TOO_MUCH: Final = f"a call or transaction can write at most {BYTES_MAX} bytes"
"""Receipts hold this text, so it must not change."""
DELETED_BYTES_MAX: Final = 64 << 20
"""Names of the fields that one call, batch or transaction deletes."""
FIELDS_MAX: Final = 10_000
"""Fields that one call touches, unless its function sets another limit."""
RETAINED_SPANS_MAX: Final = 256
"""Separate spans that `retain_changes` adds to one range."""
TIME_MAX: Final = (1 << 63) - 1
"""The latest expiry time, in milliseconds since 1970."""
CURSORS: Final = 1 << 32
"""The cursors of `list_keys` are below this: they are checksums of keys."""
SKEW_MS: Final = 2000
"""An entry that is further behind the range's time is sent back, because the range may be ahead."""
FIRST_KEY: Final = b"\0"
"""The lowest key. The empty key is reserved for the bootstrap record."""
LEASE: Final = keys.pack((None, "lease"))
"""The suffix of a lock's lease key. It sorts next to the lock's key, and keeps a tuple key decodable."""


def check_key(key: bytes) -> bytes:
    """Return `key` as plain `bytes`. Raise `TypeError` or `ValueError` unless it is 1 to 4,096 bytes."""
    if type(key) is not bytes:
        key = check_bytes(key, "a key")
    if not key:
        raise ValueError("the key is empty")
    if len(key) > KEY_BYTES_MAX:
        raise ValueError(f"the key has {len(key)} bytes; at most {KEY_BYTES_MAX} are allowed")
    return key


def check_bytes(value: bytes, what: str) -> bytes:
    """Return it as plain `bytes`. Locks and compiled code go by exact type, so no subclass may pass."""
    if type(value) is bytes:
        return value
    if not isinstance(value, bytes):
        raise TypeError(f"{what} must be bytes, not {type(value).__name__}")
    return memoryview(value).tobytes()


def checked_keys(keys: Iterable[bytes]) -> list[bytes]:
    if isinstance(cast("object", keys), (bytes, str)):
        raise TypeError("expected several keys, such as a list, not one")
    return [*map(check_key, keys)]


def key_before(end: bytes | None) -> bytes:
    """The highest valid key below `end`, which must be above the first one."""
    if end is None:
        return b"\xff" * KEY_BYTES_MAX
    if len(end) > KEY_BYTES_MAX or not end[-1]:
        return end[:-1][:KEY_BYTES_MAX]
    return (end[:-1] + bytes([end[-1] - 1])).ljust(KEY_BYTES_MAX, b"\xff")
