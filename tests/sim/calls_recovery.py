"""`restore_group` and `force_new_group`, on a spare machine that no other host can reach.

Both start a history of their own, so they get a snapshot file or a copy of a running host's disk.
"""

from contextlib import asynccontextmanager, suppress
from copy import deepcopy
from types import SimpleNamespace

import trio

from multiraft.engine.host.replace import replace_file
from multiraft.engine.host.tombstones import Tombstones
from multiraft.errors import GroupFailed, GroupNotFound, MembershipRejected, NoLeader, NotMember
from multiraft.testing.simulator.network import Network
from multiraft.testing.simulator.node import NodeProcess
from multiraft.testing.simulator.process import DATA_DIR
from multiraft.testing.simulator.world import Violation, keep_everything
from multiraft.types import KeyRange
from tests.sim.machines import Chain, Drive

RESTORED = 999


class Spare(NodeProcess):
    def __init__(self, host):
        cluster = host.cluster
        network = Network(cluster.world, cluster.plan, lambda *_: None)
        alone = SimpleNamespace(world=cluster.world, network=network, nursery=cluster.nursery, boundaries=())
        super().__init__(alone, 1000 + cluster.world.steps)
        self.address, self.config, self.plan, self.drive = host.address, host.config, host.plan, Drive()
        network.add(self)

    def _opened(self, store, *_):
        self.departed = Tombstones(self.files, DATA_DIR)
        return store

    def _factory(self):
        def make(group):
            drive = None if self.plan.durable == "memory" else self.drive
            machine = Chain(
                group,
                drive,
                self.plan.blocking,
                0,
                lambda *_: None,
                lambda *_: None,
                lambda left, entry, _: left.state.split_off(entry),
                lambda left, entry, right: left.state.with_merged(entry, right.state),
            )
            machine.snapshot_on_demand = drive is not None and self.plan.on_demand
            return machine

        return make

    @asynccontextmanager
    async def _running(self, host, _):
        yield host

    async def run(self, call):
        """Start, make the call, and lose power. Returns its result."""
        result, done = [], trio.Event()

        async def task():
            with trio.move_on_after(30.0):
                result.append(await call(self.node))
            done.set()

        self.start()
        while not self.ready:  # noqa: ASYNC110 - it takes a few steps
            await trio.sleep(0.001)
        self.tasks.start_soon(task)
        await done.wait()
        self.stop(power_lost=True)
        if not result:
            raise Violation(f"{self.name}: {call.__name__} does not end")
        return result[0]

    async def check_kept(self, group_id, state):
        """A recovered group survives a power cut, and so does one that is recovered a second time."""

        async def force_again(node):
            await node.group(group_id).wait_leader()
            found = await node.group(group_id).query(None)
            return found, await (await node.force_new_group(group_id)).query(None)

        if (found := await self.run(force_again)) != (state, state):
            raise Violation(f"{self.name}: group {group_id} was recovered with {state}, and then has {found}")


async def restore_elsewhere(host, data, state):
    spare = Spare(host)
    spare.files.make_folder("/backup")
    replace_file(spare.files, "/backup", "file", data)

    async def restore(node):
        group = await node.restore_group(RESTORED, snapshot="/backup/file")
        if (found := await group.query(None)) != state:
            raise Violation(f"a snapshot of {host.name} restores {found} in place of {state}")
        await group.set_key_range(KeyRange(b"a"))
        with suppress(MembershipRejected):
            await group.set_key_range(KeyRange(b"b"))
            raise Violation("a group got a second key range")
        await group.propose(b"restored")
        return await group.query(None)

    await spare.check_kept(RESTORED, await spare.run(restore))


def force_a_copy(host, group):
    """The forced group has all that this replica had applied."""
    spare, had = Spare(host), host.machines[group.id].state
    spare.files, spare.drive = host.files.copy(), deepcopy(host.drive)
    spare.files.crash(keep_everything)
    spare.drive.crash(keep_everything)

    async def force(node):
        with suppress(GroupNotFound, GroupFailed, NotMember, MembershipRejected):
            forced = await node.force_new_group(group.id)
            try:
                found = await forced.query(None)
            except NoLeader:
                if forced.status().frozen is None:
                    raise
                return None  # it waits for the group that it was merging into
            if found.count < had.count:
                raise Violation(f"group {group.id} had {had} on {host.name}, and {found} once it is forced")
            await forced.propose(b"forced")
            return await forced.query(None)
        return None

    async def recover():
        if (state := await spare.run(force)) is not None:
            await spare.check_kept(group.id, state)

    host.cluster.nursery.start_soon(recover)
