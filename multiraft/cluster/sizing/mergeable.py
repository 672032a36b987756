"""Which neighbours an application's `check_merge` refuses, so that they are not moved together in vain.

The hook needs both machines, so every host that has replicas of two adjacent ranges asks it and reports the
verdict. A pair is named by its right range.
"""

from __future__ import annotations

from math import inf
from typing import Final

import trio

from multiraft.cluster.machine.machines import Guarded
from multiraft.cluster.machine.standing import is_member, key_range
from multiraft.cluster.model.settings import Settings
from multiraft.engine.groups.group import Group
from multiraft.engine.host.host import Host
from multiraft.types import GroupId

CHECKS: Final = 20
"""Within `merge_after_s`."""
PIECE_GROUPS: Final = 64


def accepts(left: Group, right: Group) -> bool:
    """Whether the machines agree to merge."""
    if left.restoring or right.restoring or not (is_member(left) and is_member(right)):
        return False
    try:
        left.host.guard.call(left.id, "check_merge", left.machine.check_merge, right.machine)
    except Exception:
        return False
    return True


class Verdicts:
    """Of one host."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._found: dict[GroupId, bool] = {}
        self._checked_at, self._group_count = -inf, 0

    async def current(self, settings: Settings) -> dict[GroupId, bool]:
        if not settings.merge_after_s:
            return {}
        now, groups = trio.current_time(), self._host.groups
        if len(groups) == self._group_count and now < self._checked_at + settings.merge_after_s / CHECKS:
            return self._found
        self._checked_at, self._group_count, self._found = now, len(groups), {}
        spans = [
            (keys, group)
            for group in groups.values()
            if _has_hook(group) and (keys := key_range(group)) is not None
        ]
        ends = {keys.end: group for keys, group in spans}
        for place, (keys, right) in enumerate(spans, 1):
            left = ends.get(keys.start)
            if left is not None and _has_hook(left) and _has_hook(right):
                self._found[right.id] = accepts(left, right)
            if place % PIECE_GROUPS == 0:
                await trio.lowlevel.checkpoint()
        return self._found


def _has_hook(group: Group) -> bool:
    machine = group.machine
    return isinstance(machine, Guarded) and machine.unites and is_member(group) and not group.restoring
