"""Measures how far a host's state machines are behind its logs, for slowness.py."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from typing import Final

from multiraft.engine.groups.group import Group
from multiraft.types import GroupId, Index

MARKS_MAX: Final = 32
"""With a lag of more looks than this, the result is coarser."""


class ApplyLag:
    """The age of the oldest entry that is committed but not applied.

    A timestamp on every entry would cost every write. Instead each look notes the commit indexes of the
    groups that have something to apply, and later looks check which of those were reached.
    """

    def __init__(self) -> None:
        self._marks: deque[tuple[float, dict[GroupId, Index]]] = deque()
        """The time and the commit indexes of earlier looks, oldest first."""

    def look(self, now: float, unapplied: Iterable[Group]) -> tuple[float, Group | None]:
        """Return the lag in seconds and a group that has it, or 0 and None."""
        groups = {group.id: group for group in unapplied}
        found = self._oldest(now, groups)
        if groups and len(self._marks) < MARKS_MAX:
            self._marks.append((now, {id_: group.raft.committed for id_, group in groups.items()}))
        return found

    def _oldest(self, now: float, groups: dict[GroupId, Group]) -> tuple[float, Group | None]:
        while self._marks:
            marked_at, commits = self._marks[0]
            # Where machines take turns, a cheap group waits too. The costly one has the longest backlog.
            lacking = {group: commits.get(id_, 0) - group.applied for id_, group in groups.items()}
            worst = max(lacking, key=lacking.__getitem__, default=None)
            if worst is not None and lacking[worst] > 0:
                return now - marked_at, worst
            self._marks.popleft()
        return 0.0, None
