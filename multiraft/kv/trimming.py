"""Keeps a host's resident memory close to what it uses."""

from __future__ import annotations

from typing import Final

import trio

from multiraft.runtime.heap import fix_thresholds, trim_heap
from multiraft.runtime.system import resident_bytes

GROWTH_BYTES: Final = 24 << 20
BUSY_S: Final = 0.1
QUIET_S: Final = 2.0
SETTLED_S: Final = 10.0


async def trim_after_growth() -> None:
    """Trim the heap whenever the process has grown, and once more when it has stopped growing."""
    fix_thresholds()
    lowest, grew_at = resident_bytes(), None
    while True:
        await trio.sleep(QUIET_S if grew_at is None else BUSY_S)
        size, now = resident_bytes(), trio.current_time()
        lowest = min(lowest, size)
        if (grew := size - lowest > GROWTH_BYTES) or (grew_at is not None and now - grew_at > SETTLED_S):
            await trio.to_thread.run_sync(trim_heap)
            lowest, grew_at = resident_bytes(), now if grew else None
