"""Deletes expired items and idempotency keys in the ranges that this host leads.

Each range has its own task, and they take turns entry by entry. A range's first entry of a round does not
queue behind the backlogs of others, so mass expiry in some ranges does not delay the rest.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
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
from multiraft.ranges.upkeep.due_items import DueItems, Sweep
from multiraft.types import GroupId

SWEEP_KEYS: Final = 500
TOKEN_SCANS: Final = 8
"""How often a range's idempotency rows are read during `idempotency_s`, at most."""
FIRST_TURNS: Final = 8
LATER_TURNS: Final = 2


class Expiry:
    def __init__(self, sender: Sender, machines: RangeMachines) -> None:
        self._sender, self._machines = sender, machines
        self._host, self._tasks = sender.host, sender.tasks
        self._due = DueItems(self._tasks)
        self._with_tokens: set[GroupId] = set()
        """Ranges whose idempotency keys are being deleted."""
        self._first, self._later = trio.CapacityLimiter(FIRST_TURNS), trio.CapacityLimiter(LATER_TURNS)

    def start_due(self) -> None:
        now, rounds = self._host.now_ms(), defaultdict[int, list[Sweep]](list)
        for group_id, machine in [*self._machines.expiring.items()]:
            keys = machine.keys
            has_items = keys.mixed and keys.next_moment <= now and not machine.is_swept
            has_tokens = keys.side is not NO_PARTS and keys.next_token_expiry <= now
            group = self._host.groups.get(group_id) if has_items or has_tokens else None
            if group is None or not leads(group):
                continue
            if has_items:
                rounds[keys.parts.spaces[0].number].append(self._due.open(group, machine, now))
            if has_tokens and group_id not in self._with_tokens:
                self._with_tokens.add(group_id)
                self._tasks.start(self._run, self._expire_tokens, group)
        for sweeps in rounds.values():
            sweeps.sort(key=lambda each: each.earliest)
            self._tasks.start(self._run, self._expire_items, *sweeps)

    async def _run(self, job: Callable[..., Awaitable[None]], *arguments: object) -> None:
        try:
            await self._first.acquire()
            with suppress(MultiraftError, NotHere):  # the next round, or the next leader, continues
                await job(*arguments)
        finally:
            self._end_turn()

    def _end_turn(self) -> None:
        for turns in (self._first, self._later):
            if trio.lowlevel.current_task() in turns.statistics().borrowers:
                turns.release()

    async def _next_turn(self) -> None:
        self._end_turn()
        await self._later.acquire()

    async def _expire_items(self, sweep: Sweep, *siblings: Sweep) -> None:
        """`siblings` share its index. Those for which its first read finds nothing then need no task."""
        try:
            try:
                await self._due.fill(sweep, SWEEP_KEYS)
            finally:
                for each in siblings:
                    if each.is_done():
                        self._due.close(each)
                    else:
                        self._tasks.start(self._run, self._expire_items, each)
            while True:
                await self._sender.replicas.sweep(sweep.group, sweep.now, sweep.keys[:SWEEP_KEYS])
                self._due.drop(sweep, SWEEP_KEYS)
                if sweep.is_done() or sweep.is_stale():
                    return
                await self._next_turn()
                await self._due.fill(sweep, SWEEP_KEYS)
        finally:
            self._due.close(sweep)

    async def _expire_tokens(self, group: Group) -> None:
        try:
            await self._delete_tokens(group, self._host.now_ms())
        finally:
            self._with_tokens.remove(group.id)

    async def _delete_tokens(self, group: Group, now: int) -> None:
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
