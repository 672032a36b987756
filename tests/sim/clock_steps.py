"""Steps of one host's wall clock, forwards and backwards (docs/recovery.md, "A wrong clock")."""

from multiraft.engine.peers.clocks import ROUND_TRIP_MS_MAX, TOLERANCE_MS
from multiraft.testing.simulator.world import Violation, between

EPOCH_S = 1_800_000_000.0
STEPS_S = (0.0, 0.5, 1.5, 5.0, 60.0, 3600.0)


class WallClock:
    def __init__(self, host):
        self._host, self.ahead_s = host, 0.0

    def time(self):
        return EPOCH_S + self._host.world.now + self.ahead_s


class ClockSteps:
    """Only one host is ever wrong, so every host that has compared with two others knows the time."""

    def __init__(self, cluster):
        self._cluster, self._world = cluster, cluster.world
        self._random = cluster.world.random("clock steps")

    def start(self):
        self._step(self._random.choice(self._cluster.hosts))

    def _step(self, host):
        ahead_s = self._random.choice(STEPS_S) * self._random.choice((-1, 1))
        host.wall_clock.ahead_s = 0.0 if self._cluster.calm else ahead_s
        self._world.log(host.name, f"clock is ahead by {host.wall_clock.ahead_s}")
        for each in self._cluster.hosts:
            if each.serves and len(each.scheduler.clocks._samples) >= 2:
                off_ms = each.scheduler.clocks.now_ms() - 1000 * (EPOCH_S + self._world.now)
                if abs(off_ms) > TOLERANCE_MS + ROUND_TRIP_MS_MAX:
                    raise Violation(f"{each.name} goes by a time that is {off_ms:.0f} ms off")
        if not self._cluster.calm:
            self._world.after(between(self._random, 0.1, 3.0), lambda: self._step(host))
