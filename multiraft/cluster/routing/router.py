"""Finds the group that has a key, on this host or another, and has something done there.

Every host has the table, so it asks nobody where a group is. If the table is old, the host that is asked says
so, and has done nothing. So a wrong way costs time, and nothing is ever done twice.
"""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import suppress
from typing import Any, Final, cast

import cbor2
import trio

from multiraft.cluster.machines import DIRECTORY, NOT_MINE, Directory
from multiraft.cluster.routing.batching import Waiter
from multiraft.cluster.routing.range_map import UNKNOWN, Range, RangeMap
from multiraft.cluster.routing.wire import (
    Elsewhere,
    decode,
    encode_elsewhere,
    encode_error,
    encode_value,
    failure_of,
    full_of,
    is_elsewhere,
    plain,
)
from multiraft.cluster.settings import Settings
from multiraft.cluster.standing import TAGS, is_blank, is_member, present, stamp
from multiraft.cluster.table import GroupRow, Table
from multiraft.errors import (
    ClusterMismatch,
    GroupMerged,
    HostClosed,
    HostUnreachable,
    MembershipRejected,
    MultiraftError,
    NoLeader,
    OutcomeUnknown,
    StateMachineFailed,
    StorageFull,
)
from multiraft.groups.group import Group
from multiraft.host.calls import Later
from multiraft.host.host import Host
from multiraft.types import GroupId, KeyRange, Member, Role

CALL: Final = "cluster-at"
WHERE: Final = "cluster-where"
BARRIER: Final = "barrier"
"""The verb that does nothing, if the group is at work."""
WHERE_S: Final = 1.0
"""How long another host may take to say which group has a key; twice as long after each that did not."""
WHERE_S_MAX: Final = 4.0
WAYS_MAX: Final = 3
"""Groups that are tried, one after the other, before a pause; and hosts that are asked which one it is."""
PAUSE_S_MIN: Final = 0.02
PAUSE_S_MAX: Final = 0.5
"""Between two rounds of asking, while nobody has the group."""
LEARNED_MAX: Final = 1 << 16
"""Groups of which something later than the table was heard, or where they are led."""

Verb = Callable[[Group, Any], Awaitable[object]]
"""Does something with a group that is here; `NOT_MINE` if the key is not its. One that returns a `Later`
needs no task."""

NOTHING: Final = Table()


class _InVain(Exception):
    """No host that was asked has the group, and nothing was done. `row`: where one of them sends us."""

    def __init__(self, asked: str, row: GroupRow | None = None) -> None:
        super().__init__(asked)
        self.row = row


