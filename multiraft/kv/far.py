"""The store on a host that has only some of its groups. Commands for the others go to their hosts."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AbstractContextManager, asynccontextmanager
from typing import Any, Final, cast

import trio

from multiraft.cluster.machines import DIRECTORY
from multiraft.cluster.open import Cluster
from multiraft.cluster.routing.router import Verb
from multiraft.cluster.routing.wire import Elsewhere, is_elsewhere
from multiraft.cluster.standing import is_member, key_range
from multiraft.cluster.table import GroupRow
from multiraft.errors import (
    GroupMerged,
    HostClosed,
    MultiraftError,
    OutcomeUnknown,
    StateMachineFailed,
    StorageFailed,
)
from multiraft.groups.group import Group
from multiraft.host.calls import Later
from multiraft.kv.commands import Moved, Operation, Page, Refused, Scan
from multiraft.kv.far_writes import DONE, WRITE, FarWrites, answer_writes, error_of
from multiraft.kv.keyspace import OperationError, OtherGroup
from multiraft.kv.machine import KeyValueMachines
from multiraft.kv.pages import Names
from multiraft.kv.ranges import Ranges
from multiraft.kv.store import AGAIN, LocalStore, Read, Waiter, reached
from multiraft.kv.values import dumps, loads
from multiraft.ranges.state.rows import Row
from multiraft.types import GroupId, KeyRange

TABLE_S: Final = 5.0
"""Between two looks at a table that is not there yet, or that came as a snapshot: nothing tells of these."""
HEARD_S: Final = 10.0
"""How long what others said counts more than a table with a quorum, which misses groups that end at once."""


class WideStore(LocalStore):
    """A `Store` of a whole cluster."""

    def __init__(
        self, cluster: Cluster, ranges: Ranges, machines: KeyValueMachines, nursery: trio.Nursery
    ) -> None:
        super().__init__(cluster.host, ranges, machines, nursery)
        self.cluster = cluster
        self._router = cluster.router
        self._writes = FarWrites(cluster.router, nursery)
        self.crowded = self._writes.crowded
        self._heard: dict[GroupId, tuple[GroupRow, float]] = {}
        """Groups that others named when keys were not where the table here has them, and when; the latest
        last."""
        verbs: dict[str, Verb] = {
            WRITE: answer_writes,
            "kv-read": self._read_here,
            "kv-ask": self._ask_here,
            "kv-scan": self._scan_here,
            "kv-names": self._names_here,
            "kv-count": self._count_here,
        }
        self._router.verbs.update(verbs)
        self._router.reading.update(verbs.keys() - {WRITE})

    def _here(self, group_id: GroupId, *, stale: bool = False, writes: bool = False) -> Group | None:
        """The group, if this host serves it now. Raises: GroupNotFound, where nobody else could have it."""
        group = self.host.groups.get(group_id)
        if group is not None and self._router.serves(group, stale=stale, may_write=writes):
            return group
        if self._router.has_table or (group is not None and is_member(group)):
            return None
        return self.host.group(group_id)

    def _known(self) -> dict[GroupId, KeyRange]:
        table = self._router.table
        found = {id_: keys for id_, keys in self._known_before().items() if id_ not in table.united}
        for row in table.groups.values():
            if row.id in self.host.groups or self.host.taken_into(row.id) is None:
                found[row.id] = row.key_range
        for row, _ in [*self._heard.values()]:
            known = table.groups.get(row.id)
            if row.id in table.united or (known is not None and _is_later(known, row)):
                del self._heard[row.id]
            else:  # what the table has within these keys was taken in by that group
                found = {id_: keys for id_, keys in found.items() if keys.start not in row.key_range}
                found[row.id] = row.key_range
        here = self._known_here()
        return found | {id_: keys for id_, keys in here.items() if id_ not in table.united}

    async def look_for(self, group_id: GroupId, key: bytes) -> bool:
        """Others may know of those that are elsewhere: the table here may be old, and its quorum lost."""
        group = self._here(group_id) if self._router.has_table else None
        # A member that joined after a split never gets the other half, and does not know which group that is.
        if not self._router.has_table or (group is not None and key in (key_range(group) or KeyRange())):
            return await super().look_for(group_id, key)
        row = await self._router.ask_around(key, group_id)
        if row is not None:
            self._forget(lambda other, _: other.id == row.id or other.key_range.start in row.key_range)
            self._heard[row.id] = row, trio.current_time()
        return row is not None

    def _forget(self, is_old: Callable[[GroupRow, float], bool]) -> bool:
        """Forget some of what was heard. Returns whether there was any such."""
        before = len(self._heard)
        self._heard = {id_: each for id_, each in self._heard.items() if not is_old(*each)}
        return len(self._heard) < before

    async def follow_table(self) -> None:
        """Go by the table when it has other ranges, for as long as the host is open.

        Nothing else tells a host without a copy that keys have come together: no command is sent anywhere
        that seems to have keys of two groups.
        """
        seen: object = None
        while True:
            table, directory = self._router.table, self._router.directory
            is_led = directory is not None and self.host.group(DIRECTORY).leader is not None
            forgot = is_led and self._forget(lambda _, at: trio.current_time() - at > HEARD_S)
            if forgot or seen != (table, table.divisions):
                seen = table, table.divisions
                self.division.hear()
            with trio.move_on_after(TABLE_S):
                await (trio.sleep_forever if directory is None else directory.moved.park)()

    def is_written(self, group_id: GroupId) -> bool:
        group = self.host.groups.get(group_id)
        return group_id in self._writes or (group is not None and group.proposals.awaited)

    # --- writes -----------------------------------------------------------------------------------

    def turn(self) -> AbstractContextManager[None]:
        return self._writes

    def submit_to(self, group_id: GroupId, command: bytes, waiter: Waiter) -> None:
        if group_id not in self._writes:
            group = self._here(group_id, writes=True)
            if group is not None:
                reached(group).start_proposal(command, waiter)
                return
        self._writes.add(group_id, command, waiter)

    def moved(self, moved: Moved, waiter: Waiter) -> None:
        place = self.place(moved.key)
        # Earlier writes of a key that has gone to another group wait for a fence: this one has to as well.
        stays = moved.group is None and self.division.fenced_at(moved.key) in (None, place)
        if not (stays and self._writes.add_earlier(place, moved.command, waiter)):
            super().moved(moved, waiter)

    async def propose_to(self, group_id: GroupId, command: bytes) -> object:
        try:
            try:
                group = self._here(group_id, writes=True)
                if group is not None:
                    return await reached(group).propose(command)
            except GroupMerged:
                raise
            except MultiraftError as error:
                if not is_elsewhere(error) or not self._router.has_table:
                    raise
            answer = await self._router.at_group(group_id, WRITE, [command], again=False)
        except GroupMerged:
            return Moved(command, group_id)
        ((kind, value),) = loads(answer)
        if kind == DONE:
            return cast("object", value)
        raise error_of(kind, value)

    # --- reads ------------------------------------------------------------------------------------

    def asks_again(self, error: BaseException) -> bool:
        """Also where the group has left this host meanwhile: others have it."""
        if isinstance(error, StateMachineFailed) and error.everywhere:
            return False
        gone = is_elsewhere(error) and not isinstance(error, (HostClosed, StorageFailed))
        return super().asks_again(error) or (gone and self._router.has_table)

    def read(self, key: bytes, operations: Sequence[Operation], waiter: Waiter) -> None:
        self.read_again(key, operations, waiter, 0.0)

    def read_again(self, key: bytes, operations: Sequence[Operation], waiter: Waiter, until: float) -> None:
        group_id = self.ranges.group_of(key)
        try:
            group = self._here(group_id)
        except GroupMerged:
            self._nursery.start_soon(self.read_elsewhere, operations, waiter, until)
            return
        if group is not None:
            reached(group).start_barrier(Read(self, group, operations, waiter, until))
            return
        later = self._router.start_at_group(group_id, "kv-read", operations)
        if later is None:
            self.read_there(group_id, operations, waiter)
        else:
            later.tell(_FarRead(self, group_id, operations, waiter))

    def read_there(self, group_id: GroupId, operations: Sequence[Operation], waiter: Waiter) -> None:
        """Read in a group elsewhere, wherever that is."""
        if self._nursery.cancel_scope.cancel_called:
            waiter.fail(HostClosed("the store is closed"))
        else:
            self._nursery.start_soon(self._read_there, group_id, operations, waiter)

    async def _read_there(self, group_id: GroupId, operations: Sequence[Operation], waiter: Waiter) -> None:
        try:
            answer = await self._router.at_group(group_id, "kv-read", operations, again=True)
        except MultiraftError as error:
            waiter.fail(error)
        else:
            waiter.resolve(loads(answer))

    def _read_here(self, group: Group, operations: Any) -> Later:
        answer = _ReadAnswer()
        reached(group).start_barrier(Read(self, group, operations, answer))
        return answer.later

    async def _ask(self, key: bytes, operation: Operation, *, stale: bool) -> object:
        group_id = self.ranges.group_of(key)
        if self._here(group_id, stale=stale) is not None:
            return await super()._ask(key, operation, stale=stale)
        found = loads(await self._router.at_group(group_id, "kv-ask", [key, operation, stale], again=True))
        if isinstance(found, Refused):
            raise OperationError(found.reason)
        if isinstance(found, Moved):
            raise OtherGroup(key)
        return found

    async def _ask_here(self, group: Group, arguments: Any) -> bytes:
        _, operation, stale = arguments
        try:
            return dumps(await self._ask_group(group, operation, stale=stale))
        except OperationError as error:
            return dumps(Refused(str(error)))
        except AGAIN:
            return dumps(Moved(b"", group.id))  # the host that asked looks where the key is now

    async def scan(self, wanted: Scan, group_id: GroupId, *, stale: bool = False) -> Page:
        try:
            here = self._here(group_id, stale=stale) is not None
        except GroupMerged:
            raise OtherGroup(wanted.start) from None
        if here:
            return await super().scan(wanted, group_id, stale=stale)
        row = [wanted.start, wanted.end, wanted.limit, wanted.max_bytes, wanted.now, stale]
        found = loads(await self._router.at_group(group_id, "kv-scan", row, again=True))
        if found is None:
            raise OtherGroup(wanted.start)
        items, complete = found
        return Page([(key, value) for key, value in items], complete)

    async def _scan_here(self, group: Group, row: Any) -> bytes:
        try:
            page = await super().scan(Scan(*row[:-1]), group.id, stale=row[-1])
        except OtherGroup:
            return dumps(None)
        return dumps([page.items, page.complete])

    # --- all keys -----------------------------------------------------------------------------------

    async def _names_of(
        self,
        groups: Sequence[GroupId],
        start: int,
        share: int | None,
        wanted: Callable[[bytes], object],
        kind: int | None,
    ) -> list[tuple[int, list[Row]]]:
        def read(names: Names) -> tuple[int, list[Row]]:
            return names.read(wanted, kind)

        def pick(part: Any) -> tuple[int, list[Row]]:
            following, rows = part
            return following, [(total, key) for total, key in rows if wanted(key)]

        return await self._of(groups, start, share, read, "kv-names", [start, share, kind], pick)

    async def _names_here(self, group: Group, arguments: Any) -> bytes:
        start, share, kind = arguments
        return await self._part_here(group, start, share, lambda names: names.read(lambda _: True, kind))

    async def _count_of_all(self) -> list[int]:
        return await self._of(self.ranges.groups, 0, None, Names.count, "kv-count", None, int)

    async def _count_here(self, group: Group, _: Any) -> bytes:
        return await self._part_here(group, 0, None, Names.count)

    async def _part_here(
        self, group: Group, start: int, share: int | None, read: Callable[[Names], object]
    ) -> bytes:
        """The rows of a group, and which keys it has: the asking host may know of others."""
        while True:
            keys = key_range(group)
            try:
                (found,) = await self._list([group.id], start, share, read)
            except OtherGroup:
                await self.division.wait(None if keys is None else keys.end)  # it has divided
                continue
            if key_range(group) == keys:  # else the barrier has brought a split, and this is one half
                return dumps([found, None if keys is None else [keys.start, keys.end]])

    async def _of(
        self,
        groups: Sequence[GroupId],
        start: int,
        share: int | None,
        read: Callable[[Names], Any],
        verb: str,
        arguments: object,
        pick: Callable[[Any], Any],
    ) -> list[Any]:
        """The rows of some groups: those here are read in one thread, the others on their hosts."""
        here = [group for group in groups if self._here(group) is not None]
        spans = self.ranges.spans()
        found: dict[GroupId, Any] = {}
        astray: list[OtherGroup] = []

        async def ask(group: GroupId) -> None:
            part, keys = loads(await self._router.at_group(group, verb, arguments, again=True))
            known = spans.get(group)
            if known is None or keys not in (None, [known.start, known.end]):
                astray.append(OtherGroup(b"" if known is None else _first_astray(known, *keys)))
            else:
                found[group] = pick(part)

        async with trio.open_nursery() as nursery:
            for group in {*groups} - {*here}:
                nursery.start_soon(ask, group)
            try:
                found |= zip(here, await self._list(here, start, share, read), strict=True)
            except OtherGroup as error:
                astray.append(error)
        if astray:
            raise astray[0]
        return [found[group] for group in groups]


class _ReadAnswer:
    """Waits for what is read here for another host."""

    __slots__ = ("later",)

    def __init__(self) -> None:
        self.later = Later()

    def resolve(self, value: object) -> None:
        self.later.resolve(dumps(value))

    def fail(self, error: Exception) -> None:
        self.later.fail(error)


class _FarRead:
    """Waits for what another host reads."""

    __slots__ = ("_group", "_operations", "_store", "_waiter")

    def __init__(
        self, store: WideStore, group: GroupId, operations: Sequence[Operation], waiter: Waiter
    ) -> None:
        self._store = store
        self._group = group
        self._operations = operations
        self._waiter = waiter

    def resolve(self, answer: Any) -> None:
        self._waiter.resolve(loads(answer))

    def fail(self, error: Exception) -> None:
        if isinstance(error, (Elsewhere, OutcomeUnknown)):  # it does no harm to read twice
            self._store.read_there(self._group, self._operations, self._waiter)
        else:
            self._waiter.fail(error)


def _first_astray(known: KeyRange, start: bytes, end: bytes | None) -> bytes:
    """A key that is not where it was thought to be, if a group has these keys instead of those `known`."""
    return known.start if start != known.start else min(each for each in (known.end, end) if each is not None)


def _is_later(known: GroupRow, heard: GroupRow) -> bool:
    """Whether the table has this by now. Of two rows of one version what was asked for counts: the table was
    found wrong."""
    return known.stamp > heard.stamp or known.key_range == heard.key_range


@asynccontextmanager
async def open_store(
    cluster: Cluster, ranges: Ranges, machines: KeyValueMachines
) -> AsyncIterator[WideStore]:
    """The store on an open host, as long as the block runs."""
    async with trio.open_nursery() as nursery:
        store = WideStore(cluster, ranges, machines, nursery)
        nursery.start_soon(store.sweep)
        nursery.start_soon(store.division.run)
        nursery.start_soon(store.follow_table)
        yield store
        await cluster.host.stop_answering()  # what others asked for still needs these tasks
        nursery.cancel_scope.cancel()
