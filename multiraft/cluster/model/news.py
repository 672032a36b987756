"""What a host has to tell the table of the groups that it leads. Pure: it is told the time."""

from __future__ import annotations

from typing import Final

from multiraft.cluster.model.table import GroupRow, first_rows
from multiraft.types import GroupId

UNDER_WAY_S: Final = 4.0
"""A move takes less as a rule. Every host applies every report, so only its end is reported then."""

Rows = list[tuple[GroupId, GroupRow]]


class News:
    """Rows that the table lacks."""

    def __init__(self) -> None:
        self._rows: dict[GroupId, GroupRow] = {}
        self._united: dict[GroupId, GroupRow] = {}
        """Groups that were taken into others, and what these are now."""
        self._moving: dict[GroupId, float] = {}
        """Since when groups have had a new copy that the table does not know of."""

    def __bool__(self) -> bool:
        return bool(self._rows or self._united)

    def look(self, known: GroupRow, row: GroupRow | None, now: float, *, moves: bool) -> bool:
        """Compare a group as it is `known` here with its `row` in the table. Returns whether they differ.

        Args:
            moves: It is on its way to its target.
        """
        if row is not None and _facts(row) == _facts(known):
            self.forget(known.id)
            return False
        if moves and row is not None and _has_only_grown(row, known):
            # A move that is stuck is reported all the same: a host that lost its new copy has to find that
            # member in the table, to have it removed.
            if now - self._moving.setdefault(known.id, now) < UNDER_WAY_S:
                return True
        else:
            self.forget(known.id)
        self._rows[known.id] = known
        return True

    def forget(self, group: GroupId) -> None:
        """No report of the group is held back any more."""
        self._moving.pop(group, None)

    def united(self, group: GroupId, into: GroupRow) -> None:
        """A group was taken into another one."""
        self._united[group] = into

    def first(self, limit: int) -> tuple[Rows, Rows]:
        """Unions and other rows to report next, about `limit` bytes of each."""
        return first_rows(self._united, limit), first_rows(self._rows, limit)

    def reported(self, united: Rows, rows: Rows) -> None:
        """The table has these. What has changed meanwhile is still to be reported."""
        for waiting, told in ((self._united, united), (self._rows, rows)):
            for group, row in told:
                if waiting.get(group) is row:
                    del waiting[group]


def _facts(row: GroupRow) -> object:
    """All that a group says of itself: the target is the table's."""
    return row.stamp, row.members, row.key_range


def _has_only_grown(row: GroupRow, known: GroupRow) -> bool:
    """Whether the table's row still leads to the group, and to all members that it names."""
    return (row.stamp[0], row.key_range) == (known.stamp[0], known.key_range) and (
        {*row.members} < {*known.members}
    )