class Router:
    """The ways from this host to all groups."""

    def __init__(self, host: Host, key_ranges: Callable[[Group], KeyRange | None]) -> None:
        self.host = host
        self.verbs: dict[str, Verb] = {}
        self.reading: set[str] = {BARRIER}
        """Those of the verbs that write nothing."""
        self.leaving: set[GroupId] = set()
        """Groups that are still here, as followers, and are to go. What is written to them is sent to their
        leaders: a member that is removed would not hear what became of it."""
        self.starting = False
        """Not all verbs are registered yet. A host that asks for a missing one is sent to another replica."""
        self.ranges = RangeMap(self)
        self.key_ranges = key_ranges
        self._expected: Mapping[GroupId, KeyRange] = {}
        self._learned: dict[GroupId, GroupRow] = {}
        self._leaders: dict[GroupId, str] = {}
        self._direct: dict[GroupId, str] = {}
        """Where leaders answered themselves when they were last asked. What others say of them may be old: a
        host may have moved."""
        self._patience_s = WHERE_S
        host.keys_taken, host.replaced = self._keys_taken, self._replaced
        host.answer(CALL, self._asked)
        host.answer(WHERE, self._where)

    @property
    def directory(self) -> Directory | None:
        group = self.host.groups.get(DIRECTORY)
        machine = None if group is None else group.machine
        return machine if isinstance(machine, Directory) else None

    @property
    def table(self) -> Table:
        directory = self.directory
        return NOTHING if directory is None else directory.table

    @property
    def has_table(self) -> bool:
        """Whether this host is in a cluster, and has its table here."""
        group = self.host.groups.get(DIRECTORY)
        return group is not None and not is_blank(group)

    async def _keys_taken(self, group: GroupId) -> Mapping[GroupId, KeyRange]:
        """What other groups have; and this one, if other hosts still answer for it.

        Raises: MembershipRejected, where a host that has it does not say whether it is at work.
        """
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
                except MultiraftError as error:  # an earlier version does not know the verb, for one
                    raise MembershipRejected(
                        f"group {group} may be at work: a host that has it does not say, but "
                        f"answers {error}. If that host has an earlier version, upgrade it first"
                    ) from error
                taken[group] = row.key_range
        return taken

    def _replaced(self, group: GroupId) -> int | None:
        """See `Host.replaced`, and `stamp` for what becomes of it."""
        row = self.table.groups.get(group)
        return None if row is None else TAGS + row.stamp[0] % TAGS

    def find(self, key: bytes) -> GroupRow | None:
        """The group that has `key`, as this host knows it."""
        row = self.table.find(key)
        if row is not None and self._may_have(row.id, key):
            return row
        # The groups here know their own keys, and need no table.
        groups = self.host.groups
        group = groups.get(self.ranges.cached(key))
        if group is None or not self._has(group, key):
            group = next((each for each in groups.values() if self._has(each, key)), None)
        if group is None and row is None and not self.has_table:
            # A replica that has failed or was removed still knows where the others are.
            group = next((each for each in groups.values() if key in (self.key_ranges(each) or ())), None)
        keys = None if group is None else self.key_ranges(group)
        if group is None or keys is None:
            return row
        return self.row_of(group, keys)

    @property
    def settings(self) -> Settings:
        return self.table.settings or Settings()

    def look_up(self, key: bytes) -> Range | None:
        """The source of `ranges`."""
        row = self.find(key)
        return None if row is None else Range(row.id, row.key_range.start, row.key_range.end)

    async def locate(self, key: bytes) -> None:
        """Make sure that `ranges` knows some group for the key."""
        if self.ranges.find(key).group == UNKNOWN:
            await self.at_key(key, BARRIER, None, again=True)

    def local(self, range_: Range, *, may_write: bool) -> Group | None:
        """The replica on this host, if it serves the range now. Corrects `ranges` by what it knows."""
        group = self.host.groups.get(range_.group)
        if group is None or not self.serves(group, may_write=may_write):
            return None
        keys = self.key_ranges(group)
        if keys is not None and (keys.start, keys.end) != range_[1:]:
            self.ranges.update(Range(group.id, keys.start, keys.end))
        return group

    def start_at(self, group: GroupId, verb: str, arguments: object, waiter: Waiter) -> None:
        """`start_at_group` with a waiter, which fails with `Elsewhere` if no host could be asked."""
        later = self.start_at_group(group, verb, arguments)
        if later is None:
            waiter.fail(Elsewhere())
        else:
            later.tell(waiter)

    def row_of(self, group: Group, keys: KeyRange) -> GroupRow:
        """What the member here says of its group."""
        return GroupRow(group.id, keys, stamp(group, self.table.groups.get(group.id)), present(group))

    def _may_have(self, id_: GroupId, key: bytes) -> bool:
        """Whether nothing here says that the group does not have the key."""
        group = self.host.groups.get(id_)
        if group is None:
            return self.host.taken_into(id_) is None
        return not is_member(group) or self._has(group, key)

    def _has(self, group: Group, key: bytes) -> bool:
        keys = self.key_ranges(group)
        return keys is not None and key in keys and is_member(group)

    def serves(self, group: Group, *, stale: bool = False, may_write: bool = False) -> bool:
        """Whether requests are carried out by the group's member here. Else they go to another host.

        A member that lags answers only when it has caught up, and a snapshot may take minutes. Its leader
        answers at once. So it is for reads where the log has no room for entries. A write is refused there,
        until the member hears that it lags: then a majority has gone on without it.

        Args:
            stale: Who asks takes the state as it is.
            may_write: It is not known to be a read.
        """
        if not is_member(group) or group.id in self.leaving:
            return False
        if stale or (group.caught_up and (may_write or not group.host.disk_spent)):
            return True
        leader = group.leader
        return leader is None or leader.id == group.member_id or self.host.is_silent(leader.address)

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
        return await self._insist(lambda: self._row(group, again), None, verb, arguments, again, False)

    def start_at_group(self, group: GroupId, verb: str, arguments: object) -> Later | None:
        """As `at_group`, for a group that is not here, and without a task.

        It asks the host that said last that it leads the group, and then those that are listed. Where that
        does not help, nothing is done, and `at_group` finds the way: this returns None, or the outcome is the
        error `Elsewhere`.
        """
        asked = _Asked(self, group, cbor2.dumps([group, None, verb, arguments]))
        return asked.later if asked.ask_next() else None

    def next_address(self, group: GroupId, asked: Collection[str]) -> str | None:
        """Whom `start_at_group` asks after these. None: nobody."""
        address = self._direct.get(group)
        if address is None or address in asked:
            row = self.table.groups.get(group)
            if row is None or len(asked) >= WAYS_MAX or group in self.host.groups:
                return None
            address = next((each for each in self._addresses(self._latest(row)) if each not in asked), None)
        return None if address is None or self.host.is_silent(address) else address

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
        pause, until = PAUSE_S_MIN, trio.current_time() + self.host.config.leader_wait_s
        tried = "no group is known that has it"
        while True:
            row = find()
            if row is None and key is not None:
                self._check_expected(key)
                row = await self.ask_around(key, None)
            for _ in range(WAYS_MAX):
                if row is None:
                    break
                try:
                    value = await self._try(asked := self._latest(row), key, verb, arguments, again, stale)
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
            if trio.current_time() >= until:
                raise NoLeader(f"{'a group' if key is None else f'key {key!r}'} was not found: {tried}")
            await trio.sleep(pause)
            pause = min(2 * pause, PAUSE_S_MAX)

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
            with trio.move_on_after(self._patience_s) as scope:
                try:
                    found = cbor2.loads(await self.host.call(address, WHERE, key))
                except (HostUnreachable, ClusterMismatch, OutcomeUnknown):
                    continue
                self._patience_s = WHERE_S
                if found is not None and found[0] != wrong:
                    self.learn(GroupRow.decoded(found))
                    if found[0] not in self._leaders:  # others may not have made their members yet
                        self._leaders[found[0]] = address
                    return self._learned[found[0]]
            if scope.cancelled_caught:
                self._patience_s = min(2 * self._patience_s, WHERE_S_MAX)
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

    def _latest(self, row: GroupRow) -> GroupRow:
        if row.id not in self.host.groups and self.host.taken_into(row.id) is not None:
            return self._now(row.id) or row
        row = self._as_left(row)
        learned = self._learned.get(row.id)
        if learned is None or learned.stamp > row.stamp:
            return learned or row
        if row.id in self.table.groups:
            del self._learned[row.id]
        return row

    def _as_left(self, row: GroupRow) -> GroupRow:
        """The row, or what a removed member here knows better: where the group has gone.

        The table hears of that a moment later, or never while it has no quorum. All hosts in it may be wrong.
        """
        group = self.host.groups.get(row.id)
        keys = None if group is None or group.removed is None else self.key_ranges(group)
        if group is None or keys is None:
            return row
        own = self.row_of(group, keys)
        return own if own.stamp > row.stamp else row

    async def _try(
        self, row: GroupRow, key: bytes | None, verb: str, arguments: object, again: bool, stale: bool
    ) -> Any:
        """Here, where it is led, and at its other members. Raises: _InVain."""
        group = self.host.groups.get(row.id)
        if group is not None and self._expected and not self.has_table and not self.host.taken_into(row.id):
            group.check_running()  # members are managed by hand: report a failed or removed one
        failed = {self.host.address: failure_of(None if group is None else group.failed)}
        full: dict[str, str | None] = {}
        if group is not None and self.serves(group, stale=stale, may_write=verb not in self.reading):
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
        body = cbor2.dumps([row.id, key, verb, arguments])
        asked: list[str] = []
        for address in self._addresses(row):
            asked.append(address)
            try:
                value, leader = decode(await self.host.call(address, CALL, body))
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

    def _addresses(self, row: GroupRow) -> list[str]:
        """Where the group may be asked: its leader, as far as that is known, then voters, then learners; and
        hosts that are silent after all others."""
        here = self.host.groups.get(row.id)
        leader = None if here is None or not is_member(here) else here.leader
        first = self._leaders.get(row.id) if leader is None else leader.address
        members = sorted(row.members, key=lambda each: (each.address != first, each.role is not Role.VOTER))
        addresses = map(self._now_at, members)
        return sorted((each for each in addresses if each != self.host.address), key=self.host.is_silent)

    def _now_at(self, member: Member) -> str:
        """Its address. Its host may have moved since the group was told."""
        host = self.table.host_at(member.address)
        return member.address if host is None else host.address

    def learn(self, row: GroupRow) -> None:
        """Another host says where a group is. That counts while it is later than the table here."""
        if len(self._learned) >= LEARNED_MAX:
            self._learned.clear()
        if row.stamp >= self._learned.get(row.id, row).stamp:
            self._learned[row.id] = row

    def answered(self, group: GroupId, address: str, leader: str | None) -> None:
        """The host at `address` has done something with the group, and says where that is led."""
        if leader is None:
            return
        if len(self._leaders) >= LEARNED_MAX:
            self._leaders.clear()
            self._direct.clear()
        self._leaders[group] = leader
        if leader == address:
            self._direct[group] = leader
        else:
            self._direct.pop(group, None)

    def forget(self, group: GroupId, leader: str) -> None:
        """The group is not led there any more, if it was."""
        if self._leaders.get(group) == leader:
            del self._leaders[group]
        self._direct.pop(group, None)

    def _asked(self, body: bytes) -> Awaitable[bytes]:
        """Another host asks, as it knows of a member here. This host does not send it on: the asking host
        does."""
        group_id, key, verb, arguments = cbor2.loads(body)
        group = self.host.groups.get(group_id)
        answer = _Answer(self, group_id, key)
        is_early = self.starting and verb not in self.verbs
        if group is None or is_early or not self.serves(group, may_write=verb not in self.reading):
            failure = None if group is None else group.failed
            answer.later.resolve(encode_elsewhere(self._now(group_id), failure))
            return answer.later
        try:
            found = self.verbs[verb](group, arguments)
        except Exception as error:  # a later version's verb, for one: nothing was done
            answer.fail(error)
            return answer.later
        if type(found) is not Later:
            return answer.wait(found)
        found.tell(answer)
        return answer.later

    def answer(self, group_id: GroupId, key: bytes | None, value: object) -> bytes:
        """What another host gets to hear: a verb gave `value`."""
        if value is NOT_MINE:
            return encode_elsewhere(None if key is None else self.find(key))
        group = self.host.groups.get(group_id)
        leader = None if group is None else group.leader
        return encode_value(value, None if leader is None else leader.address)

    def refusal(self, group_id: GroupId, error: Exception) -> bytes:
        """Likewise: it raised `error`."""
        return encode_elsewhere(self._now(group_id), error) if is_elsewhere(error) else encode_error(error)

    def _now(self, group_id: GroupId) -> GroupRow | None:
        """What is known here of a group that is not here: where it is, or which one took it in."""
        group = self.host.groups.get(self.host.taken_into(group_id) or 0)
        keys = None if group is None or not is_member(group) else self.key_ranges(group)
        if group is not None and keys is not None:
            return self.row_of(group, keys)
        row = self.table.group(group_id)
        return None if row is None else self._as_left(row)


