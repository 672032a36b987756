"""Where groups are, and the routing of requests that need no task. router.py adds waiting and retries."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection
from typing import Any, Final, cast

import cbor2

from multiraft.cluster.machine.machines import DIRECTORY, NOT_MINE, Directory
from multiraft.cluster.machine.standing import is_blank, is_member, present, stamp
from multiraft.cluster.machine.strays import is_stray
from multiraft.cluster.model.table import GroupRow, Table
from multiraft.cluster.planning.writers import unguided
from multiraft.cluster.routing.batching import Waiter
from multiraft.cluster.routing.range_map import Range, RangeMap
from multiraft.cluster.routing.wire import (
    Elsewhere,
    decode,
    encode_elsewhere,
    encode_error,
    encode_value,
    is_elsewhere,
    owner_of,
)
from multiraft.engine.groups.group import Group
from multiraft.engine.groups.later import Later
from multiraft.engine.host.host import Host
from multiraft.engine.host.unexpected import failure
from multiraft.errors import (
    ClusterMismatch,
    HostUnreachable,
    OutcomeUnknown,
)
from multiraft.types import GroupId, KeyRange, Member, Role

CALL: Final = "cluster-at"
BARRIER: Final = "barrier"
"""The verb that does nothing, if the group is at work."""
WAYS_MAX: Final = 3
"""Groups that are tried, one after the other, before a pause; and hosts that are asked which one it is."""
LEARNED_MAX: Final = 1 << 16
"""Groups of which something later than the table was heard, or where they are led."""

Verb = Callable[[Group, Any], Awaitable[object]]
"""Does something with a group that is here; `NOT_MINE` if the key is not its. One that returns a `Later`
needs no task."""

NOTHING: Final = Table()


def is_stranded(group: Group) -> bool:
    """Whether the other replicas probably have a leader that this host cannot reach.

    This one has had none for longer than an election takes, and hears most of the voters but not all.
    """
    host, since = group.host, group.no_leader_since
    if since is None:
        return False
    timeout_s = host.config.election_ticks * host.config.tick_interval_s
    if host.clock.now() < since + min(2 * timeout_s, host.config.leader_wait_s):
        return False
    heard = [group.hears(each.id) for each in present(group) if each.role is Role.VOTER]
    return len(heard) / 2 < sum(heard) < len(heard)


class Routes:
    """The part of `Router` that every request passes through."""

    def __init__(self, host: Host, key_ranges: Callable[[Group], KeyRange | None]) -> None:
        self.host = host
        self._groups = host.groups
        self.verbs: dict[str, Verb] = {}
        self._reading: set[str] = set()
        self._relayed: set[str] = set()
        self.leaving: set[GroupId] = set()
        """Groups that are still here, as followers, and are to go. What is written to them is sent to their
        leaders: a member that is removed would not hear what became of it."""
        self.starting = False
        """Not all verbs are registered yet. A host that asks for a missing one is sent to another replica."""
        self.written: dict[GroupId, int] = {}
        """Entries that this host's own clients have caused since its last report to the planner."""
        self.guided: dict[GroupId, int] = {}
        """Writes, in that time, of clients that go to whichever host leads the group."""
        self.ranges = RangeMap(self)
        self.key_ranges = key_ranges
        self._learned: dict[GroupId, GroupRow] = {}
        self._informants: dict[GroupId, str] = {}
        """The host that told of a learned group. It is asked first, but need not lead it."""
        self._leaders: dict[GroupId, str] = {}
        self._direct: dict[GroupId, str] = {}
        """Where leaders answered themselves when they were last asked. What others say of them may be old: a
        host may have moved."""
        host.answer(CALL, self._asked, _owner=owner_of)

    def register(self, name: str, method: Verb, *, reads: bool = False, relayed: bool = False) -> None:
        """Serve an RPC method with this host's replicas.

        Args:
            reads: It writes nothing, so a replica whose disk is full leaves it to the leader.
            relayed: It may need the leader's host. Another replica passes it on if that is unreachable.
        """
        self.verbs[name] = method
        if reads:
            self._reading.add(name)
        if relayed:
            self._relayed.add(name)

    @property
    def directory(self) -> Directory | None:
        group = self._groups.get(DIRECTORY)
        machine = None if group is None else group.machine
        return machine if isinstance(machine, Directory) else None

    @property
    def table(self) -> Table:
        directory = self.directory
        return NOTHING if directory is None else directory.table

    @property
    def has_table(self) -> bool:
        """Whether this host is in a cluster, and has its table here."""
        group = self._groups.get(DIRECTORY)
        return group is not None and not is_blank(group)

    def find(self, key: bytes) -> GroupRow | None:
        """The group that has `key`, as this host knows it."""
        row = self.table.find(key)
        if row is not None and self._may_have(row.id, key):
            return row
        # The groups here know their own keys, and need no table.
        groups = self._groups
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

    def look_up(self, key: bytes) -> Range | None:
        """The source of `ranges`."""
        row = self.find(key)
        return None if row is None else Range(row.id, row.key_range.start, row.key_range.end)

    def local(self, range_: Range, may_write: bool) -> Group | None:
        """The replica on this host, if it serves the range now. Corrects `ranges` by what it knows."""
        if may_write:
            self.written[range_.group] = self.written.get(range_.group, 0) + 1
        group = self._groups.get(range_.group)
        if group is None or not self.serves(group, stale=False, may_write=may_write):
            return None
        if is_stranded(group):
            return None
        keys = self.key_ranges(group)
        if keys is not None and (keys.start != range_.start or keys.end != range_.end):
            self.ranges.update(Range(group.id, keys.start, keys.end))
        return group

    def take_written(self) -> dict[GroupId, int]:
        """`written`, as far as it says where leaders should be. Both counts start again."""
        written, guided, self.written, self.guided = self.written, self.guided, {}, {}
        return unguided(written, guided)

    def leader_of(self, group_id: GroupId) -> str | None:
        """The address of the host that probably leads a group."""
        group = self._groups.get(group_id)
        if group is None or not is_member(group):
            return self._leaders.get(group_id)
        leader = group.leader
        if leader is None:
            return None
        return self.host.address if leader.id == group.member_id else self._now_at(leader)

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
        group = self._groups.get(id_)
        if group is None:
            return self.host.taken_into(id_) is None
        return not is_member(group) or self._has(group, key)

    def _has(self, group: Group, key: bytes) -> bool:
        keys = self.key_ranges(group)
        return keys is not None and key in keys and is_member(group) and not self.is_stray(group)

    def is_stray(self, group: Group) -> bool:
        """Whether it is an unreported part of a range that was dropped without a seal."""
        table = self.table
        return bool(table.allocation.unsealed) and is_stray(table, self._groups, group)

    def serves(self, group: Group, stale: bool = False, may_write: bool = False) -> bool:
        """Whether requests are carried out by the group's member here. Else they go to another host.

        A member that lags answers only when it has caught up, and a snapshot may take minutes. Its leader
        answers at once. So it is for reads where the log has no room for entries. A write is refused there,
        until the member hears that it lags: then a majority has gone on without it. A slow host would
        keep its callers waiting for its own log.

        Args:
            stale: Who asks takes the state as it is.
            may_write: It is not known to be a read.
        """
        if not is_member(group) or group.id in self.leaving:
            return False
        if stale or (
            group.caught_up and group.host.slow is None and (may_write or not group.host.disk_spent)
        ):
            return True
        leader = group.leader
        return leader is None or leader.id == group.member_id or self.host.is_silent(leader.address)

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
            if row is None or len(asked) >= WAYS_MAX or group in self._groups:
                return None
            address = next((each for each in self._addresses(self._latest(row)) if each not in asked), None)
        return None if address is None or self.host.is_silent(address) else address

    def _latest(self, row: GroupRow) -> GroupRow:
        if row.id not in self._groups and self.host.taken_into(row.id) is not None:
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
        group = self._groups.get(row.id)
        keys = None if group is None or group.removed is None else self.key_ranges(group)
        if group is None or keys is None:
            return row
        own = self.row_of(group, keys)
        return own if own.stamp > row.stamp else row

    def _addresses(self, row: GroupRow) -> list[str]:
        """Where the group may be asked: its leader, as far as that is known, then voters, then learners; and
        hosts that are silent after all others."""
        here = self._groups.get(row.id)
        leader = None if here is None or not is_member(here) else here.leader
        first = self._leaders.get(row.id) if leader is None else leader.address
        first = first or self._informants.get(row.id)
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
            self._informants.clear()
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
        if self._informants.get(group) == leader:
            del self._informants[group]
        self._direct.pop(group, None)

    def _asked(self, body: bytes) -> Awaitable[bytes]:
        """Another host asks, as it knows of a member here. This host does not send it on: the asking host
        does."""
        group_id, key, verb, arguments = cbor2.loads(body)
        group = self._groups.get(group_id)
        answer = _Answer(self, group_id, key)
        is_early = self.starting and verb not in self.verbs
        if (
            group is None
            or is_early
            or not self.serves(group, stale=False, may_write=verb not in self._reading)
        ):
            failed = None if group is None else group.failed
            answer.later.resolve(encode_elsewhere(self._now(group_id), failed))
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
        group = self._groups.get(group_id)
        leader = None if group is None else group.leader
        return encode_value(value, None if leader is None else leader.address)

    def refusal(self, group_id: GroupId, error: Exception) -> bytes:
        """Likewise: it raised `error`."""
        return encode_elsewhere(self._now(group_id), error) if is_elsewhere(error) else encode_error(error)

    def _now(self, group_id: GroupId) -> GroupRow | None:
        """What is known here of a group that is not here: where it is, or which one took it in."""
        group = self._groups.get(self.host.taken_into(group_id) or 0)
        keys = None if group is None or not is_member(group) else self.key_ranges(group)
        if group is not None and keys is not None:
            return self.row_of(group, keys)
        row = self.table.group(group_id)
        return None if row is None else self._as_left(row)


