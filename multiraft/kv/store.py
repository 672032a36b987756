"""The store as its doors see it: keys, wherever they are.

A door (HTTP, Redis) names a key and a command, and gets an outcome. It knows nothing of groups, nor of the
hosts that carry them. Two doors in one process share a store.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Hashable, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from typing import Final, Protocol, TypeVar, cast

import attrs
import trio

from multiraft.cluster.standing import is_member, key_range
from multiraft.errors import (
    GroupMerged,
    MultiraftError,
    NoLeader,
    OutcomeUnknown,
    ProposalDropped,
    SnapshotUnavailable,
)
from multiraft.groups.group import Group
from multiraft.host.host import Host
from multiraft.host.open import bare
from multiraft.kv.commands import (
    CLEAR_PROTOCOL,
    REWIND_PROTOCOL,
    Ask,
    List,
    Moved,
    Operation,
    Operations,
    Page,
    Refused,
    Scan,
    decode,
    encode_clear,
    encode_operations,
    encode_rewind,
    undone,
)
from multiraft.kv.division import Division
from multiraft.kv.expiry import SKEW_MS, expires_early
from multiraft.kv.keyspace import MomentPassed, OperationError, OtherGroup, TooMany
from multiraft.kv.machine import KeyValueMachine, KeyValueMachines
from multiraft.kv.pages import SUMS, Due, Names, Rows
from multiraft.kv.ranges import Ranges
from multiraft.kv.results import READ_TOO_LARGE, RESULT_BYTES_MAX, result_bytes
from multiraft.logs import get_logger
from multiraft.ranges.state.rows import Row
from multiraft.types import GroupId, KeyRange

READERS_MAX: Final = 2
"""Threads that read answers of many rows. Others wait."""

SWEEP_INTERVAL_S: Final = 1.0
"""Between two looks for keys that expired and that nobody asks for."""
SWEEP_KEYS: Final = 500
"""Expired keys in one entry."""
REWINDS_MAX: Final = 4
"""Ranges that a host rewinds at a time. Others wait."""

AGAIN: Final = (OtherGroup, GroupMerged, SnapshotUnavailable)
"""Why a read is tried again in a moment: its keys have gone to another group, or the state here is being
replaced by a snapshot."""

T = TypeVar("T")

log = get_logger("multiraft")

NAMES_LEAST: Final = 1000
"""Keys looked at for one answer, if there are so many. Asking all groups takes longer than to read these."""
NAMES_SHARE: Final = 8
"""Keys that each group is asked for at least, where their sums are merged into one order."""


class Waiter(Protocol):
    """Waits for an outcome. One of the two methods is called, once, and returns at once."""

    def resolve(self, value: object) -> None: ...

    def fail(self, error: Exception) -> None: ...


class Store(Protocol):
    """What a door talks to."""

    crowded: Collection[Hashable]
    """Places where many writes wait. Who has something under way lets that end first, or may be refused."""

    @property
    def ranges(self) -> object:
        """Another one whenever keys have gone to other places. What is written from then on may overtake what
        was written before: whoever relies on that order waits for it first."""

    def now_ms(self) -> int:
        """The time for commands and expiries: see `Host.now_ms`."""

    def place(self, key: bytes) -> Hashable:
        """Commands may have several keys if these have the same place."""

    def turn(self) -> AbstractContextManager[None]:
        """While the block runs, which waits for nothing, writes to other hosts gather. They leave at its end.

        Without it they leave a turn of the loop later.
        """

    def submit(self, key: bytes, command: bytes, waiter: Waiter) -> None:
        """Have a command (commands.py) take effect; the outcome is its result.

        Raises:
            MultiraftError: It certainly was not applied, and never will be. `waiter` is not told then.
        """

    async def propose(self, key: bytes, command: bytes) -> object:
        """The same for who has a task: the outcome, wherever the key is by now."""

    def moved(self, moved: Moved, waiter: Waiter) -> None:
        """Try again with a command whose outcome is `moved`: `waiter` gets another one."""

    def in_order(self, keys: Collection[bytes], call: Callable[[], None]) -> None:
        """Make `call` once writes of these keys would overtake none that were sent before: mostly at once.

        For a command that came back and is to be sent in parts. Its client begins nothing meanwhile.
        """

    def read(self, key: bytes, operations: Sequence[Operation], waiter: Waiter) -> None:
        """Carry out operations that change nothing (operations.py), linearizably; the outcome is a list.

        Their keys have one place. What they find is that of one moment, unless their group divides meanwhile.

        Raises:
            MultiraftError: As `submit`.
        """

    async def names(
        self, start: int, count: int | None, wanted: Callable[[bytes], object], kind: int | None = None
    ) -> tuple[int, list[bytes]]:
        """Keys in an order that numbers can name, from `start` on, and where to go on; SUMS: nowhere.

        Looks at some `count` of them, None for all. A key that is there all the while comes once.
        """

    async def count(self) -> int:
        """How many keys there are."""

    async def clear(self) -> None:
        """Delete all keys. Those of a place go at the same moment, and each place has a moment of its own.

        Raises:
            OutcomeUnknown: Some may still be there.
            ProposalDropped: Nothing was done: a host does not know how.
        """


class LocalStore:
    """A `Store` whose groups are all on this host. The parts that a store of many hosts has on each."""

    def __init__(self, host: Host, ranges: Ranges, machines: KeyValueMachines, nursery: trio.Nursery) -> None:
        self.host = host
        self.crowded: Collection[Hashable] = ()
        self.ranges = ranges
        """How the keys are divided now. Another object whenever that changes."""
        self._begun = ranges.spans()
        self.division = Division(self, self._known, nursery)
        self._machines = machines
        self._nursery = nursery
        self._readers = trio.CapacityLimiter(READERS_MAX)
        self._has_met_peer = False
        self._rewinding: set[GroupId] = set()
        self._rewinders = trio.CapacityLimiter(REWINDS_MAX)

    def now_ms(self) -> int:
        return self.host.now_ms()

    def begin_with(self, ranges: Ranges) -> None:
        """Before anything is served: how the keys are divided was not known before."""
        self.ranges, self._begun = ranges, ranges.spans()

    def _known(self) -> dict[GroupId, KeyRange]:
        """The groups that there are, with their keys, as far as this host knows."""
        return self._known_before() | self._known_here()

    def _known_before(self) -> dict[GroupId, KeyRange]:
        """What the store began with."""
        return {id_: keys for id_, keys in self._begun.items() if self.host.taken_into(id_) is None}

    def _known_here(self) -> dict[GroupId, KeyRange]:
        """What the groups here say themselves."""
        ranges = ((group.id, key_range(group)) for group in self.host.groups.values() if is_member(group))
        return {id_: keys for id_, keys in ranges if keys is not None}

    def place(self, key: bytes) -> GroupId:
        return self.ranges.group_of(key)

    def turn(self) -> AbstractContextManager[None]:
        return nullcontext()

    def submit(self, key: bytes, command: bytes, waiter: Waiter) -> None:
        group_id = self.ranges.group_of(key)
        self._check_time(group_id, command)
        try:
            self.submit_to(group_id, command, waiter)
        except GroupMerged:
            self.moved(Moved(command, group_id), waiter)

    def _check_time(self, group_id: GroupId, command: bytes) -> None:
        """Raises: ProposalDropped if the command's time is unverified, or its key would expire at once."""
        group = self.host.groups.get(group_id)
        if not self._is_clock_compared(group) and isinstance(decode(command), Operations):
            raise ProposalDropped("this host has not reached a peer yet to compare its clock")
        if group is not None and (time := _time_of(group)) > self.now_ms() + SKEW_MS:
            decoded = decode(command)
            if isinstance(decoded, Operations) and any(
                expires_early(each, decoded.now, time) for each in decoded.operations
            ):
                raise ProposalDropped(
                    f"a wrong clock put the time of group {group_id} ahead, so the key would expire at once; "
                    "the group recovers once all its hosts are up and run this version"
                )

    def _is_clock_compared(self, group: Group | None) -> bool:
        """Whether this host has met a peer, or needs none to write to the group."""
        if self._has_met_peer or (group is not None and (not group.routes or group in self.host.leading)):
            return True
        protocols = {peer.protocol for each in self.host.groups.values() for peer in each.routes.values()}
        self._has_met_peer = any(protocols)
        return self._has_met_peer or not protocols

    def submit_to(self, group_id: GroupId, command: bytes, waiter: Waiter) -> None:
        """The same, for a group by its id. Raises: GroupMerged."""
        reached(self.host.group(group_id)).start_proposal(command, waiter)

    async def look_for(self, group_id: GroupId, key: bytes) -> bool:  # noqa: ARG002 - the groups here tell
        """The group does not have the key, as was thought. Returns whether more is known of it now."""
        await trio.lowlevel.checkpoint()
        return False

    def is_written(self, group_id: GroupId) -> bool:  # noqa: ARG002 - all groups are here
        """Whether anything that was given to `submit_to` may be on its way to the group."""
        return True

    def moved(self, moved: Moved, waiter: Waiter) -> None:
        """The outcome of a command is that its key belongs to another group by now: `waiter` gets another."""
        self.division.moved(moved, waiter)

    def in_order(self, keys: Collection[bytes], call: Callable[[], None]) -> None:
        self.division.in_order(keys, call)

    def asks_again(self, error: BaseException) -> bool:
        """Whether a read that ended so is asked again in a moment: it may find its keys then."""
        return isinstance(error, AGAIN)

    def read(self, key: bytes, operations: Sequence[Operation], waiter: Waiter) -> None:
        self.read_again(key, operations, waiter, 0.0)

    def read_again(self, key: bytes, operations: Sequence[Operation], waiter: Waiter, until: float) -> None:
        """As `read`, for keys that were not where they were thought to be; until then they are looked for."""
        try:
            group = self.host.group(self.ranges.group_of(key))
        except GroupMerged:
            self._nursery.start_soon(self.read_elsewhere, operations, waiter, until)
        else:
            reached(group).start_barrier(Read(self, group, operations, waiter, until))

    async def read_elsewhere(self, operations: Sequence[Operation], waiter: Waiter, until: float) -> None:
        """The keys have gone to another group: ask that, once it is known."""
        if len(operations) > 1:  # or to several
            await self._read_each(operations, waiter, until)
            return
        key = operations[0][1]
        until = until or trio.current_time() + self.host.config.leader_wait_s
        if self.division.is_over(until):
            waiter.fail(_not_found(key))
            return
        await self.division.wait(key)
        try:
            self.read_again(key, operations, waiter, until)
        except MultiraftError as error:
            waiter.fail(error)

    async def _read_each(self, operations: Sequence[Operation], waiter: Waiter, until: float) -> None:
        distinct = {tuple(operation): Outcome() for operation in operations}  # a repeated key is read once
        for operation, outcome in distinct.items():
            self._nursery.start_soon(self.read_elsewhere, [operation], outcome, until)
        outcomes = [distinct[tuple(operation)] for operation in operations]
        try:
            waiter.resolve([cast("list[object]", await outcome.wait())[0] for outcome in outcomes])
        except MultiraftError as error:
            waiter.fail(error)

    # --- for doors that have a task for each request ----------------------------------------------

    async def propose(self, key: bytes, command: bytes) -> object:
        """As `submit`."""
        group_id = self.ranges.group_of(key)
        self._check_time(group_id, command)
        return await self.settled(await self.propose_to(group_id, command))

    async def propose_to(self, group_id: GroupId, command: bytes) -> object:
        """The same, for keys of one group. The result may be `Moved`: see `settled`."""
        try:
            return await reached(self.host.group(group_id)).propose(command)
        except GroupMerged:
            return Moved(command, group_id)

    async def settled(self, result: object) -> object:
        """The result of a command, wherever its key is by now."""
        while type(result) is Moved:
            outcome = Outcome()
            self.moved(result, outcome)
            result = await outcome.wait()
        return result

    async def ask(self, key: bytes, operation: Operation, *, stale: bool = False) -> object:
        """As `read`; `stale`: at once, from what this host has.

        Raises:
            OperationError: The key has another type, for one.
        """
        until = trio.current_time() + self.host.config.leader_wait_s
        while True:
            try:
                return await self._ask(key, operation, stale=stale)
            except Exception as error:
                if not self.asks_again(error):
                    raise
                if self.division.is_over(until):
                    raise _not_found(key) from None
            await self.division.wait(key)

    async def _ask(self, key: bytes, operation: Operation, *, stale: bool) -> object:
        """The same of the group that is thought to have the key. Raises: OtherGroup."""
        return await self._ask_group(self.host.group(self.ranges.group_of(key)), operation, stale=stale)

    async def _ask_group(self, group: Group, operation: Operation, *, stale: bool) -> object:
        if stale:
            await trio.lowlevel.checkpoint()
        else:
            await reached(group).read_barrier()
        return await self._carry_out(group, operation, 1 if stale else self.now_ms())

    async def scan(self, wanted: Scan, group_id: GroupId, *, stale: bool = False) -> Page:
        """The strings in a range of one group's keys. Raises: OtherGroup when some of them are not."""
        try:
            return await self._scan(wanted, group_id, stale=stale)
        except MultiraftError as error:
            if not self.asks_again(error):
                raise
            raise OtherGroup(wanted.start) from None

    async def _scan(self, wanted: Scan, group_id: GroupId, *, stale: bool) -> Page:
        group = self.host.group(group_id)
        if not stale:
            await reached(group).read_barrier()
            # After the barrier: before it, this host may not have compared its clock with any peer's.
            wanted = attrs.evolve(wanted, now=self.now_ms())
        while True:
            rows = cast("Rows", group.stale_query(wanted))
            try:
                return await self.in_thread(rows.read)
            except MomentPassed as passed:
                await self.sweep_keys(group, wanted.now, passed.args)

    async def _carry_out(self, group: Group, operation: Operation, now: int) -> object:
        while True:
            try:
                return group.stale_query(Ask(operation, now))
            except MomentPassed as passed:
                await self.sweep_keys(group, now, passed.args)
            except TooMany as many:
                return await self.in_thread(many.read)

    @staticmethod
    async def sweep_keys(group: Group, now: int, keys: tuple[bytes, ...]) -> None:
        """Have the group's log say that these have expired. What is read here then says so, too."""
        await group.propose(encode_operations(now, [["sweep", *keys[:SWEEP_KEYS]]]))

    def later(self, job: Callable[[int], Awaitable[None]], now: int) -> None:
        """Have what a read could not do at once done in a task."""
        self._nursery.start_soon(job, now)

    async def in_thread(self, job: Callable[[], T]) -> T:
        return await trio.to_thread.run_sync(job, limiter=self._readers, abandon_on_cancel=True)

    # --- all keys ---------------------------------------------------------------------------------

    async def names(
        self, start: int, count: int | None, wanted: Callable[[bytes], object], kind: int | None = None
    ) -> tuple[int, list[bytes]]:
        parts = await self._of_one_division(lambda: self._some_names(start, count, wanted, kind))
        following = min(part for part, _ in parts)
        found = sorted(row for _, rows in parts for row in rows if int.from_bytes(row[0], "big") < following)
        return following, [key for _, key in found]

    async def _some_names(
        self, start: int, count: int | None, wanted: Callable[[bytes], object], kind: int | None
    ) -> list[tuple[int, list[Row]]]:
        """Of all groups, as `Names.read`, so that about `count` keys are before the first end."""
        groups = self.ranges.groups
        if count is None:
            return await self._names_of(groups, start, None, wanted, kind)
        count = max(count, NAMES_LEAST)
        share = max(2 * count // len(groups), NAMES_SHARE)
        parts = dict(zip(groups, await self._names_of(groups, start, share, wanted, kind), strict=True))
        # Sums are spread evenly. So this tells how many keys there are, and how far `count` of them reach.
        density = sum(share / (following - start) for following, _ in parts.values() if following < SUMS)
        end = min(start + count / density, SUMS) if density else SUMS
        if full := [group for group, (following, _) in parts.items() if following < end]:
            parts |= zip(full, await self._names_of(full, start, count, wanted, kind), strict=True)
        return [*parts.values()]

    async def _names_of(
        self,
        groups: Sequence[GroupId],
        start: int,
        share: int | None,
        wanted: Callable[[bytes], object],
        kind: int | None,
    ) -> list[tuple[int, list[Row]]]:
        return await self._list(groups, start, share, lambda names: names.read(wanted, kind))

    async def count(self) -> int:
        return sum(await self._of_one_division(self._count_of_all))

    async def _count_of_all(self) -> list[int]:
        return await self._list(self.ranges.groups, 0, None, Names.count)

    async def clear(self) -> None:
        for group in self.host.groups.values():
            if (earlier := group.older_host(CLEAR_PROTOCOL)) is not None:
                raise ProposalDropped(f"the host at {earlier} runs an earlier version, which cannot do this")
        try:
            async with trio.open_nursery() as nursery:
                for keys in self.ranges.spans().values():
                    nursery.start_soon(self._clear, keys)
        except ExceptionGroup as errors:
            raise OutcomeUnknown(f"not all keys are deleted: {bare(errors)}") from errors

    async def _clear(self, keys: KeyRange) -> None:
        """Clear whichever groups have these keys by now: each says where the next one begins."""
        start: bytes | None = keys.start
        while start is not None and (keys.end is None or start < keys.end):
            key = start or b"\0"
            start = cast("bytes | None", await self.propose(key, encode_clear(key)))

    async def _of_one_division(self, ask: Callable[[], Awaitable[list[T]]]) -> list[T]:
        """What all groups have, as of a division that lasts meanwhile: else keys are missed, or come twice.

        Raises: NoLeader, and others: as `submit`.
        """
        until = trio.current_time() + self.host.config.leader_wait_s
        while True:
            ranges, astray = self.ranges, None
            try:
                found = await ask()
            except Exception as caught:
                error = bare(caught) if isinstance(caught, ExceptionGroup) else caught
                if not self.asks_again(error):
                    raise error from None
                if trio.current_time() >= until:
                    raise NoLeader(f"not all groups answer as of one division of the keys: {error}") from None
                astray = error.args[0] if isinstance(error, OtherGroup) else None
            else:
                if self.ranges is ranges:
                    return found
            await self.division.wait(astray)

    async def _list(
        self, group_ids: Sequence[GroupId], start: int, share: int | None, read: Callable[[Names], T]
    ) -> list[T]:
        """What each of these groups has, read in one thread. Raises: OtherGroup, see `_of_one_division`."""
        spans = self.ranges.spans()
        groups = [self.host.group(group) for group in group_ids]
        try:
            async with trio.open_nursery() as nursery:
                for group in groups:
                    nursery.start_soon(group.read_barrier)
        except ExceptionGroup as errors:
            raise bare(errors) from None  # another host may have asked, and has to know what it is
        now = self.now_ms()
        found: list[T] = []

        def read_all() -> None:
            for names in begun:
                found.append(read(names))  # noqa: PERF401 - those before one that raises are kept

        while len(found) < len(groups):
            rest = groups[len(found) :]
            for group in rest:
                if key_range(group) not in (None, spans.get(group.id)):
                    raise OtherGroup(spans[group.id].start if group.id in spans else b"")
            begun = [cast("Names", group.stale_query(List(start, share, now))) for group in rest]
            states = [(each, each.keys) for each in (cast("KeyValueMachine", g.machine) for g in rest)]
            try:
                await self.in_thread(read_all)
            except MomentPassed as passed:
                await self.sweep_keys(groups[len(found)], now, passed.args)
            if any(machine.keys is not keys for machine, keys in states):  # their rows are being deleted
                raise SnapshotUnavailable("a copy has left this host, or was replaced, while it was read")
        return found

    # --- keys that expired --------------------------------------------------------------------------

    async def sweep(self) -> None:
        """For as long as the host is open: delete keys that expired, in the groups that are led here.

        And look whether there is room to merge files.
        """
        while True:
            await trio.sleep(SWEEP_INTERVAL_S)
            await self.in_thread(self._machines.database.watch_room)
            now = self.now_ms()
            suspects = self.host.leading if self._machines.time_max > now + SKEW_MS else ()
            ahead = [group for group in suspects if _time_of(group) > now + SKEW_MS]
            if ahead and not any(each.older_host(REWIND_PROTOCOL) for each in self.host.groups.values()):
                for group in ahead:
                    if group.id not in self._rewinding:
                        self._rewinding.add(group.id)
                        self._nursery.start_soon(self._rewind, group)
            for group_id, machine in [*self._machines.expiring.items()]:
                await self._sweep_group(group_id, machine, self.now_ms())

    async def _rewind(self, group: Group) -> None:
        """Set back a range's time. After a failure, its leader's next sweep continues."""
        with suppress(MultiraftError):
            async with self._rewinders:
                # A replica that was never met may be older too, and would stop at this command.
                while all(peer.protocol >= REWIND_PROTOCOL for peer in group.routes.values()):
                    ahead_s = (_time_of(group) - self.now_ms()) // 1000
                    if await group.propose(encode_rewind(self.now_ms())):
                        log.warning("set a range's time back to the clock", group=group.id, ahead_s=ahead_s)
                        break
        self._rewinding.discard(group.id)

    async def _sweep_group(self, group_id: GroupId, machine: KeyValueMachine, now: int) -> None:
        group = self.host.groups.get(group_id)
        if group is None or group.leader is None or group.leader.id != group.member_id:
            return
        keys = machine.keys
        while (start := keys.next_moment) <= now:
            due = Due(keys, now, SWEEP_KEYS)
            keys.next_moment = now + 1  # lower again if something is written that expires before
            try:
                found, following = await self.in_thread(due.read)
                if found:
                    await self.sweep_keys(group, now, tuple(found))
            except BaseException as error:
                keys.next_moment = min(keys.next_moment, start)
                if not isinstance(error, MultiraftError):
                    raise
                return  # whoever leads next does it
            if keys.next_moment > now:
                keys.next_moment = following


class Read:
    """Waits for a read's barrier, and reads."""

    __slots__ = ("_group", "_operations", "_store", "_until", "_waiter")

    def __init__(
        self,
        store: LocalStore,
        group: Group,
        operations: Sequence[Operation],
        waiter: Waiter,
        until: float = 0.0,
    ) -> None:
        self._until = until
        """When it gives up on finding the group; 0: it was not looked for yet."""
        self._store = store
        self._group = group
        self._operations = operations
        self._waiter = waiter

    def fail(self, error: Exception) -> None:
        store = self._store
        if store.asks_again(error):
            store.later(lambda _: store.read_elsewhere(self._operations, self._waiter, self._until), 0)
        else:
            self._waiter.fail(error)

    def resolve(self, _: object) -> None:
        now = self._store.now_ms()
        try:
            self._waiter.resolve(self._read_all(now))
        except (MomentPassed, TooMany, *AGAIN):
            self._store.later(self._slowly, now)
        except MultiraftError as error:
            self._waiter.fail(error)

    def _read_all(self, now: int) -> list[object]:
        results: list[object] = []
        size = 0
        for operation in self._operations:
            if results and (size := size + result_bytes(results[-1])) > RESULT_BYTES_MAX:
                return self._too_large()
            results.append(self._read(operation, now))
        return results

    def _too_large(self) -> list[object]:
        return [Refused(READ_TOO_LARGE)] * len(self._operations)

    def _read(self, operation: Operation, now: int) -> object:
        try:
            return self._group.stale_query(Ask(operation, now))
        except OperationError as error:
            return Refused(str(error))

    async def _slowly(self, now: int) -> None:
        """Some of it has to be read in a thread, or an entry has to say first that a key has expired."""
        results: list[object] = []
        size = 0
        try:
            while len(results) < len(self._operations):
                size = size + result_bytes(results[-1]) if results else 0
                if size > RESULT_BYTES_MAX:
                    results = self._too_large()
                    break
                try:
                    results.append(self._read(self._operations[len(results)], now))
                except MomentPassed as passed:
                    await self._store.sweep_keys(self._group, now, passed.args)
                    results.clear()  # all of them are to be read at one moment
                except TooMany as many:
                    results.append(await self._store.in_thread(many.read))
        except AGAIN:
            await self._store.read_elsewhere(self._operations, self._waiter, self._until)
        except MultiraftError as error:
            self._waiter.fail(error)
        else:
            self._waiter.resolve(results)


class Outcome:
    """Waits in a task for what a `Waiter` is told."""

    def __init__(self) -> None:
        self._told = trio.Event()
        self.value: object = None
        self.error: Exception | None = None

    def resolve(self, value: object) -> None:
        self.value = value
        self._told.set()

    def fail(self, error: Exception) -> None:
        self.value = undone(error)
        self.error = error if self.value is None else None
        self._told.set()

    async def wait(self) -> object:
        """The value. Raises: The error."""
        await self._told.wait()
        if self.error is not None:
            raise self.error
        return self.value


def reached(group: Group) -> Group:
    """`group`, for a request that its leader has to hear of.

    Raises: NoLeader, at once, if this host is cut off from it. Its clients had better ask another host, and
        each would wait for `leader_wait_s` to hear that. Programs have their calls wait as they are told.
    """
    if group.no_leader_since is not None and group.cut_off:
        raise NoLeader(
            f"group {group.id} has had no leader for {group.host.config.leader_wait_s:g} s, and this host "
            "does not hear enough of its hosts: ask another"
        )
    return group


def _time_of(group: Group) -> int:
    machine = group.machine
    return machine.keys.time if type(machine) is KeyValueMachine else 0


def _not_found(key: bytes) -> NoLeader:
    return NoLeader(f"the group of key {key!r} was not found, or a snapshot is replacing its state here")
