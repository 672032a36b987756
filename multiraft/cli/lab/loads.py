"""Load on the engine from inside a host (bench_host.py): a task per operation, or callbacks."""

from __future__ import annotations

import contextlib
import itertools
import os
from collections.abc import Awaitable, Callable, Iterator, Sequence
from time import perf_counter

import trio

from multiraft.cli.lab.arrivals import Arrivals
from multiraft.cli.lab.meter import Meter
from multiraft.database_errors import Abort, Conflict
from multiraft.engine.groups.group import Group
from multiraft.errors import NoLeader, OutcomeUnknown, ProposalDropped

SAMPLE_EVERY = 16
"""Every so many operations of a task the latency is taken, which costs two readings of the clock."""

TRANSIENT = (NoLeader, OutcomeUnknown, ProposalDropped)
"""Counted as failures. Any other error ends the run."""
BACKOFF_S = 0.01


class Load(Meter):
    """Operations on groups in turn: in closed loops (`one`), or at random moments (`at_random`)."""

    def __init__(self, groups: Sequence[Group], write_every: int, payload: int) -> None:
        super().__init__()
        self.writes = 0
        """Acknowledged ones."""
        self.last_abort: Abort | None = None
        self.waiting: set[float] = set()
        """When the operations of `at_random` were due that are still in flight."""
        self._turn: Iterator[Group] = itertools.cycle(groups)
        self._write_every = write_every
        self._data = os.urandom(payload)

    async def run(self, inflight: int, rate: float) -> None:
        """Keep `inflight` operations in flight, or start `rate` per second, until cancelled."""
        if rate:
            await self.at_random(rate, inflight)
        async with trio.open_nursery() as nursery:
            for number in range(inflight):
                nursery.start_soon(self.one, number)

    async def one(self, number: int) -> None:
        """Keep one operation outstanding, for ever. Task `number` takes its first sample that many operations
        later."""
        mixed = itertools.cycle([True] + [False] * (self._write_every - 1)) if self._write_every else None
        for _ in range(number % SAMPLE_EVERY):
            await self._step(mixed)
        while True:
            started = perf_counter()
            if await self._step(mixed):
                self.sample(perf_counter() - started)
            for _ in range(SAMPLE_EVERY - 1):
                await self._step(mixed)

    async def at_random(self, rate: float, outstanding: int) -> None:
        """Start `rate` operations a second, for ever, whatever became of those before.

        Latency counts from the moment at which an operation was due. While `outstanding` are under way, the
        next one waits, and the wait counts. All that are overdue start in one turn of the loop, as requests
        do that arrived while a host was busy.
        """
        mixed = itertools.cycle([True] + [False] * (self._write_every - 1)) if self._write_every else None
        limit = trio.Semaphore(outstanding)

        async def one(due: float) -> None:
            self.waiting.add(due)
            if await self._step(mixed):
                self.sample(perf_counter() - due)
            self.waiting.discard(due)
            limit.release()

        with contextlib.closing(Arrivals(rate)) as arrivals:
            async with trio.open_nursery() as nursery:
                while True:
                    due = await arrivals.wait_next()
                    try:
                        limit.acquire_nowait()
                    except trio.WouldBlock:
                        await limit.acquire()
                    nursery.start_soon(one, due)

    def count_abort(self, abort: Abort) -> None:
        self.aborts += 1
        self.last_abort = abort

    async def _step(self, mixed: Iterator[bool] | None) -> bool:
        """Make one operation. Returns False if it has failed."""
        group = next(self._turn)
        try:
            if mixed is not None and next(mixed):
                await group.propose(self._data)
                self.writes += 1
            else:
                await group.query(None)
        except Abort as abort:
            self.count_abort(abort)
        except TRANSIENT as error:
            self.count_failure(error)
            await trio.sleep(BACKOFF_S)
            return False
        else:
            self.operations += 1
        return True


class StoreLoad(Load):
    """Operations on the database (store_loads.py)."""

    def __init__(self, operate: Callable[[], Awaitable[str | None]]) -> None:
        super().__init__([], 0, 0)
        self._operate, self._running, self._stopping = operate, 0, False

    async def _step(self, _: Iterator[bool] | None) -> bool:
        if self._stopping:
            await trio.sleep_forever()
        self._running += 1
        started = perf_counter()
        try:
            name = await self._operate()
        except (Conflict, *TRANSIENT) as error:
            self.count_failure(error)
            await trio.sleep(BACKOFF_S)
            return False
        finally:
            self._running -= 1
        self.operations += 1
        if name is not None:
            self.sample_named(name, perf_counter() - started)
        return True


