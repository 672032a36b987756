"""Periodic work in the ranges that this host leads. Its cost follows the active ranges, not the idle ones."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Final

import trio

from multiraft.cluster.standing import leads
from multiraft.errors import MultiraftError
from multiraft.groups.group import Group
from multiraft.ranges.machine import idempotency
from multiraft.ranges.machine.keyspace import NO_PARTS
from multiraft.ranges.machine.machine import RangeMachine, RangeMachines
from multiraft.ranges.model.commands import (
    Expire,
    Trim,
)
from multiraft.ranges.model.limits import TIME_MAX
from multiraft.ranges.requests.queue import LockQueue
from multiraft.ranges.requests.recovery import Recovery
from multiraft.ranges.requests.replica import NotHere, machine_of
from multiraft.ranges.requests.sender import Sender
from multiraft.ranges.requests.tasks import gather
from multiraft.ranges.state.rows import KEY_AT, NUMBER

INTERVAL_S: Final = 1.0
ABANDONED_S: Final = 10.0
"""A lock or commit record that is this old is recovered, even if nothing waits for it."""
RECEIPTS_S: Final = 600.0
"""A receipt or tombstone expires after at least this long."""
SWEEP_KEYS: Final = 500
TOKEN_SCANS: Final = 8
"""How often a range's idempotency rows are read during `idempotency_s`, at most."""


class Housekeeping:
    """`locks` and `oldest_lock_s` describe this host's replicas as of the last round."""

    def __init__(self, sender: Sender, machines: RangeMachines, queue: LockQueue, recovery: Recovery) -> None:
        self._sender, self._machines, self._queue, self._recovery = sender, machines, queue, recovery
        self._host, self._tasks, self._proposer = sender.host, sender.tasks, sender.proposer
        self._records: dict[bytes, float] = {}
        """When each commit record was first seen."""
        self.locks, self.oldest_lock_s = 0, 0.0

    async def watch_requests(self) -> None:
        while True:
            await trio.sleep(INTERVAL_S)
            for entry in self._proposer.idle_drops():
                self._tasks.try_soon(self._proposer.propose, entry)
            self._check_transactions()
            requests = self._machines.requests
            while requests:
                group_id, extra = requests.popitem()
                if (group := self._host.groups.get(group_id)) is not None:
                    group.host.tally.writes[group_id] += extra
                    self._expire_receipts(group)

    def _check_transactions(self) -> None:
        now, before, self._records = trio.current_time(), self._records, {}
        self.locks, self.oldest_lock_s = 0, 0.0
        for group_id, machine in [*self._machines.unresolved.items()]:
            group, pending = self._host.groups.get(group_id), machine.keys.pending
            if group is None or group.restoring or group.removed is not None or pending is None:
                continue
            records = {id_: each for id_, each in pending.receipts.items() if each.spans}
            if not records and pending.locks is None:
                self._machines.unresolved.pop(group_id, None)
            for lock in pending.locks or ():
                held_s = self._queue.held_s(lock)
                self.locks, self.oldest_lock_s = self.locks + 1, max(self.oldest_lock_s, held_s)
                if held_s >= ABANDONED_S and leads(group):
                    self._recovery.start(lock, ask_first=True)
            for id_, record in records.items():
                if now - before.get(id_, now) >= ABANDONED_S and leads(group):
                    self._tasks.try_soon(self._recovery.finish_record, record.anchor, id_, record.spans)
                else:
                    self._records[id_] = before.get(id_, now)

    def _expire_receipts(self, group: Group) -> None:
        machine, now = group.machine, trio.current_time()
        assert isinstance(machine, RangeMachine)
        if machine.aging is None:
            machine.aging = now, machine.mark
        since, mark = machine.aging
        if now - since < RECEIPTS_S or machine.keys.pending is None:
            return
        receipts = machine.keys.pending.receipts.items()
        old = [id_ for id_, each in receipts if each.mark <= mark and not each.spans]
        if old and leads(group):
            some = old[: max(1, min(SWEEP_KEYS, group.largest_proposal // 64))]
            self._tasks.try_soon(self._proposer.repeatable, Expire(machine.span.start, ids=some))
        else:
            machine.aging = now, machine.mark

    async def watch_expiry(self) -> None:
        while True:
            await trio.sleep(INTERVAL_S)
            if not self._host.groups:
                continue
            await self._tasks.in_thread(self._machines.state.database.watch_room)
            now = self._host.now_ms()
            for group_id, machine in [*self._machines.expiring.items()]:
                keys = machine.keys
                items_due = keys.mixed and keys.next_moment <= now
                tokens_due = keys.side is not NO_PARTS and keys.next_token_expiry <= now
                group = self._host.groups.get(group_id) if items_due or tokens_due else None
                if group is not None and leads(group):
                    with suppress(MultiraftError, NotHere):  # the next round, or the next leader, continues
                        if items_due:
                            await self._expire_items(group, now)
                        if tokens_due:
                            await self._expire_tokens(group, now)

    async def _trim_history(self, machine: RangeMachine) -> None:
        with suppress(MultiraftError):
            await self._proposer.repeatable(Trim(machine.span.start, self._host.now_ms(), machine.mark))

    async def watch_history(self) -> None:
        while True:
            await trio.sleep(INTERVAL_S)
            now, due = self._host.now_ms(), []
            for group_id, machine in [*self._machines.retaining.items()]:
                history = machine.keys.history
                if history is None or not history.segments:
                    continue
                group = self._host.groups.get(group_id)
                if (
                    group is not None
                    and leads(group)
                    and any(history.is_due(s, now) for s in history.segments)
                ):
                    due.append(machine)
            if due:
                await gather(self._trim_history, due)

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
                await self._proposer.repeatable(Expire(machine.span.start, now, tokens=found))
        except MultiraftError:
            earliest = now
        pause_ms = int(self._sender.router.settings.idempotency_s * 1000 / TOKEN_SCANS)
        keys.next_token_expiry = min(keys.next_token_expiry, max(earliest, now + pause_ms))
