"""Adds up what hosts say of themselves to the health and load of the whole cluster. Pure.

A range's members come from the routing table, so it is judged even if none of its hosts answers.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from heapq import nlargest, nsmallest
from operator import attrgetter
from typing import Final

import attrs

from multiraft.cluster.model.table import GroupRow
from multiraft.status import TROUBLES_MAX, GroupLoad, GroupTrouble, HostHealth, Trouble
from multiraft.types import GroupId, Role

HOSTS_NAMED: Final = 8
INSECURE_NAMED: Final = 64
HEAT_ROWS: Final = 128
BUSIEST: Final = 20
"""Groups in each ranking."""


@attrs.frozen
class Account:
    """What one host says of itself."""

    leading: int
    """Without the directory group."""
    troubles: Sequence[GroupTrouble]
    problems: Sequence[str]
    """Of the host itself, such as a full disk."""
    inconsistent: Sequence[GroupId]
    silent_s: Mapping[str, float]
    """Some of the hosts that it misses."""
    machine: str = ""
    load: float | None = None
    """Reads a second that it answered, and writes to groups that it leads. None: not measured."""
    rates: Mapping[GroupId, tuple[float, float]] = attrs.field(factory=dict)
    """Writes and reads a second of its busiest replicas."""
    busiest: Sequence[GroupLoad] = ()
    open_files: str | None = None
    """A warning, while they are running out."""
    library_version: str | None = None
    insecure: str | None = None
    """A warning, if it lets in hosts and clients without credentials."""


def whole_health(
    own: HostHealth, rows: Sequence[GroupRow], accounts: Mapping[str, Account], silent: Mapping[str, float]
) -> HostHealth:
    """`own`, with the counts of all ranges. It is never better than `own`.

    Args:
        own: Of the host that asks. Its directory group stays in the counts.
        rows: All ranges.
        accounts: By address.
        silent: Seconds for which hosts have been unreachable, by address.
    """
    said = defaultdict[GroupId, dict[str, GroupTrouble]](dict)
    for address, account in accounts.items():
        for each in account.troubles:
            said[each.group][address] = each
    found = {
        row.id: trouble
        for row in rows
        if (silent or row.id in said) and (trouble := _judged(row, said.get(row.id, {}), silent))
    }
    for each in own.worst:
        if each.group not in found or each.what <= found[each.group].what:
            found[each.group] = each
    counted = Counter(each.what for each in found.values())
    waits_s = [each.since_s or 0.0 for each in found.values()]
    at_risk = max(own.at_risk, counted[Trouble.AT_RISK])
    inconsistent = {group for each in accounts.values() for group in each.inconsistent}
    # The asking host's account repeats its warning, perhaps with other times after the first comma.
    repeated = tuple(each.insecure.partition(",")[0] for each in accounts.values() if each.insecure)
    own_warnings = [each for each in own.warnings if not each.startswith(repeated)]
    return attrs.evolve(
        own,
        groups=max(own.groups, len(rows) + (own.directory is not None)),
        without_leader=max(own.without_leader, counted[Trouble.NO_LEADER]),
        without_leader_s=max([own.without_leader_s, *waits_s]),
        at_risk=at_risk,
        under_replicated=max(
            own.under_replicated, at_risk, sum(bool(each.missing) for each in found.values())
        ),
        worst=tuple(nsmallest(TROUBLES_MAX, found.values(), key=attrgetter("what", "group"))),
        inconsistent=tuple(sorted(inconsistent.union(own.inconsistent))),
        warnings=tuple(dict.fromkeys([*own_warnings, *_warnings(accounts)])),
    )


def _warnings(accounts: Mapping[str, Account]) -> list[str]:
    found = [f"{address} {each.open_files}" for address, each in accounts.items() if each.open_files]
    del found[HOSTS_NAMED:]
    insecure = sorted(each.insecure for each in accounts.values() if each.insecure)
    found += insecure[:INSECURE_NAMED]
    if len(insecure) > INSECURE_NAMED:
        found.append(f"{len(insecure) - INSECURE_NAMED} more hosts are `insecure`")
    hosts = defaultdict[str, list[str]](list)
    for address, each in sorted(accounts.items()):
        if each.library_version:
            hosts[each.library_version].append(address)
    if len(hosts) > 1:
        versions = "; ".join(
            f"{version} on {', '.join(its[:HOSTS_NAMED])}{' and more' * (len(its) > HOSTS_NAMED)}"
            for version, its in sorted(hosts.items())
        )
        found.append(f"library versions differ, so replicas may too ({versions}): install one on all hosts")
    return found


def _judged(
    row: GroupRow, said: Mapping[str, GroupTrouble], silent: Mapping[str, float]
) -> GroupTrouble | None:
    """A replica that knows no leader is only missing, while a majority of the voters may have one."""
    members = {each.address for each in row.members}
    said = {address: each for address, each in said.items() if address in members}
    unled = {address: each.since_s or 0.0 for address, each in said.items() if each.what is Trouble.NO_LEADER}
    down = {address for address in members if address in silent}
    down |= {address for address, each in said.items() if each.what is Trouble.STOPPED}
    voters = {each.address for each in row.members if each.role is Role.VOTER}
    majority = len(voters) // 2 + 1
    if voters and len(voters - down - unled.keys()) < majority:
        since_s = max(unled.values(), default=min((silent.get(each, 0.0) for each in down), default=0.0))
        return GroupTrouble(row.id, Trouble.NO_LEADER, since_s, tuple(sorted(down)))
    missing = down | unled.keys() | {address for address, each in said.items() if each.what is Trouble.BEHIND}
    for address, each in said.items():
        if address not in unled:  # one that is cut off misses all others
            missing |= members.intersection(each.missing)
    if not missing:
        return None
    is_at_risk = voters & missing and len(voters - missing) <= majority
    what = Trouble.AT_RISK if is_at_risk else Trouble.UNDER_REPLICATED
    return GroupTrouble(row.id, what, None, tuple(sorted(missing)))


def whole_rates(accounts: Iterable[Account]) -> dict[GroupId, tuple[float, float]]:
    """Writes and reads a second by range. Every replica applies a write, and only one answers a read."""
    found: dict[GroupId, tuple[float, float]] = {}
    for account in accounts:
        for group, (writes, reads) in account.rates.items():
            most, total = found.get(group, (0.0, 0.0))
            found[group] = max(most, writes), total + reads
    return found


def whole_busiest(accounts: Iterable[Account], reads: Mapping[GroupId, float]) -> list[GroupLoad]:
    """The groups with the most writes, bytes, lag or reads; most writes first."""
    found: dict[GroupId, GroupLoad] = {}
    for load in (load for account in accounts for load in account.busiest):
        other = found.get(load.group, load)
        found[load.group] = GroupLoad(
            load.group,
            other.leader or load.leader,
            max(load.writes_per_s, other.writes_per_s),
            max(load.bytes_per_s, other.bytes_per_s),
            max(load.lag, other.lag),
        )
    chosen = {
        each.group: each for each in nlargest(BUSIEST, found.values(), lambda each: reads.get(each.group, 0))
    }
    for name in ("writes_per_s", "bytes_per_s", "lag"):
        chosen |= {each.group: each for each in nlargest(BUSIEST, found.values(), attrgetter(name))}
    return sorted(
        chosen.values(), key=lambda each: (-each.writes_per_s, -reads.get(each.group, 0), each.group)
    )


def heat(
    rows: Sequence[GroupRow], rates: Mapping[GroupId, tuple[float, float]]
) -> list[tuple[bytes, int, float, GroupId]]:
    """Runs of neighbouring ranges: first key, ranges, operations a second, and the busiest range."""
    size, found = -(-len(rows) // HEAT_ROWS) or 1, []
    for start in range(0, len(rows), size):
        part = rows[start : start + size]
        loads = {row.id: sum(rates[row.id]) for row in part if row.id in rates}
        busiest = max(loads, key=loads.__getitem__, default=part[0].id)
        found.append((part[0].key_range.start, len(part), round(sum(loads.values()), 1), busiest))
    return found
