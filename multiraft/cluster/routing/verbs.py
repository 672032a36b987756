"""What programs ask of a group that has some key, done where the group is. See router.py."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate, takewhile
from typing import Any, Final

import trio

from multiraft.cluster.machines import NOT_MINE, pack
from multiraft.cluster.routing.router import Router
from multiraft.cluster.routing.routes import BARRIER, Verb
from multiraft.cluster.routing.wire import is_elsewhere
from multiraft.cluster.standing import key_range, stamp
from multiraft.errors import MembershipRejected, MultiraftError, OutcomeUnknown
from multiraft.groups.group import Group
from multiraft.groups.waiters import TaskWaiter

AT_ONCE: Final = 4096
AT_ONCE_BYTES: Final = 4 << 20
"""Proposals for one key that go together. A call between hosts has a limit, and so has a group's queue."""


def _is_elsewhere(group: Group, key: bytes) -> bool:
    """By what is known here. It spares the wrong group an entry; what counts is what its machine says."""
    keys = key_range(group)
    return keys is not None and key not in keys


async def _propose(group: Group, arguments: Any) -> object:
    key, data = arguments
    if _is_elsewhere(group, key):
        await trio.lowlevel.checkpoint()
        return NOT_MINE
    return await group.propose(pack(key, data))


async def _propose_many(group: Group, arguments: Any) -> object:
    """The results of the first ones, at least of one. A split, merge or move in between leaves the rest to
    another group or host."""
    key, data = arguments
    if _is_elsewhere(group, key):
        await trio.lowlevel.checkpoint()
        return NOT_MINE
    try:
        results = await group.propose_many([pack(key, each) for each in data])
    except MultiraftError as error:
        if not is_elsewhere(error) or error.done == ():
            raise
        if error.done is None:
            raise OutcomeUnknown(f"some of the proposals may be applied: {error}") from error
        results = [*error.done]
    first = [*takewhile(lambda result: result is not NOT_MINE, results)]
    if any(result is not NOT_MINE for result in results[len(first) :]):
        raise OutcomeUnknown("the key left its group and came back: only some of the proposals were applied")
    return first or NOT_MINE


async def propose_in_order(router: Router, key: bytes, data: Sequence[bytes]) -> list[Any]:
    """Have proposals for a key applied one after the other, wherever its group is; their results."""
    results: list[Any] = []
    while len(results) < len(data):
        some = data[len(results) : len(results) + AT_ONCE]
        some = some[: 1 + sum(size <= AT_ONCE_BYTES for size in accumulate(map(len, some)))]
        try:
            if len(some) > 1:  # a split in between leaves the rest to the new group
                results += await router.at_key(key, "propose_many", [key, some], again=False)
                continue
        except MultiraftError as error:
            if str(error) != "KeyError: 'propose_many'":
                raise  # else the host there has an earlier version, and did nothing
        results.append(await router.at_key(key, "propose", [key, some[0]], again=False))
    return results


async def local_query(group: Group, request: object) -> object:
    """`Group.stale_query`, but a blocking machine answers in its worker thread."""
    if not group.machine.blocking:
        return group.stale_query(request)
    group.check_running()
    waiter = TaskWaiter()
    group.host.run_query(group, request, waiter)
    return await waiter.wait()


async def _query(group: Group, arguments: Any) -> object:
    key, request, stale, *scanning = arguments
    if _is_elsewhere(group, key) or (stale and group.restoring):  # another copy answers, or this one later
        await trio.lowlevel.checkpoint()
        return NOT_MINE
    if stale:
        return await local_query(group, (key, request))
    if not scanning:
        return await group.query((key, request))
    while True:
        before = stamp(group)
        value = await group.query((key, request))
        # A group that took in its neighbour meanwhile may have answered without the keys of that, and who
        # scans goes on behind them. One that divided may still have answered for both halves.
        if stamp(group) == before:
            keys = key_range(group)
            return NOT_MINE if value is NOT_MINE else [None if keys is None else keys.end, value]


async def _split(group: Group, key: Any) -> object:
    if _is_elsewhere(group, key):
        await trio.lowlevel.checkpoint()
        return NOT_MINE
    return (await group.split(key, at=key)).id


async def _merge(group: Group, key: Any) -> object:
    """`group` is the one that ends."""
    if _is_elsewhere(group, key):
        await trio.lowlevel.checkpoint()
        return NOT_MINE
    keys = key_range(group)
    if keys is None or keys.start != key:
        raise MembershipRejected(f"no group begins at {key!r}")
    if not key:
        raise MembershipRejected(
            "the group that begins at b'' is the first: name the key where another begins"
        )
    here = ((each, key_range(each)) for each in group.host.groups.values())
    left = next((each for each, its in here if its is not None and its.end == key), None)
    if left is None:
        raise MembershipRejected("the group with the keys before is on other hosts")
    await left.merge(group.id)
    return left.id


async def _barrier(group: Group, _: object) -> None:
    await group.read_barrier()


VERBS: Final[dict[str, Verb]] = {"split": _split, "merge": _merge, BARRIER: _barrier}
PROGRAM_VERBS: Final[dict[str, Verb]] = {"propose": _propose, "propose_many": _propose_many, "query": _query}
"""Only for machines behind `Guarded`: others could not read these proposals, and would stop."""
READING: Final = (BARRIER, "query")
