"""Returns freed memory to the system. glibc keeps it otherwise, wherever a live block lies above it."""

from __future__ import annotations

from functools import cache
from typing import Any, Final

KEPT_BYTES: Final = 2 << 20
M_TRIM_THRESHOLD, M_MMAP_THRESHOLD = -1, -3


@cache
def _glibc() -> Any:
    try:
        import ctypes

        libc = ctypes.CDLL(None)
        libc.malloc_trim.argtypes = [ctypes.c_size_t]
    except (ImportError, OSError, AttributeError):  # another C library
        return None
    return libc


def fix_thresholds() -> None:
    """Have larger blocks than `KEPT_BYTES` returned when they are freed.

    By default glibc raises both limits with the largest block that it has seen. Each thread's arena then
    keeps up to 64 MiB at its end, which `trim_heap` does not reach.
    """
    if (libc := _glibc()) is not None:
        libc.mallopt(M_TRIM_THRESHOLD, KEPT_BYTES)
        libc.mallopt(M_MMAP_THRESHOLD, KEPT_BYTES)


def trim_heap() -> None:
    """Takes some milliseconds, without the GIL."""
    if (libc := _glibc()) is not None:
        libc.malloc_trim(0)
