"""A host's part in a cut: it pauses its writes and pins the ranges that it leads. And a backup's pages."""

from __future__ import annotations

from abc import ABC, abstractmethod
from contextlib import suppress
from functools import partial
from typing import Any, Final, Generic, TypeVar

import attrs
import cbor2
import trio

from multiraft import cbor
from multiraft.cluster.machine.standing import key_range, leads
from multiraft.database_errors import BackupFailed
from multiraft.engine.groups.checks import mismatch_reason
from multiraft.engine.groups.group import Group
from multiraft.engine.groups.later import Later
from multiraft.errors import MultiraftError
from multiraft.ranges.backup.pages import BaseMarks, read_page
from multiraft.ranges.backup.protocol import CALL, LEASE_S, PIN, READ, RELEASE, RESUME, encode_error
from multiraft.ranges.machine.machine import RangeMachine
from multiraft.ranges.model.outcomes import Rejected
from multiraft.ranges.model.spans import EVERYTHING, Span, overlap
from multiraft.ranges.requests.replica import Replicas, machine_of
from multiraft.ranges.state.parts import Parts
from multiraft.ranges.state.rocks import View
from multiraft.types import GroupId

T = TypeVar("T")

BACKUPS_MAX: Final = 16


@attrs.define
class Pinned(Generic[T]):
    lease: trio.CancelScope = attrs.Factory(trio.CancelScope)
    pause: trio.CancelScope | None = None
    round: int = 0
    """The latest one that was asked for. Requests can overtake each other."""
    pinned_round: int = 0
    ranges: dict[GroupId, T] = attrs.Factory(dict)
    reading: trio.Lock = attrs.Factory(trio.Lock)
    is_counted: bool = False
    """Against the quota of snapshots."""


class Pinning(ABC, Generic[T]):
    """Leases, pauses and rounds. `T` is what is kept of each range."""

    def __init__(self, replicas: Replicas, call: str) -> None:
        self._replicas, self._host, self._tasks = replicas, replicas.host, replicas.tasks
        self._pinned: dict[bytes, Pinned[T]] = {}
        self._recovering: set[GroupId] = set()
        self._host.answer(call, self._answer)

    @abstractmethod
    def _capture(self, machine: RangeMachine, other: T | None) -> T:
        """Pin a range. `other` was pinned at the same moment, so it can share its view."""

    async def _answer(self, body: bytes) -> bytes:
        try:
            self._tasks.check_open()
            return cbor2.dumps([None, await self._serve(*cbor.loads(body))])
        except MultiraftError as error:
            return encode_error(error)

    async def _serve(self, method: str, id_: bytes, *arguments: Any) -> object:
        if method == PIN and id_ not in self._pinned:
            self._pinned[id_] = Pinned()
            self._tasks.start(self._keep, id_, self._pinned[id_])
        if (pinned := self._renew(id_)) is None:
            return None
        if method == PIN:
            return await self._pin(pinned, *arguments)
        if method == RESUME and arguments[0] > pinned.round:
            pinned.round = arguments[0]
            self._resume(pinned)
        elif method == RELEASE:
            self._pinned.pop(id_).lease.cancel()
        return None

    def _renew(self, id_: bytes) -> Pinned[T] | None:
        if (pinned := self._pinned.get(id_)) is not None:
            pinned.lease.deadline = trio.current_time() + LEASE_S
        return pinned

    async def _keep(self, id_: bytes, pinned: Pinned[T]) -> None:
        try:
            with pinned.lease:
                await trio.sleep_forever()
        finally:
            if self._pinned.get(id_) is pinned:
                del self._pinned[id_]
            self._resume(pinned)
            pinned.ranges = {}

    async def _hold(self, scope: trio.CancelScope, span: Span) -> None:
        try:
            with scope:
                await trio.sleep_forever()
        finally:
            self._replicas.pause.end(span)

    def _resume(self, pinned: Pinned[T]) -> None:
        if pinned.pause is not None:
            pinned.pause.cancel()
            pinned.pause = None

    def _led(self, span: Span) -> list[Group]:
        return [
            group
            for group in self._host.groups.values()
            if (keys := key_range(group)) and overlap(span, (keys.start, keys.end))
            if isinstance(group.machine, RangeMachine) and leads(group)
        ]

    async def _pin(
        self, pinned: Pinned[T], round_: int, pause_s: float, timeout_s: float, *spans: Span
    ) -> list[Any]:
        """Returns the fields of a `cut.Pin` for each range."""
        if round_ <= pinned.round or pinned.lease.cancel_called:
            return []
        pinned.round, (wanted, paused) = round_, spans or (EVERYTHING, EVERYTHING)
        if pause_s > 0 and (pinned.pause is None or pinned.pause.cancel_called):
            pinned.pause = trio.CancelScope(deadline=trio.current_time() + pause_s)
            self._replicas.pause.begin(paused)
            self._tasks.start(self._hold, pinned.pause, paused)
        current = await pass_barriers(self._led(wanted), timeout_s)
        if round_ != pinned.round:
            return []
        # No checkpoint from here on: the marks must be those of the view.
        pinned.pinned_round, pinned.ranges, found, last = round_, {}, [], None
        for group in current:
            try:
                machine = machine_of(group)
            except MultiraftError:
                continue
            keys, span = machine.keys, machine.span
            last = pinned.ranges[group.id] = self._capture(machine, last)
            if (is_blocked := has_intents(machine)) and pause_s <= 0 and group.id not in self._recovering:
                self._recovering.add(group.id)
                self._tasks.try_soon(self._recover, group)
            state = keys.time, keys.mixed, 0 if keys.pending is None else keys.pending.uuid_horizon
            found.append([group.id, span.start, span.end, machine.mark, *state, group.generation, is_blocked])
        return found

    async def _recover(self, group: Group) -> None:
        """Waiting for intents recovers those whose coordinator has died."""
        try:
            with suppress(Rejected):
                await self._replicas.catch_up(group)
        finally:
            self._recovering.discard(group.id)


