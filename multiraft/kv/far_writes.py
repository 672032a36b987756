"""Writes to groups on other hosts: how they leave here, and how they are answered there.

Writes to one group leave in the order in which they came, one call after the other. Each call takes all
writes that came meanwhile. So two writes of one key without a wait in between take effect in order, as in a
group that is here.

While it is known where the group is led, a write needs no task here. It leaves within the turn of the loop
that brought it, and its outcome reaches whoever waits within the turn that brings the answer.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

import trio

from multiraft.cluster.routing.router import Router
from multiraft.cluster.routing.wire import Elsewhere, is_elsewhere
from multiraft.errors import (
    GroupMerged,
    HostClosed,
    MultiraftError,
    OutcomeUnknown,
    ProposalDropped,
    ProposalTooLarge,
    StorageFull,
    fresh,
)
from multiraft.groups.group import Group
from multiraft.host.calls import Later
from multiraft.kv.commands import Moved, keys_in, undone
from multiraft.kv.division import FENCE, Fence
from multiraft.kv.store import Waiter, reached
from multiraft.kv.values import dumps, loads
from multiraft.types import GroupId

WRITE: Final = "kv-write"
"""The router's verb."""

WAITING_MAX: Final = 16384
"""Writes to one group elsewhere that wait for the call before; further ones are refused."""
CROWDED: Final = 4096
"""From so many on each client of Redis has only one under way. That leaves room for all of them."""
CALL_BYTES: Final = 1 << 20
CALL_WRITES: Final = 1024
"""In one call."""

DONE, FAILED, UNKNOWN, TOO_LARGE, FULL = range(5)
"""What became of one write. Earlier versions take the last two for FAILED."""

Write = tuple[bytes, Waiter]


class FarWrites:
    """Writes that leave this host.

    Args:
        nursery: For tasks that look for a group's host.
    """

    def __init__(self, router: Router, nursery: trio.Nursery) -> None:
        self.router = router
        self._nursery = nursery
        self._waiting: dict[GroupId, list[Write]] = {}
        """By group, while a call is under way there, or about to leave: what goes with the next one."""
        self.crowded: set[GroupId] = set()
        """See `Store.crowded`."""
        self._handed_back: dict[GroupId, int] = {}
        """By group whose writes wait for those of its member here: how many of these it has handed back."""
        self._turn: list[GroupId] | None = None
        """Groups whose first call leaves at the end of the turn. None: there is no turn."""

    def __contains__(self, group: GroupId) -> bool:
        """Whether writes to the group are on their way, so that another one has to follow them."""
        return group in self._waiting

    def add(self, group: GroupId, command: bytes, waiter: Waiter) -> None:
        """Raises: ProposalDropped: Too many wait."""
        waiting = self._waiting.get(group)
        if waiting is None:
            self._waiting[group] = [(command, waiter)]
            here = self.router.host.groups.get(group)
            # One that was removed hands its writes back right now, in their order. This may be the first.
            if here is not None and here.removed is None and here.proposals.awaited:
                self._handed_back[group] = 0
                self._nursery.start_soon(self._follow, here)
            elif self._turn is None:
                self._nursery.start_soon(self._begin, group)
            else:
                self._turn.append(group)
        elif len(waiting) < WAITING_MAX:
            waiting.append((command, waiter))
            if len(waiting) >= CROWDED:
                self.crowded.add(group)
        else:
            raise ProposalDropped(f"{WAITING_MAX} writes wait for group {group}, which is on other hosts")

    def add_earlier(self, group: GroupId, command: bytes, waiter: Waiter) -> bool:
        """The member here has handed back a write: it goes before those that wait for it. False: none do."""
        count = self._handed_back.get(group)
        if count is not None:
            self._waiting[group].insert(count, (command, waiter))
            self._handed_back[group] += 1
        return count is not None

    def __enter__(self) -> None:
        """A turn begins: see `Store.turn`."""
        self._turn = []

    def __exit__(self, *_: object) -> None:
        begun, self._turn = self._turn, None
        for group in begun or ():
            self.go_on(group)

    async def _follow(self, group: Group) -> None:
        """The member here is to leave, or lags. What was written to it has to take effect first: what goes to
        the leader would overtake that."""
        fence = Fence()
        while group.proposals.awaited:
            fence.send(group.start_proposal)
            if await fence.has_passed():
                break
        del self._handed_back[group.id]
        self.go_on(group.id)

    async def _begin(self, group: GroupId) -> None:
        """Whoever wrote outside of a turn may have written more before it waited for anything."""
        self.go_on(group)
        await trio.lowlevel.checkpoint()

    def go_on(self, group: GroupId, first: Iterable[Write] = (), refused: Iterable[bytes] = ()) -> None:
        """No call is under way to the group: send what waits, behind `first`.

        Args:
            refused: Commands of the last call whose keys the group did not have.
        """
        waiting = self._waiting[group]
        waiting[:0] = first
        if refused:
            for command, waiter in _take_followers(waiting, refused):
                waiter.resolve(Moved(command, group))
        while waiting and waiting[0][0] is FENCE:  # all before it have come back, so it need not travel
            waiting.pop(0)[1].resolve(None)
        if not waiting:
            del self._waiting[group]
            return
        count = 1 if len(waiting) == 1 else _first_part(command for command, _ in waiting)
        part = _Part(self, group, waiting[:count])
        del waiting[:count]
        if len(waiting) < CROWDED:
            self.crowded.discard(group)
        later = self.router.start_at_group(group, WRITE, part.commands)
        if later is None:
            self.look_for(part)
        else:
            later.tell(part)

    def look_for(self, part: _Part) -> None:
        """Where the group is led is not known, or was wrong."""
        if self._nursery.cancel_scope.cancel_called:
            part.fail(HostClosed("the store is closed"))
        else:
            self._nursery.start_soon(part.look)


