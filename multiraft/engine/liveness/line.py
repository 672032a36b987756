"""The groups of a host that wait for a place to stand for election."""

from __future__ import annotations

from typing import Final

from multiraft.engine.groups.group import Group
from multiraft.interfaces import Random

OTHERS_SHARE: Final = 4
"""One in so many places goes to a group that is not urgent. Urgent ones without a quorum stand for ever."""


class _Lots:
    """A set from which a random group can be drawn."""

    def __init__(self) -> None:
        self.groups: list[Group] = []
        self.positions: dict[Group, int] = {}

    def add(self, group: Group) -> None:
        self.positions[group] = len(self.groups)
        self.groups.append(group)

    def discard(self, group: Group) -> None:
        position = self.positions.pop(group, None)
        if position is not None and (last := self.groups.pop()) is not group:
            self.groups[position], self.positions[last] = last, position


class Line:
    """Lets urgent groups pass thousands of idle ones. Among equals the next is drawn by lot."""

    def __init__(self, random: Random) -> None:
        self._random = random
        self._urgent, self._others = _Lots(), _Lots()
        self._drawn = 0

    def __len__(self) -> int:
        return len(self._urgent.groups) + len(self._others.groups)

    def add(self, group: Group, is_urgent: bool) -> None:
        (self._urgent if is_urgent else self._others).add(group)

    def hurry(self, group: Group) -> None:
        """Make the group urgent, if it is in line."""
        if group in self._others.positions:
            self._others.discard(group)
            self._urgent.add(group)

    def discard(self, group: Group) -> None:
        self._urgent.discard(group)
        self._others.discard(group)

    def draw(self) -> Group:
        """Take the next group out of the line, which is not empty."""
        self._drawn += 1
        is_others_turn = self._others.groups and self._drawn % OTHERS_SHARE == 0
        lots = self._others if is_others_turn or not self._urgent.groups else self._urgent
        group = lots.groups[self._random(len(lots.groups))]
        lots.discard(group)
        return group
