"""How a store's keys are divided over groups now, and how writes keep their order while that changes.

A group that has divided refuses writes to the keys that it gave away, and one that was taken into another
refuses all. Such a write returns undone (`Moved`), and goes to the group that has the key now. Only writes of
one client that sends them without waiting have an order to keep. Three rules keep it:

1. A change takes effect as soon as it is known. A client that has commands under way then begins no further
   ones until these have ended (redis/session.py). All others go on at once. The same holds whenever a write
   comes back and has to wait.
2. In that moment a *fence*, an entry that changes nothing, goes to each group from which writes may come
   back. What went there before it has come back when the fence has. Where none are under way, it passes.
3. Writes that came back from a group wait for that group's fence. Then they go on together, in their order.

So all writes that a client has under way for one key are with one group, or wait for it. A group that is slow
to answer holds up nothing but what was sent to it.

A group may give keys away and take them in again, and this host hear of neither. A write that it refused in
between must not be overtaken by one that it takes afterwards. To other hosts writes go one call after the
other, and those behind a refused one come back unsent (far_writes.py). A member here has many under way. But
the store learns of a half as soon as that opens here, and the union takes several more rounds with this host.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from copy import copy
from functools import partial
from math import inf
from time import thread_time
from typing import TYPE_CHECKING, Final

import trio

from multiraft.cluster.standing import key_range
from multiraft.errors import HostClosed, MultiraftError, ProposalDropped
from multiraft.events import GroupCreated, GroupUnited, MembersChanged, SnapshotInstalled
from multiraft.kv.commands import TWO_GROUPS, Moved, decode, encode_operations, is_for
from multiraft.kv.ranges import Ranges, covers
from multiraft.types import GroupId, KeyRange

if TYPE_CHECKING:
    from multiraft.kv.store import LocalStore, Waiter

LOOK_S: Final = 0.005
"""Between two looks for a new group that is about to open."""
LOOK_ALL_S: Final = 0.04
"""The same at the keys of all groups, which takes a while where there are hundreds."""
LOOK_ALL_TIMES: Final = 4
"""Or so many times as long as that took: with ten thousand groups a host would do nothing else."""
IDLE_TIMES: Final = 20
"""After a look for which nobody waited, so many times as long passes before the next."""
IDLE_S_MAX: Final = 0.25
FENCE: Final = encode_operations(0, [["version", b"\0"]])
"""A command that changes nothing. Its outcome, whatever it is, comes behind those of all before it."""
PROBE_S: Final = 0.1
"""Where nothing is learned for so long, a group is asked whether it has the refused key again."""
SOUGHT_MAX: Final = 100
"""Groups whose keys are looked for at a time. Those of further ones wait for their turn."""

Write = tuple[bytes, bytes, "Waiter"]
"""A key, its command, and who waits for it."""


class Division:
    """The ranges of one store, and what waits for them to change."""

    def __init__(
        self, store: LocalStore, known: Callable[[], Mapping[GroupId, KeyRange]], nursery: trio.Nursery
    ) -> None:
        self._store = store
        self._known = known
        self._nursery = nursery
        self._late: dict[GroupId, list[Write]] = {}
        """Writes that came back undone, by the group that they came from."""
        self._fences: dict[Fence, tuple[GroupId, KeyRange | None]] = {}
        """Those that are out, the oldest first: to which group, and the keys that it had until then."""
        self._behind: list[tuple[Collection[bytes], Callable[[], None]]] = []
        """See `in_order`."""
        self._astray: set[bytes] = set()
        """Keys that reads did not find where they were thought to be."""
        self._sought: set[GroupId] = set()
        """Groups of which a task finds out where their keys have gone."""
        self._probe_at: dict[GroupId, float] = {}
        """When groups are asked whose writes wait for news. While one is asked, that is never."""
        self._news = trio.Event()
        """Something has happened to groups here, or `_wanted`."""
        self._wanted = trio.Event()
        """Somebody waits for the next look."""
        self._learned_at = -inf

    def is_over(self, until: float) -> bool:
        """Whether whoever looks for a key since `leader_wait_s` before `until` is to give up.

        Not while there is news: a group may divide again before it was asked, and its halves, too.
        """
        return trio.current_time() >= max(until, self._learned_at + self._store.host.config.leader_wait_s)

    def moved(self, moved: Moved, waiter: Waiter) -> None:
        """A write came back undone: it is another group's by now, or its group's member here was removed."""
        key, group = moved.key, moved.group
        if group is None:
            group = self.fenced_at(key)
        if group is not None and (self._is_fenced(group) or self._store.place(key) == group):
            self._late.setdefault(group, []).append((key, moved.command, waiter))
            self._store.ranges = copy(self._store.ranges)  # for rule 1
            if not self._is_fenced(group):
                self._want()
        else:
            # Nothing is to be learned any more, and nothing of its key waits. A task sent it that had looked
            # before the change was known, or the group has the key on other hosts.
            self._send(key, moved.command, waiter)

    def in_order(self, keys: Collection[bytes], call: Callable[[], None]) -> None:
        """See `Store.in_order`."""
        if (self._fences or self._late) and any(map(self._waits, keys)):
            self._behind.append((keys, call))
        else:
            call()

    def _waits(self, key: bytes) -> bool:
        """Whether earlier writes of the key may have to be sent once more."""
        return self.fenced_at(key) is not None or self._store.place(key) in self._late

    async def wait(self, key: bytes | None = None) -> None:
        """A read of `key` went to the wrong group: return in a moment, when more may be known."""
        if key is not None and len(self._astray) < SOUGHT_MAX:
            self._astray.add(key)
        self._want()
        await trio.sleep(LOOK_S)

    def hear(self) -> None:
        """More may be known of the ranges. Nobody waits for that."""
        self._news.set()

    def _want(self) -> None:
        self._wanted.set()
        self._news.set()

    # --- learning ---------------------------------------------------------------------------------

    async def run(self) -> None:
        """For as long as the host is open."""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._listen)
                while True:
                    began = trio.current_time()
                    await self._look(nursery)  # at the start, too: the first table may be old
                    idle_s = IDLE_TIMES * (trio.current_time() - began)
                    with trio.move_on_after(min(idle_s, IDLE_S_MAX)):
                        await self._wanted.wait()
                    await self._news.wait()
                    self._news, self._wanted = trio.Event(), trio.Event()
        except* HostClosed:
            pass

    async def _listen(self) -> None:
        async for event in self._store.host.events():
            if isinstance(event, GroupCreated) and self._is_news(event.group):
                self._want()  # at once: see the head of this file
            elif isinstance(event, GroupUnited) or (
                isinstance(event, (MembersChanged, SnapshotInstalled)) and self._is_news(event.group)
            ):
                self.hear()

    def _is_news(self, group_id: GroupId) -> bool:
        """Whether a group here has other keys than was known. Members change several times for each copy that
        moves, and to look at all groups takes a while."""
        group = self._store.host.groups.get(group_id)
        keys = None if group is None else key_range(group)
        return keys is not None and not self._store.ranges.has(group_id, keys)

    async def _look(self, nursery: trio.Nursery) -> None:
        """Learn of new groups until there is one for each write that came back."""
        until = trio.current_time() + self._store.host.config.leader_wait_s
        groups, seen, due = self._store.host.groups, 0, -inf
        while True:
            now = trio.current_time()
            # While writes wait, it is mostly for a new half to open here.
            if len(groups) != seen or now >= due:
                seen, began = len(groups), thread_time()
                self._learn()
                due = now + max(LOOK_ALL_S, LOOK_ALL_TIMES * (thread_time() - began))
            unfenced = [group for group in self._late if not self._is_fenced(group)]
            if not unfenced and not self._astray:
                return
            if self.is_over(until):
                for group in unfenced:
                    self._probe_at.pop(group, None)
                    for key, _, waiter in self._late.pop(group):
                        waiter.fail(ProposalDropped(f"key {key!r} has gone to a group that was not found"))
                self._call_behind()
                return
            for group in unfenced:
                if now >= self._probe_at.setdefault(group, now + PROBE_S):
                    self._probe(group)
            keys, self._astray = self._astray.union(self._late[each][0][0] for each in unfenced), set()
            for key in keys:
                group = self._store.place(key)
                if group not in self._sought and len(self._sought) < SOUGHT_MAX:
                    self._sought.add(group)
                    nursery.start_soon(self._seek, group, key)
            await trio.sleep(LOOK_S)

    async def _seek(self, group: GroupId, key: bytes) -> None:
        """Each by itself: a host that is slow to answer holds up no other group's keys."""
        try:
            if await self._store.look_for(group, key):
                self._learn()
        finally:
            self._sought.discard(group)

    def _probe(self, group: GroupId) -> None:
        """Have the group say, by its log, whether it has the first key that it refused. If so, it gets the
        writes again."""

        def answered(has_it: bool) -> None:
            if self._probe_at.pop(group, None) is not None and has_it and not self._is_fenced(group):
                self._store.ranges = copy(self._store.ranges)  # for rule 1
                self._fence([group], self._store.ranges)

        self._probe_at[group] = inf
        probe, command = _Probe(answered), encode_operations(0, [["version", self._late[group][0][0]]])
        try:
            self._store.submit_to(group, command, probe)
        except MultiraftError as error:
            probe.fail(error)

    def _learn(self) -> None:
        """Have what is known now take effect."""
        before, ranges = self._store.ranges, Ranges.of(self._known())
        if ranges is None or ranges == before:
            return
        self._store.ranges = ranges
        self._learned_at = trio.current_time()
        others = [group for group, late in self._late.items() if ranges.group_of(late[0][0]) != group]
        self._fence(dict.fromkeys([*givers(before, ranges), *others]), before)

    # --- fences -----------------------------------------------------------------------------------

    def _fence(self, groups: Iterable[GroupId], before: Ranges) -> None:
        """Send one to each of these groups, which had their keys as `before`."""
        spans, fences = before.spans(), []
        for group in groups:
            fence = Fence(self._came_back)
            self._fences[fence] = group, spans.get(group)
            fences.append((group, fence))
        # Only now: one that comes back at once sends writes on, and these have to find the others out.
        for group, fence in fences:
            if not self._store.is_written(group):
                fence.resolve(None)  # most hosts of a large cluster have no write under way there
                continue
            self._nursery.start_soon(self._await, group, fence)
            fence.send(partial(self._store.submit_to, group))

    def _is_fenced(self, group: GroupId) -> bool:
        return any(each == group for each, _ in self._fences.values())

    def fenced_at(self, key: bytes) -> GroupId | None:
        """The group from which earlier writes of the key may still come back. None: there is none."""
        return next((each for each, keys in self._fences.values() if keys is not None and key in keys), None)

    async def _await(self, group: GroupId, fence: Fence) -> None:
        """See to it that the fence comes back; in the end, that nothing waits for it any more."""
        with trio.move_on_after(self._store.host.config.leader_wait_s):
            while not await fence.has_passed():
                # Writes have gone to the group since the change. Rule 1 has to hold for their clients, too.
                self._store.ranges = copy(self._store.ranges)
                fence.send(partial(self._store.submit_to, group))
        self._came_back(fence)

    def _came_back(self, fence: Fence) -> None:
        """Send on what came back before it. At once: what comes back behind it was sent after the change."""
        if fence not in self._fences:
            return
        group, _ = self._fences.pop(fence)
        self._probe_at.pop(group, None)
        for write in self._late.pop(group, ()):
            self._send(*write)
        self._call_behind()

    def _call_behind(self) -> None:
        behind, self._behind = self._behind, []
        for keys, call in behind:
            self.in_order(keys, call)

    def _send(self, key: bytes, command: bytes, waiter: Waiter) -> None:
        if not is_for(decode(command), self._store.ranges.around(key)):
            # The group of its first key might take it all the same, after a merge that is not known here.
            # Then it would overtake earlier writes of its other keys, which have gone elsewhere.
            waiter.resolve(TWO_GROUPS)
            return
        try:
            self._store.submit(key, command, waiter)
        except MultiraftError as error:
            waiter.fail(error)


