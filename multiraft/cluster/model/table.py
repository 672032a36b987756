"""Who carries what: the hosts of a cluster, and its groups with their keys, members and targets. Pure.

Every host has the whole table. The truth about a group is in the group's own log. The table has what its
leaders reported, and is only used to find the group. So an old table costs a way more, and nothing else.
"""

from __future__ import annotations

import enum
from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Mapping, Sequence, Set
from functools import cached_property
from itertools import islice, takewhile
from typing import Any, Final, cast

import attrs
import cbor2

from multiraft.cluster.model.allocation import Allocation
from multiraft.cluster.model.moves import voters_for
from multiraft.cluster.model.settings import COPIES_MAX, SHARES, Settings
from multiraft.counts import count
from multiraft.errors import ConfigError
from multiraft.types import GroupId, Index, KeyRange, Member, MemberId, Role

FORMAT: Final = 1
FORMAT_UNITED: Final = 2
"""With groups that were taken into others."""
FORMAT_SHARES: Final = 3
"""With one of the settings in `SHARES`."""
FORMAT_IDEMPOTENCY: Final = 4
"""With the setting `idempotency_s`."""
FORMAT_PLACED: Final = 5
"""With created or dropped ranges, or the setting `leader_zones`."""
FORMAT_INDEXES: Final = 6
"""With the last index of dropped ranges."""
LIST: Final = 4
"""CBOR's major type. A list of less than 24 has its length in the same byte."""
UNITED_MAX: Final = 10_000
"""Groups that are remembered as taken into others. What leads to earlier ones has long been forgotten."""
ROW_BYTES: Final = 64
"""Of a group's row, at most, without its keys and members."""
MEMBER_BYTES: Final = 24
"""Of a member in it, without the address."""
ADDRESSES_MAX: Final = 4
"""Earlier addresses of a host that are remembered: its members may be listed there."""


class Refusal(Exception):
    """What was asked does not fit the table. Nothing was changed."""


class HostState(enum.Enum):
    """What is to become of a host's copies."""

    UP = "up"
    DRAINING = "draining"
    """They go to others."""
    GONE = "gone"
    """They are lost, and made anew elsewhere."""


@attrs.frozen
class HostRow:
    """A host of the cluster."""

    number: int
    """From 1 on, never used twice."""
    id: int
    """`Host.id`: of its data folder. 0: it was there before the table, and has not come to it yet."""
    address: str
    """If it is in `former` as well, another host has come there since, and this one has yet to be found."""
    zone: str = ""
    """What fails together: copies of a group are kept in different ones, where there are."""
    former: tuple[str, ...] = ()
    """Where it was before, the latest first."""
    machine: str = ""
    """The same on all hosts of a machine."""
    capacity: float = 1.0
    """What it takes, compared with others."""
    state: HostState = HostState.UP

    def encoded(self) -> list[Any]:
        return [
            self.number,
            self.id,
            self.address,
            self.zone,
            list(self.former),
            self.machine,
            self.capacity,
            self.state.value,
        ]

    @classmethod
    def decoded(cls, row: Sequence[Any]) -> HostRow:
        """Raises: TypeError, ValueError."""
        number, id_, address, zone, former, machine, capacity, state = row
        return cls(
            int(number),
            int(id_),
            str(address),
            str(zone),
            tuple(map(str, former)),
            str(machine),
            float(capacity),
            HostState(state),
        )


