"""Which functions and entry formats the other hosts have.

A replica stops at an entry that it cannot apply, so a host does not propose one while it knows of such a
host. It cannot know of a host that has been unreachable since it started.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Any, Final

import cbor2
import trio

from multiraft.cluster.control.others import OtherHosts, Polled, has_witness
from multiraft.database_errors import UpgradeInProgress
from multiraft.engine.groups.later import Later
from multiraft.errors import NoLeader
from multiraft.protocols import DATABASE_PROTOCOL, EFFECTS_PROTOCOL
from multiraft.ranges.machine.machine import RangeMachines
from multiraft.ranges.model import commands
from multiraft.ranges.model.calls import Invocation, make_call
from multiraft.ranges.model.commands import Call
from multiraft.ranges.model.functions import EFFECT
from multiraft.ranges.requests.needed import Needed
from multiraft.ranges.requests.tasks import gather
from multiraft.ranges.state.rows import FORMAT_EFFECTS, FORMAT_RECEIPTS

FUNCTIONS: Final = "ranges-functions"
OUTDATED: Final = "ranges-outdated"
OF_OTHERS: Final = "ranges-functions-of-others"
REFRESH_S: Final = 1.0
FAR_S: Final = 3.0
"""Between two questions to the directory group's leader about hosts to which there is no link."""
RETRY_S: Final = 0.02


