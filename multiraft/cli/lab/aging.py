"""`--age`: writes before the measurement, so that it finds hosts in their steady state.

`age` runs in the parent, and `Aging` in each host (bench_host.py) or client (client.py).
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Sequence

import anyio
import trio

from multiraft.cli.deadline import TookTooLong
from multiraft.cli.lab.hosts import Workers
from multiraft.cli.lab.loads import BACKOFF_S, TRANSIENT
from multiraft.cli.output import Progress, how_far
from multiraft.database_errors import Abort
from multiraft.errors import MultiraftError

INFLIGHT_MAX = 1024
"""Per host."""
ABORTS_MAX = 1000
"""A host gives up if its first so many proposals all abort."""
LOOK_S = 0.25
BAR_WIDTH = 20

Write = Callable[[], Awaitable[object]]


class Aging:
    """Writes to groups in turn. A group has one write in flight at most, so each is a record of its own."""

    def __init__(self, quotas: Iterable[tuple[Write, int]] = ()) -> None:
        """`quotas`: for each group, what makes one write, and how many to make."""
        self.done = 0
        """Acknowledged proposals. Those that aborted count, because they are in the log too."""
        self.last_error = ""
        self._aborts = 0
        self._turns = deque(each for each in quotas if each[1])
        self._aborts_max = min(ABORTS_MAX, sum(left for _, left in self._turns))

    async def run(self) -> None:
        """Raises: MultiraftError, unless another attempt may succeed."""
        async with anyio.create_task_group() as nursery:
            for _ in range(min(INFLIGHT_MAX, len(self._turns))):
                nursery.start_soon(self._write_in_turn)

    async def _write_in_turn(self) -> None:
        while self._turns:
            write, left = self._turns.popleft()
            while not await self._attempt(write):  # noqa: ASYNC110 - a back-off
                await anyio.sleep(BACKOFF_S)
            self.done += 1
            if left > 1:
                self._turns.append((write, left - 1))

    async def _attempt(self, write: Write) -> bool:
        try:
            await write()
        except Abort as abort:
            self._aborts += 1
            if self._aborts == self._aborts_max > self.done:
                raise MultiraftError(f"every proposal aborts: {abort}. Give others with --proposal") from None
        except TRANSIENT as error:
            self.last_error = str(error)
            return False
        return True


def quotas_of(writes: int, groups: int, led: Sequence[Sequence[int]]) -> list[list[tuple[int, int]]]:
    """By host, (group, writes) for the groups that it leads. One that is just electing goes to any host."""
    leaders = {group: host for host, own in enumerate(led) for group in own}
    quotas: list[list[tuple[int, int]]] = [[] for _ in led]
    for group in range(1, groups + 1):
        quotas[leaders.get(group, group % len(led))].append(
            (group, writes // groups + (group <= writes % groups))
        )
    return quotas


async def age(
    hosts: Workers, writes: int, groups: int, led: Sequence[Sequence[int]], stall_s: float, shown: Progress
) -> None:
    """Have the hosts make `writes` in all, however long that takes.

    Raises:
        TookTooLong: No write was acknowledged for `stall_s`.
        ChildFailed: A host failed, or all of its proposals abort.
    """
    began, done, error = time.monotonic(), 0, ""
    with trio.move_on_after(stall_s) as stall:
        for child, quotas in zip(hosts.children, quotas_of(writes, groups, led), strict=False):
            await child.ask({"do": "age", "quotas": quotas})
        while done < writes:
            bar = "━" * (BAR_WIDTH * done // writes)
            shown.say(f"aging {bar:·<{BAR_WIDTH}} {how_far(done, writes, began)}")
            await trio.sleep(LOOK_S)
            answers = await hosts.ask("aged")
            before, done = done, sum(each["done"] for each in answers)
            error = max(each["error"] for each in answers)
            if done > before:
                stall.deadline = trio.current_time() + stall_s
            if 10 * done // writes > 10 * before // writes:
                shown.done(f"aging: {done:,} of {writes:,} writes")
    if stall.cancelled_caught:
        raise TookTooLong(
            f"aging stalled after {done:,} of {writes:,} writes: none was acknowledged for {stall_s:.0f} s"
            + (f". Last error: {error}" if error else "")
        )
