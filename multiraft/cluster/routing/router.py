"""Finds the group that has a key, on this host or another, and has something done there.

Every host has the table, so it asks nobody where a group is. If the table is old, the host that is asked says
so, and has done nothing. So a wrong way costs time, and nothing is ever done twice.
"""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable, Container, Mapping, Sequence
from contextlib import suppress
from math import inf
from typing import Any, Final

import attrs
import cbor2
import trio

from multiraft.backoff import Backoff, pause_after
from multiraft.cluster.machine.machines import DIRECTORY, NOT_MINE
from multiraft.cluster.machine.standing import TAGS, is_member, present
from multiraft.cluster.model.settings import Settings
from multiraft.cluster.model.table import GroupRow
from multiraft.cluster.routing.range_map import UNKNOWN, Range
from multiraft.cluster.routing.routes import BARRIER, CALL, WAYS_MAX, Routes, is_stranded
from multiraft.cluster.routing.wire import (
    Elsewhere,
    decode,
    failure_of,
    full_of,
    group_of,
    is_elsewhere,
    plain,
)
from multiraft.engine.groups.group import Group
from multiraft.engine.host.host import Host
from multiraft.errors import (
    ClusterMismatch,
    GroupMerged,
    HostClosed,
    HostUnreachable,
    MembershipRejected,
    MultiraftError,
    NoLeader,
    NoSuchRange,
    OutcomeUnknown,
    StateMachineFailed,
    StorageFull,
)
from multiraft.label import Label
from multiraft.types import GroupId, KeyRange, Role

RELAY: Final = "relay"
WHERE: Final = "cluster-where"
WHERE_S: Final = 1.0
"""How long another host may take to say which group has a key; twice as long after each that did not."""
WHERE_S_MAX: Final = 4.0
PAUSE_S_MIN: Final = 0.02
PAUSE_S_MAX: Final = 0.5
"""Between two rounds of asking, while nobody has the group."""

UNREPEATABLE: Final = frozenset(("propose", "propose_many", "split", "merge"))
"""Verbs whose outcome only the reply can tell. They wait for a host that is silent, as it may be slow."""

_DEFAULTS: Final = Settings()


class _InVain(Exception):
    """No host that was asked has the group, and nothing was done. `row`: where one of them sends us."""

    def __init__(self, asked: str, row: GroupRow | None = None) -> None:
        super().__init__(asked)
        self.row = row