class Peers:
    """The other hosts, as far as they have answered.

    Attributes:
        may_be_older: The application also ran on protocol 7.
        upgraded: All hosts apply entries of format 2, and this one has compared its clock. It stays true.
        older: Until then, a host that is known not to.
        current: All hosts also apply entries of format 3. It stays true.
        format: Of the entries that this host proposes.
    """

    def __init__(
        self, others: OtherHosts, machines: RangeMachines, needed: Needed, *, may_be_older: bool = False
    ) -> None:
        self.others, self._host, self.needed = others, others.host, needed
        self.machines, self.functions = machines, machines.functions
        self.may_be_older, self.upgraded = may_be_older, False
        self.older: str | None = None
        self.current, self.format = False, commands.FORMAT
        self._names = Polled(others, OF_OTHERS, _by_names, _by_host, FAR_S, self._index)
        """For each host that has answered, its functions."""
        self._lacking: dict[str, str] = {}
        self._reported: set[str] = set()
        """Older hosts that others have met. One may have been down since this host started."""
        self._peer_upgraded = False
        self._refreshing = trio.Lock()
        self._host.answer(FUNCTIONS, self._answer)
        self._host.answer(OUTDATED, lambda _: Later.of(cbor2.dumps(self._outdated_peer())))

    def make_call(self, invocation: Invocation) -> Call:
        call = make_call(invocation, self.functions, {} if self.current else self._lacking)
        if call[0] in self.needed.uneven:
            self.needed.called(call[0])
        return call

    def writes(self, calls: Sequence[Call]) -> bool:
        if len(calls) == 1:
            return not self.functions[calls[0][0]].read_only
        return not all(self.functions[call[0]].read_only for call in calls)

    def _answer(self, body: bytes) -> Later:
        self._names.heard(*cbor2.loads(body))
        return Later.of(cbor2.dumps([self._older_peer(), self.upgraded, [*self.functions]]))

    def _older_peer(self) -> str | None:
        groups = self._host.groups.values()
        if self.upgraded or not self.may_be_older or not groups or self._has_new_format():
            return None
        return next(filter(None, (group.older_host(DATABASE_PROTOCOL) for group in groups)), None)

    def _outdated_peer(self) -> str | None:
        """A host that would stop at an entry of format 3, unless there is one already."""
        groups = self._host.groups.values()
        if self.current or self._has_switched():
            return None
        return next(filter(None, (group.older_host(EFFECTS_PROTOCOL) for group in groups)), None)

    def _has_switched(self) -> bool:
        return bool(self._host.groups) and self.machines.state.format >= FORMAT_EFFECTS

    async def _objects(self, address: str) -> bool:
        """Whether a host is outdated, or knows of one that may have been down since this host started."""
        if address not in self._names.facts:
            return False
        if EFFECT not in self._names.facts[address]:
            return True
        answer = None if address in self._names.hearsay else await self.others.ask(address, OUTDATED)
        return answer is not None and cbor2.loads(answer) not in (None, self._host.address)

    def _has_new_format(self) -> bool:
        return self.machines.state.format >= FORMAT_RECEIPTS

    def _index(self) -> None:
        own, theirs = self.functions.keys(), self._names.facts
        self._lacking = {name: address for address, names in theirs.items() for name in own - names}
        self.needed.compare(theirs)

    async def run(self) -> None:
        while True:
            await trio.sleep(REFRESH_S)
            await self.refresh()

    async def refresh(self) -> None:
        """Exchange functions with the hosts that have not answered yet. One that restarts calls us."""
        async with self._refreshing:
            addresses = self.others.addresses()
            self._names.keep_only(addresses)
            # Before the calls: with a leader a majority runs, so they reach whoever knows an older host.
            has_leader = self.upgraded or any(each.leader is not None for each in self._host.groups.values())
            self._reported.clear()
            distant = await self._names.refresh(addresses, self._exchange, again=not self.upgraded)
            # A far host may be older, and nobody here would have heard of it.
            is_blind = distant and not (self._has_switched() or has_witness(self._host, self._names.facts))
            self.needed.started(alone=not addresses)
            # Decided together with `upgraded`, or a new cluster's first calls would run on every replica.
            objections = not (self.current or self._has_switched()) and any(
                await gather(self._objects, addresses)
            )
            if not self.upgraded:
                self.older = self._older_peer() or min(self._reported - {self._host.address}, default=None)
                is_known = (
                    has_leader
                    or self._peer_upgraded
                    or (self._names.facts and (not self.may_be_older or self._has_new_format()))
                )
                self.upgraded = bool(is_known) and not is_blind and self.older is None
            if self.upgraded and not objections and self._outdated_peer() is None:
                self.current, self.format = True, commands.FORMAT_EFFECTS

    async def _exchange(self, address: str) -> None:
        own = cbor2.dumps([self._host.address, [*self.functions]])
        if answer := await self.others.ask(address, FUNCTIONS, own):
            older, upgraded, names = cbor2.loads(answer)
            self._names.heard(address, names)
            self._peer_upgraded |= upgraded
            if older is not None:
                self._reported.add(older)

    async def is_upgraded(self) -> bool:
        """Return `upgraded`, once the other hosts' versions are known. Raises: NoLeader."""
        deadline = trio.current_time() + self._host.config.leader_wait_s
        while not self._is_decided():
            self._host.check_open()
            group = next(iter(self._host.groups.values()), None)
            if group is not None and all(each.removed or each.failed for each in self._host.groups.values()):
                group.check_running()
            if not self._refreshing.locked():
                await self.refresh()
                if self._is_decided():
                    break
            if trio.current_time() >= deadline or (group is not None and group.cut_off):
                raise NoLeader("no group on this host has had a leader since it started: ask another host")
            await trio.sleep(RETRY_S)
        return self.upgraded

    def _is_decided(self) -> bool:
        return self.upgraded or self.older is not None

    async def require_upgrade(self, what: str) -> None:
        """Raises: UpgradeInProgress, NoLeader."""
        if not self.upgraded and not await self.is_upgraded():
            raise self.not_upgraded(what)

    async def require_current(self, what: str) -> None:
        """`require_upgrade` for what needs entries of format 3."""
        if not self.current:
            await self.is_upgraded()
            self.check_current(what)

    def check_current(self, what: str) -> None:
        if self.current:
            return
        if not self._is_decided():
            raise NoLeader("this host has just started, and does not know the versions of the others yet")
        raise self.not_upgraded(what)

    def not_upgraded(self, what: str) -> UpgradeInProgress:
        older = self.older or self._outdated_peer()
        who = "every host" if older is None else f"the host at {older}"
        return UpgradeInProgress(f"{what} is not possible until {who} is upgraded")


def _by_names(functions: Mapping[str, list[str]]) -> object:
    """Each list of functions, with the hosts that have it."""
    hosts = defaultdict[tuple[str, ...], list[str]](list)
    for address, names in functions.items():
        hosts[tuple(names)].append(address)
    return [*hosts.items()]


def _by_host(rows: Any) -> dict[str, list[str]]:
    return {address: names for names, hosts in rows for address in hosts}