class TransactionLoad(StoreLoad):
    """Times each operation, to find the slowest."""

    async def one(self, number: int) -> None:  # noqa: ARG002 - it only staggers samples
        while True:
            started = perf_counter()
            if await self._step(None):
                self.sample(perf_counter() - started)

    async def finish(self) -> None:
        """Wait for every client's last operation, so that one that starves shows in the latencies."""
        self._stopping = True
        while self._running:  # noqa: ASYNC110 - many tasks, once
            await trio.sleep(0.01)
        self.waiting.clear()  # those that were due meanwhile have not started


class CallbackLoad(Load):
    """Writes through `Group.start_proposal`, sampled and backed off as those of `Load` are.

    One task starts them all. The callbacks only hand their slot back: they run in the middle of a scheduler
    pass, must not raise, and still arrive after `run` was cancelled.
    """

    def __init__(self, groups: Sequence[Group], payload: int) -> None:
        super().__init__(groups, 1, payload)
        self.free = _Slots()
        self.failed = _Slots()
        self.fatal: Exception | None = None

    async def run(self, inflight: int, rate: float) -> None:
        for number in range(inflight):
            self.free.put(_Slot(self, number % SAMPLE_EVERY))
        async with trio.open_nursery() as nursery:
            if rate:
                nursery.start_soon(self._open_loop, rate)
            else:
                nursery.start_soon(self._closed_loop)
            while True:
                failed = await self.failed.take_all()
                if self.fatal is not None:
                    raise self.fatal
                nursery.start_soon(self._back_off, failed)

    async def _closed_loop(self) -> None:
        while True:
            for slot in await self.free.take_all():
                if slot.unsampled:
                    slot.unsampled -= 1
                else:
                    slot.unsampled, slot.started = SAMPLE_EVERY - 1, perf_counter()
                self._start(slot)

    async def _open_loop(self, rate: float) -> None:
        """Latency counts from when a write was due, so it includes any wait for a free slot."""
        with contextlib.closing(Arrivals(rate)) as arrivals:
            while True:
                for slot in await self.free.take_all():
                    slot.started = await arrivals.wait_next()
                    self.waiting.add(slot.started)
                    self._start(slot)

    def _start(self, slot: _Slot) -> None:
        try:
            next(self._turn).start_proposal(self._data, slot)
        except TRANSIENT as error:
            slot.fail(error)

    async def _back_off(self, slots: Sequence[_Slot]) -> None:
        await trio.sleep(BACKOFF_S)
        for slot in slots:
            slot.release()


class _Slot:
    """The waiter of one write at a time. The engine would treat a shared waiter as one `propose_many`."""

    __slots__ = ("_load", "started", "unsampled")

    def __init__(self, load: CallbackLoad, unsampled: int) -> None:
        self._load = load
        self.started: float | None = None
        """None unless this write's latency is sampled."""
        self.unsampled = unsampled
        """Writes until the next sample, in a closed loop."""

    def resolve(self, value: object) -> None:  # noqa: ARG002 - the protocol's name
        load = self._load
        load.operations += 1
        load.writes += 1
        self.release()

    def fail(self, error: Exception) -> None:
        load = self._load
        if isinstance(error, Abort):
            load.count_abort(error)
            self.release()
            return
        load.count_failure(error)
        if self.started is not None:
            load.waiting.discard(self.started)
            self.started = None
        if not isinstance(error, TRANSIENT):
            load.fatal = error
        load.failed.put(self)

    def release(self) -> None:
        if self.started is not None:
            self._load.sample(perf_counter() - self.started)
            self._load.waiting.discard(self.started)
            self.started = None
        self._load.free.put(self)


class _Slots:
    """Passes slots from callbacks to one task. A channel would take an event loop iteration for each."""

    def __init__(self) -> None:
        self._slots: list[_Slot] = []
        self._taker = trio.lowlevel.ParkingLot()

    def put(self, slot: _Slot) -> None:
        if not self._slots:
            self._taker.unpark()
        self._slots.append(slot)

    async def take_all(self) -> list[_Slot]:
        """Return at least one slot. A checkpoint only if there is none yet."""
        if not self._slots:
            await self._taker.park()
        slots, self._slots = self._slots, []
        return slots