class _Asked:
    """Asks hosts for a group until one has it, and says what its answer means."""

    __slots__ = ("_asked", "_body", "_group", "_router", "later")

    def __init__(self, router: Router, group: GroupId, body: bytes) -> None:
        self._router = router
        self._group = group
        self._body = body
        self._asked: list[str] = []
        self.later = Later()

    def ask_next(self) -> bool:
        """False: nobody was asked."""
        address = self._router.next_address(self._group, self._asked)
        found = None if address is None else self._router.host.start_call(address, CALL, self._body)
        if address is None or found is None:
            return False
        self._asked.append(address)
        found.tell(self)
        return True

    def resolve(self, answer: Any) -> None:
        try:
            value, leader = decode(answer)
        except Exception as error:  # what came of it there
            self.fail(error)
        else:
            self._router.answered(self._group, self._asked[-1], leader)
            self.later.resolve(value)

    def fail(self, error: Exception) -> None:
        undelivered = isinstance(error, (HostUnreachable, ClusterMismatch))
        if undelivered or isinstance(error, (Elsewhere, OutcomeUnknown)):
            self._router.forget(self._group, self._asked[-1])
        if isinstance(error, Elsewhere) and error.row is not None and error.row.id == self._group:
            self._router.learn(error.row)
            if self.ask_next():
                return
        self.later.fail(Elsewhere() if undelivered else error)


class _Answer:
    """Waits for what a verb gives, and says it as another host gets to hear it."""

    __slots__ = ("_group", "_key", "_router", "later")

    def __init__(self, router: Router, group: GroupId, key: bytes | None) -> None:
        self._router = router
        self._group = group
        self._key = key
        self.later = Later()

    def resolve(self, value: object) -> None:
        try:
            answer = self._router.answer(self._group, self._key, value)
        except Exception as error:  # CBOR does not have it, for one
            self.fail(error)
        else:
            self.later.resolve(answer)

    def fail(self, error: Exception) -> None:
        self.later.resolve(self._router.refusal(self._group, error))

    async def wait(self, found: Awaitable[object]) -> bytes:
        """The same in a task."""
        try:
            self.resolve(await found)
        except Exception as error:
            self.fail(error)
        return cast("bytes", await self.later)