class Pins(Pinning[tuple[View, Parts, Parts]]):
    """Of backups."""

    def __init__(self, replicas: Replicas) -> None:
        super().__init__(replicas, CALL)

    def _capture(
        self, machine: RangeMachine, other: tuple[View, Parts, Parts] | None
    ) -> tuple[View, Parts, Parts]:
        keys = machine.keys
        if other is None:
            keys.state.flush()
        return keys.state.database.view() if other is None else other[0], keys.parts, keys.side

    async def _serve(self, method: str, id_: bytes, *arguments: Any) -> object:
        if method == READ:
            group = self._replicas.host.groups.get(arguments[1])
            if group is not None and (reason := mismatch_reason(group)):
                raise BackupFailed(reason)
            return await self._read(id_, *arguments)
        if method == PIN and id_ not in self._pinned and len(self._pinned) >= BACKUPS_MAX:
            oldest = min(self._pinned, key=lambda each: self._pinned[each].lease.deadline)
            self._pinned.pop(oldest).lease.cancel()
        return await super()._serve(method, id_, *arguments)

    async def _read(self, id_: bytes, round_: int, group: GroupId, position: bytes, base: Any) -> object:
        if (backup := self._renew(id_)) is None:
            raise BackupFailed(f"{self._host.address} has restarted, or has given up on this backup")
        async with backup.reading:  # a view is for one thread at a time
            if round_ != backup.pinned_round or group not in backup.ranges:
                raise BackupFailed(f"{self._host.address} does not have the pin of range {group}")
            marks = None if base is None else BaseMarks(*base)
            return await self._tasks.in_thread(partial(read_page, *backup.ranges[group], position, marks))


def has_intents(machine: RangeMachine) -> bool:
    pending = machine.keys.pending
    return pending is not None and any(lock.intents for lock in pending.locks or ())


async def pass_barriers(groups: list[Group], timeout_s: float) -> list[Group]:
    """Return the groups whose read barrier succeeds in time. A task for each would lengthen the pause."""
    barriers = {group: Later() for group in groups}
    for group, barrier in barriers.items():
        try:
            group.start_barrier(barrier)
        except MultiraftError as error:
            barrier.fail(error)
    with trio.move_on_after(timeout_s):
        for barrier in barriers.values():
            if not barrier.is_known:  # awaiting it would be a checkpoint even then
                with suppress(MultiraftError):
                    await barrier
    return [group for group, barrier in barriers.items() if barrier.is_resolved]
