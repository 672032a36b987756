"""Checks the arguments of the calls that a `Cluster` and its clients share."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final
from uuid import UUID

from multiraft.error_kinds import Kind, kind_of
from multiraft.errors import MultiraftError, outcome_unknown

IDEMPOTENCY_KEY_BYTES_MAX: Final = 256


def check_bytes(value: object, what: str = "a key") -> None:
    if not isinstance(value, bytes):
        raise TypeError(f"{what} must be bytes, not {type(value).__name__}")


def checked_pairs(proposals: Iterable[tuple[bytes, bytes]]) -> list[tuple[bytes, bytes]]:
    pairs = list(proposals)
    for pair in pairs:
        if not isinstance(pair, (tuple, list)) or len(pair) != 2:
            raise TypeError(f"a proposal here is a key and data, not {pair!r:.80}")
        check_bytes(pair[0])
        check_bytes(pair[1], "a proposal")
    return pairs


def check_range(start: bytes, end: bytes | None) -> None:
    check_bytes(start)
    if end is not None:
        check_bytes(end)
        if end <= start:
            raise ValueError(f"the end of a range must be above its start: {start!r:.80}, {end!r:.80}")


def check_group(group: object) -> None:
    if group is not None and type(group) is not int:
        raise TypeError(f"group must be an entry's group id, not {type(group).__name__}")


def raw_idempotency_key(key: object) -> bytes:
    if not isinstance(key, (bytes, str, UUID)):
        raise TypeError(f"an idempotency key must be bytes, a string or a UUID, not {type(key).__name__}")
    raw = key if isinstance(key, bytes) else str(key).encode()
    if not 0 < len(raw) <= IDEMPOTENCY_KEY_BYTES_MAX:
        raise ValueError(
            f"an idempotency key must have 1 to {IDEMPOTENCY_KEY_BYTES_MAX} bytes, not {len(raw)}"
        )
    return raw


def partly_applied(error: MultiraftError) -> MultiraftError:
    """For `propose_many`. By itself, `error` may say that nothing was applied, and invite a repeat."""
    if kind_of(error) is Kind.NO_RECEIPTS:  # it holds for all ranges
        return error
    return outcome_unknown(error, f"other proposals of the call may be applied: {error}")
