"""What goes wrong in phase one. Which kinds, and how often, the plan says."""

from __future__ import annotations

import errno
from collections.abc import Callable
from typing import TYPE_CHECKING

from multiraft.engine.raft.core import RaftRole
from multiraft.testing.simulator.world import between
from tests.sim.clock_steps import ClockSteps
from tests.sim.copies import Copies
from tests.sim.crash_loops import CrashLoops
from tests.sim.resends import Resends
from tests.sim.stale_names import StaleNames

if TYPE_CHECKING:
    from tests.sim.cluster import Cluster
    from tests.sim.host import SimHost

SCHEDULED = {
    "clock_steps": ClockSteps,
    "crash_loops": CrashLoops,
    "copies": Copies,
    "resends": Resends,
    "stale_names": StaleNames,
}
"""Faults that keep their own schedule."""


class Faults:
    """Breaks something now and then, and repairs it a while later."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._world = cluster.world
        self._random = cluster.world.random("faults")
        self._partition = 0
        self._moves = 0
        self._actions: dict[str, Callable[[], None]] = {
            "crash": lambda: self._stop(power_lost=True),
            "kill": lambda: self._stop(power_lost=False),
            "outage": self._outage,
            "crash_all": self._crash_all,
            "close": self._close,
            "lose_folder": self._lose_folder,
            "busy_worker": self._busy_worker,
            "move": self._move,
            "partition": self._part,
            "one_way": self._one_way,
            "break": lambda: self._cluster.network.break_some(1 + self._random.randrange(4)),
            "pause": self._pause,
            "slow_disk": self._slow_disk,
            "stall": self._stall,
            "hang": self._hang,
            "disk_error": self._disk_error,
            "transfer": self._transfer,
            "campaign": self._campaign,
            "snapshot": self._snapshot,
            "stillborn": self._stillborn,
            "early_snapshot": self._early_snapshot,
            "full_disk": self._full_disk,
        }

    def start(self) -> None:
        self._world.after(self._pause_s(), self._strike)
        for kind, fault in SCHEDULED.items():
            if kind in self._cluster.plan.faults:
                fault(self._cluster).start()
        if self._cluster.doomed is not None:
            self._world.after(self._cluster.plan.fault_s * between(self._random, 0.1, 0.7), self._lose_disk)

    def _pause_s(self) -> float:
        return self._cluster.plan.fault_every_s * between(self._random, 0.1, 1.9)

    def _strike(self) -> None:
        if self._cluster.calm:
            return
        kinds = [kind for kind in self._cluster.plan.faults if kind in self._actions]
        if kinds:
            self._actions[self._random.choice(kinds)]()
        self._world.after(self._pause_s(), self._strike)

    def _some_host(self) -> SimHost | None:
        up = [host for host in self._cluster.hosts if host.alive]
        return self._random.choice(up) if up else None

    def _stop(self, *, power_lost: bool) -> None:
        host = self._some_host()
        if host is not None:
            host.stop(power_lost=power_lost)
            self._world.after(between(self._random, 0.01, 3.0), host.restart)

    def _outage(self) -> None:
        """One host stays away while the others write more than their budget."""
        if all(host.alive for host in self._cluster.hosts):
            host = self._random.choice(self._cluster.hosts)
            host.stop(power_lost=self._random.random() < 0.5)
            self._world.after(between(self._random, 2.0, 5.0), host.restart)

    def _close(self) -> None:
        """Some have no time for what is under way; and for some the disk stands still meanwhile."""
        host = self._some_host()
        if host is not None and host.serves:
            if self._random.random() < 0.3:
                host.disk_stuck_until = self._world.now + between(self._random, 0.1, 3.0)
            host.close(self._random.choice((0.0, 0.05, 1.0)))

    def _lose_folder(self) -> None:
        """A host loses all it had, its memory of votes and acknowledgements too. A majority keeps theirs.

        What the engine promises holds where the others have heard the host's members before, and while
        the members stay who they are: else some of them may be needed that are gone. Among changes of members
        there is `_lose_disk`.
        """
        cluster = self._cluster
        host = self._random.choice(cluster.founders)
        left = [each for each in cluster.founders if each is not host and each.lost is None]
        if host.lost is not None or cluster.plan.change_every_s or 2 * len(left) <= len(cluster.founders):
            return
        if all(self._knows(other, host) for other in left):
            host.lose_folder(but_its_name=self._random.random() < 0.5)
            self._world.after(between(self._random, 0.01, 1.0), host.restart)

    def _lose_disk(self) -> None:
        """The host that no majority needs loses all it had, once, whatever is under way.

        An empty one takes its address, and begins no group: members that came later never heard the old one,
        and could not tell them apart.
        """
        assert self._cluster.doomed is not None
        new = self._cluster.replace_by_spare(self._cluster.doomed)
        self._world.after(between(self._random, 0.01, 3.0), new.restart)

    def _knows(self, host: SimHost, other: SimHost) -> bool:
        """Whether all groups of `host` know which host the members of `other` are at home on."""
        if host.scheduler is None:
            return False
        groups = host.scheduler.groups
        return len(groups) == len(self._cluster.group_ids) and all(
            group.hosts.get(self._cluster.member_id(other, id_)) == other.hello.host_id
            for id_, group in groups.items()
        )

    def _move(self) -> None:
        """Some hosts go to new addresses, or take each other's, with their folders. Nobody is told.

        They take each other's only once they have been heard: where another host answers at the address of a
        member that nobody ever heard, the engine has to be told.
        """
        cluster = self._cluster
        hosts = self._random.sample(cluster.hosts, self._random.choice((1, 1, 2, 2, 3)))
        if any(host.held for host in hosts):
            return
        may_swap = not cluster.plan.change_every_s and all(
            self._knows(host, other) for host in cluster.hosts for other in cluster.hosts if other is not host
        )
        for host in hosts:
            if host.alive:
                host.stop(power_lost=self._random.random() < 0.5)
        addresses = [host.address for host in hosts[1:]] + [hosts[0].address]
        if len(hosts) == 1 or self._random.random() < 0.3 or not may_swap:
            self._moves += 1
            addresses = [f"{host.name}:{1 + self._moves}" for host in hosts]
        cluster.network.move(dict(zip(addresses, hosts, strict=True)))
        for host in hosts:
            self._world.after(between(self._random, 0.01, 1.0), host.restart)

    def _crash_all(self) -> None:
        for host in self._cluster.hosts:
            if host.alive:
                host.stop(power_lost=self._random.random() < 0.8)
                self._world.after(between(self._random, 0.01, 1.0), host.restart)

    def _part(self) -> None:
        """Two sides that cannot reach each other, one of them perhaps a single host."""
        hosts = self._random.sample(self._cluster.hosts, len(self._cluster.hosts))
        cut = 1 + self._random.randrange(len(hosts) - 1)
        one, other = hosts[:cut], hosts[cut:]
        pairs = [(a, b) for a in one for b in other] + [(b, a) for a in one for b in other]
        self._block(pairs)

    def _one_way(self) -> None:
        source, target = self._random.sample(self._cluster.hosts, 2)
        self._block([(source, target)])

    def _block(self, pairs: list[tuple[SimHost, SimHost]]) -> None:
        self._partition += 1
        number = self._partition
        self._world.log("net", "parts " + " ".join(f"{a.name}>{b.name}" for a, b in pairs))
        self._cluster.network.block(pairs)

        def repair() -> None:
            if self._partition == number:
                self._world.log("net", "whole")
                self._cluster.network.unblock_all()

        self._world.after(between(self._random, 0.1, 4.0), repair)

    def _pause(self) -> None:
        host = self._some_host()
        if host is not None:
            seconds = between(self._random, 0.05, 2.0 * self._cluster.plan.election_s)
            host.pause(seconds)
            self._world.after(seconds, lambda: self._wake_up(host))

    def _wake_up(self, host: SimHost) -> None:
        """Programs sleep and wake with their host; what they ask first, it may be unfit to answer."""
        for group_id in self._cluster.group_ids:
            self._cluster.clients.read(host, group_id)

    def _slow_disk(self) -> None:
        host = self._some_host()
        if host is None:
            return
        host.disk_factor = self._random.choice((5.0, 30.0))
        self._world.log(host.name, f"disk slow by {host.disk_factor:g}")

        def repair() -> None:
            host.disk_factor = 1.0

        self._world.after(between(self._random, 0.5, 4.0), repair)

    def _stall(self) -> None:
        host = self._some_host()
        if host is not None:
            host.disk_stuck_until = self._world.now + between(self._random, 0.1, 3.0)
            self._world.log(host.name, f"disk stuck until {host.disk_stuck_until:.3f}")

    def _hang(self) -> None:
        """The log or the state store stops for long enough that the host gives up its leaderships."""
        host = self._some_host()
        if host is not None:
            what = self._random.choice(("disk_stuck_until", "work_stuck_until"))
            setattr(host, what, self._world.now + between(self._random, 4.0, 8.0))
            self._world.log(host.name, f"hangs: {what} {getattr(host, what):.3f}")

    def _busy_worker(self) -> None:
        host = self._some_host()
        if host is not None:
            host.work_stuck_until = self._world.now + between(self._random, 0.5, 4.0)
            self._world.log(host.name, f"workers busy until {host.work_stuck_until:.3f}")

    def _disk_error(self) -> None:
        host = self._some_host()
        if host is not None:
            self._world.log(host.name, "disk about to fail")
            host.disk_failing = True
            host.files.fault = fails_at(1 + self._random.randrange(6))

    def _full_disk(self) -> None:
        """A host finds its disk full, to the last byte perhaps, and has room again later (disk_watch.py)."""
        host = self._some_host()
        if host is None or host.scheduler is None:
            return
        scheduler = host.scheduler
        scheduler.disk_full = "the disk is full"
        scheduler.disk_spent = self._random.random() < 0.5
        self._world.log(host.name, "disk full" + ", to the last byte" * scheduler.disk_spent)

        def repair() -> None:
            scheduler.disk_full = None
            scheduler.disk_spent = False

        lasts_s = between(self._random, 0.1, 4.0)
        host.costs.full_until = max(host.costs.full_until, self._world.now + lasts_s)
        self._world.after(lasts_s, repair)

    def _transfer(self) -> None:
        """Hand over a leadership, to anybody: the engine asks the core for it just so."""
        host = self._some_host()
        if host is not None and host.scheduler is not None and not host.paused:
            for group in host.scheduler.groups.values():
                if group.raft.role is RaftRole.LEADER and group.failed is None:
                    to = self._random.choice(sorted(group.membership.members))
                    self._world.log(host.name, f"group {group.id} to be led by {to}")
                    group.raft.transfer_leadership(to)
                    group.host.mark_dirty(group)
                    return

    def _campaign(self) -> None:
        host = self._some_host()
        if host is not None and host.scheduler is not None and not host.paused:
            group_id = self._random.choice(self._cluster.group_ids)
            group = host.scheduler.groups.get(group_id)
            if group is not None and group.failed is None:
                self._world.log(host.name, f"group {group_id} stands")
                host.scheduler._steps.stand(group)

    def _stillborn(self) -> None:
        """Stand with a disk that is stuck, lose power, come back and stand again.

        Too particular to be drawn by plans; a planted bug asks for it.
        """
        host = self._some_host()
        if host is None or host.paused:
            return
        host.disk_stuck_until = self._world.now + 1.0
        self._stand_everywhere(host)

        def die() -> None:
            if host.alive:
                host.stop(power_lost=True)
                host.disk_stuck_until = 0.0
                self._world.after(0.05, host.restart)
                self._world.after(0.2, lambda: self._stand_everywhere(host))

        self._world.after(0.1, die)

    def _early_snapshot(self) -> None:
        """Die, come back, and take snapshots before anything was applied again. (As above.)"""
        host = self._some_host()
        if host is not None:
            host.stop(power_lost=False)
            self._world.after(0.05, lambda: self._restart_and_capture(host))

    @staticmethod
    def _restart_and_capture(host: SimHost) -> None:
        host.restart()
        if host.scheduler is not None:
            for group in host.scheduler.groups.values():
                host.costs.requested(group.id)
                group.host.want_snapshot(group, None)

    def _stand_everywhere(self, host: SimHost) -> None:
        if host.scheduler is not None and not host.paused:
            for group in host.scheduler.groups.values():
                if group.failed is None:
                    host.scheduler._steps.stand(group)

    def _snapshot(self) -> None:
        host = self._some_host()
        if host is not None and host.scheduler is not None and not host.paused:
            group_id = self._random.choice(self._cluster.group_ids)
            group = host.scheduler.groups.get(group_id)
            if group is not None and group.failed is None:
                host.costs.requested(group.id)
                group.host.want_snapshot(group, None)


def fails_at(number: int) -> Callable[[str, str], OSError | None]:
    """A fault that fails the `number`-th write or sync from now, once."""
    left = number

    def fault(operation: str, _: str) -> OSError | None:
        nonlocal left
        if operation not in ("write", "sync"):
            return None
        left -= 1
        return OSError(errno.EIO, "the disk failed") if left == 0 else None

    return fault
