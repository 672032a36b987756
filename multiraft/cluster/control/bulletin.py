"""Makes this host's notice, and answers questions about all notices. `OtherHosts` exchanges them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import trio

from multiraft.cluster.control.others import OtherHosts
from multiraft.cluster.machine.standing import is_damaged, is_stopped
from multiraft.cluster.planning.notices import ALL_WELL, REASON_CHARS, Notice, Room, missing_functions
from multiraft.cluster.routing.router import Router
from multiraft.engine.groups.causes import stop_reason
from multiraft.errors import MultiraftError
from multiraft.status import StoppedReplica
from multiraft.types import GroupId

LOOK_S: Final = 0.5
UNFIT_S: Final = 3600.0


class Bulletin:
    """The task of one host."""

    def __init__(self, router: Router, others: OtherHosts) -> None:
        self._router, self._host, self._others = router, router.host, others
        self._unfit: dict[GroupId, float] = {}
        self._unmade: dict[GroupId, str] = {}
        self._is_filling = False
        self._sources: dict[str, Callable[[], Any]] = {}
        self._own = ALL_WELL

    def watch(self, **sources: Callable[[], Any]) -> None:
        """Have these fields of this host's `Notice` filled by calling their sources."""
        self._sources |= sources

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
        found = self._others.notices()
        return found if self._own == ALL_WELL else found | {self._host.address: self._own}

    def by_number(self) -> dict[int, Notice]:
        places = self._router.table.places()
        return {places[address]: each for address, each in self.notices().items() if address in places}

    def rooms(self) -> dict[int, Room]:
        return {number: each.room for number, each in self.by_number().items()}

    def stopped_elsewhere(self) -> list[StoppedReplica]:
        """All but the stopped groups that this host has itself."""
        heard = [(address, notice.stopped) for address, notice in sorted(self._others.notices().items())]
        return [
            StoppedReplica(group, address, reason)
            for address, stopped in ((self._host.address, self._unmade), *heard)
            for group, reason in stopped.items()
        ]

    def damaged_at(self, group: GroupId) -> list[str]:
        """Other hosts that are known to have a replica with a damaged log."""
        notices = self._others.notices().items()
        return sorted(address for address, each in notices if each.only_damaged and group in each.stopped)

    def missing_functions(self) -> dict[str, tuple[str, ...]]:
        return missing_functions(self.notices())

    async def run(self) -> None:
        """For as long as the host is open."""
        async with trio.open_nursery() as nursery:
            while True:
                await trio.sleep(LOOK_S)
                try:
                    self._host.check_open()
                except MultiraftError:
                    return  # all groups have stopped with their host
                now = trio.current_time()
                self._unfit = {group: until for group, until in self._unfit.items() if now < until}
                self._own = self._made()
                self._others.exchange(self._own, nursery)

    def _made(self) -> Notice:
        room = Room.NONE if self._host.disk_full else Room.LITTLE if self._is_filling else Room.ENOUGH
        failed = [each for each in self._host.groups.values() if each.failed is not None]
        stopped = {each.id: stop_reason(each.failed, REASON_CHARS) for each in failed if is_stopped(each)}
        watched = {field: source() for field, source in self._sources.items()}
        damaged = {each.id for each in failed if is_damaged(each)}
        stopped |= self._unmade
        only_damaged = bool(stopped) and stopped.keys() <= damaged
        return Notice(room, stopped, frozenset(self._unfit), only_damaged=only_damaged, **watched)
