"""Clients of `connect_cluster` for `tenants.py`, with sockets that are cut or stall, and with wrong hints."""

from contextlib import suppress
from types import SimpleNamespace

import trio

from multiraft.admin.memory import MemoryBudget
from multiraft.cluster import client, connect_cluster
from multiraft.errors import HostUnreachable
from multiraft.ranges.requests.tasks import Tasks
from multiraft.served.hints import Guide
from multiraft.served.service import ClusterService
from multiraft.testing.simulator.node import simulated_threads
from multiraft.testing.simulator.world import between
from tests.clients.network import Network, _Driver, address_of
from tests.sim.tenant_model import KEYS

DIRECT = (False, None, True)
"""One client for each mode."""


class ServedNetwork(Network):
    """Its hosts have the service of `serve --machines`."""

    def __init__(self, fleet, patch):
        super().__init__(fleet, patch)
        self._clients = {}
        patch.setattr(client, "time", SimpleNamespace(monotonic=lambda: self.world.now))
        patch.setattr(client, "TrioDriver", lambda: _Driver(self.world))
        patch.setattr(client, "run_in_thread", simulated_threads(self.world))
        patch.setattr(client, "WINDOW_PAIRS", 4)

    def serve(self):
        for process in self.fleet.hosts:
            self.processes[address_of(process)] = process
            if process.ready and self.service(process) is None:
                node, memory = process.server, MemoryBudget()
                node.cluster.host.upper.http_address = address_of(process)
                guide = Guide(node.cluster.router, Tasks(process.tasks).try_soon)
                service = ClusterService(node, guide, node.not_ready, memory, 1 << 24)
                service.sessions = SimpleNamespace(memory=memory)  # where the sockets look for it
                self._services[process] = node, service

    async def _connect(self, direct):
        listed = [*map(address_of, self.random.sample(self.fleet.hosts, 3))]
        attempt_s = self.random.choice((0.5, 1 + self.fleet.plan.leader_wait_s))  # the latter sees `NoLeader`
        with suppress(HostUnreachable):
            async with connect_cluster(listed, attempt_s=attempt_s, timeout_s=2, direct=direct) as connected:
                self._clients[direct] = connected
                await trio.sleep_forever()
        del self._clients[direct]

    def some_client(self):
        """For one call, whose path may be disturbed. None while the client is connecting."""
        random, plan = self.random, self.fleet.plan
        self.serve()
        if (direct := random.choice(DIRECT)) not in self._clients:
            self._clients[direct] = None
            self.fleet.nursery.start_soon(self._connect, direct)
        if (connected := self._clients[direct]) is None:
            return None
        links, host, draw = connected._hosts(), random.choice(self.fleet.hosts), random.random()
        if draw < 0.1:
            links._leaders.learn([*sorted(random.sample((*KEYS, b"z"), 2)), address_of(host)])
        elif draw < 0.16:  # often between the request and its reply
            self.world.after(4 * (plan.latency_s + plan.sync_s) * random.random(), lambda: self._cut(links))
        elif draw < 0.17 and host not in self.held:  # requests arrive after the client has given up on them
            self.held[host] = []
            self.world.after(between(random, 0.1, 1.5), lambda: self.release(host))
        return connected

    def _cut(self, links):
        own = [each._websocket for each in (*links._links, *links._leaders.links.values())]
        for socket in filter(own.__contains__, self.sockets):
            socket.cut()

    def direct_requests(self):
        return sum(each._hosts().remote.direct_requests for each in self._clients.values() if each)
