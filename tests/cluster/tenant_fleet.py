"""Simulated clusters of a plain state machine, with explicit ranges."""

from types import SimpleNamespace

import attrs
import cbor2
import trio

from multiraft import HostConfig, StateMachine
from multiraft.cluster.machine.machines import guarded, machines_of
from multiraft.testing.simulator.node import NodeProcess
from multiraft.testing.simulator.process import DATA_DIR
from tests.ranges.hosts import until


class Lists(StateMachine):
    """A proposal is `key:item`, and its result the length of that key's list."""

    def __init__(self, host=None, group=0):
        self.host, self.group, self.items = host, group, {}
        self.blocking = host is not None and host.config.machine_threads > 1

    def apply(self, entries):
        results = []
        for entry in entries:
            key, _ = entry.data.split(b":")
            self.items.setdefault(key, []).append([entry.index, entry.data])
            results.append(len(self.items[key]))
        return results

    def query(self, key):
        return [*self.items.get(key, [])]

    def snapshot(self):
        return [cbor2.dumps(self.items)]

    def restore(self, chunks):
        self.items = cbor2.loads(b"".join(chunks))

    def discard(self):
        self.host.calls.append(("discard", self.group))

    def check_split(self, request):
        pass

    check_merge = check_split

    def split(self, entry, right):
        moved = {key: self.items.pop(key) for key in [*self.items] if key >= entry.data}
        if right is not None:
            right.items = moved

    def merge(self, _, right):
        self.items |= right.items


class TenantHost(NodeProcess):
    drive = SimpleNamespace(crash=lambda _: None)

    def _factory(self):
        def make(group):
            self.calls.append(("make", group))
            return Lists(self, group)

        return machines_of(make, guarded)

    def _running(self, host, config):
        return super()._running(host, attrs.evolve(config, ranges=self.ranges))


async def start(fleet, count, ranges="explicit", running=None, **config):
    fleet.boundaries, fleet.hosts = (), [TenantHost(fleet, number + 1) for number in range(count)]
    for host in fleet.hosts:
        vars(host).update(wall_clock=fleet, join=("h1:1",) * (host.number > 1), calls=[], ranges=ranges)
        host.config = HostConfig(
            data_dir=DATA_DIR,
            listen=host.address,
            cluster_id="sim",
            election_ticks=5,
            leader_wait_s=4,
            **config,
        )
        fleet.network.add(host)
    for host in fleet.hosts[:running]:
        await revive(host)
    await fleet.hosts[0].node.configure(paused=True, ready_after_s=0)
    await trio.sleep(6)  # the directory group gets its voters
    return fleet.hosts


async def revive(*hosts):
    for host in hosts:
        host.start()
    await until(lambda: all(host.ready for host in hosts))


async def restart(*hosts):
    for host in hosts:
        host.stop(power_lost=True)
    await revive(*hosts)


def isolate(fleet, host):
    others = [each for each in fleet.hosts if each is not host]
    fleet.network.block([pair for each in others for pair in ((host, each), (each, host))])


async def take(entries, count):
    with trio.fail_after(30):
        return [[(entry := await anext(entries)).index, entry.data] for _ in range(count)]
