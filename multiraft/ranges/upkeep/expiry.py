"""Deletes expired items and idempotency keys in the ranges that this host leads.

Each range has its own task, and they take turns entry by entry. A range's first entry of a round does not
queue behind the backlogs of others, so mass expiry in some ranges does not delay the rest.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Final

import trio

from multiraft.cluster.machine.standing import leads
from multiraft.engine.groups.group import Group
from multiraft.errors import MultiraftError
from multiraft.ranges.machine import idempotency
from multiraft.ranges.machine.keyspace import NO_PARTS
from multiraft.ranges.machine.machine import RangeMachines
from multiraft.ranges.model.commands import Expire
from multiraft.ranges.model.limits import TIME_MAX
from multiraft.ranges.requests.replica import NotHere, machine_of
from multiraft.ranges.requests.sender import Sender
from multiraft.ranges.state.rows import KEY_AT, NUMBER
from multiraft.types import GroupId

SWEEP_KEYS: Final = 500
TOKEN_SCANS: Final = 8
"""How often a range's idempotency rows are read during `idempotency_s`, at most."""
FIRST_TURNS: Final = 8
LATER_TURNS: Final = 2

Job = Callable[[Group, int], Awaitable[None]]


class Expiry:
    def __init__(self, sender: Sender, machines: RangeMachines) -> None:
        self._sender, self._machines = sender, machines
        self._host, self._tasks = sender.host, sender.tasks
        self._running: set[tuple[GroupId, Job]] = set()
        self._first, self._later = trio.CapacityLimiter(FIRST_TURNS), trio.CapacityLimiter(LATER_TURNS)

    def start_due(self) -> None:
        now = self._host.now_ms()
        for group_id, machine in [*self._machines.expiring.items()]:
            keys = machine.keys
            if keys.mixed and keys.next_moment <= now:
                self._start(group_id, self._expire_items)
            if keys.side is not NO_PARTS and keys.next_token_expiry <= now:
                self._start(group_id, self._expire_tokens)

    def _start(self, group_id: GroupId, job: Job) -> None:
        group = self._host.groups.get(group_id)
        if group is not None and leads(group) and (group_id, job) not in self._running:
            self._running.add((group_id, job))
            self._tasks.start(self._run, group, job)

    async def _run(self, group: Group, job: Job) -> None:
        try:
            await self._first.acquire()
            with suppress(MultiraftError, NotHere):  # the next round, or the next leader, continues
                await job(group, self._host.now_ms())
        finally:
            self._end_turn()
            self._running.remove((group.id, job))

    def _end_turn(self) -> None:
        for turns in (self._first, self._later):
            if trio.lowlevel.current_task() in turns.statistics().borrowers:
                turns.release()

    async def _next_turn(self) -> None:
        self._end_turn()
        await self._later.acquire()

    async def _expire_items(self, group: Group, now: int) -> None:
        keys = machine_of(group).keys
        # Start where the last round ended: there can be thousands of deleted rows before.
        rows = keys.parts.by_moment(keys.rows.iterate, keys.next_moment)
        earliest, keys.next_moment = keys.next_moment, TIME_MAX  # a write meanwhile lowers it again
        try:
            while some := await self._tasks.in_thread(lambda: [row for row, _ in islice(rows, SWEEP_KEYS)]):
                due = [
                    row[KEY_AT + NUMBER.size :] for row in some if NUMBER.unpack_from(row, KEY_AT)[0] <= now
                ]
                await self._sender.replicas.sweep(group, now, due)
                if len(due) < len(some):
                    earliest = NUMBER.unpack_from(some[len(due)], KEY_AT)[0]
                    return
                if len(some) == SWEEP_KEYS:
                    await self._next_turn()
            earliest = TIME_MAX
        finally:
            keys.next_moment = min(keys.next_moment, earliest)

    async def _expire_tokens(self, group: Group, now: int) -> None:
        machine = machine_of(group)
        keys, earliest = machine.keys, TIME_MAX
        rows = keys.side.by_anchor(keys.rows.iterate)
        read = partial(idempotency.find_expired, rows, now, group.largest_proposal // 4)
        keys.next_token_expiry = TIME_MAX
        try:
            while True:
                found, later = await self._tasks.in_thread(read)
                earliest = min(earliest, later)
                if not found:
                    break
                await self._sender.proposer.repeatable(Expire(machine.span.start, now, tokens=found))
                await self._next_turn()
        except MultiraftError:
            earliest = now
        pause_ms = int(self._sender.router.settings.idempotency_s * 1000 / TOKEN_SCANS)
        keys.next_token_expiry = min(keys.next_token_expiry, max(earliest, now + pause_ms))
