"""Admission for requests that have a task."""

from __future__ import annotations

from contextvars import ContextVar
from typing import Final

import trio

from multiraft.engine.groups.admission import Admission, Ticket
from multiraft.engine.groups.waiters import TaskWaiter
from multiraft.types import GroupId

GIVEN: Final = ContextVar[Ticket | None]("given", default=None)
"""For a task whose request has waited before it got one. Most that wait in an overload never need it."""


class _Turn(TaskWaiter):
    __slots__ = ("_admission", "_count", "_owner")

    def __init__(self, admission: Admission, owner: GroupId, count: int) -> None:
        super().__init__()
        self._admission, self._owner, self._count = admission, owner, count

    def start(self, _room: int) -> None:
        self.resolve(self._admission.enter(self._owner, self._count))

    def drop(self) -> None:
        pass


async def admitted(admission: Admission, owner: GroupId, count: int = 1) -> Ticket:
    """Wait until `count` requests may start. It is a checkpoint only if it waits."""
    if (given := GIVEN.get()) is not None:
        GIVEN.set(None)
        return given
    if admission.room(owner):
        return admission.enter(owner, count)
    admission.wait(owner, turn := _Turn(admission, owner, count))
    ticket: Ticket = await trio.lowlevel.wait_task_rescheduled(turn.abort)
    return ticket
