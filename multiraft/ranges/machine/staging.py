"""Calls, and results for an idempotency key, that fit no log entry.

The coordinator sends their encoding in chunks. Each chunk is part of a lock on their key, so it follows that
key through splits and is removed with the attempt's other locks. `[STAGED, key, position, size]` then stands
for the call; a fifth element, true, admits it to a full disk.
"""

from __future__ import annotations

from typing import Any, Final

from multiraft.ranges.machine.receipts import Pending
from multiraft.ranges.model.commands import Call, is_call
from multiraft.ranges.model.outcomes import BARRED, FAILED, Rejected
from multiraft.values import loads

RESULTS: Final = -1
"""The position of the results."""


def assemble(pending: Pending, id_: bytes, position: int, size: int) -> Any:
    """Decode what an attempt has staged. Raises: Rejected if recovery has removed a part of it."""
    locks = [each for each in pending.locks_of(id_) if each.chunk and each.chunk[0] == position]
    data = b"".join(each.chunk[1] for each in sorted(locks, key=lambda each: each.mark))
    if len(data) != size:
        raise Rejected(BARRED)
    try:
        return loads(data)
    except TypeError as error:
        raise Rejected(FAILED, f"a staged value is {error}") from None


def assemble_call(pending: Pending, id_: bytes, staged: Call) -> Call:
    """The codec has seen only its chunks, so it is validated here. Raises: Rejected."""
    _, key, position, size = staged[:4]
    call: Call = assemble(pending, id_, position, size)
    if not is_call(call) or call[1] != key:
        raise Rejected(FAILED, f"what was staged is not a call of key {key!r}")
    return call
