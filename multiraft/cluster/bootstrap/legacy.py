"""How a store from before there were clusters goes over: its groups are told their keys.

Such groups take any key for theirs. Their hosts had the division of the keys in their settings, and the first
group has a fingerprint of it (state.py). A wrong range would hide keys for good. So only a division with
that fingerprint is ever given to the groups. From then on they are like all others.
"""

from __future__ import annotations

from typing import Final

import trio

from multiraft.cluster.bootstrap.state import BootstrapState
from multiraft.cluster.machine.standing import committed, is_member, key_range
from multiraft.cluster.model.partition import FIRST_GROUP, GROUPS_MAX, Ranges
from multiraft.engine.groups.group import Group
from multiraft.engine.host.host import Host
from multiraft.errors import HostClosed, MultiraftError
from multiraft.logs import get_logger
from multiraft.runtime.tasks import run_each
from multiraft.types import GroupId, KeyRange

POLL_S: Final = 0.01
AGAIN_S: Final = 1.0
"""Between two rounds in which groups are told their keys."""
AT_ONCE: Final = 64
"""Groups that are told."""

log = get_logger("multiraft.kv")


def claimed(host: Host, state: BootstrapState) -> bytes | None:
    """What the store was begun with, if the first group is here and was told."""
    try:
        return state.claim(host.group(FIRST_GROUP))
    except MultiraftError:
        return None  # it is not here, or its member here was removed


def keyless(host: Host) -> list[Group]:
    """The groups here that a store may have begun with, and that do not know their keys."""
    groups = (group for group in host.groups.values() if group.id <= GROUPS_MAX)
    return [group for group in groups if key_range(group) is None and is_member(group)]


async def _replayed(host: Host) -> None:
    """Return when the groups that were told their keys before this start know them again.

    That takes no quorum: the entry is in their logs, and is known there to be committed.
    """
    for group, index in [(group, committed(group)) for group in keyless(host)]:
        while group.applied < index and is_member(group):  # noqa: ASYNC110 - nothing tells of a replay
            await trio.sleep(POLL_S)


async def begun_with(host: Host, state: BootstrapState, told: Ranges) -> Ranges:
    """How the groups here divide the keys, where they do not know it; `told`, if the folder says no other.

    The settings may be silent: the number of groups had another default.
    """
    await _replayed(host)
    ids = {group.id for group in keyless(host)}
    if not ids or (claim := claimed(host, state)) == told.fingerprint():
        return told
    ids.update(id_ for id_ in host.groups if id_ <= GROUPS_MAX)
    even = (Ranges.even(last) for last in sorted(ids) if last + 1 not in ids)  # more may be made by hand
    if claim is None:  # it is not in this member's log yet. It is compared when it comes
        return told if told.boundaries else next(even)
    return next((each for each in even if each.fingerprint() == claim), told)


def _free(host: Host, spans: dict[GroupId, KeyRange]) -> dict[GroupId, KeyRange]:
    """Without those of which other groups here have keys by now: such a one came back from an old backup."""
    own = ((key_range(group), spans.get(group.id)) for group in host.groups.values())
    changed = [keys for keys, first in own if keys is not None and keys != first]
    taken = {group.id for group in keyless(host) if any(map(spans.get(group.id, KeyRange()).meets, changed))}
    return {group: keys for group, keys in spans.items() if group not in taken}


async def tell_keys(host: Host, state: BootstrapState, ranges: Ranges) -> None:
    """Return when the groups here know their keys. That waits until all of their hosts are of this version.

    Every host tells all of its groups, and the first word counts: any of them may be the only one that knows.
    """
    if not keyless(host) or claimed(host, state) != ranges.fingerprint():
        return
    spans, reasons, logged = _free(host, ranges.spans()), list[str](), ""

    async def tell(group: Group) -> None:
        try:
            await group.set_key_range(spans[group.id])
        except HostClosed:
            pass  # the next round finds no group that runs
        except MultiraftError as error:
            reasons.append(str(error))

    while waiting := [group for group in keyless(host) if group.id in spans]:
        if reasons and reasons[-1] != logged:
            logged = reasons[-1]
            log.info("groups of an earlier version cannot split yet", groups=len(waiting), reason=logged)
        reasons.clear()
        await run_each(tell, waiting, at_once=AT_ONCE)
        await trio.sleep(AGAIN_S if reasons else POLL_S)
    if not keyless(host):
        log.info("groups of an earlier version now have key ranges and can split and merge")
