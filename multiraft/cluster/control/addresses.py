"""Members whose hosts have moved: their groups are told where they are now.

The members find each other without that. But sooner or later another host is at the address that was left.
Whoever went by the lists then would take the two for one.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import chain
from typing import Final

from multiraft.cluster.machine.standing import home_of, leads, present, stamp
from multiraft.cluster.model.table import HostState, Table
from multiraft.engine.groups.group import Group
from multiraft.engine.host.host import Host
from multiraft.logs import get_logger
from multiraft.types import MemberId, Role

NOWHERE: Final = ".moved.invalid:1"
"""Ends the address of a member whose host has exchanged its own with another one, for a moment: no two
members of a group may be at the same."""

log = get_logger("multiraft.cluster")


def moved(group: Group, own: int, table: Table) -> dict[MemberId, str]:
    """Where members are whose hosts have left what the group has for them. `own`: the id of this host."""
    found = {}
    for member in present(group):
        if member.address in table.left or member.address.endswith(NOWHERE):
            home = home_of(group, member.id, own)
            row = table.host_at(member.address) if home is None else table.host(home)
            if row is not None and row.address != member.address:
                found[member.id] = row.address
    return found


def is_unsure(group: Group, own: int, table: Table) -> bool:
    """Whether this host leads, and has yet to hear a member that is listed where some host has left.

    Until then it cannot tell whether that member has moved, and nothing announces its first word.
    """
    listed = (each for each in present(group) if each.address in table.left)
    return leads(group) and any(home_of(group, each.id, own) is None for each in listed)


def next_address(group: Group, own: int, table: Table) -> tuple[MemberId, str] | None:
    """The next member whose address is to be put right, and to what.

    None: there is none, or another member has to go first; or this host does not lead the group.
    """
    homes = moved(group, own, table) if leads(group) else {}
    return correction({each.address: each.id for each in present(group)}, homes) if homes else None


def correction(listed: Mapping[str, MemberId], homes: Mapping[MemberId, str]) -> tuple[MemberId, str] | None:
    """As `next_address`, by whom the group has at which address, and where they are."""
    for member, address in homes.items():
        if address not in listed:
            return member, address
    for member in homes:
        seen, at = {member}, listed[homes[member]]
        while at in homes and at not in seen:
            seen.add(at)
            at = listed[homes[at]]
        if at in homes:
            return at, f"member-{at}{NOWHERE}"  # they have exchanged their addresses
    return None


async def tell(group: Group, member: MemberId, address: str) -> None:
    """Put the address of a member right. Raises: As `Group.update_member`; somebody looks again."""
    await group.update_member(member, address=address, expected=stamp(group)[1])
    log.info("updated a member's address", group=group.id, member=member, address=address)


def awaits_lists(group: Group, table: Table, address: str) -> str | None:
    """Why no new host may come to an address yet: one that has left it is still listed there. None: it may.

    Args:
        group: The directory, which is in no table.
        table: Has the members of all others.
    """
    before = table.host_at(address)
    if before is None or address not in before.former:
        return None
    rows = (each.members for each in table.groups.values())
    if all(each.address != address for each in chain(present(group), *rows)):
        return None
    return f"host {before.number} was at {address} before, and some groups still have that address"


def unmet_partners(host: Host, table: Table, address: str) -> list[str]:
    """Hosts that vote together with the one at `address`, and may run, but to which there is no link."""
    voters = (
        {each.address for each in row.members if each.role is Role.VOTER} for row in table.groups.values()
    )
    found = set[str]().union(*(each for each in voters if address in each)) - {address, host.address}
    return sorted(each for each in found if not host.met(each) and not host.is_silent(each))


def awaits_folder(host: Host, table: Table, id_: int, address: str) -> str | None:
    """Why the new folder `id_` may not take the place of the one at an address yet. None: it may.

    The old one never comes back afterwards, and its volume may only be unmounted. So it keeps its place while
    a group has no majority without it, until it is gone. Only a link tells that another host still has its
    folder, so the caller first dials the `unmet_partners`.
    """
    before = table.host_at(address)
    if before is None or before.id in (0, id_) or before.state is HostState.GONE or address in before.former:
        return None
    heard = {host.address} | {
        each.address
        for each in table.hosts.values()
        if each is not before and host.met(each.address) == each.id and not host.is_silent(each.address)
    }
    for row in table.groups.values():
        voters = {each.address for each in row.members if each.role is Role.VOTER}
        if address in voters and 2 * len(voters & heard) <= len(voters):
            return (
                f"group {row.id} has no majority without the data directory that host {before.number} had "
                f"at {address}. Is its volume mounted? If it is permanently lost, run `multiraft cluster "
                f"remove {before.number}`"
            )
    return None
