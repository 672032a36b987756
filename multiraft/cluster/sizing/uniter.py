"""Small neighbours become one group by themselves, when both have been small for long.

Small is who has less than a quarter of what divides a group, in size and in load. So what comes of two has at
most half of that, and does not divide again.

Each host looks at the groups that it leads, as with dividing (splitter.py). Of several small neighbours the
first takes in the others, one after the other, until it is not small any more; then the next one begins. So
no two attempts meet. Where neighbours are on different hosts, the planner brings them together first.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from itertools import chain, takewhile
from typing import Final, NamedTuple

import cbor2
import trio

from multiraft import cbor
from multiraft.cluster.machine.standing import is_member, key_range, present, stamp
from multiraft.cluster.model.settings import Settings
from multiraft.cluster.routing.router import Router
from multiraft.cluster.sizing.mergeable import accepts
from multiraft.cluster.sizing.sizes import QUARTER
from multiraft.cluster.sizing.splitter import Splitter
from multiraft.engine.groups.group import Group
from multiraft.engine.host.asking import try_call
from multiraft.errors import HostClosed, MultiraftError
from multiraft.logs import get_logger
from multiraft.runtime.tasks import run_each
from multiraft.types import GroupId, Role

CALL: Final = "cluster-small"
LOOK_S: Final = 1.0
LOOKS: Final = 20
"""So often it is looked who is small until that has lasted for long enough: each look is at all groups."""
AGAIN_S: Final = 30.0
"""Before a group tries again that could not take in its neighbour; less where small groups wait for less."""
ANSWER_S: Final = 5.0
"""How long another host may take to say which groups are small. Nobody waits for that."""
AT_ONCE: Final = 1
"""Groups that take in others at a time: it is never urgent, and who asks for these keys waits meanwhile."""
TAKEN_MAX: Final = 16
"""Groups that one takes in between two looks."""
PAUSE_TIMES: Final = 3
"""After each, a host pauses so many times as long as it took. That is long where clients keep hosts busy."""
PAUSE_S_MAX: Final = 2.0

log = get_logger("multiraft.cluster")


class Small(NamedTuple):
    """What a small group has."""

    size: int
    """Bytes, about; 0 where nobody knows."""
    load: float
    """Operations a second."""

    def fits(self, settings: Settings) -> bool:
        """Whether it is small."""
        return QUARTER * self.size < settings.size_limit and (
            settings.split_operations == 0 or QUARTER * self.load < settings.split_operations
        )


class Uniter:
    """The task of one host."""

    def __init__(self, router: Router, splitter: Splitter) -> None:
        self._host = router.host
        self._router = router
        self._splitter = splitter
        self._since: dict[GroupId, float] = {}
        """Since when a group that is led here is small."""
        self._not_before: dict[GroupId, float] = {}
        self.small: Mapping[GroupId, Small] = {}
        """Groups led here that have been small for long enough."""
        self._host.answer(CALL, self._asked)

    async def run(self) -> None:
        """For as long as the host is open."""
        rows: list[tuple[Group, list[tuple[Group, Small]]]] = []
        looked = trio.current_time()
        try:
            while True:
                # In short steps, as the settings may change meanwhile.
                await trio.sleep(LOOK_S)
                due = looked + self._splitter.settings.merge_after_s / LOOKS
                if not rows and trio.current_time() < due:
                    continue
                looked = trio.current_time()
                self.small = self._look()
                rows = await self._due() if self.small else []
                await run_each(lambda row: self._take_in(*row), rows)
        except* HostClosed:
            pass

    def _look(self) -> dict[GroupId, Small]:
        settings, now = self._splitter.settings, trio.current_time()
        if not settings.merge_after_s:
            self._since.clear()
            return {}
        found = {}
        for group, (led, machine) in self._splitter.led.items():
            unites = machine.unites and key_range(led) is not None  # else it would be moved for nothing
            has = self._small_now(group, settings) if unites else None
            if has is not None:
                found[group] = has
        self._since = {group: self._since.get(group, now) for group in found}
        self._not_before = {group: until for group, until in self._not_before.items() if group in found}
        if settings.paused:
            return {}
        return {
            group: has for group, has in found.items() if now - self._since[group] >= settings.merge_after_s
        }

    def _small_now(self, group: GroupId, settings: Settings) -> Small | None:
        has = None if self._router.table.allocation.is_fixed(group) else self._splitter.has(group)
        return Small(*has) if has is not None and Small(*has).fits(settings) else None

    # --- who takes in whom ----------------------------------------------------------------------------

    async def _due(self) -> list[tuple[Group, list[tuple[Group, Small]]]]:
        """Some groups led here that are to take in others, and these in the order of their keys."""
        starts, ends = {}, {}
        for group in self._host.groups.values():
            keys = key_range(group)
            if keys is not None and is_member(group):
                starts[keys.start], ends[keys.end] = group, group
        now = trio.current_time()
        before: dict[Group, Group] = {}
        first = []
        for group, _ in self._splitter.led.values():
            keys = key_range(group)
            if group.id not in self.small or group.failed is not None or keys is None:
                continue
            other = ends.get(keys.start) if keys.start else None
            if other is not None and _places(other).keys() == _places(group).keys() and accepts(other, group):
                if other.id in self.small:
                    continue  # it is taken in itself
                before[group] = other
            if self._not_before.get(group.id, 0.0) <= now:
                first.append(group)
        small = await self._ask(before.values())
        first = [group for group in first if group not in before or before[group].id not in small]
        following = {group: self._behind(group, starts, 1) for group in first}
        small = await self._ask(chain.from_iterable(following.values()))
        rows = [
            (group, self._behind(group, starts, TAKEN_MAX))
            for group, row in following.items()
            if row and row[0].id in small
        ][:AT_ONCE]
        small = await self._ask(each for _, row in rows for each in row)
        return [
            (group, [(each, small[each.id]) for each in takewhile(lambda each: each.id in small, row)])
            for group, row in rows
        ]

    @staticmethod
    def _behind(group: Group, starts: Mapping[bytes, Group], most: int) -> list[Group]:
        """Groups with the keys that come next, as far as they are on the same hosts."""
        row: list[Group] = []
        places, keys = _places(group).keys(), key_range(group)
        while keys is not None and keys.end is not None and len(row) < most:
            following = starts.get(keys.end)
            if following is None or _places(following).keys() != places:
                break
            if not accepts(row[-1] if row else group, following):
                break
            row.append(following)
            keys = key_range(following)
        return row

    async def _ask(self, groups: Iterable[Group]) -> dict[GroupId, Small]:
        """Which of these are small, by what their leaders say."""
        found = dict(self.small)
        elsewhere = defaultdict(set)
        for group in groups:
            leader = group.leader
            if leader is not None and leader.address != self._host.address:
                elsewhere[leader.address].add(group.id)

        async def ask(address: str) -> None:
            answer = await try_call(self._host, address, CALL, cbor2.dumps([*elsewhere[address]]), ANSWER_S)
            if answer is not None:
                found.update({id_: Small(*has[:2]) for id_, has in cbor.loads(answer, any_keys=True).items()})

        await run_each(ask, elsewhere)
        return found

    async def _asked(self, body: bytes) -> bytes:
        await trio.lowlevel.checkpoint()
        settings = self._splitter.settings
        now = {id_: self._small_now(id_, settings) for id_ in cbor.loads(body) if id_ in self.small}
        return cbor2.dumps({id_: has for id_, has in now.items() if has is not None})

    # --- uniting ----------------------------------------------------------------------------------------

    async def _take_in(self, group: Group, others: Sequence[tuple[Group, Small]]) -> None:
        """One after the other, as long as the group stays small."""
        settings, has = self._splitter.settings, self.small[group.id]
        for other, more in others:
            if not has.fits(settings):
                return
            began = trio.current_time()
            try:
                await _align(group, other)
                await group._merge(other.id, repeat=False)  # nobody waits for it, so it is postponed
            except HostClosed:
                raise
            except MultiraftError as error:
                self._not_before[group.id] = trio.current_time() + min(AGAIN_S, settings.merge_after_s)
                log.info("merge postponed", group=group.id, other=other.id, reason=str(error))
                return
            has = Small(has.size + more.size, has.load + more.load)
            self._splitter.sizes.took_in(group.id, has.size)
            log.info("merged two small ranges", group=group.id, taken=other.id)
            await trio.sleep(min(PAUSE_S_MAX, PAUSE_TIMES * (trio.current_time() - began)))


def _places(group: Group) -> dict[str, Role]:
    return {member.address: member.role for member in present(group)}


async def _align(group: Group, other: Group) -> None:
    """Have the members of the other group vote where those of this one do."""
    roles = _places(group)
    differ = [each for each in present(other) if each.role is not roles.get(each.address, each.role)]
    if differ:
        votes = [each.id for each in differ if each.role is not Role.VOTER]
        await other.change_membership(
            promote=votes,
            demote=[each.id for each in differ if each.id not in votes],
            expected=stamp(other)[1],
        )
