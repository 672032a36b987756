"""Lists a cluster's ranges for operators, with the sizes that their leaders report."""

from __future__ import annotations

from typing import Final

import attrs
import cbor2
import trio

from multiraft import cbor
from multiraft.cluster.machine.standing import present
from multiraft.cluster.routing.router import Router
from multiraft.cluster.sizing.splitter import Splitter
from multiraft.engine.host.asking import ask_each
from multiraft.runtime.threads import run_in_thread
from multiraft.types import GroupId, KeyRange

SIZES: Final = "cluster.range_sizes"
HOT: Final = "ranges-hot"
"""The call with which a database tells its own host of hot keys."""
PAGE_MAX: Final = 100
"""Each size estimate takes a few milliseconds of a worker thread."""
TIMEOUT_S: Final = 2.0


@attrs.define
class RangeInfo:
    """One range. `leader` and `size` stay None if its leader does not answer."""

    id: GroupId
    keys: KeyRange
    replicas: list[str]
    leader: str | None = None
    size: int | None = None


class RangeList:
    """Builds the list on this host, and answers other hosts' size requests."""

    def __init__(self, router: Router, splitter: Splitter) -> None:
        self._router, self._splitter = router, splitter
        self._measuring = trio.Lock()
        router.host.answer(SIZES, self._sizes)

    def all(self) -> list[RangeInfo]:
        """Return every range in key order, without leaders and sizes."""
        router = self._router
        if router.has_table:
            return [
                RangeInfo(row.id, row.key_range, sorted(each.address for each in row.members))
                for row in router.table.in_order()
            ]
        local = (
            RangeInfo(group.id, keys, sorted(each.address for each in present(group)))
            for group in router.host.groups.values()
            if (keys := router.key_ranges(group)) is not None
        )
        return sorted(local, key=lambda each: each.keys.start)

    async def ask_leaders(self, page: list[RangeInfo]) -> None:
        """Fill in leaders and sizes. Unreachable hosts are skipped."""
        addresses = {address for each in page for address in each.replicas}
        answers = await ask_each(self._router.host, addresses, SIZES, [each.id for each in page], TIMEOUT_S)
        for address, answer in answers.items():
            sizes = dict(answer)
            for each in page:
                if each.id in sizes:
                    each.leader, each.size = address, sizes[each.id]

    async def _sizes(self, body: bytes) -> bytes:
        host, found = self._router.host, {}
        with trio.move_on_after(TIMEOUT_S / 2):  # a partial answer is better than a late one
            async with self._measuring:
                for group_id in cbor.loads(body)[:PAGE_MAX]:
                    if host.groups.get(group_id) in host.leading:
                        found[group_id] = await self._size(group_id)
        return cbor2.dumps([*found.items()])

    async def _size(self, group: GroupId) -> int | None:
        # The splitter's own estimate can be minutes old, except for machines with size hooks.
        led = self._splitter.led.get(group)
        if led is not None and (measure := led[1].measure()) is not None:
            return (await run_in_thread(measure))[0]
        return self._splitter.sizes.of(group) or None
