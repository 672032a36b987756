"""Which start of each host is the newest, so that copies of its data folder are found out.

A copy has the host id of its original, and would speak for its members with votes and entries of its own.
Every start of a folder has a random number, which it remembers with those before it. So whoever heard the
newest start of a host can tell what goes on from it, and what does not. A copy of a running host does go on
from it, and is known by speaking beside it.

Whoever is refused here has proof that there are two folders, and that its own is not the one that counts. So
it is told on its own connection, and stops for good (`engine/host/identity.py`): it must not take the
original's place when that is restarted.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Mapping
from typing import Any, Final

import attrs
import trio

from multiraft.config import has_dns_name
from multiraft.errors import StorageFailed
from multiraft.logs import get_logger
from multiraft.messages import Hello
from multiraft.runtime.threads import run_in_thread

logger = get_logger(__name__)

HOSTS_MAX: Final = 4096
"""How many hosts are remembered. Those that were silent for longest are forgotten first."""


BESIDE_S: Final = 15.0
"""A start that is met beside its original for longer than this is a copy. The connection of one that has gone
without a word is broken before."""
AWAY_S: Final = 3.0
"""A copy is not let in before the original has been silent for this long, which is more than a broken link
needs."""


@attrs.frozen
class Refusal:
    """Why a start is not heard. `final`: its folder is a copy or an old one, and its host is to stop."""

    reason: str
    final: bool


@attrs.define
class _Doubled:
    """A later start that speaks while an earlier one is connected."""

    start: int
    since: float
    last: float


class KnownStarts:
    """The newest hello of each host.

    Args:
        kept: What `save` had last; a copy must not find a host that forgot the original in a restart.
        save: Puts what is to be kept on disk. May block, and raise StorageFailed. Default: nothing is kept.
        is_listed: Whether some group has a member at an address.
    """

    def __init__(
        self,
        kept: Mapping[str, Any] | None = None,
        save: Callable[[Mapping[str, Any]], None] | None = None,
        is_listed: Callable[[str], bool] = lambda _: True,
    ) -> None:
        self._is_listed = is_listed
        self._newest: OrderedDict[int, Hello] = OrderedDict()
        for host_id, (epoch, start, address) in (kept or {}).items():
            self._newest[int(host_id)] = Hello("", int(host_id), epoch, address, starts=(start,))
        self._doubled: dict[int, _Doubled] = {}
        self._save = save
        self._saved: set[tuple[int, int]] = {(each.host_id, each.epoch) for each in self._newest.values()}
        self._saving = trio.Lock()

    async def admit(self, hello: Hello, beside: Callable[[], str]) -> Refusal | None:
        """Whether to hear this start; None: yes, and that it was met is on disk.

        `beside`: the address of an earlier start that is connected, if there is one.
        """
        async with self._saving:  # both lanes of a host come at once
            refusal = self.beside(hello, beside(), trio.current_time())
            if refusal is None and (reason := self.refusal(hello)) is not None:
                refusal = Refusal(reason, final=True)
            if refusal is None and self._save is not None and (hello.host_id, hello.epoch) not in self._saved:
                newest = self._newest.values()
                rows = {
                    str(each.host_id): (each.epoch, each.starts[0], each.address)
                    for each in newest
                    if each.starts
                }
                try:
                    await run_in_thread(self._save, rows)
                    self._saved = {(each.host_id, each.epoch) for each in newest}
                except StorageFailed as error:  # a full disk is no reason to lose the others as well
                    logger.warning("could not save a peer's start history", reason=str(error))
            return refusal

    def beside(self, hello: Hello, original: str, now: float) -> Refusal | None:
        """Refuse a start as long as an earlier one is connected, from `original`, and for a while after."""
        doubled, start = self._doubled.get(hello.host_id), next(iter(hello.starts), 0)
        if original:
            if doubled is None or doubled.start != start:
                if len(self._doubled) >= HOSTS_MAX:
                    self._doubled.clear()
                doubled = self._doubled[hello.host_id] = _Doubled(start, now, now)
            doubled.last = now
            reason = f"{original} still runs on the data directory of {hello.address}, or on a copy of it"
            return Refusal(reason, final=now - doubled.since > BESIDE_S)
        if doubled is not None and doubled.start == start:
            if now - doubled.last < AWAY_S:
                return Refusal(
                    f"another host ran on {_folder(hello)} just now, or on a copy of it", final=False
                )
            del self._doubled[hello.host_id]
        return None

    def refusal(self, hello: Hello) -> str | None:
        """Why this start must not be heard; None: it is the newest one, or goes on from that."""
        known = self._newest.get(hello.host_id)
        if known is not None and hello.starts and known.starts:
            later, place = hello.epoch - known.epoch, known.address or "its host"
            if later < 0:
                return f"{_folder(hello)} is older than the one that {place} runs on or ran on last"
            if later < len(hello.starts) and hello.starts[later] != known.starts[0]:
                return f"{_folder(hello)} and that of {place} are copies of one directory that have diverged"
        for owner in [each for each in self._newest.values() if each.address == hello.address]:
            self._newest[owner.host_id] = attrs.evolve(owner, address="")  # an address has one owner
        self._newest[hello.host_id] = hello
        self._newest.move_to_end(hello.host_id)
        if len(self._newest) > HOSTS_MAX:
            self._newest.popitem(last=False)
        return None

    def wrong_host(self, address: str, found: Hello, is_connected: Callable[[int], bool]) -> str | None:
        """Why `found`, which answered at `address`, is not the host that was meant. None: it may be.

        A host may be dialed by an alias, but not by the address that another host advertises. A DNS name
        stays with a member that is down, as its record may be stale. An IP address does not.
        """
        owner = None if found.address == address else self._owner(address)
        if owner is None or owner.host_id == found.host_id:
            return None
        if not (is_connected(owner.host_id) or (has_dns_name(address) and self._is_listed(address))):
            return None
        return f"{address} leads to another host, {found.address}: DNS or a proxy may be out of date"

    def _owner(self, address: str) -> Hello | None:
        """The host that advertised it last."""
        return next((each for each in reversed(self._newest.values()) if each.address == address), None)


def _folder(hello: Hello) -> str:
    return f"the data directory of {hello.address} (start {hello.epoch})"
