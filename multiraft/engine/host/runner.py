"""Between trio and the scheduler: the task that runs its passes, and what the transport calls."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from math import inf
from time import process_time, thread_time
from typing import Final, Protocol

import trio

from multiraft.engine.host.calls import Calls
from multiraft.engine.host.clock import HostClock
from multiraft.engine.host.disk_watch import DiskWatch
from multiraft.engine.host.process import Young
from multiraft.engine.host.sync_watch import SyncWatch
from multiraft.engine.liveness.pauses import REST_S, Pauses
from multiraft.engine.scheduler.scheduler import Scheduler
from multiraft.errors import GroupNotFound, MultiraftError
from multiraft.interfaces import SnapshotOffer, SnapshotSink
from multiraft.logs import get_logger
from multiraft.messages import Envelope, Hello, Lane
from multiraft.runtime.cgroups import cpu_limit
from multiraft.runtime.poller import Standby

STILL_S: Final = 1.0
"""From which on it is told: the process was stopped or swapped out, or its program held it up."""

CPU_SAMPLE_PASSES: Final = 17
"""Reading the CPU clock is a system call. A prime, so that samples do not follow the cycle of a write."""

SHORT_PASS_S: Final = 0.001
YOUNG_PASSES: Final = 8
"""Of short passes, only one in so many is followed by a look at the heap: they make few objects."""

LONG_PASS_S: Final = 0.02
TURNS_AFTER_LONG_PASS: Final = 8
"""Turns of the event loop between a long pass and the next. An HTTP request needs about as many."""

LIMIT_S: Final = 10.0
"""Between two looks at the CPU limit, which may change while a container runs."""

log = get_logger("multiraft")


class Log(Protocol):
    """The host's log, as far as is asked here."""

    @property
    def records(self) -> int:
        """Written since it was opened."""


class Receiver:
    """What the transport calls. Until the groups are loaded, everything that arrives is dropped."""

    def __init__(self) -> None:
        self.scheduler: Scheduler | None = None
        self.calls: Calls | None = None
        self.room = trio.lowlevel.ParkingLot()
        self.lacks_room = False
        """Somebody may wait in `room`. Cheaper to ask after each pass than the lot itself."""
        self.end_for_good: Callable[[str], None] | None = None
        """Called with the reason when other hosts have proof that this data folder is a copy, or old."""

    def receive(self, peer: Hello, lane: Lane, items: list[Envelope]) -> None:
        if self.scheduler is not None:
            self.scheduler.receive(peer, lane, items)

    @property
    def has_room(self) -> bool:
        return self.scheduler is None or self.scheduler.has_room

    async def wait_room(self) -> None:
        while not self.has_room:
            self.lacks_room = True
            await self.room.park()

    def peer_up(self, peer: Hello, lane: Lane) -> None:
        if self.scheduler is not None:
            self.scheduler.peer_up(peer, lane)
        if self.calls is not None:
            self.calls.link_up(peer)

    def peer_down(self, address: str, lane: Lane, reason: str) -> None:
        if self.scheduler is not None:
            self.scheduler.peer_down(address, lane, reason)
        if self.calls is not None and lane is Lane.BULK:
            self.calls.link_down(address)

    def is_listed(self, address: str) -> bool:
        return self.scheduler is None or self.scheduler.is_listed(address)

    def host_ended(self, address: str) -> None:
        if self.scheduler is not None:
            self.scheduler.elections.host_ended(address)

    def stale_folder(self, reason: str) -> None:
        if self.end_for_good is not None:
            self.end_for_good(reason)

    def snapshot_sink(self, peer: Hello, offer: SnapshotOffer) -> SnapshotSink:
        if self.scheduler is None:
            raise GroupNotFound(offer.group)
        return self.scheduler.snapshot_sink(peer, offer)

    def snapshot_received(self, peer: Hello, offer: SnapshotOffer, sink: SnapshotSink) -> None:
        if self.scheduler is not None:
            self.scheduler.snapshot_received(peer, offer, sink)


