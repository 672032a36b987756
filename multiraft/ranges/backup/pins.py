"""A host's part in a backup: it pauses its writes, pins the ranges that it leads, and serves their pages."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final

import attrs
import cbor2
import trio

from multiraft import cbor
from multiraft.cluster.standing import key_range, leads
from multiraft.errors import MultiraftError
from multiraft.groups.group import Group
from multiraft.ranges.backup.pages import BaseMarks, read_page
from multiraft.ranges.backup.protocol import CALL, LEASE_S, PIN, READ, RELEASE, RESUME, encode_error
from multiraft.ranges.machine.machine import RangeMachine
from multiraft.ranges.model.errors import BackupFailed
from multiraft.ranges.model.outcomes import Rejected
from multiraft.ranges.requests.replica import Replicas, machine_of
from multiraft.ranges.state.parts import Parts
from multiraft.ranges.state.rocks import View
from multiraft.types import GroupId

BACKUPS_MAX: Final = 16


@attrs.define
class _Backup:
    lease: trio.CancelScope = attrs.Factory(trio.CancelScope)
    pause: trio.CancelScope | None = None
    round: int = 0
    """The latest one that was asked for. Requests can overtake each other."""
    pinned_round: int = 0
    view: View | None = None
    ranges: dict[GroupId, tuple[Parts, Parts]] = attrs.Factory(dict)
    reading: trio.Lock = attrs.Factory(trio.Lock)


class Pins:
    def __init__(self, replicas: Replicas) -> None:
        self._replicas, self._host, self._tasks = replicas, replicas.host, replicas.tasks
        self._backups: dict[bytes, _Backup] = {}
        self._recovering: set[GroupId] = set()
        self._host.answer(CALL, self._answer)

    async def _answer(self, body: bytes) -> bytes:
        method, id_, *arguments = cbor.loads(body)
        value: object = None
        try:
            backup = self._renew(id_, create=method == PIN)
            if method == PIN:
                value = await self._pin(backup, *arguments)
            elif method == READ:
                value = await self._read(backup, *arguments)
            elif method == RESUME and arguments[0] > backup.round:
                backup.round = arguments[0]
                self._resume(backup)
            elif method == RELEASE:
                backup.lease.cancel()
        except MultiraftError as error:
            return encode_error(error)
        return cbor2.dumps([None, value])

    def _renew(self, id_: bytes, *, create: bool) -> _Backup:
        self._tasks.check_open()
        backup = self._backups.get(id_)
        if backup is None:
            if not create:
                raise BackupFailed(f"{self._host.address} has restarted, or has given up on this backup")
            if len(self._backups) >= BACKUPS_MAX:
                oldest = min(self._backups, key=lambda each: self._backups[each].lease.deadline)
                self._backups.pop(oldest).lease.cancel()
            backup = self._backups[id_] = _Backup()
            self._tasks.nursery.start_soon(self._keep, id_, backup)
        backup.lease.deadline = trio.current_time() + LEASE_S
        return backup

    async def _keep(self, id_: bytes, backup: _Backup) -> None:
        try:
            with backup.lease:
                await trio.sleep_forever()
        finally:
            self._backups.pop(id_, None)
            self._resume(backup)
            backup.view = None

    async def _hold(self, scope: trio.CancelScope) -> None:
        try:
            with scope:
                await trio.sleep_forever()
        finally:
            self._replicas.pause.end()

    def _resume(self, backup: _Backup) -> None:
        if backup.pause is not None:
            backup.pause.cancel()
            backup.pause = None

    async def _pin(self, backup: _Backup, round_: int, pause_s: float, timeout_s: float) -> list[Any]:
        """Returns the fields of a `cut.Pin` for each range."""
        if round_ <= backup.round:
            return []
        backup.round = round_
        if pause_s > 0 and (backup.pause is None or backup.pause.cancel_called):
            backup.pause = trio.CancelScope(deadline=trio.current_time() + pause_s)
            self._replicas.pause.begin()
            self._tasks.nursery.start_soon(self._hold, backup.pause)
        groups = filter(key_range, self._host.groups.values())
        led = [each for each in groups if isinstance(each.machine, RangeMachine) and leads(each)]
        current = await pass_barriers(led, timeout_s)
        if round_ != backup.round:
            return []
        # No checkpoint from here on: the marks must be those of the view.
        backup.pinned_round, backup.view, backup.ranges, found = round_, None, {}, []
        for group in current:
            try:
                machine = machine_of(group)
            except MultiraftError:
                continue
            keys, span = machine.keys, machine.span
            if backup.view is None:
                keys.state.flush()
                backup.view = keys.state.database.view()
            backup.ranges[group.id] = keys.parts, keys.side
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

    async def _read(self, backup: _Backup, round_: int, group: GroupId, position: bytes, base: Any) -> object:
        async with backup.reading:  # a view is for one thread at a time
            if backup.view is None or round_ != backup.pinned_round or group not in backup.ranges:
                raise BackupFailed(f"{self._host.address} does not have the pin of range {group}")
            marks = None if base is None else BaseMarks(*base)
            parts, side = backup.ranges[group]
            return await self._tasks.in_thread(partial(read_page, backup.view, parts, side, position, marks))


def has_intents(machine: RangeMachine) -> bool:
    pending = machine.keys.pending
    return pending is not None and any(lock.intents for lock in pending.locks or ())


async def pass_barriers(groups: list[Group], timeout_s: float) -> list[Group]:
    """Return the groups whose read barrier succeeds in time. A task for each would lengthen the pause."""
    passed: list[Group] = []
    left, done = len(groups), trio.Event()

    def finish(group: Group | None) -> None:
        nonlocal left
        if group is not None:
            passed.append(group)
        left -= 1
        if not left:
            done.set()

    for group in groups:
        try:
            group.start_barrier(_Barrier(group, finish))
        except MultiraftError:
            finish(None)
    with trio.move_on_after(timeout_s if groups else 0):
        await done.wait()
    return [*passed]


@attrs.define(eq=False)
class _Barrier:
    group: Group
    finish: Callable[[Group | None], None]

    def resolve(self, _: object) -> None:
        self.finish(self.group)

    def fail(self, _: Exception) -> None:
        self.finish(None)