def givers(before: Ranges, after: Ranges) -> list[GroupId]:
    """The groups that give keys away.

    A group that only takes some over is none of them: nothing comes back from it.
    """
    now = {group: (start, end) for group, start, end in after.rows()}
    changed = [row for row in before.rows() if now.get(row[0]) != row[1:]]
    return [
        group
        for group, start, end in changed
        if group not in now or not covers(KeyRange(*now[group]), start, end)
    ]


class _Probe:
    """Waits for a command that changes nothing, and says whether its group had the key."""

    def __init__(self, then: Callable[[bool], None]) -> None:
        self._then = then

    def resolve(self, value: object) -> None:
        self._then(type(value) is not Moved)

    def fail(self, _: Exception) -> None:
        self._then(False)


class Fence:
    """Waits for the outcome of `FENCE`. Any will do, but that a busy group had no room for it.

    After other errors those before it have failed as well, or nobody knows what became of them.

    Args:
        then: Is called with it in the very moment that it has passed.
    """

    def __init__(self, then: Callable[[Fence], None] = lambda _: None) -> None:
        self._back = trio.Event()
        self._passed = False
        self._then = then

    def send(self, submit: Callable[[bytes, Waiter], object]) -> None:
        self._back = trio.Event()
        try:
            submit(FENCE, self)
        except MultiraftError as error:
            self.fail(error)

    def resolve(self, _: object) -> None:
        self._passed = True
        self._back.set()
        self._then(self)

    def fail(self, error: Exception) -> None:
        if isinstance(error, ProposalDropped):
            self._back.set()
        else:
            self.resolve(None)

    async def has_passed(self) -> bool:
        """Wait for it. False, after a pause: it has to be sent again."""
        await self._back.wait()
        if not self._passed:
            await trio.sleep(LOOK_ALL_S)
        return self._passed
