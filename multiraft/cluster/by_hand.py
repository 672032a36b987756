"""Splits, merges and transfers that people ask for through any host of a cluster."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import trio

from multiraft.cluster.control.reconciler import propose
from multiraft.cluster.machine.standing import step_aside
from multiraft.cluster.model.table import GroupRow, HostState
from multiraft.cluster.routing.router import Router
from multiraft.errors import MembershipRejected
from multiraft.types import DIRECTORY, GroupId

REPORTED_S: Final = 3.0
"""How long the table may take to know of a split or a merge that was made just now."""
LOOK_S: Final = 0.05
STEP_DOWN: Final = "cluster-step-down"
STEP_DOWN_S: Final = 3.0


async def split(router: Router, group: GroupId, at: bytes) -> GroupId:
    """Divide a group at a key; the id of the new one.

    Raises:
        MembershipRejected: There is no such group, the key is none of its keys, or as `Group.split`.
    """
    await _reported(lambda: (row := router.table.find(at)) is not None and row.id == group)
    if at not in _row(router, group).key_range:
        other = router.table.find(at)
        whose = "" if other is None else f": group {other.id} has it"
        raise MembershipRejected(f"group {group} does not have the key {at!r}{whose}")
    new: GroupId = await router.at_group(group, "split", at, again=False)
    await _reported(lambda: new in router.table.groups)  # for the command that follows
    return new


async def merge(router: Router, left: GroupId, right: GroupId) -> str | None:
    """One step of a merge: two groups on different hosts are brought together first.

    Returns:
        What the merge waits for; then it is to be asked for again. None: `right` is in `left`.

    Raises:
        MembershipRejected: There is no such group, the keys of `right` do not come next, or as `Group.merge`.
    """
    if left == right:
        raise MembershipRejected("a group cannot merge with itself")
    await _reported(lambda: right in router.table.united or _follows(router, left, right))
    table = router.table
    if table.united.get(right) == left:
        return None
    taker, taken = _row(router, left), _row(router, right)
    if not _follows(router, left, right):
        raise MembershipRejected(f"group {right} does not start where group {left} ends")
    hosts = sorted(taker.target or table.numbers(taker.members).values())
    if not taker.target and len(hosts) < len(taker.members):  # to follow it would cost the other one copies
        return f"a member of group {left} is on no known host"
    if sorted(taken.target or table.numbers(taken.members).values()) != hosts:
        await propose(router, "target", right, hosts)
    elif all(sorted(table.numbers(each.members).values()) == hosts for each in (taker, taken)):
        await router.at_group(right, "merge", taken.key_range.start, again=False)
        return None
    return f"the two groups are moving to hosts {','.join(map(str, hosts))}"


async def step_down(router: Router) -> bytes:
    """Answers `STEP_DOWN`: transfer this host's leaderships to hosts that are not drained."""
    host, until = router.host, trio.current_time() + STEP_DOWN_S
    drained = {each.address for each in router.table.hosts.values() if each.state is not HostState.UP}
    await step_aside(
        host.group(DIRECTORY), lambda: bool(host.leading) and trio.current_time() < until, drained
    )
    return b""


async def _reported(is_so: Callable[[], bool]) -> None:
    """Give the table time to say so."""
    with trio.move_on_after(REPORTED_S):
        while not is_so():  # noqa: ASYNC110 - a person waits, and for a moment
            await trio.sleep(LOOK_S)


def _follows(router: Router, left: GroupId, right: GroupId) -> bool:
    rows = router.table.groups
    return left in rows and right in rows and rows[left].key_range.end == rows[right].key_range.start


def _row(router: Router, group: GroupId) -> GroupRow:
    row = router.table.group(group)
    if row is None:
        raise MembershipRejected(
            f"the cluster has no group {group}; `multiraft cluster status --groups` lists all"
        )
    if row.id != group:
        raise MembershipRejected(f"group {group} was merged into group {row.id}")
    return row
