"""One simulated host: the real scheduler, log and snapshot files on a simulated machine."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Protocol

from multiraft.agreement import HostSettings
from multiraft.config import HostConfig
from multiraft.engine.environment import Environment, MemoryDeparted, WallClock
from multiraft.engine.host.identity import (
    Identity,
    check_never_started,
    known_log_end,
    start_identity,
)
from multiraft.engine.host.registry import Registry
from multiraft.engine.host.runner import Receiver
from multiraft.engine.host.upgrade_note import UpgradeFile
from multiraft.engine.scheduler.scheduler import Scheduler
from multiraft.errors import MultiraftError
from multiraft.interfaces import LogStore, MachineFactory, Random, SnapshotOffer
from multiraft.messages import Envelope, Hello, Lane
from multiraft.protocols import PROTOCOL_NEWEST
from multiraft.storage.memory import MemoryFiles
from multiraft.storage.snapshots import SnapshotFiles
from multiraft.storage.store import open_store
from multiraft.storage.writer import Work
from multiraft.testing.simulator.disk import OPERATIONS_BEFORE_DEATH, SimExecutor, SimPool, SimWriter
from multiraft.testing.simulator.network import Network
from multiraft.testing.simulator.world import Violation, World, between, keep_everything

DATA_DIR = "/data"
SLOW_FACTOR = 100


class Simulation(Protocol):
    world: World

    @property
    def network(self) -> Network: ...


class Drive(Protocol):
    """Where state machines keep their data."""

    def crash(self, random: Random, /) -> None: ...


class Process(ABC):
    """A machine with a disk, and the host that runs on it, as long as it is up.

    Attributes:
        scheduler: None while the host is down.
        incarnation: Counts starts; whatever belongs to an earlier one is dead.
        ended: It was killed and its machine is still up, so connections are refused.
        replaced: Another machine has its address, and this one never starts again.
        slow_until: When its disk is no longer slow.
    """

    config: HostConfig
    drive: Drive
    wall_clock: WallClock | None = None
    slow_until = 0.0
    cpu_use = 0.1
    """The fraction of a core that the process seems to use."""

    def __init__(self, cluster: Simulation, number: int) -> None:
        self.cluster = cluster
        self.world = cluster.world
        self.number = number
        self.name = f"h{number}"
        self.address = f"{self.name}:1"
        self.files = MemoryFiles()
        self.ended = self.replaced = False
        self.incarnation = 0
        self.scheduler: Scheduler | None = None
        self.hello = Hello("sim", 0, 0, self.address)
        self.departed = MemoryDeparted()
        self.receiver = Receiver()
        self._random = self.world.random(self.name)
        self._paused_until = self._clock_ahead = 0.0
        self._pass_asked = False
        self._writer: SimWriter | None = None
        self._store: LogStore | None = None
        self._executors: list[SimExecutor] = []

    @property
    def alive(self) -> bool:
        return self.scheduler is not None

    @property
    def serves(self) -> bool:
        """Whether programs may call it now."""
        scheduler = self.scheduler
        return scheduler is not None and not (self.paused or scheduler.closing or scheduler.failure)

    @property
    def paused(self) -> bool:
        return self.alive and self.world.now < self._paused_until

    def hand_delay(self) -> float:
        return between(self._random, 0.0, 0.0005)

    def when_running(self, event: Callable[[], None]) -> None:
        incarnation = self.incarnation
        if not self.paused:
            event()
            return

        def later() -> None:
            if self.incarnation == incarnation:
                self.when_running(event)

        # Everything that waited comes at about the same time, in no particular order.
        self.world.at(self._paused_until + between(self._random, 0.0, 0.002), later)

    def _mine(self, event: Callable[[], None]) -> Callable[[], None]:
        """`event`, unless the host was stopped meanwhile; after its pause if it is paused."""
        incarnation = self.incarnation

        def guarded() -> None:
            if self.incarnation == incarnation and self.scheduler is not None:
                if self.world.now < self._paused_until:
                    self.when_running(event)
                else:
                    event()

        return guarded

    def now(self) -> float:
        return self.world.now

    def cpu_time(self) -> float:
        return self.world.now * self.cpu_use

    def disk_delay(self) -> float:
        return between(self._random, 0.0005, 0.004) * (SLOW_FACTOR if self.world.now < self.slow_until else 1)

    def work_delay(self) -> float:
        return self.disk_delay()

    # --- up and down -----------------------------------------------------------------------------

    def start(self) -> None:
        self.incarnation += 1
        self._go(self._open())

    def restart(self) -> None:
        if not self.alive and not self.replaced:
            self.start()

    def _open(self) -> Scheduler:
        random = self.world.random(f"{self.name}/{self.incarnation}").randrange
        self._clock_ahead, self._pass_asked = 0.0, False
        segment_bytes, cache_bytes, total_bytes = self._log_sizes()
        incarnation = self.incarnation

        def writer(work: Work) -> SimWriter:
            self._writer = SimWriter(Incarnation(self), work)
            return self._writer

        def failed(error: MultiraftError) -> None:
            if self.incarnation == incarnation and self.scheduler is not None:
                self.scheduler.fail(error)

        store = open_store(
            self.files,
            DATA_DIR,
            random=random,
            on_failure=failed,
            writer=writer,
            segment_bytes=segment_bytes,
            cache_bytes=cache_bytes,
            total_bytes=total_bytes,
            reached=known_log_end(self.files, DATA_DIR),
            before_first=partial(check_never_started, self.files, DATA_DIR),
        )
        settings = HostSettings.of(self.config)
        identity = start_identity(
            self.files, DATA_DIR, "sim", random, promise_us=settings.promise_us, log_end=store.end
        )
        newest = PROTOCOL_NEWEST + self.incarnation % 3
        self.hello = Hello(
            identity.cluster_id,
            identity.host_id,
            identity.epoch,
            self.address,
            settings,
            newest=newest,
            starts=identity.starts,
        )
        pooled = self.config.machine_threads if self.config.machine_threads > 1 else 0
        self._executors = [SimExecutor(Incarnation(self)) for _ in range(5 + pooled)]
        self._store = self._opened(store, identity, settings)
        assert self._writer is not None
        self.environment = environment = Environment(
            clock=self,
            wall_clock=self.wall_clock,
            cpu_clock=self.cpu_time,
            syncs=self._writer.took,
            random=random,
            store=self._store,
            snapshots=self._snapshot_files(),
            transport=_Transport(self),
            apply_executor=self._executors[0],
            snapshot_executor=self._executors[1],
            file_executor=self._executors[2],
            long_executor=SimPool(self._executors[3:5]),
            pool_executor=SimPool(self._executors[5:]) if pooled else None,
            machines=self._factory(),
            hello=self.hello,
            promised_us=identity.promise_us,
            departed=self.departed,
            upgrade_note=UpgradeFile(self.files, DATA_DIR),
            runner=self,
        )
        scheduler = Scheduler(self.config, environment)
        self.registry = Registry(scheduler, environment)
        self._load(scheduler, store)
        return scheduler

    def _go(self, scheduler: Scheduler) -> None:
        self.world.log(self.name, f"up, epoch {self.hello.epoch}, {len(scheduler.groups)} groups")
        self.scheduler = self.receiver.scheduler = scheduler
        self._started(scheduler)
        self.wake()
        self._tick_at(scheduler.next_wake_at)
        self.cluster.network.host_up(self)

    def stop(self, *, power_lost: bool) -> None:
        """The host is gone at once, in the middle of whatever it was doing."""
        assert self.alive
        self.world.log(self.name, "power lost" if power_lost else "killed")
        self.ended = not power_lost
        self._stopping()
        self.cluster.network.host_down(self)
        self.scheduler = None
        self.receiver = Receiver()
        self.incarnation += 1
        self._paused_until = 0.0
        self.files.fault = None
        assert self._writer is not None
        self._writer.die(self._random.randrange(OPERATIONS_BEFORE_DEATH))
        for executor in self._executors:
            executor.die(self._random.randrange(OPERATIONS_BEFORE_DEATH))
        random = self._random.randrange if power_lost else keep_everything
        self.files.crash(random)
        self.drive.crash(random)

    def pause(self, seconds: float) -> None:
        self.world.log(self.name, f"paused for {seconds:.3f}")
        self._paused_until = max(self._paused_until, self.world.now + seconds)

    def resume(self) -> None:
        self._paused_until = min(self._paused_until, self.world.now)

    def fail(self, error: MultiraftError) -> None:
        raise Violation(f"{self.name} failed: {error!r}")

    # --- for subclasses --------------------------------------------------------------------------

    @abstractmethod
    def _factory(self) -> MachineFactory: ...

    @abstractmethod
    def _started(self, scheduler: Scheduler) -> None: ...

    @abstractmethod
    def _stopping(self) -> None: ...

    def _log_sizes(self) -> tuple[int, int, int]:
        """Bytes of a segment, of the cache and of the whole log."""
        return 1 << 16, 1 << 20, 64 << 20

    def _snapshot_files(self) -> SnapshotFiles:
        return SnapshotFiles(self.files, DATA_DIR)

    def _opened(self, store: LogStore, _identity: Identity, _settings: HostSettings) -> LogStore:
        return store

    def _load(self, _scheduler: Scheduler, _store: LogStore) -> None:
        self.registry.load_groups()

    # --- passes ----------------------------------------------------------------------------------

    def _run_pass(self) -> None:
        assert self.scheduler is not None
        self._pass_asked = False
        if self.scheduler.run_pass():
            self.wake()

    def wake(self) -> None:
        if not self._pass_asked:
            self._pass_asked = True
            delay = max(0.0, self._clock_ahead - self.world.now) + between(self._random, 0.0, 0.0003)
            self.world.after(delay, self._mine(self._run_pass))

    def wake_in(self, seconds: float) -> None:
        self.world.at(self.now() + seconds, self._mine(self.wake))

    def _tick_at(self, time: float) -> None:
        self.world.at(time, self._mine(self._tick))

    def _tick(self) -> None:
        scheduler = self.scheduler
        assert scheduler is not None
        if scheduler.next_wake_at <= self.now():  # as the engine does: a pass may have seen to it meanwhile
            scheduler.need_pass()
        self._tick_at(max(scheduler.next_wake_at, self.world.now + 0.2 * self.config.tick_interval_s))


class Incarnation:
    """A host as its disks see it: once it was stopped, nothing of theirs happens any more."""

    def __init__(self, host: Process) -> None:
        self._host = host
        self._number = host.incarnation
        self.world = host.world
        self.files = host.files
        self.disk_delay = host.disk_delay
        self.work_delay = host.work_delay
        self.hand_delay = host.hand_delay

    def when_running(self, event: Callable[[], None]) -> None:
        if self._host.incarnation == self._number:
            self._host.when_running(event)


class _Transport:
    """A host's end of the network."""

    certificates = None

    def __init__(self, host: Process) -> None:
        self._host = host
        self._incarnation = host.incarnation
        self.address = host.address

    def send(self, address: str, lane: Lane, items: Sequence[Envelope]) -> bool:
        if self._host.incarnation != self._incarnation:
            return False  # a task that ends with its host
        return self._host.cluster.network.send(self._host, address, lane, items)

    def refusal(self, address: str) -> str:
        return self._host.cluster.network.refusal(self._host, address)

    def stop_meeting(self) -> list[str]:
        return []

    def one_way(self, address: str) -> str:  # noqa: ARG002 - as the real one
        return ""  # here both directions of a link open and break together

    def send_snapshot(
        self,
        address: str,
        offer: SnapshotOffer,
        chunks: Callable[[int], Iterator[bytes]],
        done: Callable[[BaseException | None], None],
    ) -> None:
        self._host.cluster.network.send_snapshot(self._host, address, offer, chunks, done)

    def connect(self, address: str) -> None:
        self._host.cluster.network.connect(self._host, address)

    def release(self, address: str) -> None:
        self._host.cluster.network.release(self._host, address)
