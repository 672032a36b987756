"""Periodic work in the ranges that this host leads. Its cost follows the active ranges, not the idle ones."""

from __future__ import annotations

from contextlib import suppress
from typing import Final

import trio

from multiraft.cluster.machine.standing import leads
from multiraft.engine.groups.group import Group
from multiraft.errors import MultiraftError
from multiraft.ranges.machine.machine import RangeMachine, RangeMachines
from multiraft.ranges.model.commands import (
    Expire,
    Trim,
)
from multiraft.ranges.requests.queue import LockQueue
from multiraft.ranges.requests.recovery import Recovery
from multiraft.ranges.requests.sender import Sender
from multiraft.ranges.requests.tasks import gather
from multiraft.ranges.upkeep.expiry import SWEEP_KEYS, Expiry
from multiraft.ranges.upkeep.hot import HotKeys

INTERVAL_S: Final = 1.0
ABANDONED_S: Final = 10.0
"""A lock or commit record that is this old is recovered, even if nothing waits for it."""
RECEIPTS_S: Final = 600.0
"""A receipt or tombstone expires after at least this long."""
DISK_LOOKS: Final = 10
"""Checks of the free space per interval, while it is short and rows are written."""


class Housekeeping:
    """`locks` and `oldest_lock_s` describe this host's replicas as of the last round."""

    def __init__(self, sender: Sender, machines: RangeMachines, queue: LockQueue, recovery: Recovery) -> None:
        self._sender, self._machines, self._queue, self._recovery = sender, machines, queue, recovery
        self._host, self._tasks, self._proposer = sender.host, sender.tasks, sender.proposer
        self._hot = HotKeys(sender, machines.runner, queue.waits)
        self._records: dict[bytes, float] = {}
        """When each commit record was first seen."""
        self.locks, self.oldest_lock_s = 0, 0.0

    async def watch_requests(self) -> None:
        while True:
            await trio.sleep(INTERVAL_S)
            for entry in self._proposer.idle_drops():
                self._tasks.try_soon(self._proposer.propose, entry)
            self._check_transactions()
            self._hot.next_second()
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
        expiry = Expiry(self._sender, self._machines)
        while True:
            await trio.sleep(INTERVAL_S)
            expiry.start_due()

    async def watch_disk(self) -> None:
        written, hurries = 0, False
        while True:
            await trio.sleep(INTERVAL_S / DISK_LOOKS if hurries else INTERVAL_S)
            self._machines.write_back()
            state = self._machines.state
            state.cleaner.reclaimer.set_disk_full(self._host.disk_full is not None)
            is_short = await self._tasks.in_thread(state.database.watch_room)
            hurries, written = is_short and state.database.written != written, state.database.written

    async def _trim_history(self, machine: RangeMachine) -> None:
        with suppress(MultiraftError):
            await self._proposer.repeatable(Trim(machine.span.start, self._host.now_ms(), machine.mark))

    async def watch_history(self) -> None:
        while True:
            await trio.sleep(INTERVAL_S)
            now, due = self._host.now_ms(), []
            for group_id, machine in [*self._machines.retaining.items()]:
                history = machine.keys.history
                if history is None or not history.has_due(now):
                    continue
                if (group := self._host.groups.get(group_id)) is not None and leads(group):
                    due.append(machine)
            if due:
                await gather(self._trim_history, due)
