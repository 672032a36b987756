"""Sends this host's notice to all others, and keeps theirs.

Hosts send them directly, so that they arrive without a leader of the directory group, or without that group.
That leader passes them on to hosts that have no links to each other. A host with nothing to say sends
nothing. Hosts of earlier releases refuse the calls.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sized
from contextlib import suppress
from itertools import accumulate, islice
from typing import Final

import cbor2
import trio

from multiraft import cbor
from multiraft.cluster.machine.reach import far, learners
from multiraft.cluster.machine.standing import is_stopped, leads, present
from multiraft.cluster.planning.notices import ALL_WELL, REASON_CHARS, Notice, Room, missing_functions
from multiraft.cluster.routing.router import Router
from multiraft.errors import MultiraftError
from multiraft.groups.causes import stop_reason
from multiraft.groups.later import Later
from multiraft.status import StoppedReplica
from multiraft.types import DIRECTORY, GroupId

CALL: Final = "cluster-notice"
RELAY: Final = "cluster-notices"
RELAYED_BYTES_MAX: Final = 256 << 10
"""Of the notices that the leader passes on. The largest are left out."""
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
        self._relayed: tuple[dict[str, Notice], float] = {}, 0.0
        """What the directory group's leader has heard, and when that ends."""
        self._passed_on: tuple[dict[str, Notice], list[str], float] = {}, [], 0.0
        """On that leader: what it sent last, to whom, and when that is due again."""
        self._unfit: dict[GroupId, float] = {}
        self._unmade: dict[GroupId, str] = {}
        self._is_filling = False
        self._missing: Callable[[], Mapping[str, tuple[str, ...]]] = dict
        self._own = ALL_WELL
        self._host.answer(CALL, self._hear)
        self._host.answer(RELAY, self._hear_relayed)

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
        found = self._of_others()
        return found if self._own == ALL_WELL else found | {self._host.address: self._own}

    def _of_others(self) -> dict[str, Notice]:
        found = {address: notice for address, (notice, _) in self._heard.items()}
        relayed, until = self._relayed
        if trio.current_time() < until:
            # A host may have become far since it spoke last, or may count this one as far by itself.
            hearsay = far(self._host, found)
            found = relayed | {address: each for address, each in found.items() if address not in hearsay}
            found.pop(self._host.address, None)
        return found

    def by_number(self) -> dict[int, Notice]:
        places = self._router.table.places()
        return {places[address]: each for address, each in self.notices().items() if address in places}

    def rooms(self) -> dict[int, Room]:
        return {number: each.room for number, each in self.by_number().items()}

    def stopped_elsewhere(self) -> list[StoppedReplica]:
        """All but the stopped groups that this host has itself."""
        heard = [(address, notice.stopped) for address, notice in sorted(self._of_others().items())]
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
                self._pass_on(nursery, now)
                if self._own == before == ALL_WELL:
                    continue
                addresses = self._addresses()
                if self._own != before or addresses != told or now >= due:
                    again_s = _again_s(addresses)
                    told, due = addresses, now + again_s
                    body = cbor2.dumps([self._host.address, MISSED * again_s, self._own.encoded()])
                    for address in addresses:
                        nursery.start_soon(self._send, address, CALL, body)

    def _pass_on(self, nursery: trio.Nursery, now: float) -> None:
        directory, (before, told, due) = self._host.groups.get(DIRECTORY), self._passed_on
        notices = {address: notice for address, (notice, _) in self._heard.items()}
        if not (notices or before) or directory is None or not leads(directory):
            return
        addresses = [each for each in learners(self._host) if not self._host.is_silent(each)]
        if notices != before or addresses != told or now >= due:
            again_s = _again_s(addresses)
            self._passed_on = notices, addresses, now + again_s
            body = cbor2.dumps([MISSED * again_s, _smallest(notices)])
            for address in addresses:
                nursery.start_soon(self._send, address, RELAY, body)

    def _made(self) -> Notice:
        room = Room.NONE if self._host.disk_full else Room.LITTLE if self._is_filling else Room.ENOUGH
        failed = [each for each in self._host.groups.values() if each.failed is not None]
        stopped = {each.id: stop_reason(each.failed, REASON_CHARS) for each in failed if is_stopped(each)}
        return Notice(room, stopped | self._unmade, frozenset(self._unfit), self._missing())

    def _addresses(self) -> list[str]:
        found = {each.address for each in self._router.table.hosts.values()}
        if not found:
            groups = islice(self._host.groups.values(), GROUPS_SAMPLED)
            found = {member.address for group in groups for member in present(group)}
        found -= {self._host.address, *far(self._host, found)}
        return sorted(each for each in found if not self._host.is_silent(each))

    async def _send(self, address: str, name: str, body: bytes) -> None:
        with trio.move_on_after(AGAIN_S), suppress(MultiraftError):
            await self._host.call(address, name, body)

    def _hear(self, body: bytes) -> Later:
        address, lasts_s, row, *_ = cbor.loads(body)
        if (notice := Notice.decoded(row)) == ALL_WELL:
            self._heard.pop(address, None)
        else:
            self._heard[address] = notice, trio.current_time() + lasts_s
        return Later.of(b"")

    def _hear_relayed(self, body: bytes) -> Later:
        lasts_s, rows, *_ = cbor.loads(body)
        notices = {address: Notice.decoded(cbor.loads(row)) for address, row in rows.items()}
        self._relayed = notices, trio.current_time() + lasts_s
        return Later.of(b"")


def _again_s(addresses: Sized) -> float:
    return AGAIN_S * max(1.0, len(addresses) / HOSTS)


def _smallest(notices: Mapping[str, Notice]) -> dict[str, bytes]:
    """Encoded, as many as fit into `RELAYED_BYTES_MAX`."""
    rows = {address: cbor2.dumps(each.encoded()) for address, each in notices.items()}
    order = sorted(rows, key=lambda address: len(rows[address]))
    totals = accumulate(len(rows[address]) for address in order)
    return {at: rows[at] for at, total in zip(order, totals, strict=True) if total <= RELAYED_BYTES_MAX}
