"""How a host gets rid of a group that was taken into another: step by step.

1. The left group has its state, and its member here has ended (scheduler/apply.py); both in one step.
2. The left group's state is made durable.
3. That the right one has left is noted (tombstones.py). Then its machine's state goes, then its files,
   then its log.
4. The left group's log is told, so that all may forget it (membership/merges.py).

A power cut before 3 is done brings the right member back, and the left log, or what is remembered with its
state, ends it once more.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import attrs

from multiraft.engine.environment import Environment, Merged
from multiraft.engine.groups.group import Group
from multiraft.engine.groups.meta import GroupMeta, Origin
from multiraft.engine.groups.unions import Union
from multiraft.engine.groups.waiters import Nobody
from multiraft.engine.membership.merges import Endings
from multiraft.engine.scheduler.scheduler import Scheduler
from multiraft.engine.snapshots.standing import durable_index
from multiraft.errors import GroupMerged, StorageFailed, StorageFull
from multiraft.types import GroupId, Index

if TYPE_CHECKING:
    from collections.abc import Callable

    from multiraft.engine.host.registry import Registry


class Unions(Endings):
    """The groups of a host that have ended, and are not deleted yet."""

    def __init__(self, scheduler: Scheduler, environment: Environment, registry: Registry) -> None:
        self.scheduler = scheduler
        self.env = environment
        self.registry = registry
        self._ending: dict[GroupId, _Ending] = {}
        """By the id of the group that has ended."""
        self._later: dict[GroupId, list[Callable[[], None]]] = {}
        """Calls that wait until they are deleted, by the left group's id."""

    def begin(self, left: Group, right: Group, union: Union) -> None:
        listed = right.meta.origin is Origin.LISTED
        merged = Merged(left.id, right.generation, union.frozen, right.member_id, listed)
        self.scheduler.merged[right.id] = merged
        self._end(_Ending(self, left, right, union.index, merged))

    def go_on(self, right: Group) -> None:
        """A group was found in the log. If it was noted that it has left, delete the rest of it."""
        merged = self.noted(right.id, right.meta)
        if not right.log.meta:  # a damaged log has lost its removal, and who it was
            merged = self.env.departed.merged.get(right.id)
        if merged is not None:
            self._end(_Ending(self, None, right, 0, merged))

    def noted(self, group_id: GroupId, meta: GroupMeta) -> Merged | None:
        """What was noted of that very member when it left. None: it has not."""
        merged = self.env.departed.merged.get(group_id)
        is_it = merged is not None and (merged.generation, merged.member) == (meta.generation, meta.member_id)
        return merged if is_it else None

    def _end(self, ending: _Ending) -> None:
        right = ending.right
        self.scheduler.drop_group(right, GroupMerged(right.id, ending.merged.into))
        self.registry.keep(right)
        self._ending[right.id] = ending
        ending.look()

    def under_way(self, group_id: GroupId) -> bool:
        return group_id in self._ending

    def is_changing(self, group_id: GroupId) -> bool:
        return self.registry.is_changing(group_id)

    def is_taking_in(self, group_id: GroupId) -> bool:
        """Whether a group that ended in this one is not deleted yet."""
        return bool(self.taken_in(group_id))

    def taken_in(self, group_id: GroupId) -> list[GroupId]:
        """The groups that ended in this one, and are not deleted yet."""
        return [id_ for id_, each in self._ending.items() if each.merged.into == group_id]

    def tick(self) -> None:
        for each in [*self._ending.values()]:
            each.look()

    def finish_first(self, group_id: GroupId, call: Callable[[], None]) -> bool:
        """Whether something is here that the group took in; then `call` is made when it is deleted.

        The group is to be deleted itself. What it took in would come back without it, and never end.
        """
        ending = [each for each in self._ending.values() if each.merged.into == group_id]
        if ending:
            self._later.setdefault(group_id, []).append(call)
        for each in ending:
            each.delete()
        return bool(ending)

    def over(self, ending: _Ending) -> None:
        """Nothing of it is here any more."""
        del self._ending[ending.right.id]
        if all(each.merged.into != ending.merged.into for each in self._ending.values()):
            for call in self._later.pop(ending.merged.into, ()):
                call()
        if ending.left is not None:
            self.scheduler.splits.merges.settle(ending.left)


@attrs.define(eq=False)
class _Ending(Nobody):
    """One group that has ended here. It counts as a waiter for its own deletion."""

    _unions: Unions
    left: Group | None
    """None, if its state is known to be durable."""
    right: Group
    _index: Index
    merged: Merged
    _deleting: bool = False

    def look(self) -> None:
        """Delete it if the left group's state is durable; have that made so if it is not."""
        left = self.left
        if left is None:
            self.delete()
            return
        if left.failed is not None or left.applied < self._index:
            return  # it stopped: the next start goes on from what is on the disk
        # In this order, or a power cut leaves the right group's state in neither group.
        if durable_index(left) >= self._index:
            self.delete()
        elif left.snapshot_index < self._index:
            self._unions.scheduler.make_durable(left)

    def delete(self) -> None:
        if self._deleting:
            return
        self._deleting = True
        env = self._unions.env
        self._unions.scheduler.file_executor.submit(
            lambda: env.departed.merge(self.right.id, self.merged), self._noted
        )

    def _noted(self, _: None, error: BaseException | None) -> None:
        if isinstance(error, StorageFull):
            self._deleting = False  # the next tick tries again
        elif error is not None:
            failure = f"recording that group {self.right.id} has left failed: {error!r}"
            self._unions.scheduler.fail(StorageFailed(failure))
        else:
            self._unions.registry.delete(self.right, self, lambda: self._unions.over(self))
