"""Admission for `Group.propose`. A group's proposals keep their order, so the group waits as a whole."""

from __future__ import annotations

from collections.abc import Callable

import trio

from multiraft.engine.groups.admission import TOO_BUSY
from multiraft.engine.groups.group import Group
from multiraft.engine.groups.proposals import Waiter, listens
from multiraft.errors import ProposalDropped


class HeldGroup:
    """`Queued` for the queued proposals of a group. `propose` is that of `Requests`."""

    def __init__(self, group: Group, propose: Callable[[Group, bool, int], None]) -> None:
        self._group, self._table, self._propose = group, group.proposals, propose
        self._admission = group.host.admission

    def wait(self) -> None:
        self._table.is_held = True
        self._admission.wait(self._group.id, self)

    @property
    def listening(self) -> bool:
        return not self._table.waiters or any(map(listens, reversed(self._table.waiters)))

    def start(self, room: int) -> None:
        if self._leave_line():
            self._propose(self._group, False, room)

    def drop(self) -> None:
        self._leave_line()

    def _leave_line(self) -> bool:
        """Drop the first proposals, as far as their results would come too late. True: others are left."""
        group, table, count = self._group, self._table, 0
        while count < len(table.waiters) and self._is_in_vain(table.waiters[count]):
            count += 1
        table.drop_first(count, ProposalDropped(TOO_BUSY))
        if goes_on := group.failed is None and bool(table.payloads):
            group.host.mark_dirty(group)
        return goes_on

    def _is_in_vain(self, waiter: Waiter) -> bool:
        """Otherwise each proposal of a standing queue would start just before its deadline."""
        if (times := getattr(waiter, "times", None)) is None:
            return not listens(waiter)
        began, deadline = times
        now, timeout_s = trio.current_time(), deadline - began
        # No need to wait until a caller has left. One that was cancelled at once has the timeout -inf.
        if now - began > timeout_s / 4 > 0:
            self._admission.gives_up_after(timeout_s)
        return deadline - now < min(1.5 * self._admission.latency_s, timeout_s / 2) or not listens(waiter)