@attrs.frozen
class GroupRow:
    """A group, as its leader reported it last."""

    id: GroupId
    key_range: KeyRange
    stamp: tuple[int, Index]
    """The group's epoch (standing.py), and its membership's version. The highest counts."""
    members: tuple[Member, ...]
    """Without those removed."""
    target: tuple[int, ...] = ()
    """Numbers of the hosts that are to carry it. Empty: nobody said, and it stays where it is."""

    def encoded(self) -> list[Any]:
        members = [[each.id, each.address, each.role.value] for each in self.members]
        return [
            self.id,
            self.key_range.start,
            self.key_range.end,
            list(self.stamp),
            members,
            list(self.target),
        ]

    def has(self, member: MemberId) -> bool:
        return any(each.id == member for each in self.members)

    @cached_property
    def packed(self) -> bytes:
        """`encoded`, as CBOR. The table is saved again and again while copies move, and most rows stay."""
        return cbor2.dumps(self.encoded())

    @classmethod
    def decoded(cls, row: Sequence[Any]) -> GroupRow:
        """Raises: TypeError, ValueError."""
        id_, start, end, (forced, version), members, target = row
        return cls(
            int(id_),
            KeyRange(bytes(start), None if end is None else bytes(end)),
            (int(forced), int(version)),
            tuple(Member(int(each), str(address), Role(role)) for each, address, role in members),
            tuple(int(each) for each in target),
        )


