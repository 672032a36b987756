"""Limits the size of results while they are collected: a short request can name a large value many times."""

from __future__ import annotations

from typing import Final

RESULT_BYTES_MAX: Final = 64 << 20

_REASON: Final = f"the reply exceeds {RESULT_BYTES_MAX >> 20} MiB; request fewer values at once"
READ_TOO_LARGE: Final = f"ERR {_REASON}"
WRITE_TOO_LARGE: Final = f"UNKNOWN the command ran, but {_REASON}"


def result_bytes(result: object) -> int:
    """The total length of the values in a result."""
    if type(result) is bytes:
        return len(result)
    if isinstance(result, (list, tuple)):
        return sum(map(result_bytes, result))
    if isinstance(result, dict):
        return sum(map(len, result)) + sum(map(len, result.values()))
    return 0
