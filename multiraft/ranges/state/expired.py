"""The items that a range has lately deleted as expired, so that a transaction can tell if it scanned them."""

from __future__ import annotations

from collections import deque
from typing import Final

LISTED_MAX: Final = 1 << 14
PREFIX_BYTES: Final = 128
"""So many keys of a host, and so much of each: about 4.4 MB."""


class Expired:
    """In memory only, so replicas can differ in it.

    Args:
        order: Shared by a host's ranges: the owner of each listed key, oldest first.
        unlisted: No item that is not listed expired after this time.
    """

    def __init__(self, order: deque[Expired], unlisted: int) -> None:
        self._order, self._unlisted = order, unlisted
        self._listed = deque[tuple[int, bytes]]()

    def add(self, key: bytes, latest: int) -> None:
        """`latest` is the latest expiry so far."""
        self._listed.append((latest, key[:PREFIX_BYTES]))
        self._order.append(self)
        if len(self._order) > LISTED_MAX:
            oldest = self._order.popleft()
            oldest._unlisted = oldest._listed[0][0]  # first, for a reader in another thread
            oldest._listed.popleft()

    def may_have(self, start: bytes, end: bytes | None, time: int) -> bool:
        """Whether an item of this span may have expired after `time`."""
        start = start[:PREFIX_BYTES]
        for latest, prefix in reversed(self._listed.copy()):
            if latest <= time:
                break
            if start <= prefix and (end is None or prefix < end):
                return True
        return self._unlisted > time
