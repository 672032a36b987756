"""What all groups of a host together may hold of proposals that are not applied yet."""

from __future__ import annotations

from multiraft.engine.raft.runs import UNLIMITED

HOST_LIMIT_REASON = (
    "this host holds too many bytes of proposals that are not applied (max_host_uncommitted_bytes)"
)
GROUP_LIMIT_REASON = "too many bytes of the group are proposed and not applied (max_uncommitted_bytes)"

SHARE = 1024
MARGIN = 16
"""What one group may hold above the limit, and what all may, as fractions of it."""


class Budget:
    """A count of payload bytes, and its limit. Tables of proposals move it as they change.

    Attributes:
        limit: Bytes.
        used: What is queued here, or was proposed here and has no outcome yet, whoever leads; and
            what other members had this host's leaders append and is not applied here.
    """

    __slots__ = ("limit", "used")

    def __init__(self, limit: int) -> None:
        self.limit = min(limit, UNLIMITED)
        self.used = 0

    def has_room(self, size: int, held: int) -> bool:
        """Whether a group that holds `held` bytes may take `size` more: always, if there are none.

        Above the limit there is a margin for groups that hold little, which others' backlogs cannot take.
        """
        if self.used + size <= self.limit or not self.used:
            return True
        return held + size <= self.limit // SHARE and self.used + size <= self.limit + self.limit // MARGIN
