"""A host that dies several times in a row: during recovery, just after it, and during transitions."""

from multiraft.testing.simulator.world import between

LOOK_S = 0.005


def is_in_transition(host):
    """Whether it is installing a snapshot, or has a group that splits, merges or changes its voters."""
    return bool(host.scheduler._installer.installing) or any(
        group.restoring or group.frozen or group.membership.halves or group.raft.joint
        for group in host.scheduler.groups.values()
    )


class CrashLoops:
    def __init__(self, cluster):
        self._cluster, self._world = cluster, cluster.world
        self._random = cluster.world.random("crash loops")

    def start(self):
        self._world.after(between(self._random, 1.0, 5.0), lambda: self._choose(self._world.now + 1.5))

    def _choose(self, until):
        """Wait for a host in a transition. At `until`, any host will do."""
        if self._cluster.calm:
            return
        hosts = [host for host in self._cluster.hosts if host.alive]
        if self._world.now < until:
            hosts = [*filter(is_in_transition, hosts)]
        if hosts:
            self._crash(self._random.choice(hosts), self._random.randrange(2, 6))
        else:
            self._world.after(LOOK_S, lambda: self._choose(until))

    def _crash(self, host, times):
        if self._cluster.calm:
            return
        if host.alive:
            self._world.log(host.name, f"crash loop: {times} to go")
            host.stop(power_lost=self._random.random() < 0.6)
        host.deaths_in_recovery = self._random.choice((0, 0, 1, 2))
        down_s = between(self._random, 0.01, 0.1)
        self._world.after(down_s, host.restart)
        if times == 1:
            self.start()
        else:
            # The short lives end while the log is replayed, and with it the transition.
            up_s = 0.1 * host.deaths_in_recovery + 0.6 * self._random.random() ** 3
            self._world.after(down_s + up_s, lambda: self._crash(host, times - 1))
