"""Waiters: parked tasks behind the tables of proposals and reads, and iterators over states."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

import trio

from multiraft.engine.groups.parked import ParkedTask
from multiraft.engine.groups.proposals import ProposalTable, Waiter
from multiraft.errors import MultiraftError, OutcomeUnknown
from multiraft.types import Member

if TYPE_CHECKING:
    from multiraft.engine.groups.group import Group


class TaskWaiter(ParkedTask):
    """A parked trio task."""

    __slots__ = ()

    async def wait(self) -> object:
        return await trio.lowlevel.wait_task_rescheduled(self.abort)


class Nobody:
    """The waiter of a step that is repeated if it fails. While it is pending, closing the host waits."""

    def resolve(self, value: object) -> None: ...

    def fail(self, error: Exception) -> None: ...


class LastWords(TaskWaiter):
    """Waits for the change that removes this host's member.

    It is proposed once nothing else of the member is under way, and nothing follows it. Else the member would
    be gone before it could see what became of that. What is queued meanwhile was certainly not done.
    """

    __slots__ = ("_table",)

    def __init__(self, table: ProposalTable) -> None:
        super().__init__()
        self._table = table
        table.last_words += 1

    def resolve(self, value: object) -> None:
        self._table.last_words -= 1
        super().resolve(value)

    def fail(self, error: Exception) -> None:
        self._table.last_words -= 1
        super().fail(error)


class ManyWaiter:
    """Collects the results of several proposals, in order, and wakes its task once."""

    __slots__ = ("_done", "_left", "_results", "_waiter")

    def __init__(self, count: int) -> None:
        self._left = count
        self._results: list[object] = []
        self._waiter = TaskWaiter()
        self._done: int | None = None
        """How many results there were when the first one failed; -1: one has an unknown outcome."""

    @property
    def listening(self) -> bool:
        return self._waiter.listening

    async def wait(self) -> list[object]:
        try:
            return cast("list[object]", await self._waiter.wait())
        except MultiraftError as error:
            # When a group ends all that is left fails at once, so each has its outcome by now.
            is_known = not self._left and self._done == len(self._results)
            error.done = tuple(self._results) if is_known else None
            raise

    def resolve(self, value: object) -> None:
        self._results.append(value)
        self._left -= 1
        if self._left == 0:
            self._waiter.resolve(self._results)

    def fail(self, error: Exception) -> None:
        self._left -= 1
        if isinstance(error, OutcomeUnknown):
            self._done = -1
        elif self._done is None:
            self._done = len(self._results)
        self._waiter.fail(error)


class QueryWaiter(TaskWaiter):
    """A read whose barrier, once passed, is followed by the query itself: one wake-up in all."""

    __slots__ = ("_group", "_request")

    def __init__(self, group: Group, request: object) -> None:
        self._group = group
        self._request = request
        self._task = trio.lowlevel.current_task()

    def resolve(self, _: object) -> None:
        """The barrier is passed."""
        group = self._group
        host = group.host
        if group.machine.blocking or host.query_s > host.query_s_max:
            host.run_query(group, self._request, _Answer(self))
            return
        try:
            value = group.ask(self._request)
        except Exception as error:
            self.fail(error)
        else:
            super().resolve(value)

    def answer(self, value: object) -> None:
        """The query, later or in another thread, returned `value`."""
        super().resolve(value)


class _Answer:
    """Waits for the query where `QueryWaiter` waited for its barrier."""

    __slots__ = ("_waiter", "fail", "resolve")

    def __init__(self, waiter: QueryWaiter) -> None:
        self.resolve, self.fail = waiter.answer, waiter.fail
        self._waiter = waiter

    @property
    def listening(self) -> bool:
        return self._waiter.listening


class PendingCalls(dict[Waiter, bool]):
    """Waiters for something that belongs to no group, or has left its group's tables.

    Each gets its outcome once, or why the host stopped. The value says whether closing the host waits for it.
    """

    @property
    def awaited(self) -> bool:
        """Whether closing is to wait."""
        return any(self.values())

    def resolve(self, waiter: Waiter, value: object) -> None:
        """Tell `waiter`, unless the host stopped and it was told so."""
        if self.pop(waiter, None) is not None:
            waiter.resolve(value)

    def fail(self, waiter: Waiter, error: Exception) -> None:
        """As `resolve`."""
        if self.pop(waiter, None) is not None:
            waiter.fail(error)

    def stop(self, error: MultiraftError) -> None:
        """Nothing more will be done: tell all of them."""
        waiters = list(self)
        self.clear()
        for waiter in waiters:
            waiter.fail(error)


class Leadership:
    """An iterator over a group's leaders; see `Group.leadership`.

    A class and no generator, so that leaving its loop early leaves nothing to close.
    """

    __slots__ = ("_group", "_seen")

    def __init__(self, group: Group) -> None:
        self._group = group
        self._seen = -1

    def __aiter__(self) -> Leadership:
        return self

    async def __anext__(self) -> Member | None:
        group = self._group
        if self._seen == group.leader_version:
            while self._seen == group.leader_version:
                await group.watch_leader()
        else:
            await trio.lowlevel.checkpoint()
        group.check_running()  # else who led last would seem to lead once more
        self._seen = group.leader_version
        return group.leader
