"""One simulated host: the real scheduler, log and snapshot files on a simulated machine."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

import attrs

from multiraft.agreement import HostSettings
from multiraft.environment import Environment, MemoryDeparted
from multiraft.errors import HostClosed, MemberRemoved, MultiraftError, StorageFailed
from multiraft.events import EventReader
from multiraft.groups.meta import GroupMeta
from multiraft.host.identity import (
    NAME,
    Identity,
    begin_anew,
    forget_promise,
    known_log_end,
    note_log_end,
    start_identity,
)
from multiraft.host.registry import Registry
from multiraft.host.replace import replace_file
from multiraft.host.runner import Receiver
from multiraft.interfaces import MachineFactory, SnapshotOffer
from multiraft.messages import PROTOCOL_NEWEST, Envelope, Hello, Lane, Run
from multiraft.scheduler.scheduler import Scheduler
from multiraft.storage.memory import MemoryFiles
from multiraft.storage.snapshots import SnapshotFiles
from multiraft.storage.store import open_store
from multiraft.storage.writer import Work
from multiraft.types import GroupId
from tests.sim.disk import OPERATIONS_BEFORE_DEATH, SimExecutor, SimWriter, dies_after
from tests.sim.journal import Journal, LogModel, RecordingStore
from tests.sim.machines import Chain, Drive, SharedDrive
from tests.sim.world import Violation, between, keep_everything

if TYPE_CHECKING:
    from tests.sim.cluster import Cluster

DATA_DIR = "/data"
EVENTS_MAX = 100_000

Backup = tuple[MemoryFiles, Mapping[GroupId, LogModel]]
"""A folder, and what its logs hold."""


class SimHost:
    """A machine with a disk, and the host that runs on it, as long as it is up.

    Attributes:
        scheduler: None while the host is down.
        incarnation: Counts starts; whatever belongs to an earlier one is dead.
    """

    machine_type = Chain

    def __init__(self, cluster: Cluster, number: int) -> None:
        self.cluster = cluster
        self.world = cluster.world
        self.plan = cluster.plan
        """What the present start goes by."""
        self.settings: dict[str, Any] = {}
        """Of the plan: those that a scene has this host start with."""
        self.number = number
        self.name = f"h{number}"
        self.address = self.first_address = f"{self.name}:1"
        self.config = self.plan.config(self.address)
        self.files = MemoryFiles()
        self.journal = Journal()
        self.drive = Drive()
        self.lost: dict[GroupId, LogModel] | None = None
        """Its folder was lost, with these logs: since then it is another host at the same address."""
        self.replaced = False
        """Another machine has its address, and this one never starts again."""
        self.incarnation = 0
        self.scheduler: Scheduler | None = None
        self.hello = Hello("sim", 0, 0, self.address)
        self.machines: dict[GroupId, Chain] = {}
        self.departed = MemoryDeparted()
        """What `departed.json` says."""
        self.founded: set[GroupId] = set()
        """Groups that were made here as the cluster's; never again, once they are durable."""
        self.receiver = Receiver()
        """What the network calls."""
        self.events: EventReader | None = None
        """What happened on the host that the invariants have not seen yet."""
        self.ended = False
        """Its process was killed, and the machine is still there: whoever dials it is refused."""
        self.disk_factor = 1.0
        self.disk_stuck_until = 0.0
        self.work_stuck_until = 0.0
        self.disk_failing = False
        self._random = self.world.random(f"{self.name}")
        self._paused_until = 0.0
        self._clock_ahead = 0.0
        self._in_pass = False
        self._pass_asked = False
        self._writer: SimWriter | None = None
        self._store: RecordingStore | None = None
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

    # --- the machine's own doings ------------------------------------------------------------

    def now(self) -> float:
        """The host's clock. Within a pass, each look may take a while."""
        now, ahead = self.world.now, self._clock_ahead
        if self._in_pass and self.plan.clock_step_s and not self.cluster.calm:
            ahead = self._clock_ahead = max(ahead, now) + self.plan.clock_step_s
        return max(now, ahead)

    def disk_delay(self) -> float:
        if self.cluster.calm:
            return 0.0005
        delay = self.plan.sync_s * between(self._random, 0.3, 1.7) * self.disk_factor
        return max(delay, self.disk_stuck_until - self.world.now)

    def work_delay(self) -> float:
        """Of a job of the workers, which state machines may keep busy while the log goes on."""
        return max(self.disk_delay(), 0.0 if self.cluster.calm else self.work_stuck_until - self.world.now)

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

    # --- up and down -----------------------------------------------------------------------------

    def start(self) -> None:
        """Recover from the disk and go to work; or die once more on the way."""
        assert not self.alive
        self.incarnation += 1
        self._clock_ahead = 0.0
        self._pass_asked = False
        source = self.world.random(f"{self.name}/settings/{self.incarnation}")
        self.plan = attrs.evolve(self.cluster.plan.redrawn(source), **self.settings)
        self.config = self.plan.config(self.address)
        dying = self.cluster.draws_death_in_recovery()
        if dying:
            self.files.fault = dies_after(self._random.randrange(60))
        try:
            scheduler = self._open()
        except (OSError, MultiraftError) as error:
            if not dying:
                raise Violation(f"{self.name} cannot be started: {error!r}") from error
            self.files.fault = None
            self.world.log(self.name, "died in recovery")
            self.files.crash(self._random.randrange)
            self.drive.crash(self._random.randrange)
            self.incarnation += 1
            self.world.after(0.1, self.restart)
            return
        self.files.fault = None
        self.world.log(self.name, f"up, epoch {self.hello.epoch}, {len(scheduler.groups)} groups")
        self.scheduler = self.receiver.scheduler = scheduler
        self.cluster.invariants.host_up(self)
        self._create_groups(scheduler)
        if "move" in self.plan.faults:
            for other in self.cluster.hosts:  # as the list that it is started with says
                if other is not self:
                    scheduler.look_at(other.address)
        self.wake()
        self._tick_at(scheduler.next_wake_at)
        self.cluster.network.host_up(self)

    def restart(self) -> None:
        if not self.alive and not self.replaced:
            self.start()

    def _open(self) -> Scheduler:
        random = self.world.random(f"{self.name}/{self.incarnation}").randrange
        plan = self.plan
        incarnation = self.incarnation

        def writer(work: Work) -> SimWriter:
            self._writer = SimWriter(_Incarnation(self), work)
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
            segment_bytes=plan.segment_bytes,
            cache_bytes=plan.cache_bytes,
            total_bytes=max(plan.total_bytes, 4 * plan.segment_bytes),
            reached=known_log_end(self.files, DATA_DIR),
            before_first=partial(begin_anew, self.files, DATA_DIR, random),
        )
        settings = HostSettings.of(self.config)
        identity = start_identity(
            self.files,
            DATA_DIR,
            "sim",
            random,
            promise_us=settings.promise_us,
            log_end=store.end,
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
        self._outlive_promise(identity, settings.promise_us)
        self._executors = [SimExecutor(_Incarnation(self)) for _ in range(2)]
        self._store = RecordingStore(store, self.journal, self._appended)
        self.environment = environment = Environment(
            clock=self,
            random=random,
            store=self._store,
            snapshots=SnapshotFiles(self.files, DATA_DIR),
            transport=_Transport(self),
            apply_executor=self._executors[0],
            snapshot_executor=self._executors[1],
            machines=self._factory(),
            hello=self.hello,
            promised_us=identity.promise_us,
            departed=self.departed,
            runner=self,
        )
        self.machines = {}
        scheduler = Scheduler(self.config, environment)
        self.registry = Registry(scheduler, environment)
        if self.plan.seed % 2:
            scheduler._requests.crowd_groups = 1  # a simulated host has few groups; these are a crowd, too
        if self.plan.seed % 3 == 0:
            scheduler._results.piece = 1  # nor do they ever have that many proposals under way
        self.events = scheduler.events.reader(EVENTS_MAX)
        self.journal.begin(store.groups())
        self.registry.load_groups()
        return scheduler

    def _outlive_promise(self, identity: Identity, promise_us: int) -> None:
        """As `open_host` does."""

        def forget() -> None:
            if not self.disk_failing:
                forget_promise(self.files, DATA_DIR, identity, promise_us)

        if identity.promise_us > promise_us:
            self.world.after(2 * identity.promise_us / 1e6, self._mine(forget))

    def _factory(self) -> MachineFactory:
        plan = self.plan
        invariants = self.cluster.invariants
        drive = None if plan.durable == "memory" else self.drive

        def make(group: GroupId) -> Chain:
            padding = self._random.choice((0, 0, 500, 20_000))
            machine = self.machine_type(
                group,
                drive,
                plan.blocking,
                padding,
                lambda machine, entry, state: invariants.applied(self, machine, entry, state),
                lambda machine, state: invariants.restored(self, machine, state),
                lambda machine, entry, right: self.cluster.splits.divided(self, machine, entry, right),
                lambda machine, entry, right: self.cluster.merges.united(self, machine, entry, right),
            )
            machine.snapshot_on_demand = drive is not None and plan.seed % 3 > 0
            machine.syncs_any_time = plan.seed % 3 == 2
            self.machines[group] = machine
            return machine

        return SharedDrive(self.drive, make) if plan.durable == "batch" else make

    def _appended(self, group: GroupId, run: Run) -> None:
        self.cluster.invariants.appended(self, group, run)

    def _create_groups(self, scheduler: Scheduler) -> None:
        if self not in self.cluster.founders:
            return
        self.founded.update(scheduler.groups)
        missing = {}
        for group in range(1, self.cluster.plan.groups + 1):
            if group not in self.founded:
                meta = GroupMeta(self.cluster.member_id(self, group), self.cluster.generations[group])
                missing[group] = self.cluster.membership(group), meta
        if missing:
            self.registry.create_groups(missing, _Founder(self))

    def stop(self, *, power_lost: bool) -> None:
        """The host is gone at once, in the middle of whatever it was doing."""
        assert self.alive
        self.world.log(self.name, "power lost" if power_lost else "killed")
        self.ended = not power_lost
        self.cluster.clients.host_down(self)
        self.cluster.members.host_down(self)
        self.cluster.network.host_down(self)
        self.scheduler = None
        self.receiver = Receiver()
        self.incarnation += 1
        self._paused_until = 0.0
        self.files.fault = None
        self.disk_failing = False
        assert self._writer is not None
        self._writer.die(self._random.randrange(OPERATIONS_BEFORE_DEATH))
        for executor in self._executors:
            executor.die(self._random.randrange(OPERATIONS_BEFORE_DEATH))
        random = self._random.randrange if power_lost else keep_everything
        self.files.crash(random)
        self.drive.crash(random)

    def close(self, drain_s: float) -> None:
        """Leave the host as programs do: what they wait for has that long; whatever is left is told."""
        assert self.scheduler is not None
        self.world.log(self.name, f"closes within {drain_s:.3f}")
        self.scheduler.closing = True
        self.scheduler.need_pass()
        self.world.after(drain_s, self._mine(self._take_down))

    def _take_down(self) -> None:
        """In the engine's order: the groups, the workers, the log; and then it starts again."""
        scheduler, store = self.scheduler, self._store
        assert scheduler is not None
        assert store is not None
        if scheduler.failure is not None:
            return  # it fails, and dies of that
        scheduler.close()
        self.cluster.invariants.nobody_waits(self)
        # Not always does it come to the end of that.
        if self._random.random() < 0.7:
            self._finish_work(store)
        self.world.after(max(0.05, self.disk_stuck_until - self.world.now), self.restart)
        self.stop(power_lost=self._random.random() < 0.5)

    def _finish_work(self, store: RecordingStore) -> None:
        try:
            for executor in reversed(self._executors):
                executor.close()
            store.close(partial(note_log_end, self.files, DATA_DIR))
        except (OSError, StorageFailed) as error:
            if not self.disk_failing:
                raise Violation(f"{self.name} cannot be closed: {error!r}") from error

    def lose_folder(self, *, but_its_name: bool = False) -> None:
        """The volume is not there any more. The host is to start again, with an empty one.

        Or only the log and the snapshots were lost, and the file is left that says which host this is.
        """
        name = self.files.read_file(f"{DATA_DIR}/{NAME}") if but_its_name else None
        if self.alive:
            self.stop(power_lost=True)
        self.world.log(self.name, "lost its folder")
        self.lost = self.journal.durable
        self.files, self.journal, self.drive = MemoryFiles(), Journal(), Drive()
        if name is not None:
            self.files.make_folder(DATA_DIR)
            replace_file(self.files, DATA_DIR, NAME, name)
        self.founded.clear()
        self.departed = MemoryDeparted()

    def backup(self) -> Backup:
        """A copy of its folder, of a host that is down. Its machines keep nothing there."""
        assert not self.alive
        return self.files.copy(), {group: log.copy() for group, log in self.journal.durable.items()}

    def put_back(self, backup: Backup) -> None:
        """The host is to start again with that folder."""
        assert not self.alive
        self.world.log(self.name, "has an old folder")
        self.files, self.journal = backup[0].copy(), Journal()
        self.journal.durable = {group: log.copy() for group, log in backup[1].items()}

    def pause(self, seconds: float) -> None:
        self.world.log(self.name, f"paused for {seconds:.3f}")
        self._paused_until = max(self._paused_until, self.world.now + seconds)

    def resume(self) -> None:
        self._paused_until = min(self._paused_until, self.world.now)

    def fail(self, error: MultiraftError) -> None:
        if not self.disk_failing:
            raise Violation(f"{self.name} failed though its disk did not: {error!r}")
        self._die_of(error)

    def _die_of(self, error: BaseException) -> None:
        self.world.log(self.name, f"fails: {type(error).__name__}")
        incarnation = self.incarnation

        def die() -> None:
            if self.incarnation == incarnation and self.alive:
                if self._random.random() < 0.5:  # as the engine does, unless it is killed first
                    assert self._store is not None
                    self._finish_work(self._store)
                self.stop(power_lost=self._random.random() < 0.5)
                self.world.after(between(self._random, 0.05, 1.0), self.restart)

        self.world.after(0.0, die)

    # --- passes ----------------------------------------------------------------------------------

    def wake(self) -> None:
        if not self._pass_asked:
            self._pass_asked = True
            delay = max(0.0, self._clock_ahead - self.world.now) + between(self._random, 0.0, 0.0003)
            self.world.after(delay, self._mine(self._run_pass))

    def _run_pass(self) -> None:
        scheduler = self.scheduler
        assert scheduler is not None
        self._pass_asked = False
        self._in_pass = True
        try:
            more = scheduler.run_pass()
        except (StorageFailed, OSError) as error:
            if not self.disk_failing:
                raise
            self._die_of(error)
            return
        finally:
            self._in_pass = False
        if self.disk_failing and any(
            group.failed is not None and not isinstance(group.failed, MemberRemoved)
            for group in scheduler.groups.values()
        ):
            # A snapshot could not be read. A group that stopped is mended like a host: by a restart.
            self._die_of(StorageFailed("the disk failed under a state machine"))
            return
        self.cluster.invariants.after_pass(self)
        if scheduler.closing and not scheduler.pending:
            self.cluster.invariants.nobody_waits(self)  # there was time for all of them
            self._take_down()
        elif more:
            self.wake()

    def _tick_at(self, time: float) -> None:
        self.world.at(time, self._mine(self._tick))

    def _tick(self) -> None:
        scheduler = self.scheduler
        assert scheduler is not None
        if scheduler.next_wake_at <= self.now():  # as the engine does: a pass may have seen to it meanwhile
            scheduler.need_pass()
        self._tick_at(max(scheduler.next_wake_at, self.world.now + 0.2 * self.plan.tick_interval_s))


class _Incarnation:
    """A host as its disks see it: once it was stopped, nothing of theirs happens any more."""

    def __init__(self, host: SimHost) -> None:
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


class _Founder:
    """Waits for the groups that a host of the first members makes."""

    def __init__(self, host: SimHost) -> None:
        self._host = host

    def resolve(self, value: object) -> None:
        """The groups are durable. If they are ever gone, they were removed."""
        assert isinstance(value, list)
        self._host.founded.update(group.id for group in value)

    def fail(self, error: Exception) -> None:
        if not isinstance(error, HostClosed) and not self._host.disk_failing:
            raise Violation(f"groups could not be made: {error!r}")


class _Transport:
    """A host's end of the network."""

    def __init__(self, host: SimHost) -> None:
        self._host = host
        self._incarnation = host.incarnation
        self.address = host.address

    def send(self, address: str, lane: Lane, items: Sequence[Envelope]) -> bool:
        if self._host.incarnation != self._incarnation:
            return False  # a task that ends with its host
        return self._host.cluster.network.send(self._host, address, lane, items)

    def refusal(self, address: str) -> str:
        return self._host.cluster.network.refusal(self._host, address)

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
