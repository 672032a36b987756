"""Which functions the other hosts have.

A replica stops at an entry that it cannot apply, so a host does not propose one while it knows of such a
host. It cannot know of a host that has been unreachable since it started.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final

import cbor2
import trio

from multiraft.cluster.routing.router import Router
from multiraft.cluster.table import HostState
from multiraft.errors import MultiraftError
from multiraft.host.calls import Later
from multiraft.ranges.commands import Call
from multiraft.ranges.functions import AnyFunction
from multiraft.ranges.requests import Invocation, make_call
from multiraft.ranges.tasks import gather

FUNCTIONS: Final = "ranges-functions"
ANSWER_S: Final = 1.0
REFRESH_S: Final = 1.0


class Peers:
    """The other hosts, as far as they have answered."""

    def __init__(self, router: Router, functions: Mapping[str, AnyFunction]) -> None:
        self._router, self._host = router, router.host
        self.functions = functions
        self._missing: dict[str, list[str]] = {}
        """For each host that has answered, the functions that it lacks."""
        self._lacking: dict[str, str] = {}
        self._own = cbor2.dumps([self._host.address, [*self.functions]])
        self._host.answer(FUNCTIONS, self._answer)

    def make_call(self, invocation: Invocation) -> Call:
        return make_call(invocation, self.functions, self._lacking)

    def writes(self, calls: Sequence[Call]) -> bool:
        if len(calls) == 1:
            return not self.functions[calls[0][0]].read_only
        return not all(self.functions[call[0]].read_only for call in calls)

    def _answer(self, body: bytes) -> Later:
        self._heard(*cbor2.loads(body))
        return Later.of(self._own)

    def _heard(self, address: str, names: list[str]) -> None:
        self._missing[address] = sorted(self.functions.keys() - names)
        self._index()

    def _index(self) -> None:
        self._lacking = {name: address for address, names in self._missing.items() for name in names}

    def _addresses(self) -> list[str]:
        hosts = self._router.table.hosts.values()
        found = {each.address for each in hosts if each.state is not HostState.GONE}
        return sorted(found - {self._host.address})

    async def run(self) -> None:
        while True:
            await trio.sleep(REFRESH_S)
            await self.refresh()

    async def refresh(self) -> None:
        """Exchange functions with the hosts that have not answered yet. One that restarts calls us."""
        addresses = self._addresses()
        if self._missing.keys() - addresses:
            self._missing = {each: self._missing[each] for each in addresses if each in self._missing}
            self._index()
        if new := [each for each in addresses if each not in self._missing]:
            await gather(self._exchange, new)

    async def _exchange(self, address: str) -> None:
        with trio.move_on_after(ANSWER_S), suppress(MultiraftError):
            self._heard(address, cbor2.loads(await self._host.call(address, FUNCTIONS, self._own))[1])