class Router(Routes):
    """The ways from this host to all groups."""

    def __init__(self, host: Host, key_ranges: Callable[[Group], KeyRange | None]) -> None:
        super().__init__(host, key_ranges)
        self._expected: Mapping[GroupId, KeyRange] = {}
        self.register(RELAY, self._relay)
        self._where_timeout = Backoff(WHERE_S, WHERE_S_MAX)
        host.upper.attach_router(self._keys_taken, self._replaced, self._vacant, self._dropped_keys)
        host.upper.attach_table(self._listed_keys, self._other_keys)
        host.upper.engine.attach_call_groups(CALL, group_of)
        host.answer(WHERE, self._where)

    async def _keys_taken(self, group: GroupId) -> Mapping[GroupId, KeyRange]:
        """What other groups have; and this one, if other hosts still answer for it.

        Raises: MembershipRejected, where a host that has it does not say whether it is at work.
        """
        if self.table.is_dropped(group):
            raise MembershipRejected(f"group {group} was dropped: restore a backup of it in a new cluster")
        taken = {row.id: row.key_range for row in self.table.groups.values()}
        row = self.table.groups.get(group)
        if row is not None:
            del taken[group]
            with (
                trio.move_on_after(WHERE_S_MAX if self._addresses(row) else 0),
                suppress(NoLeader, StateMachineFailed),
            ):
                try:
                    await self.at_group(group, BARRIER, None, again=True)
                except (NoLeader, StateMachineFailed, HostClosed):
                    raise
                except MultiraftError as error:
                    raise MembershipRejected(
                        f"group {group} may be at work: a host that has it does not say, but answers {error}"
                    ) from error
                taken[group] = row.key_range
        return taken

    def _replaced(self, group: GroupId) -> int | None:
        """See `Host.replaced`, and `stamp` for what becomes of it."""
        row = self.table.groups.get(group)
        return None if row is None else TAGS + row.stamp[0] % TAGS

    def _listed_keys(self, group: GroupId) -> KeyRange | None:
        """See `UpperLayers.listed_keys`."""
        row = self.table.groups.get(group)
        return self._expected.get(group) if row is None else row.key_range

    def _other_keys(self, groups: Container[GroupId]) -> Mapping[GroupId, Sequence[KeyRange]]:
        """See `UpperLayers.other_keys`."""
        listed = {row.id: row.key_range for row in self.table.groups.values()} or self._expected
        others = (id_ for id_ in listed if (self.host.taken_into(id_) or id_) not in groups)
        return {0: self.table.allocation.vacant, **{id_: [listed[id_]] for id_ in others}}

    async def _vacant(self, group: GroupId) -> Sequence[KeyRange]:
        """Keys without a range. Dropping a group that had some would delete the ranges created there."""
        advice = f"If its quorum is lost, recover it with force-new before restoring group {group}"
        try:
            if self._needs_directory():
                await self.confirm_table(advice)
        except NoLeader:
            if self._needs_directory():  # else the loss of its leader had not been noticed yet
                raise
        return tuple(self.table.allocation.vacant)

    async def _dropped_keys(self, group: GroupId) -> Sequence[KeyRange]:
        """Vacant keys, and later ranges that may have been created since the replica here fell behind."""
        if group == DIRECTORY or not self.table.allocation:
            return ()
        if self.host.group(DIRECTORY).leader:
            with suppress(NoLeader):  # `force-new --all` comes to a lost directory group last
                await self.confirm_table("")
        table, row = self.table, self.table.groups.get(group)
        if row is None or row.stamp[1] <= self.host.group(group).membership.version:
            return table.allocation.vacant  # the table may lack a merge with a created range
        created = (each.key_range for each in table.groups.values() if each.id in table.allocation.created)
        return [*table.allocation.vacant, *(each for each in created if each.start > row.key_range.start)]

    def _needs_directory(self) -> bool:
        """Unless some were created or dropped, ranges can be recovered before a lost directory group."""
        return self.has_table and bool(self.table.allocation or self.host.group(DIRECTORY).leader)

    async def confirm_table(self, advice: str) -> None:
        """Bring the table up to date. Raises: NoLeader, HostClosed."""
        try:
            await self.host.group(DIRECTORY).read_barrier()
        except HostClosed:
            raise
        except MultiraftError as error:
            reason = f"the directory group does not confirm the routing table of {self.host.address}: {error}"
            raise NoLeader(f"{reason}. {advice}") from None

    @property
    def settings(self) -> Settings:
        if self.table.settings is not None:
            return self.table.settings
        restored = self.host.upper.label.settings
        return _DEFAULTS.changed(restored) if restored else _DEFAULTS

    def label_for_backup(self) -> Label:
        return attrs.evolve(self.host.upper.label, settings=self.settings.saved())

    async def locate(self, key: bytes) -> None:
        """Make sure that `ranges` knows some group for the key."""
        if self.ranges.find(key).group == UNKNOWN:
            await self.at_key(key, BARRIER, None, again=True)

    async def at_key(
        self, key: bytes, verb: str, arguments: object, *, again: bool, stale: bool = False
    ) -> Any:
        """Have `verb` done with the group that has `key`.

        Args:
            again: It does no harm to do it twice, where the first answer was lost.
            stale: A member here does it even while it lags.

        Raises:
            NoLeader: For `leader_wait_s` nobody was found who has the group. Nothing was done.
            StateMachineFailed: On so many of the group's hosts that nobody can lead it. Nothing was done.
            StorageFull: The same of full disks.
            OutcomeUnknown: Unless `again`: it may have been done.
        """
        return await self._insist(lambda: self.find(key), key, verb, arguments, again, stale)

    async def at_group(self, group: GroupId, verb: str, arguments: object, *, again: bool) -> Any:
        """The same, for a group by its id.

        Raises:
            GroupMerged: It was taken into another group. With `again` that one is asked instead; without, the
                caller may have to see to the order of what it asks.
        """
        return await self._insist(lambda: self._live_row(group, again), None, verb, arguments, again, False)

    async def repeat(self, call: Callable[[], Awaitable[Any]], unknown: OutcomeUnknown | None = None) -> Any:
        """Make an idempotent call. After an unknown outcome, repeat it for up to `leader_wait_s`.

        `unknown` is the outcome of an attempt that the caller has made itself.
        """
        failures, until = 0, inf
        while True:
            try:
                return await call()
            except OutcomeUnknown as error:
                unknown, until = error, min(until, trio.current_time() + self.host.config.leader_wait_s)
                if trio.current_time() >= until:
                    raise
            except MultiraftError as error:
                if unknown is None:
                    raise
                raise unknown from error  # "not applied" is true only of the last attempt
            await trio.sleep(pause_after(failures := failures + 1, PAUSE_S_MIN, PAUSE_S_MAX))

    async def gap_at(self, key: bytes) -> KeyRange | None:
        """The vacant span around a key. The table here may lack a range that was just created."""
        if self.table.allocation.gap_at(key) is not None:
            await self.host.group(DIRECTORY).read_barrier()
        return self.table.allocation.gap_at(key)

    def keys_of(self, group: GroupId) -> KeyRange | None:
        here, row = self.host.groups.get(group), self._row(group, follow=True)
        return (None if here is None else self.key_ranges(here)) or (None if row is None else row.key_range)

    def _live_row(self, group: GroupId, follow: bool) -> GroupRow | None:
        if self.table.is_dropped(group):
            raise NoSuchRange(f"the range of group {group} was dropped")
        return self._row(group, follow)

    def _row(self, group: GroupId, follow: bool) -> GroupRow | None:
        now = self.host.taken_into(group) or group
        row = self.table.group(now) or self._learned.get(now)
        if row is None and now in self.host.groups:
            row = GroupRow(now, KeyRange(), (0, 0), present(self.host.groups[now]))
        if row is not None and row.id != group and not follow:
            raise GroupMerged(group, row.id)
        return row

    async def _insist(
        self,
        find: Callable[[], GroupRow | None],
        key: bytes | None,
        verb: str,
        arguments: object,
        again: bool,
        stale: bool,
    ) -> Any:
        failures, until = 0, trio.current_time() + self.host.config.leader_wait_s
        tried = "no group is known that has it"
        while True:
            if key is not None and self.table.allocation.vacant and await self.gap_at(key):
                raise NoSuchRange(f"no range has the key {key!r:.200}: see create_range")
            row = find()
            if row is None and key is not None:
                self._check_expected(key)
                row = await self.ask_around(key, None)
            for _ in range(WAYS_MAX):
                if row is None:
                    break
                try:
                    asked = self._latest(row)
                    relay = verb in self._relayed and (failures > 0 or self._has_silent_host(asked))
                    value = await self._try(asked, key, verb, arguments, again, stale, relay)
                except _InVain as error:
                    if key is None and not again and error.row is not None and error.row.id != row.id:
                        raise GroupMerged(row.id, error.row.id) from None
                    tried = f"no host that is listed for group {row.id} has it now ({error})"
                    row = await self.ask_around(key, row.id) if error.row is None and key else error.row
                else:
                    if key is not None and self.ranges.find(key).group != asked.id:
                        self.ranges.update(Range(asked.id, asked.key_range.start, asked.key_range.end))
                    return value
            self.host.check_open()
            was_dropped = key is not None and self.table.allocation.gap_at(key)  # the next round says so
            if trio.current_time() >= until and not was_dropped:
                raise NoLeader(f"{'a group' if key is None else f'key {key!r}'} was not found: {tried}")
            await trio.sleep(pause_after(failures := failures + 1, PAUSE_S_MIN, PAUSE_S_MAX))

    def forget_dropped(self) -> None:
        """Remove the routes to dropped ranges. Nothing replaces them unless their keys are used again."""
        table = self.table

        def is_gone(group: GroupId) -> bool:
            return group not in table.groups and table.is_dropped(group)  # the first test is faster

        if table.allocation.dropped:
            self.ranges.forget(is_gone)
            for known in (self._learned, self._informants, self._leaders, self._direct):
                for group in [*filter(is_gone, known)]:
                    del known[group]

    def expect(self, spans: Mapping[GroupId, KeyRange]) -> None:
        """Start from these ranges. Without a directory, finding each one would read all local groups."""
        self._expected = spans
        for group, keys in spans.items():
            self.ranges.update(Range(group, keys.start, keys.end))

    def _check_expected(self, key: bytes) -> None:
        """Raises: GroupNotFound if the key's group is missing here, and no directory says where it is."""
        group = self.ranges.cached(key)
        if not self.has_table and group in self._expected and self.host.taken_into(group) is None:
            self.host.group(group)

    async def ask_around(self, key: bytes, wrong: GroupId | None) -> GroupRow | None:
        """Which group has `key`, by what others know. The table here said nothing, or `wrong`."""
        # The hosts of a group that gave its keys away know best. Of the others any will do.
        row = None if wrong is None else self._row(wrong, follow=True)
        near = [] if row is None else self._addresses(row)
        others = [each.address for each in self.table.hosts.values() if each.address != self.host.address]
        others = random.sample(others, min(len(others), WAYS_MAX))
        for address in dict.fromkeys([*near[:WAYS_MAX], *others]):
            with trio.move_on_after(self._where_timeout.upcoming) as scope:
                try:
                    found = cbor2.loads(await self.host.call(address, WHERE, key))
                except (HostUnreachable, ClusterMismatch, OutcomeUnknown):
                    continue
                self._where_timeout.reset()
                if found is not None and found[0] != wrong:
                    self.learn(GroupRow.decoded(found))
                    self._informants[found[0]] = address  # others may not have made their members yet
                    return self._learned[found[0]]
            if scope.cancelled_caught:
                self._where_timeout.failed()
        return None

    async def _where(self, key: bytes) -> bytes:
        """Which group has the key. A half that is being made here is waited for: nobody would know sooner."""
        await trio.lowlevel.checkpoint()
        row = self.find(key)
        old = None if row is None else self.host.groups.get(row.id)
        if old is not None and is_member(old) and not self._has(old, key):
            with trio.move_on_after(WHERE_S / 2), suppress(MultiraftError):
                for half in old.membership.halves:
                    if old.member_id in half.founders and row is not None and row.id == old.id:
                        await self.host.wait_group(half.group)
                        row = self.find(key)
        return cbor2.dumps(None if row is None else row.encoded())

    def _has_silent_host(self, row: GroupRow) -> bool:
        return any(self.host.is_silent(each.address) for each in row.members)

    def is_stranded(self, key: bytes) -> bool:
        """Whether this host has a replica of the key that probably cannot reach its leader."""
        group = self.host.groups.get(self.ranges.find(key).group)
        return group is not None and is_stranded(group)

    async def _relay(self, group: Group, request: Any) -> object:
        """Serve another host's request or pass it to the leader. It is not relayed a second time."""
        key, verb, arguments, again = request
        keys = self.key_ranges(group) or KeyRange()
        if verb in self._relayed and key in keys and not is_stranded(group):
            with suppress(_InVain):
                return await self._try(self.row_of(group, keys), key, verb, arguments, again, False, False)
        return NOT_MINE

    async def _try(
        self,
        row: GroupRow,
        key: bytes | None,
        verb: str,
        arguments: object,
        again: bool,
        stale: bool,
        relay: bool,
    ) -> Any:
        """Here, where it is led, and at its other members. Raises: _InVain."""
        group = self.host.groups.get(row.id)
        if group is not None and self._expected and not self.has_table and not self.host.taken_into(row.id):
            group.check_running()  # members are managed by hand: report a failed or removed one
        failed = {self.host.address: failure_of(None if group is None else group.failed)}
        full: dict[str, str | None] = {}
        if group is not None and self.serves(group, stale=stale, may_write=verb not in self._reading):
            try:
                value = await self.verbs[verb](group, arguments)
            except GroupMerged:
                raise _InVain(self.host.address, self._now(row.id)) from None
            except MultiraftError as error:
                if not is_elsewhere(error):
                    raise
                failed[self.host.address], full[self.host.address] = failure_of(error), full_of(error)
            else:
                if value is not NOT_MINE:
                    return plain(value)
        is_patient = verb in UNREPEATABLE
        if relay:
            verb, arguments = RELAY, [key, verb, arguments, again]
        body = cbor2.dumps([row.id, key, verb, arguments])
        asked: list[str] = []
        for address in self._addresses(row):
            asked.append(address)
            try:
                value, leader = decode(await self.host.call(address, CALL, body, _is_patient=is_patient))
            except (HostUnreachable, ClusterMismatch):
                self.forget(row.id, address)
            except Elsewhere as error:
                self.forget(row.id, address)
                failed[address], full[address] = error.failure, error.full
                if error.row is not None and (error.row.id != row.id or error.row.stamp > row.stamp):
                    self.learn(error.row)
                    raise _InVain(address, error.row) from None  # on with what it said, at once
            except OutcomeUnknown:
                self.forget(row.id, address)
                if not again:
                    raise
            else:
                self.answered(row.id, address, leader)
                return value
        if (reason := self._of_most(row, failed)) is not None:
            reason = f"group {row.id} is stopped where it could be led: {reason}"
            raise StateMachineFailed(reason, everywhere=True)
        if (reason := self._of_most(row, full)) is not None:
            raise StorageFull(f"on a host of group {row.id} {reason}")
        if group is not None and group.failed is not None:
            asked.append(f"and here it is stopped: {group.failed}")
        raise _InVain(", ".join(asked) or "none but this one is known")

    def _of_most(self, row: GroupRow, said: Mapping[str, str | None]) -> str | None:
        """One of the reasons that voters gave, by address, if the others are no majority."""
        voters = [said.get(self._now_at(each)) for each in row.members if each.role is Role.VOTER]
        reasons = [each for each in voters if each is not None]
        return reasons[0] if reasons and 2 * len(reasons) >= len(voters) else None
