"""Returns freed memory to the system. glibc keeps it otherwise, wherever a live block lies above it."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache


@cache
def _malloc_trim() -> Callable[[int], int] | None:
    try:
        import ctypes

        trim = ctypes.CDLL(None).malloc_trim
    except (ImportError, OSError, AttributeError):  # another C library
        return None
    trim.argtypes = [ctypes.c_size_t]
    return trim


def trim_heap() -> None:
    """Takes some milliseconds, without the GIL."""
    if (trim := _malloc_trim()) is not None:
        trim(0)