class Table:
    """The rows, and what changes them. Every host makes the same of the same changes."""

    def __init__(
        self,
        hosts: Iterable[HostRow] = (),
        groups: Iterable[GroupRow] = (),
        last_number: int = 0,
        settings: Settings | None = None,
        united: Mapping[GroupId, GroupId] | None = None,
        allocation: Allocation | None = None,
    ) -> None:
        self.hosts: dict[int, HostRow] = {each.number: each for each in hosts}
        self.groups: dict[GroupId, GroupRow] = {each.id: each for each in groups}
        self.last_number = last_number
        """Of a host; those of hosts that left are not given again."""
        self.settings = settings
        """None: nobody has said anything yet, and the planner does nothing."""
        self.united: dict[GroupId, GroupId] = dict(united or {})
        """Groups that were taken into others, and these. They never come back, whatever is reported late."""
        self.allocation = allocation or Allocation()
        self.divisions = 0
        """How often groups have come to begin at other keys, in this object."""
        self._order: list[tuple[bytes, GroupId]] | None = None
        self._places: dict[str, int] | None = None
        self._left: Set[str] | None = None
        self._arriving: Counter[int] | None = None
        self._carried: Counter[int] | None = None
        self._placed: Counter[tuple[int, ...]] | None = None

    def copy(self) -> Table:
        """One that stays as it is."""
        table = Table(
            self.hosts.values(), (), self.last_number, self.settings, self.united, self.allocation.copy()
        )
        table.groups, table._order = self.groups.copy(), self._ordered()
        return table

    # --- looking ------------------------------------------------------------------------------------

    def find(self, key: bytes) -> GroupRow | None:
        """The group that has `key`, as far as is known."""
        order = self._ordered()
        place = bisect_right(order, key, key=lambda each: each[0])
        row = self.groups[order[place - 1][1]] if place else None
        return row if row is not None and key in row.key_range else None

    def group(self, id_: GroupId) -> GroupRow | None:
        """By its id; if it was taken into another, that one."""
        return self.groups.get(self._now(id_))

    def is_left_over(self, id_: GroupId, here: Mapping[GroupId, KeyRange]) -> bool:
        """Whether a copy of a group is of no use: another group has all that it had.

        Args:
            here: The groups with a member on the copy's host, and their keys. Whoever takes in a group has
                the keys before. If it is here, it may not have come to that yet, and then needs the copy.
        """
        if id_ not in self.united:
            return False
        now, start = self._now(id_), here[id_].start
        return not any(keys.start < start and self._now(each) == now for each, keys in here.items())

    def is_covered(self, row: GroupRow) -> bool:
        """Whether another group is listed with the first key of this one."""
        return any(
            row.key_range.start in each.key_range for each in self.groups.values() if each.id != row.id
        )

    def rival(self, row: GroupRow) -> GroupRow | None:
        """The range that is listed with this one's first key, if that may have been dropped and reused."""
        allocation, start = self.allocation, row.key_range.start
        if not allocation.dropped or row.id in allocation.created or row.stamp[0]:
            return None
        order = self._ordered()
        place = bisect_right(order, start, key=lambda each: each[0])
        before = [self.groups[id_] for _, id_ in order[max(place - 2, 0) : place] if id_ != row.id]
        if not before or start not in (other := before[-1]).key_range or other.stamp[0]:
            return None
        # Of two listed ranges, either may have been reported late, unless the directory itself made it.
        return other if row.id not in self.groups or other.id in allocation.created else None

    def parent_of(self, row: GroupRow) -> GroupId:
        """The last range that starts at or before this one, or 0. Creating its keys again changes that."""
        order = self._ordered()
        place = bisect_right(order, row.key_range.start, key=lambda each: each[0])
        return order[place - 1][1] if place else 0

    def check_parents(self, rows: Iterable[GroupRow], parents: Iterable[GroupId]) -> None:
        """Raises: Refusal, if the keys of a new row may have been dropped while its report was in flight."""
        for row, parent in zip(rows, parents, strict=False) if self.allocation.dropped else ():
            if row.id not in self.groups and self.parent_of(row) != parent:
                raise Refusal(f"the ranges around group {row.id} have changed since its report")

    def _now(self, id_: GroupId) -> GroupId:
        while id_ in self.united:
            id_ = self.united[id_]
        return id_

    def _ordered(self) -> list[tuple[bytes, GroupId]]:
        if self._order is None:
            self._order = sorted((row.key_range.start, row.id) for row in self.groups.values())
        return self._order

    def in_order(self) -> Iterator[GroupRow]:
        """The groups, by their keys."""
        return (self.groups[group] for _, group in self._ordered())

    @property
    def complete(self) -> bool:
        """Whether every key has a group, or is known to have none."""
        reached: bytes | None = b""
        spans = [*(row.key_range for row in self.in_order()), *self.allocation.vacant]
        for keys in sorted(spans, key=lambda each: each.start):
            if reached is None or keys.start != reached:
                return False
            reached = keys.end
        return reached is None

    @property
    def is_new(self) -> bool:
        """Whether it says nothing about any key yet."""
        return not (self.groups or self.allocation)

    def is_dropped(self, id_: GroupId) -> bool:
        return self._now(id_) in self.allocation.dropped

    def host(self, id_: int) -> HostRow | None:
        """By its data folder."""
        return next((each for each in self.hosts.values() if each.id == id_), None)

    def host_at(self, address: str) -> HostRow | None:
        """Who is there, or was there last."""
        return self.hosts.get(self.places().get(address, 0))

    def places(self) -> Mapping[str, int]:
        """The number of the host at each address. It is made anew when hosts change."""
        if self._places is None:
            hosts = self.hosts.values()
            former = {address: each.number for each in reversed(hosts) for address in each.former}
            here = {each.address: each.number for each in hosts if each.address not in each.former}
            self._places = former | here
        return self._places

    @property
    def left(self) -> Set[str]:
        """Addresses that hosts have left."""
        if self._left is None:
            self._left = {address for each in self.hosts.values() for address in each.former}
        return self._left

    def arriving(self) -> Counter[int]:
        """How many groups are on their way to each host."""
        if self._arriving is None:
            places = self.places()
            rows = self.groups.values()
            self._arriving = Counter(host for row in rows for host in coming(row, places))
        return self._arriving

    def carried_by(self, number: int) -> int:
        """How many groups have a copy on a host, or are to have one."""
        if self._carried is None:
            places = self.places()
            self._carried = Counter(host for row in self.groups.values() for host in _carriers(row, places))
        return self._carried[number]

    def placed(self) -> Mapping[tuple[int, ...], int]:
        """How many groups are on each set of hosts, or are to be."""
        if self._placed is None:
            places = self.places()
            self._placed = Counter(on for row in self.groups.values() for on in _place(row, places))
        return self._placed

    def numbers(self, members: Iterable[Member]) -> dict[MemberId, int]:
        """The number of each one's host, where that is known."""
        places = self.places()
        return {each.id: places[each.address] for each in members if each.address in places}

    def needed(self) -> dict[int, HostRow]:
        """The hosts, without those that were drained and have nothing left: these may be switched off."""
        return {
            number: host
            for number, host in self.hosts.items()
            if host.state is not HostState.DRAINING or self.carried_by(number)
        }

    def voteless(self) -> set[int]:
        """Hosts that are not to vote in the directory: those that are gone, or drained.

        With fewer than three others a single voter would be left. So a host keeps its vote then for as long
        as it has copies: such a drain may wait for room for ever.
        """
        few = sum(each.state is HostState.UP for each in self.hosts.values()) < 3
        return {
            number
            for number, host in self.hosts.items()
            if host.state is HostState.GONE
            or (host.state is HostState.DRAINING and not (few and self.carried_by(number)))
        }

    def lists(self, row: GroupRow, host: HostRow) -> bool:
        """Whether nobody has moved the group yet, and a member of it is on that host.

        If there is none, the host's data folder was lost. Nobody else can tell, as it answers: the group
        would be without that copy for ever. A member that is listed where another host was is that one's,
        if this host has moved there. A new host is let in only when no such member is left (addresses.py).
        """
        return (
            not row.target
            and any(each.address == host.address for each in row.members)
            and not (
                host.former
                and any(host.address in each.former for each in self.hosts.values() if each != host)
            )
        )

    # --- changing -----------------------------------------------------------------------------------

    def register(
        self,
        id_: int,
        address: str,
        zone: str,
        machine: str = "",
        capacity: float = 1.0,
        *,
        keeps_other: bool = False,
    ) -> int:
        """A host is there, or is somewhere else now. Returns its number.

        Another data folder at the same address has taken the place of the one before, which is gone with its
        copies: groups that are to be there take this host for it.

        Args:
            keeps_other: A known host has come, and the one before has moved, too, or is dead: it stays.
        """
        known = self.host(id_)
        keeps_other &= known is not None
        expected = self.host_at(address)
        if known is None and expected is not None and not expected.id:
            known = self.hosts[expected.number] = attrs.evolve(expected, id=id_)
        there = (each for each in self.hosts.values() if each.address == address and each.id != id_)
        before = next((each for each in there if address not in each.former), None)
        if known is None:
            self.last_number += 1
            known = HostRow(self.last_number, id_, address)
        else:
            former = [each for each in dict.fromkeys((known.address, *known.former)) if each != address]
            known = attrs.evolve(known, address=address, former=tuple(former[:ADDRESSES_MAX]))
        self.hosts[known.number] = attrs.evolve(known, zone=zone, machine=machine, capacity=capacity)
        if before is not None and keeps_other:
            former = [address, *before.former]
            self.hosts[before.number] = attrs.evolve(before, former=tuple(former[:ADDRESSES_MAX]))
        elif before is not None:
            del self.hosts[before.number]
            for row in [each for each in self.groups.values() if before.number in each.target]:
                target = [known.number if each == before.number else each for each in row.target]
                self.groups[row.id] = attrs.evolve(row, target=tuple(dict.fromkeys(target)))
        self._places = self._left = self._arriving = self._carried = self._placed = None
        return known.number

    def expect(self, addresses: Iterable[str]) -> None:
        """Hosts that have copies, and may be dead: those that are not here yet get a row all the same."""
        for address in addresses:
            if address not in self.places():
                self.last_number += 1
                self.hosts[self.last_number] = HostRow(self.last_number, 0, address)
                self._places = self._arriving = self._carried = self._placed = None

    def mark(self, number: int, state: HostState) -> None:
        """Say what is to become of a host's copies. Raises: Refusal."""
        self.hosts[number] = attrs.evolve(self._known(number), state=state)

    def remove(self, number: int) -> None:
        """Forget a host. Raises: Refusal while groups are there, or are to be."""
        self._known(number)
        carried = self.carried_by(number)
        if carried:
            raise Refusal(f"host {number} still has replicas of {count(carried, 'group')}: drain it first")
        del self.hosts[number]
        self._places = self._left = self._arriving = self._carried = self._placed = None

    def settings_or_default(self) -> Settings:
        if self.settings is not None:
            return self.settings
        # Groups from before there was a table may have more copies than the default, and keep them.
        most = max((len(row.members) for row in self.groups.values()), default=0)
        return Settings(copies=min(max(most, Settings().copies), COPIES_MAX))

    def configure(self, changes: Mapping[str, object]) -> None:
        """Change settings. Raises: Refusal, naming the one that is wrong."""
        try:
            self.settings = self.settings_or_default().changed(changes)
        except ConfigError as error:
            raise Refusal(str(error)) from None

    def report(self, row: GroupRow) -> None:
        """Take over what a group's leader reports. An older report than the last one changes nothing."""
        if row.id in self.united or row.id in self.allocation.dropped:
            return
        known = self.groups.get(row.id)
        is_stray = known is None and self.allocation.gap_at(row.key_range.start) is not None
        # A restored group, which has an epoch, takes vacant keys. Any other was part of a dropped range.
        if is_stray and not (row.stamp[0] and self.allocation.occupy(row.key_range)):
            self.allocation.dropped.add(row.id)
            return
        if known is None or row.stamp > known.stamp or (row.stamp == known.stamp and row != known):
            self._put(attrs.evolve(row, target=() if known is None else known.target))
            if known is None or known.key_range.start != row.key_range.start:
                self._order = None
                self.divisions += 1

    def allocate(self, taken: Iterable[KeyRange], created: Iterable[GroupId], *, explicit: bool) -> None:
        """In a new table, make all keys vacant but these."""
        if self.is_new:
            # Every release ignores an automatic allocation without a dropped group. No group has the id 0.
            self.allocation = Allocation(explicit, [KeyRange()], {*created}, set() if explicit else {0})
            for keys in taken:
                self.allocation.occupy(keys)

    def create(self, id_: GroupId, keys: KeyRange, hosts: Sequence[int], last_index: Index = 0) -> GroupId:
        """Add a range, or return the one that has exactly these keys. Raises: Refusal."""
        same = self.find(keys.start)
        if same is not None and same.key_range == keys and not self._has_lost_keys(same):
            return same.id
        if id_ in self.groups or id_ in self.united or id_ in self.allocation.dropped:
            raise Refusal("the range was created, and has since been changed or dropped")
        if not hosts:
            raise Refusal("no host can take the range: all are draining or dead")
        members = [
            Member(
                number,
                self._known(number).address,
                Role.VOTER if at < voters_for(len(hosts)) else Role.LEARNER,
            )
            for at, number in enumerate(hosts)
        ]
        if not self.allocation.occupy(keys):
            rival = next((row.key_range for row in self.in_order() if row.key_range.meets(keys)), None)
            named = "another" if rival is None else f"the one from {rival.start!r} to {rival.end!r}"
            hint = "" if self.allocation else '; create the cluster with --groups 0 or ranges="explicit"'
            raise Refusal(f"the range overlaps {named}{hint}")
        self.allocation.created.add(id_)
        self.allocation.last_index = max(self.allocation.last_index, last_index)
        if self.allocation.last_index:
            self.allocation.starts[id_] = self.allocation.last_index
        self._put(GroupRow(id_, keys, (0, 0), tuple(sorted(members, key=lambda each: each.id)), tuple(hosts)))
        self._order = sorted([*self._ordered(), (keys.start, id_)])  # `find` has cached the order before
        self.divisions += 1
        return id_

    def _has_lost_keys(self, row: GroupRow) -> bool:
        """Whether the row predates a split, whose other half was dropped and perhaps created again."""
        order, keys = self._ordered(), row.key_range
        after = islice(order, bisect_right(order, keys.start, key=lambda each: each[0]), None)
        inside = takewhile(lambda each: each[0] in keys, after)
        is_reused = any(group in self.allocation.created for _, group in inside)
        return is_reused or any(each.meets(keys) for each in self.allocation.vacant)

    def announce_unsealed(self, ids: Iterable[GroupId]) -> None:
        """Have `drop` record the keys of these ranges."""
        self.allocation.unsealed.update((each, None) for each in ids if each in self.groups)

    def drop(self, id_: GroupId, keys: KeyRange, last_index: Index = 0) -> list[GroupId]:
        """Free a range's final keys. Returns its group, and those whose merge into it was not reported."""
        if id_ in self.allocation.dropped or id_ in self.united:
            return []
        order = self._ordered()
        first = bisect_right(order, (keys.start, 0))
        last = len(order) if keys.end is None else bisect_right(order, (keys.end, 0))
        gone = sorted({id_, *(group for _, group in order[first:last])})
        for group in gone:
            self.groups.pop(group, None)
            self.allocation.dropped.add(group)
            self.allocation.starts.pop(group, None)
        self.allocation.last_index = max(self.allocation.last_index, last_index)
        if id_ in self.allocation.unsealed:
            self.allocation.unsealed.update(dict.fromkeys(gone, keys))
        self.allocation.created.difference_update(gone)
        self.allocation.vacate(keys)
        self._order = order[:first] + order[last:]
        self._arriving = self._carried = self._placed = None
        self.divisions += 1
        return gone

    def unite(self, group: GroupId, into: GroupRow) -> None:
        """A group was taken into another one, of which this is known since."""
        if group not in self.united and self._now(into.id) != group:
            self.united[group] = into.id
            if len(self.united) > UNITED_MAX:
                del self.united[next(iter(self.united))]
            self.groups.pop(group, None)
            self._order = self._arriving = self._carried = self._placed = None
            self.divisions += 1
        self.report(into)

    def aim(self, group: GroupId, target: Sequence[int]) -> None:
        """Say which hosts are to carry a group. Raises: Refusal."""
        # Earlier versions let anything into the log.
        row = self.groups.get(group) if isinstance(group, Hashable) else None
        if row is None:
            raise Refusal(f"there is no group {group}")
        if len(set(target)) < len(target):
            raise Refusal("a host is named twice")
        if not target:
            raise Refusal("a group needs at least one host")
        for number in target:
            self._known(number)
        self._put(attrs.evolve(row, target=tuple(target)))

    def follow(self, moves: Iterable[tuple[GroupId, Sequence[int], Sequence[int]]]) -> list[GroupId]:
        """Do what a planner says: groups, the targets that it saw, and those that it wants.

        The planner may have seen an old table, not lead any more, or be wrong. So moves that do not fit the
        present rows are left out, and no host is sent more at a time than the settings allow. No group gets
        fewer copies than they want: one lost host might take what was written along. Returns the groups that
        got their new targets.
        """
        settings, places, done = self.settings, self.places(), []
        if settings is None or settings.paused:
            return []
        for group, seen, target in moves:
            row = self.groups.get(group)
            if row is None or row.target != tuple(seen) or not target or len(set(target)) < len(target):
                continue
            if len(target) < min(settings.copies, len(row.target or row.members)):
                continue
            here = {places.get(each.address) for each in row.members}
            new = [number for number in target if number not in here and number not in row.target]
            if all(number in self.hosts for number in target) and all(
                self.hosts[number].state is HostState.UP and self.arriving()[number] < settings.arriving_max
                for number in new
            ):
                self._put(attrs.evolve(row, target=tuple(target)))
                done.append(group)
        return done

    def _put(self, row: GroupRow) -> None:
        """Have a row in the place of the one before."""
        places, before = self.places(), self.groups.get(row.id)
        counters: list[tuple[Counter[Any] | None, Callable[[GroupRow, Mapping[str, int]], list[Any]]]]
        counters = [(self._arriving, coming), (self._carried, _carriers), (self._placed, _place)]
        for counted, hosts_of in counters:
            if counted is not None:
                for host in () if before is None else hosts_of(before, places):
                    counted[host] -= 1
                    if not counted[host]:
                        del counted[host]
                for host in hosts_of(row, places):
                    counted[host] += 1
        self.groups[row.id] = row

    def _known(self, number: int) -> HostRow:
        """Raises: Refusal."""
        if number not in self.hosts:
            raise Refusal(f"there is no host {number}")
        return self.hosts[number]

    # --- as bytes -----------------------------------------------------------------------------------

    def encode(self) -> bytes:
        settings = None if self.settings is None else self.settings.encoded()
        format_ = FORMAT_UNITED if self.united else FORMAT
        format_ = format_ if SHARES.isdisjoint(settings or ()) else FORMAT_SHARES
        format_ = FORMAT_IDEMPOTENCY if "idempotency_s" in (settings or ()) else format_
        format_ = FORMAT_PLACED if self.allocation or "leader_zones" in (settings or ()) else format_
        last_index = self.allocation.last_index
        return cbor2.dumps(
            [
                FORMAT_INDEXES if last_index else format_,
                self.last_number,
                [each.encoded() for each in self.hosts.values()],
                self.groups.values(),
                settings,
                *([self.united] if self.united or self.allocation else []),
                *([self.allocation.encoded()] if self.allocation else []),
                *([self.allocation.encoded_unsealed()] if self.allocation.unsealed or last_index else []),
                *([(last_index, self.allocation.starts)] if last_index else []),
            ],
            default=_write_rows,
        )

    @classmethod
    def decode(cls, data: bytes) -> Table:
        """Raises: ValueError."""
        try:
            format_, *rest = cast("list[Any]", cbor2.loads(data))
            if format_ not in range(FORMAT, FORMAT_INDEXES + 1):
                raise ValueError(f"it has format {format_}, and this version knows {FORMAT_INDEXES}")  # noqa: TRY301
            last_number, hosts, groups, settings, *more = rest
            return cls(
                map(HostRow.decoded, hosts),
                map(GroupRow.decoded, groups),
                last_number,
                None if settings is None else Settings(**settings),
                more[0] if more else None,
                Allocation.decoded(*more[1:4]) if more[1:] else None,
            )
        except (cbor2.CBORDecodeError, ConfigError, TypeError, ValueError) as error:
            raise ValueError(f"not a cluster's table: {error}") from None


