"""Hosts restart on each other's IP addresses, or one on that of a dead host, and DNS follows late."""

from multiraft.testing.simulator.world import between


class StaleNames:
    def __init__(self, cluster):
        self._cluster, self._world, self._network = cluster, cluster.world, cluster.network
        self._random = cluster.world.random("stale names")

    def start(self):
        if self._random.random() < 0.5:
            # As hosts that have never met: they take a stale name for an alias, and must be safe anyway.
            self._network._wrong_host = lambda _: None
        self._publish()

    def _publish(self):
        self._network.misdirect({})
        self._world.after(between(self._random, 1.0, 6.0), self._strike)

    def _strike(self):
        if self._cluster.calm:
            return
        alive = [host for host in self._cluster.hosts if host.alive]
        hosts = self._random.sample(alive, min(len(alive), self._random.choice((2, 2, 3))))
        pairs = [*zip(hosts, hosts[1:] + hosts[:1], strict=True)]
        if self._random.random() < 0.3:
            del pairs[1:]  # reused, not swapped
        for host in hosts:
            host.stop(power_lost=False)
            self._world.after(between(self._random, 0.01, 1.0), host.restart)
        self._world.log("net", "stale " + " ".join(f"{old.name}>{new.name}" for old, new in pairs))
        self._network.misdirect({old.address: new for old, new in pairs})
        self._world.after(between(self._random, 1.0, 4.0), self._publish)
