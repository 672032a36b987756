"""Requests that a replica holds until `apply` wakes them. They use no barrier, so idle ranges stay idle."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import trio

from multiraft.engine.groups.group import Group
from multiraft.errors import MultiraftError
from multiraft.ranges.requests.replica import Replicas, machine_of, reachable

POLL_S: Final = 10.0
"""The length of one poll. A replica does not learn that a remote caller has left."""
CHECK_S: Final = 1.0
"""Between two checks for what `apply` does not signal: a snapshot, a split, a move, a partition."""
REMOTE_MAX: Final = 1024
"""Long polls on other hosts, which count against a host's limit on calls. Further ones are short."""


class LongPolls:
    def __init__(self, replicas: Replicas) -> None:
        self._router, self._tasks = replicas.router, replicas.tasks
        self._held: dict[tuple[Group, object], dict[trio.Event, None]] = {}
        self._remote = self._served = 0
        self._checking = False

    async def ask(self, key: bytes, method: str, arguments: Sequence[object]) -> Any:
        """Poll the range of a key once. Its method also gets the last two arguments of `hold`.

        The answer is a list. Its first element says whether the caller has something to do.
        """
        router = self._router
        is_remote = router.local(router.ranges.find(key), may_write=False) is None
        earliest = trio.current_time() + CHECK_S
        seconds = 0 if is_remote and self._remote >= REMOTE_MAX else POLL_S
        self._remote += is_remote
        try:
            answer = await router.at_key(key, method, [*arguments, seconds, is_remote], again=True)
        finally:
            self._remote -= is_remote
        if not answer[0]:
            await trio.sleep_until(earliest)
        return answer

    async def hold(self, group: Group, woken: trio.Event, seconds: float, is_remote: bool) -> None:
        """Wait for the event, the end of the poll, or a change of the replica."""
        state = self._state_of(reachable(group))
        if state is None or self._tasks.closed or (is_remote and self._served >= REMOTE_MAX):
            return
        if not self._checking:
            self._checking = True
            self._tasks.start(self._check)
        held = self._held.setdefault((group, state), {})
        held[woken] = None
        self._served += is_remote
        try:
            with trio.move_on_after(seconds):
                await woken.wait()
        finally:
            self._served -= is_remote
            del held[woken]
            if not held:
                del self._held[group, state]

    def _state_of(self, group: Group) -> object:
        if self._router.host.is_closing or not self._router.serves(group):
            return None
        try:
            machine = machine_of(reachable(group))
        except MultiraftError:
            return None
        return machine.keys, machine.span

    async def _check(self) -> None:
        """One check for each replica, however many polls it holds."""
        try:
            while self._held:
                await trio.sleep(CHECK_S)
                for (group, state), held in self._held.items():
                    if self._state_of(group) != state:
                        for woken in held:
                            woken.set()
        finally:
            self._checking = False
