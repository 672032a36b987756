"""Simulated clusters without random faults, for tests that inject their own."""

import inspect
from functools import partial, wraps

import attrs
import pytest
import trio

from multiraft import HostConfig, MultiraftError, database_errors, errors
from multiraft.engine.groups.later import Later
from multiraft.ranges.backup.restore import stage
from multiraft.testing.simulator.database import DatabaseProcess
from multiraft.testing.simulator.network import FleetNetwork
from multiraft.testing.simulator.node import simulated_threads, without_real_resources
from multiraft.testing.simulator.process import DATA_DIR
from multiraft.testing.simulator.tasks import run_tasks, run_until
from multiraft.testing.simulator.world import World
from multiraft.types import Role
from tests.ranges.hosts import until
from tests.sim.database_backups import make_deterministic


def simulated(test):
    """Run an async test on virtual time. Its first argument gets a `Fleet` without hosts."""

    @wraps(test)
    def run(**fixtures):
        async def main():
            async with trio.open_nursery() as nursery:
                nursery.start_soon(run_until, world, 4000)
                with trio.fail_after(3600):
                    await test(Fleet(world, nursery), **fixtures)
                nursery.cancel_scope.cancel()

        world = World(1)
        with pytest.MonkeyPatch.context() as patch, without_real_resources():
            patch.setattr(trio.to_thread, "run_sync", simulated_threads(world))
            make_deterministic(patch, world)
            run_tasks(world, main)

    run.__signature__ = inspect.Signature([*inspect.signature(test).parameters.values()][1:])
    return run


class Fleet:
    """The hosts of one cluster, and their wall clock. Replicas stay where `place` puts them."""

    latency_s, jitter_s, lossy, calm = 0.001, 0.001, False, True

    def __init__(self, world, nursery):
        self.world, self.nursery, self.epoch_s = world, nursery, 1_800_000_000
        self.network = FleetNetwork(world, self, lambda *_: None)

    def time(self):
        return self.epoch_s + self.world.now

    async def start(self, count, boundaries=(), kind=DatabaseProcess, **attributes):
        self.boundaries, self.hosts = boundaries, [kind(self, number + 1) for number in range(count)]
        for host in self.hosts:
            vars(host).update(attributes, wall_clock=self, join=("h1:1",) * (host.number > 1))
            host.config = HostConfig(
                data_dir=DATA_DIR,
                listen=host.address,
                cluster_id="sim",
                election_ticks=getattr(host, "election_ticks", 5),
                leader_wait_s=2.0,
            )
            self.network.add(host)
        for host in self.hosts:
            host.start()
            await until(lambda host=host: host.ready)
            await host.node.configure(copies=1, paused=True, ready_after_s=0)
        return self.hosts

    async def place(self, group, *hosts):
        def is_placed():
            found = (each.node.router.table.groups[group].members for each in self.hosts)
            return all({(each.address, each.role) for each in members} == wanted for members in found)

        wanted = {(each.address, Role.VOTER) for each in hosts}
        await hosts[0].node.move(group, [each.address for each in hosts])
        await until(is_placed)
        await trio.sleep(3)


class Restored(DatabaseProcess):
    """Starts from the real directory `backup`."""

    def _running(self, host, config):
        folder = self.backup / stage(str(self.backup), f"{self.backup}-staged")
        self.files.make_folder(str(folder))
        for file in folder.glob("*.snap"):
            self.files.open(str(file), create=True).write(0, file.read_bytes())
        return super()._running(host, attrs.evolve(config, restore=str(folder)))


def intercept(process, name, hook):
    """Pass the calls of an RPC method that a host makes through `await hook(send)`."""
    host = process.node.host
    real_call, real_start = host.call, host.start_call

    def call(*request, **options):
        send = partial(real_call, *request, **options)
        return hook(send) if request[1] == name else send()

    async def finish(later, request):
        result = await outcome_of(call(*request))
        (later.fail if isinstance(result, Exception) else later.resolve)(result)

    def start_call(*request):
        if request[1] != name or process.tasks is None:  # a stopped host still ends its tasks
            return real_start(*request)
        process.tasks.start_soon(finish, later := Later(), request)
        return later

    host.call, host.start_call = call, start_call


async def outcome_of(awaitable):
    try:
        return await awaitable
    except MultiraftError as error:
        return error


def _example(kind):
    arguments = {
        errors.ConfigError: ("field", "injected"),
        errors.CorruptRecord: ("segment", 1),
        errors.GroupMerged: (1, 1),
        errors.NotLeader: (None,),
        errors.ProposalTooLarge: (2, 1),
    }
    arguments |= {errors.EntriesCompacted: [1, 2], errors.RangeChanged: ["injected", 1, 2]}
    return kind(*arguments.get(kind, ["injected"]))


DEFINITE = [
    _example(kind)
    for name, kind in (vars(errors) | vars(database_errors)).items()
    if inspect.isclass(kind) and issubclass(kind, MultiraftError) and name != "OutcomeUnknown"
]
"""One error of each class."""
UNKNOWN = [
    errors.outcome_unknown(each, "injected") for each in DEFINITE if type(each) is not errors.ProposalTooLarge
]
"""The same, as a write gets them that may have been applied. Its size is checked before that."""
