"""What a host can tell of a merge once its member of the left group has gone.

A frozen group goes on when a host has seen that the left group was changed, and did not take it in
(merges.py). Only members that the left group had at the freeze see that, and all of them may be replaced a
moment later. So their hosts recall what they saw last. docs/spec/Merge.tla checks this as `Recall`.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import attrs

from multiraft.engine.groups.group import Group
from multiraft.engine.groups.members import Membership
from multiraft.engine.groups.unions import Freeze
from multiraft.engine.queues.log_batch import LogBatch
from multiraft.types import GroupId, Index, MemberId

RECALLED_MAX: Final = 4096
"""Members that have gone, and that a host recalls in case a freeze comes late. The oldest are forgotten."""


@attrs.frozen
class Testimony:
    """What a member knows of its group."""

    member: MemberId
    generations: tuple[int, ...]
    """The present one first."""
    membership: Membership

    @classmethod
    def of(cls, group: Group) -> Testimony:
        return cls(group.member_id, generations(group), group.membership)

    @property
    def is_whole(self) -> bool:
        """Whether it names each group that was taken in, and is still here. Nobody waits for one who left."""
        return self.member in self.membership.present

    def spares(self, right: Group, freeze: Freeze) -> bool:
        """Whether it proves that the right group was not taken in, nor ever will be.

        "Another version" would not do: the left group may be behind here. Nor would it prove anything that
        the right member still lives: a restart may have brought it back.
        """
        if freeze.generation not in self.generations or not self.is_whole:
            return False
        if self.member not in freeze.members and self.generations[0] == freeze.generation:
            return False  # it came later, and may not have been told
        membership = self.membership
        return membership.version > freeze.version and not membership.has_taken(right.id, generations(right))


class Witnesses:
    """The members that have gone from this host, or were removed from their groups."""

    def __init__(self, log: LogBatch) -> None:
        self._log = log
        self._recalled: dict[tuple[GroupId, MemberId], Testimony] = {}

    def recall(self, left: Group, removed_at: Index | None, frozen: Iterable[Group]) -> None:
        """The member stops; or is about to apply its own removal, at `removed_at`.

        That takes it off the lists of who has still to end a group. So what counts is the version that the
        removal makes, with the unions from before it.
        """
        testimony = Testimony.of(left)
        if not testimony.is_whole:
            return
        if removed_at is not None:
            testimony = attrs.evolve(testimony, membership=attrs.evolve(left.membership, version=removed_at))
        self._recalled[left.id, left.member_id] = testimony
        if len(self._recalled) > RECALLED_MAX:
            del self._recalled[next(iter(self._recalled))]
        for right in frozen:
            self.note(right)

    def note(self, right: Group) -> None:
        """If what is recalled spares a frozen group, write that beside its log: a restart recalls nothing."""
        freeze = right.membership.frozen
        if freeze is None or right.failed is not None or right.meta.spared == freeze.index:
            return
        recalled = (self._recalled.get((freeze.left, member)) for member in freeze.members)
        if any(each is not None and each.spares(right, freeze) for each in recalled):
            self._write(right, freeze.index)

    def thawed(self, right: Group) -> None:
        """The note is of no use any more."""
        if 0 < right.meta.spared < right.membership.version:
            self._write(right, 0)

    def _write(self, right: Group, spared: Index) -> None:
        right.meta = attrs.evolve(right.meta, spared=spared)
        self._log.record_meta(right)
        right.host.mark_dirty(right)


def generations(group: Group) -> tuple[int, ...]:
    """Those that the group has, and had."""
    return group.generation, *group.meta.former