class _Asked:
    """Asks hosts for a group until one has it, and says what its answer means."""

    __slots__ = ("_asked", "_body", "_group", "_router", "later")

    def __init__(self, router: Routes, group: GroupId, body: bytes) -> None:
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
            self._router.answered(self._group, self._asked[-1], leader)
        except Exception as error:  # what came of it there
            self.fail(error)
        else:
            self.later.resolve(value)

    def fail(self, error: Exception) -> None:
        undelivered = isinstance(error, (HostUnreachable, ClusterMismatch))
        if undelivered or isinstance(error, (Elsewhere, OutcomeUnknown)):
            self._router.forget(self._group, self._asked[-1])
        if isinstance(error, Elsewhere) and error.row is not None and error.row.id == self._group:
            try:
                self._router.learn(error.row)
                if self.ask_next():
                    return
            except Exception as unexpected:
                error = failure(unexpected, may_be_applied=True)
        self.later.fail(Elsewhere() if undelivered else error)


class _Answer:
    """Waits for what a verb gives, and says it as another host gets to hear it."""

    __slots__ = ("_group", "_key", "_router", "later")

    def __init__(self, router: Routes, group: GroupId, key: bytes | None) -> None:
        self._router = router
        self._group = group
        self._key = key
        self.later = Later()

    def resolve(self, value: object) -> None:
        try:
            answer = self._router.answer(self._group, self._key, value)
        except cbor2.CBOREncodeError as error:
            self.fail(error)
        except Exception as error:
            self.fail(failure(error, may_be_applied=True))
        else:
            self.later.resolve(answer)

    def fail(self, error: Exception) -> None:
        try:
            answer = self._router.refusal(self._group, error)
        except Exception as unexpected:
            self.later.fail(unexpected)  # the caller gets `OutcomeUnknown`
        else:
            self.later.resolve(answer)

    async def wait(self, found: Awaitable[object]) -> bytes:
        """The same in a task."""
        try:
            self.resolve(await found)
        except Exception as error:
            self.fail(error)
        return cast("bytes", await self.later)