class _Part:
    """Writes that leave in one call, and wait for what comes of it."""

    __slots__ = ("_group", "_waiters", "_writes", "commands")

    def __init__(self, writes: FarWrites, group: GroupId, part: list[Write]) -> None:
        self._writes = writes
        self._group = group
        commands, self._waiters = zip(*part, strict=True)
        self.commands = [*commands]

    async def look(self) -> None:
        """Send them wherever the group is."""
        try:
            answer = await self._writes.router.at_group(self._group, WRITE, self.commands, again=False)
        except MultiraftError as error:
            self.fail(error)
        else:
            self.resolve(answer)

    def resolve(self, answer: Any) -> None:
        """See `Waiter`."""
        again: list[Write] = []
        refused: list[bytes] = []
        for waiter, (kind, value) in zip(self._waiters, loads(answer), strict=True):
            if type(value) is Moved and value.group is None:
                again.append((value.command, waiter))  # the member there was removed: others have it
            elif kind == DONE:
                if type(value) is Moved:
                    refused.append(value.command)
                waiter.resolve(value)
            else:
                waiter.fail(error_of(kind, value))
        self._writes.go_on(self._group, again, refused)

    def fail(self, error: Exception) -> None:
        """See `Waiter`."""
        if isinstance(error, Elsewhere):
            self._writes.look_for(self)
            return
        for command, waiter in zip(self.commands, self._waiters, strict=True):
            if isinstance(error, GroupMerged):
                waiter.resolve(Moved(command, self._group))
            else:
                waiter.fail(fresh(error))
        self._writes.go_on(self._group)


def _take_followers(waiting: list[Write], refused: Iterable[bytes]) -> list[Write]:
    """Take out the writes that have a key of a refused one, or of one that is taken out.

    They come back as well. If they were sent, the group might have taken those keys in again, and they would
    overtake. What waits behind a fence was written by what is known since.
    """
    keys = {key for command in refused for key in keys_in(command)}
    end = next((place for place, (command, _) in enumerate(waiting) if command is FENCE), len(waiting))
    taken: list[Write] = []
    kept: list[Write] = []
    for write in waiting[:end]:
        own = keys_in(write[0])
        if own.isdisjoint(keys):
            kept.append(write)
        else:
            keys |= own
            taken.append(write)
    waiting[:end] = kept
    return taken


def _first_part(commands: Iterable[bytes]) -> int:
    """How many of them go in one call; one at least."""
    count = size = 0
    for command in commands:
        size += len(command)
        if count == CALL_WRITES or (count and size > CALL_BYTES):
            break
        count += 1
    return count


# --- at the group's host ---------------------------------------------------------------------------


def answer_writes(group: Group, commands: Any) -> Later:
    """Have commands of another host take effect in a group here. The answer says what came of each."""
    if not commands:
        raise ValueError("no commands")
    outcomes = _Outcomes(len(commands))
    for place, command in enumerate(commands):
        outcome = _Outcome(outcomes, place)
        try:
            reached(group).start_proposal(command, outcome)
        except GroupMerged:
            outcome.resolve(Moved(command, group.id))
        except MultiraftError as error:
            outcome.fail(error)
    return outcomes.later


class _Outcomes:
    """What becomes of commands that another host sent, for its answer."""

    __slots__ = ("_elsewhere", "_left", "_rows", "later")

    def __init__(self, count: int) -> None:
        self.later = Later()
        self._left = count
        self._elsewhere = 0
        self._rows: list[tuple[int, object]] = [(FAILED, "")] * count

    def ended(self, place: int, row: tuple[int, object], error: Exception | None = None) -> None:
        self._rows[place] = row
        self._left -= 1
        self._elsewhere += error is not None and is_elsewhere(error)
        if self._left:
            return
        if error is not None and self._elsewhere == len(self._rows):
            self.later.fail(error)  # none of them was done, so all of them may go elsewhere
            return
        try:
            self.later.resolve(dumps(self._rows))
        except TypeError as wrong:
            self.later.fail(wrong)


class _Outcome:
    """Waits for one of them."""

    __slots__ = ("_outcomes", "_place")

    def __init__(self, outcomes: _Outcomes, place: int) -> None:
        self._outcomes = outcomes
        self._place = place

    def resolve(self, value: object) -> None:
        self._outcomes.ended(self._place, (DONE, value))

    def fail(self, error: Exception) -> None:
        if (moved := undone(error)) is not None:
            self.resolve(moved)
        else:
            self._outcomes.ended(self._place, _row_of(error), error)


def _row_of(error: Exception) -> tuple[int, object]:
    """What clients are told differently: after some errors it does not help to try again."""
    if isinstance(error, OutcomeUnknown):
        return UNKNOWN, str(error)
    if isinstance(error, ProposalTooLarge):
        return TOO_LARGE, [error.size, error.limit]
    return FULL if isinstance(error, StorageFull) else FAILED, str(error)


def error_of(kind: int, value: Any) -> MultiraftError:
    """The same on the host that asked."""
    if kind == TOO_LARGE:
        return ProposalTooLarge(*value)
    return {UNKNOWN: OutcomeUnknown, FULL: StorageFull}.get(kind, ProposalDropped)(value)
