"""Who votes on the table: the right number of hosts, that answer, as far apart as they can be."""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence, Set
from typing import Final, NamedTuple

import trio

from multiraft.cluster.machine.machines import DIRECTORY
from multiraft.cluster.machine.standing import Stand, committed, leads, present, stamp
from multiraft.cluster.model.moves import VOTERS_MAX, Step, directory_step, voters_for
from multiraft.cluster.model.table import HostState, Table
from multiraft.cluster.planning.layout import HostView, crowding
from multiraft.cluster.routing.router import Router
from multiraft.engine.groups.group import Group
from multiraft.errors import HostClosed, MultiraftError
from multiraft.logs import get_logger
from multiraft.types import Member, MemberId, Role

VOTERS_S: Final = 5.0
"""Between two looks, each of which asks every host."""
FIRST_VOTERS_S: Final = 0.5
"""The same while the directory depends on one host, although there are enough for three voters."""
SILENT_S: Final = 30.0
"""A voter that has not answered for so long gives its vote to another."""

Ask = Callable[[Group, tuple[Member, ...]], Awaitable[Mapping[MemberId, Stand]]]
"""How each member stands that answers now."""

log = get_logger("multiraft.cluster")


def lacks_voters(members: Sequence[Member]) -> bool:
    """Whether only one of these members votes, although more could."""
    return sum(each.role is Role.VOTER for each in members) == 1 < voters_for(len(members))


async def _wait(router: Router) -> None:
    for _ in range(round(VOTERS_S / FIRST_VOTERS_S)):
        await trio.sleep(FIRST_VOTERS_S)
        group = router.host.groups.get(DIRECTORY)
        if group is not None and lacks_voters(present(group)):
            return


async def keep_voters(router: Router, ask: Ask) -> None:
    """Make one change after the other while the directory is led here, as long as the host is open."""
    heard: dict[MemberId, float] = {}
    while True:
        await _wait(router)
        group = router.host.groups.get(DIRECTORY)
        if group is None or not leads(group):
            heard.clear()
            continue
        members = present(group)
        if len(members) == 1:
            continue
        needed = committed(group)
        answers = await ask(group, members)
        now = trio.current_time()
        heard |= dict.fromkeys(answers, now)
        silent = {each.id for each in members if now - heard.setdefault(each.id, now) > SILENT_S}
        ready = {id_ for id_, each in answers.items() if each.applied >= needed}
        step = next_change(router.table, members, ready, silent, group.member_id)
        if step is not None:
            try:
                await group.change_membership(
                    promote=step.promote, demote=step.demote, expected=stamp(group)[1]
                )
            except HostClosed:
                return
            except MultiraftError as error:
                log.info("could not change the directory group's voters", reason=str(error))


def next_change(
    table: Table, members: Sequence[Member], ready: Set[MemberId], silent: Set[MemberId], leader: MemberId
) -> Step | None:
    """First who has to go, and how many vote; then where they stand. Pure. Arguments: `directory_step`."""
    numbers, voteless = table.numbers(members), table.voteless()
    leaving = {id_ for id_, host in numbers.items() if host in voteless}
    voters = [each.id for each in members if each.role is Role.VOTER]
    sites = {
        id_: HostView(table.hosts[host].zone, table.hosts[host].machine) for id_, host in numbers.items()
    }
    staying = [id_ for id_ in sites if id_ not in leaving]
    kept = [id_ for id_ in staying if id_ in voters and id_ not in silent]
    others = [id_ for id_ in staying if id_ in ready and id_ not in voters]
    most = min(_most_voters(sites, staying), _most_voters(sites, [*kept, *others]))
    # The best places first: a later correction would have one more host dial all others.
    size = min(most, voters_for(len(staying)))
    chosen = _spread(sites, size, [id_ for id_ in kept if id_ == leader], kept, others)
    ranked = sorted(members, key=lambda each: chosen.index(each.id) if each.id in chosen else len(chosen))
    step = directory_step(ranked, ready, silent, leaving, leader, most)
    if step is not None or not all(id_ in ready and id_ in numbers for id_ in voters):
        return step  # with a voter silent, a better place for another is not worth the risk
    learners = [
        id_
        for id_, host in numbers.items()
        if id_ in ready and id_ not in voters and table.hosts[host].state is HostState.UP
    ]
    least = _exposure(sites, voters, len(voters))
    for old in (id_ for id_ in voters if id_ != leader):
        for new in learners:
            after = _exposure(sites, [new if id_ == old else id_ for id_ in voters], len(voters))
            if after < least:
                least, step = after, Step(promote=(new,), demote=(old,))
    return step


class _Exposure(NamedTuple):
    """How much voters depend on one failure domain. Less is better."""

    machine: int
    """Votes that machines have beyond those that the group can lose."""
    zone: int
    """The same for zones."""
    crowding: int


def _exposure(sites: Mapping[MemberId, HostView], chosen: Sequence[MemberId], size: int) -> _Exposure:
    """Of these members, as a part of `size` voters."""

    def excess(domains: list[str]) -> int:
        return sum(max(0, votes - size // 2) for votes in Counter(domains).values())

    machines, zones = [sites[id_].machine for id_ in chosen], [sites[id_].zone for id_ in chosen]
    return _Exposure(excess(machines), excess(zones), crowding(sites, chosen))


def _spread(sites: Mapping[MemberId, HostView], size: int, *pools: Sequence[MemberId]) -> list[MemberId]:
    """Up to `size` members that are far apart. Each pool is used up before the next."""
    chosen: list[MemberId] = []
    for pool in pools:
        while len(chosen) < size and (left := [id_ for id_ in pool if id_ not in chosen]):
            chosen.append(min(left, key=lambda new: _exposure(sites, [*chosen, new], size)))
    return chosen


def _most_voters(sites: Mapping[MemberId, HostView], candidates: Sequence[MemberId]) -> int:
    """Five, unless only three would survive the loss of any one machine, or zone."""

    def is_fatal(size: int) -> tuple[bool, bool]:
        found = _exposure(sites, _spread(sites, size, candidates), size)
        return found.machine > 0, found.zone > 0

    return min((VOTERS_MAX, 3), key=is_fatal)
