"""`--calls`: the engine simulator, driven through the public methods of `Host` and `Group`.

Hosts run tasks, as in `fleet.py`, but their groups are placed by hand. All rules of `invariants.py` apply.
"""

import random
from contextlib import asynccontextmanager, suppress

import attrs
import trio

from multiraft.engine.host.tombstones import Tombstones
from multiraft.errors import GroupExists, GroupMerged, HostClosed, MemberRemoved, MembershipRejected
from multiraft.testing.simulator.node import HERE, NodeProcess, without_real_resources
from multiraft.testing.simulator.process import DATA_DIR
from multiraft.testing.simulator.tasks import run_tasks, run_until
from multiraft.testing.simulator.world import Violation
from tests.sim.calls_clients import CallClients
from tests.sim.calls_members import CallMembers
from tests.sim.calls_operators import Operators
from tests.sim.cluster import Cluster, SimulationFailed
from tests.sim.ending import open_run
from tests.sim.host import SimHost
from tests.sim.invariants import Invariants
from tests.sim.pieces import small_pieces
from tests.sim.plan import draw_host_faults, draw_plan
from tests.sim.tight import tight_admission
from tests.unexpected import nothing_unexpected

LEFT_OUT = ("pause", "disk_error", "lose_folder", "move")
"""Tasks cannot be paused. The other faults need an operator."""


class CallHost(SimHost, NodeProcess):
    """Its `node` is the `Host`."""

    def spawn(self, call, *arguments):
        """Make a call in a task, unless the host stops first."""

        async def run():
            HERE.set(self)
            await trio.lowlevel.checkpoint_if_cancelled()
            await call(*arguments)

        if self.ready:
            self.tasks.start_soon(run)

    def _opened(self, store, identity, settings):
        self.departed = Tombstones(self.files, DATA_DIR)
        return super()._opened(store, identity, settings)

    def _create_groups(self, scheduler):
        registry, invariants = self.registry, self.cluster.invariants
        create, remove = registry.create_groups, registry.remove_group
        self.founded.update(scheduler.groups)

        def created(wanted, waiter):
            create(wanted, waiter)
            for group, (membership, meta) in wanted.items():
                if membership is not None and group in self.founded:
                    raise Violation(f"{self.name} makes its first member of group {group} a second time")
                invariants.place(self, group, meta.member_id)

        def removed(group, waiter):
            remove(group, waiter)
            self.founded.add(group)
            invariants.forget(self, group)

        vars(registry).update(create_groups=created, remove_group=removed)
        NodeProcess._started(self, scheduler)

    def _stopping(self):
        NodeProcess._stopping(self)
        SimHost._stopping(self)

    @asynccontextmanager
    async def _running(self, host, _):
        self.cluster.operators.host_up(host)
        async with trio.open_nursery() as nursery:
            if self in self.cluster.founders:
                nursery.start_soon(self._found, host)
            yield host

    async def _found(self, host):
        """As an application does at every start, even if its member has left."""
        cluster, way = self.cluster, self._random.randrange(4)
        ids = range(1, cluster.plan.groups + 1)
        lists = {id_: [*cluster.membership(id_).members.values()] for id_ in ids if id_ not in host.groups}
        refused = (GroupExists, GroupMerged, MembershipRejected, HostClosed)
        if way == 0:
            with suppress(*refused):
                await host.create_groups(lists)
        for id_, members in lists.items():
            with suppress(*refused):
                if way == 1:
                    with trio.move_on_after(1.0):
                        await host.found_groups([id_], members)
                if id_ not in host.groups and way == 2:
                    await host.create_group(id_, members)
                elif id_ not in host.groups:
                    with suppress(MemberRemoved):
                        await host.start_group(id_, members)


class CallInvariants(Invariants):
    def nobody_waits(self, host):
        """Tasks hear of the end only when they run next."""


class CallCluster(Cluster):
    option = "--calls "
    host_type = CallHost
    invariants_type = CallInvariants
    boundaries = ()

    def __init__(self, plan, sink=None):
        super().__init__(plan, sink)
        self.clients, self.members, self.operators = CallClients(self), CallMembers(self), Operators(self)

    async def live(self):
        async with open_run(self.world) as self.nursery:
            self.operators.start()
            for seconds in self._phases():
                await run_until(self.world, self.world.now + seconds)
                self._check_steps()
            self.members.check()
        return self._outcome()


def draw_call_plan(seed):
    plan, source = draw_plan(seed), random.Random(f"{seed}/calls")
    faults = {*plan.faults, *draw_host_faults(seed), "resends", "full_disk"}.difference(LEFT_OUT)
    return attrs.evolve(
        plan,
        faults=tuple(sorted(faults)),
        fault_s=0.7 * plan.fault_s,
        groups=max(2, plan.groups),
        machine_threads=source.choice((1, 1, 3)),
        lossy=False,
        jitter_s=min(plan.jitter_s, 0.03),
        change_every_s=source.choice((0.0, 0.15, 0.5)),
        split_every_s=source.choice((0.3, 1.0)),
        merge_every_s=source.choice((0.1, 0.5)),
    )


def simulate_calls(seed, *, sink=None, lines=60):
    """Run one seed. Raises: SimulationFailed."""
    cluster = CallCluster(draw_call_plan(seed), sink)
    try:
        with (
            small_pieces(wanted=cluster.plan.clock_step_s > 0),
            tight_admission(seed),
            without_real_resources(),
            nothing_unexpected(),
        ):
            return run_tasks(cluster.world, cluster.live)
    except (Exception, Violation) as error:
        raise SimulationFailed(cluster.plan, cluster, error, lines) from error