def _write_rows(encoder: cbor2.CBOREncoder, rows: Collection[GroupRow]) -> None:
    encoder.encode_length(LIST, len(rows))
    encoder.write(b"".join([each.packed for each in rows]))


def _carriers(row: GroupRow, places: Mapping[str, int]) -> list[int]:
    """Hosts that have a copy, or are to have one."""
    return [*{*row.target, *(places[each.address] for each in row.members if each.address in places)}]


def _place(row: GroupRow, places: Mapping[str, int]) -> list[tuple[int, ...]]:
    return [tuple(sorted(row.target or _carriers(row, places)))]


def coming(row: GroupRow, places: Mapping[str, int]) -> list[int]:
    """Hosts in a group's target whose copy is on its way: without a member yet, or without its vote."""
    if not row.target:
        return []
    roles = {places.get(each.address): each.role for each in row.members}
    voting = sum(roles.get(number) is Role.VOTER for number in row.target)
    if voting < voters_for(len(row.target)):
        return [number for number in row.target if roles.get(number) is not Role.VOTER]
    return [number for number in row.target if number not in roles]


def dropped_row(id_: GroupId) -> GroupRow:
    """For `Table.unite`, which reads only the id of a dropped group."""
    return GroupRow(id_, KeyRange(), (0, 0), ())


def first_rows(rows: Mapping[GroupId, GroupRow], limit: int) -> list[tuple[GroupId, GroupRow]]:
    """As many of these as have about `limit` bytes together, and one at least. Keys may be long."""
    found: list[tuple[GroupId, GroupRow]] = []
    size = 0
    for id_, row in rows.items():
        keys = row.key_range
        size += ROW_BYTES + len(keys.start) + len(keys.end or b"")
        size += sum(MEMBER_BYTES + len(each.address) for each in row.members)
        if found and size > limit:
            break
        found.append((id_, row))
    return found


def leaves_out(row: GroupRow, stamp: tuple[int, Index], member: MemberId) -> bool:
    """Whether the row has the members that came after those a host knows, and its own is none of them.

    Where the table is older than what is known there, the member may have been added since. And where the
    group went on alone elsewhere, what is there is of another history, and somebody has to look at that.

    Args:
        stamp: Of the group on that host.
    """
    is_later = row.stamp[0] == stamp[0] and row.stamp[1] >= stamp[1]
    return is_later and bool(row.members) and not row.has(member)
