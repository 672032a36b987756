"""Sends this host's notice to all others, and keeps theirs.

Hosts send them directly, so that they arrive without a leader of the directory group, or without that group.
A host with nothing to say sends nothing. Hosts of earlier releases refuse the call.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from itertools import islice
from typing import Final

import cbor2
import trio

from multiraft import cbor
from multiraft.cluster.machine.standing import is_stopped, present
from multiraft.cluster.planning.notices import ALL_WELL, REASON_CHARS, Notice, Room, missing_functions
from multiraft.cluster.routing.router import Router
from multiraft.errors import MultiraftError
from multiraft.groups.later import Later
from multiraft.status import StoppedReplica
from multiraft.types import GroupId

CALL: Final = "cluster-notice"
LOOK_S: Final = 0.5
AGAIN_S: Final = 2.0
"""Between two copies of a notice, for up to `HOSTS` hosts; longer in proportion for more."""
HOSTS: Final = 20
MISSED: Final = 4
"""A notice ends when so many copies have failed to arrive."""
UNFIT_S: Final = 3600.0
GROUPS_SAMPLED: Final = 16
"""Without a directory all groups have the same hosts, unless members were changed by hand."""


class Bulletin:
    """The task of one host."""

    def __init__(self, router: Router) -> None:
        self._router, self._host = router, router.host
        self._heard: dict[str, tuple[Notice, float]] = {}
        """By address, with the time at which each ends."""
        self._unfit: dict[GroupId, float] = {}
        self._unmade: dict[GroupId, str] = {}
        self._is_filling = False
        self._missing: Callable[[], Mapping[str, tuple[str, ...]]] = dict
        self._own = ALL_WELL
        self._host.answer(CALL, self._hear)

    def watch_functions(self, missing: Callable[[], Mapping[str, tuple[str, ...]]]) -> None:
        """For the database: `missing` returns `Notice.missing`."""
        self._missing = missing

    def note_room(self, *, is_filling: bool) -> None:
        self._is_filling = is_filling

    def note_unfit(self, group: GroupId) -> None:
        self._unfit[group] = trio.current_time() + UNFIT_S

    def note_unmade(self, group: GroupId, reason: str | None) -> None:
        """A replica that cannot be made counts as stopped, until this is called with None."""
        if reason is None:
            del self._unmade[group]
        else:
            self._unmade[group] = reason[:REASON_CHARS]

    def notices(self) -> dict[str, Notice]:
        """Of all hosts that have one, including this one, by address."""
        found = {address: notice for address, (notice, _) in self._heard.items()}
        return found if self._own == ALL_WELL else found | {self._host.address: self._own}

    def by_number(self) -> dict[int, Notice]:
        places = self._router.table.places()
        return {places[address]: each for address, each in self.notices().items() if address in places}

    def rooms(self) -> dict[int, Room]:
        return {number: each.room for number, each in self.by_number().items()}

    def stopped_elsewhere(self) -> list[StoppedReplica]:
        """All but the stopped groups that this host has itself."""
        heard = [(address, notice.stopped) for address, (notice, _) in sorted(self._heard.items())]
        return [
            StoppedReplica(group, address, reason)
            for address, stopped in ((self._host.address, self._unmade), *heard)
            for group, reason in stopped.items()
        ]

    def missing_functions(self) -> dict[str, tuple[str, ...]]:
        return missing_functions(self.notices())

    async def run(self) -> None:
        """For as long as the host is open."""
        told: list[str] = []
        due = 0.0
        async with trio.open_nursery() as nursery:
            while True:
                await trio.sleep(LOOK_S)
                try:
                    self._host.check_open()
                except MultiraftError:
                    return  # all groups have stopped with their host
                now, before = trio.current_time(), self._own
                self._heard = {address: each for address, each in self._heard.items() if now < each[1]}
                self._unfit = {group: until for group, until in self._unfit.items() if now < until}
                self._own = self._made()
                if self._own == before == ALL_WELL:
                    continue
                addresses = self._addresses()
                if self._own != before or addresses != told or now >= due:
                    again_s = AGAIN_S * max(1.0, len(addresses) / HOSTS)
                    told, due = addresses, now + again_s
                    body = cbor2.dumps([self._host.address, MISSED * again_s, self._own.encoded()])
                    for address in addresses:
                        nursery.start_soon(self._send, address, body)

    def _made(self) -> Notice:
        room = Room.NONE if self._host.disk_full else Room.LITTLE if self._is_filling else Room.ENOUGH
        failed = [each for each in self._host.groups.values() if each.failed is not None]
        stopped = {each.id: str(each.failed)[:REASON_CHARS] for each in failed if is_stopped(each)}
        return Notice(room, stopped | self._unmade, frozenset(self._unfit), self._missing())

    def _addresses(self) -> list[str]:
        found = {each.address for each in self._router.table.hosts.values()}
        if not found:
            groups = islice(self._host.groups.values(), GROUPS_SAMPLED)
            found = {member.address for group in groups for member in present(group)}
        return sorted(each for each in found - {self._host.address} if not self._host.is_silent(each))

    async def _send(self, address: str, body: bytes) -> None:
        with trio.move_on_after(AGAIN_S), suppress(MultiraftError):
            await self._host.call(address, CALL, body)

    def _hear(self, body: bytes) -> Later:
        address, lasts_s, row, *_ = cbor.loads(body)
        if (notice := Notice.decoded(row)) == ALL_WELL:
            self._heard.pop(address, None)
        else:
            self._heard[address] = notice, trio.current_time() + lasts_s
        return Later.of(b"")