class Runner:
    """The task that runs the scheduler's passes, and the wake-up that it parks on."""

    def __init__(self, receiver: Receiver) -> None:
        self._receiver = receiver
        self._standby: Standby | None = None
        self._failure: MultiraftError | None = None
        self._passes = 0
        self._alarm_at: float | None = None
        self._alarm_set = trio.lowlevel.ParkingLot()
        self.idle = trio.Event()
        """Set once the scheduler is closing and nobody waits for anything."""

    def wake(self) -> None:
        if self._standby is not None:
            self._standby.wake()

    def wake_in(self, seconds: float) -> None:
        self._alarm_at = trio.current_time() + seconds
        self._alarm_set.unpark()

    async def alarm(self, scheduler: Scheduler) -> None:
        while True:
            if self._alarm_at is None:
                await self._alarm_set.park()
            else:
                alarm_at, self._alarm_at = self._alarm_at, None
                await trio.sleep_until(alarm_at)
                scheduler.need_pass()

    def fail(self, error: MultiraftError) -> None:
        self._failure = error
        self.wake()

    async def run(self, scheduler: Scheduler, log: Log, young: Young) -> None:
        """Run passes. Where frames or finished writes call for one, it is a step of the poller's turn."""
        run_pass = partial(self._run_pass, scheduler, log, young)
        self._standby = Standby(run_pass)
        young.look(log.records)  # what loading the groups made, before a pass rather than within one
        while True:
            if run_pass():
                # Tasks that were woken, and the sockets, have their turn between two passes.
                await trio.lowlevel.checkpoint()
                if scheduler.last_pass_s >= LONG_PASS_S:
                    await _let_others_run(scheduler)
            else:
                await self._standby.wait()
            if scheduler.crowded:
                # trio runs the tasks of a batch in any order. Wait for all of them, or a pass would see a
                # part of what they want.
                await trio.lowlevel.checkpoint()

    @trio.lowlevel.disable_ki_protection  # as in any task: Ctrl-C ends a state machine that never returns
    def _run_pass(self, scheduler: Scheduler, log: Log, young: Young) -> bool:
        """True: there is more."""
        if self._passes % CPU_SAMPLE_PASSES:
            more = scheduler.run_pass()
        else:
            began = thread_time()
            more = scheduler.run_pass()
            scheduler.pass_cpu.add(thread_time() - began)
        self._passes += 1
        if more or scheduler.last_pass_s >= SHORT_PASS_S or not self._passes % YOUNG_PASSES:
            young.look(log.records)
        if self._failure is not None:
            raise self._failure
        if scheduler.closing and not scheduler.pending:
            self.idle.set()
        if self._receiver.lacks_room and scheduler.has_room:
            self._receiver.lacks_room = False
            self._receiver.room.unpark_all()
        return more

    async def tick(
        self, scheduler: Scheduler, clock: HostClock, watch: SyncWatch, disk_watch: DiskWatch
    ) -> None:
        """Wake the scheduler whenever beats or a tick are due, and look at log and disk on the way.

        One task for both, as each moment at which an idle host wakes up costs it (beat_timer.py).
        """
        while True:
            now = clock.now()
            due = max(now, min(scheduler.next_wake_at, now + watch.pause_s))
            await clock.sleep_until(due)
            if (late_s := clock.now() - due) >= STILL_S:
                log.warning(
                    "the event loop was blocked; other hosts may have elected new leaders",
                    seconds=round(late_s, 1),
                )
            watch.look()
            disk_watch.look()
            scheduler.clocks.poll()
            if scheduler.next_wake_at <= clock.now():  # else what woke it meanwhile has seen to that
                scheduler.need_pass()
            await trio.lowlevel.checkpoint()


async def measure_pauses(pauses: Pauses) -> None:
    sleep_s, read_at = REST_S, -inf
    while True:
        if trio.current_time() >= read_at + LIMIT_S:
            pauses.limit, read_at = cpu_limit(), trio.current_time()
        began, cpu_s = trio.current_time(), process_time()
        await trio.sleep(sleep_s)
        sleep_s = pauses.woken(sleep_s, trio.current_time() - began, process_time() - cpu_s)


async def _let_others_run(scheduler: Scheduler) -> None:
    """Otherwise each step of a request would wait for a long pass. Busy tasks get a quarter of its time."""
    until = scheduler.clock.now() + scheduler.last_pass_s / 4
    for _ in range(TURNS_AFTER_LONG_PASS):
        if scheduler.clock.now() >= until:
            break
        await trio.lowlevel.checkpoint()
