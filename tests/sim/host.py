"""One simulated host: the real scheduler, log and snapshot files on a simulated machine."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import TYPE_CHECKING, Any

import attrs

from multiraft.engine.environment import MemoryDeparted
from multiraft.engine.groups.meta import GroupMeta
from multiraft.engine.host.identity import (
    NAME,
    Identity,
    forget_promise,
    note_log_end,
)
from multiraft.engine.host.replace import replace_file
from multiraft.engine.scheduler.scheduler import Scheduler
from multiraft.errors import HostClosed, MemberRemoved, MultiraftError, StorageFailed
from multiraft.events import EventReader
from multiraft.interfaces import MachineFactory
from multiraft.messages import Run
from multiraft.storage.memory import MemoryFiles
from multiraft.testing.simulator import process
from multiraft.testing.simulator.disk import dies_after
from multiraft.testing.simulator.process import DATA_DIR, Process
from multiraft.testing.simulator.world import Violation, between
from multiraft.types import GroupId
from tests.sim.clock_steps import WallClock
from tests.sim.costs import HostCosts
from tests.sim.journal import Journal, LogModel, RecordingStore
from tests.sim.machines import Chain, Drive, SharedDrive
from tests.sim.sizes import SizedSnapshots, stored_bytes

if TYPE_CHECKING:
    from tests.sim.cluster import Cluster

EVENTS_MAX = 100_000

Backup = tuple[MemoryFiles, Mapping[GroupId, LogModel]]
"""A folder, and what its logs hold."""


class SimHost(Process):
    """A process with the faults of a plan, whose every step the invariants check."""

    machine_type = Chain

    def __init__(self, cluster: Cluster, number: int) -> None:
        super().__init__(cluster, number)
        self.plan = cluster.plan
        """What the present start goes by."""
        self.settings: dict[str, Any] = {}
        """Of the plan: those that a scene has this host start with."""
        self.first_address = self.address
        self.config = self.plan.config(self.address)
        self.journal = Journal()
        self.costs = HostCosts(self)
        self.drive = Drive()
        self.lost: dict[GroupId, LogModel] | None = None
        """Its folder was lost, with these logs: since then it is another host at the same address."""
        self.machines: dict[GroupId, Chain] = {}
        self.founded: set[GroupId] = set()
        """Groups that were made here as the cluster's; never again, once they are durable."""
        self.events: EventReader | None = None
        """What happened on the host that the invariants have not seen yet."""
        self.disk_factor = 1.0
        self.disk_stuck_until = 0.0
        self.work_stuck_until = 0.0
        self.disk_failing = False
        self.deaths_in_recovery = 0
        """So many of its next starts fail."""
        self.held = False
        """It stays down while a copy of it has its address."""
        self._in_pass = False
        if "clock_steps" in self.plan.faults:
            self.wall_clock = WallClock(self)

    # --- the machine's own doings ------------------------------------------------------------

    @property
    def tells_sizes(self) -> bool:
        """Whether its state machines say how large they are."""
        return bool(self.plan.state_sizes) and self.plan.seed % 5 > 0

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

    # --- up and down -----------------------------------------------------------------------------

    def restart(self) -> None:
        if not self.held:
            super().restart()

    def start(self) -> None:
        """Recover from the disk and go to work; or die once more on the way."""
        assert not self.alive
        self.incarnation += 1
        self.costs.started()
        source = self.world.random(f"{self.name}/settings/{self.incarnation}")
        self.plan = attrs.evolve(self.cluster.plan.redrawn(source), **self.settings)
        self.config = self.plan.config(self.address)
        dying = self.cluster.draws_death_in_recovery()
        if self.deaths_in_recovery:
            self.deaths_in_recovery -= 1
            dying = not self.cluster.calm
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
        self._go(scheduler)

    def _started(self, scheduler):
        self.cluster.invariants.host_up(self)
        self._create_groups(scheduler)
        if "move" in self.plan.faults:
            for other in self.cluster.hosts:  # as the list that it is started with says
                if other is not self:
                    scheduler.look_at(other.address)

    def _log_sizes(self):
        return self.plan.log_sizes

    def _opened(self, store, identity, settings):
        self._outlive_promise(identity, settings.promise_us)
        return RecordingStore(store, self.journal, self._appended, self.costs)

    def _snapshot_files(self):
        return SizedSnapshots(self)

    def _load(self, scheduler, store):
        self.machines = {}
        if self.plan.seed % 2:
            scheduler._requests.crowd_groups = 1  # a simulated host has few groups; these are a crowd, too
        if self.plan.seed % 3 == 0:
            scheduler._results.piece = 1  # nor do they ever have that many proposals under way
        self.events = scheduler.events.reader(EVENTS_MAX)
        self.journal.begin(store.groups())
        self._watch_requests(scheduler._snapshots)
        super()._load(scheduler, store)

    def _watch_requests(self, snapshots) -> None:
        """Calls of `Group.snapshot` come from clients, from backups and from the cluster's directory."""
        real = snapshots.want

        def want(group, waiter):
            if waiter is not None:
                self.costs.requested(group.id, wants_file=True)
            real(group, waiter)

        snapshots.want = want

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
            size = plan.state_bytes(group)
            padding = stored_bytes(size) if plan.state_sizes else self._random.choice((0, 0, 500, 20_000))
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
            machine.snapshot_on_demand = drive is not None and plan.on_demand
            machine.syncs_any_time = plan.seed % 3 == 2
            machine.estimate = size if self.tells_sizes else None
            self.machines[group] = machine
            return machine

        return SharedDrive(self.drive, make) if plan.durable == "batch" else make

    def _appended(self, group: GroupId, run: Run) -> None:
        self.cluster.invariants.appended(self, group, run)
        self.costs.appended(group, run)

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

    def _stopping(self):
        self.cluster.clients.host_down(self)
        self.cluster.members.host_down(self)
        self.disk_failing = False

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
            self.files.sync_folder("/")
            replace_file(self.files, DATA_DIR, NAME, name)
            try:
                process.check_never_started(self.files, DATA_DIR)
            except StorageFailed:  # its operator empties the directory
                self.files = MemoryFiles()
        self.costs = HostCosts(self)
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

    def _run_pass(self) -> None:
        scheduler = self.scheduler
        assert scheduler is not None
        self._pass_asked = False
        self._in_pass = True
        if self.plan.free_bytes:
            scheduler.disk_free_bytes = self.costs.waiting.free_bytes()  # as disk_watch.py does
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
