"""The workloads of `database_clients.py` through `connect`, with hints that are stale or plain wrong."""

from multiraft.errors import HostUnreachable
from multiraft.testing.simulator.world import Violation
from tests.clients.network import Network, address_of
from tests.sim.store_clients import PREFIXES

WORKLOADS = ("append", "append", "batch", "transact", "transact", "read", "count", "transfer", "audit")
WORKLOADS += ("rewrite",) * 3
CLIENTS = 3


class ConnectedClients:
    def __init__(self, clients):
        self._clients, self._fleet = clients, clients.fleet
        self._random, self._network, self._databases = clients.world.random("connected"), None, []

    async def connected(self, _embedded):
        random, hosts = self._random, self._fleet.hosts
        network = self._network = self._network or Network(self._fleet, self._fleet.patch)
        network.serve()
        if len(self._databases) < CLIENTS:
            listed, direct = random.sample(hosts, min(2, len(hosts))), random.choice((None, True))
            self._databases.append(network.connect(listed, attempt_s=0.5, timeout_s=2, direct=direct))
        db = random.choice(self._databases)
        if random.random() < 0.1:
            start, end = sorted(random.sample(PREFIXES, 2))
            db.links._leaders.learn([start, end, address_of(random.choice(hosts))])
            self._clients.outcomes["wrong hints"] += 1
        if network.sockets and random.random() < 0.03:
            self._fleet.world.after(0.01 * random.random(), random.choice(network.sockets).cut)
        try:
            await getattr(self._clients, random.choice(WORKLOADS))(db)
        except HostUnreachable as error:
            named = {address_of(host) for host in hosts if address_of(host) in str(error)}
            if not named <= {*db.links.remote.failover.hosts}:
                raise Violation(f"a hinted host has caused {error!r}") from None
        finally:
            self._clients.outcomes["direct"] = sum(x.links.remote.direct_requests for x in self._databases)

    async def verify(self, _db, _skew_ms):
        """The checks of the workloads cover these calls."""
