"""An old copy of a data directory is started, in its host's place or beside it.

docs/invariants.md, "Copied data directories": every peer that has heard a later start refuses the copy, which
then stops and marks its directory. The original is still accepted. Other peers cannot tell, so the copy is
kept from dialing them.
"""

from collections import defaultdict
from copy import copy as shallow_copy
from copy import deepcopy

from multiraft.engine.host.identity import give_up, start_identity
from multiraft.errors import StorageFailed
from multiraft.testing.simulator.process import DATA_DIR
from multiraft.testing.simulator.world import Violation, between, keep_everything

LIFE_S = 1.5
"""A copy that no peer has refused is stopped after this time."""


class Copies:
    def __init__(self, cluster):
        self._cluster, self._world, self._network = cluster, cluster.world, cluster.network
        self._random = cluster.world.random("copies")
        self._count = 0
        self._heard = defaultdict(set)
        """By host id: the starts that it has accepted."""
        self._copy = self._original = self._later_start = None

    def start(self):
        self._is_refused, self._network._is_copy = self._network._is_copy, self._dialed
        self._later(self._take)

    def _later(self, step, *arguments):
        delay_s = between(self._random, 0.5, 3.0)
        if self._world.now + delay_s + LIFE_S < self._cluster.plan.fault_s:
            self._world.after(delay_s, lambda: step(*arguments))

    def _take(self):
        cluster = self._cluster
        host = self._random.choice(cluster.hosts)
        if not host.alive or host.lost is not None or host is cluster.doomed:
            self._later(self._take)
            return
        host.stop(power_lost=False)
        self._count += 1
        copy = type(host)(cluster, 100 + self._count)
        copy.files, copy.journal = host.files.copy(), shallow_copy(host.journal)
        if isinstance(host.departed, set):  # else it is a file
            copy.departed.update(host.departed)
            copy.departed.merged.update(host.departed.merged)
        copy.drive = deepcopy(host.drive)
        copy.drive.crash(keep_everything)
        copy.lost = {}  # its groups may stop with `MemberForgotten`
        copy._create_groups = lambda _: None  # it runs the engine, and no application
        copy._run_pass = lambda: self._pass(copy)
        host.restart()
        self._later(self._run, host, copy)

    def _run(self, host, copy):
        if not host.alive or host.lost is not None:
            self._later(self._take)
            return
        self._copy, self._original, self._later_start = copy, host, host.hello.starts[0]
        if self._random.random() < 0.5:
            host.stop(power_lost=False)
            host.held, copy.address = True, host.address
            self._network.replace(host, copy)
        else:
            self._network.add(copy)
        self._world.log(copy.name, f"is an old copy of {host.name}, at {copy.address}")
        copy.restart()
        self._world.after(LIFE_S, lambda: self._end(copy))

    def _pass(self, copy):
        """A group's only voter needs no peer, so nothing would keep its copy from leading."""
        if any(each.raft.conf_state().voters == (each.member_id,) for each in copy.scheduler.groups.values()):
            self._end(copy)
        else:
            type(copy)._run_pass(copy)

    def _dialed(self, source, target):
        heard = self._heard[target.hello.host_id]
        if target is self._copy:
            return False
        if source is not self._copy:
            if self._is_refused(source, target):
                raise Violation(f"{target.name} takes {source.name} for a copy")
            heard.add(source.hello.starts[0])
            return False
        if self._later_start in heard:
            if not self._is_refused(source, target):
                raise Violation(f"{target.name} accepts an old copy of {self._original.name}")
            self._world.after(0.0, lambda: self._end(source, refused=True))
        return True

    def _end(self, copy, *, refused=False):
        if copy is not self._copy:
            return
        if copy.alive:
            copy.stop(power_lost=False)
        host, self._copy, copy.replaced = self._original, None, True
        if refused:
            self._cluster.members.outcomes["copy refused"] += 1
            _check_marked(copy)
        if host.held:
            host.held = False
            self._network.replace(copy, host)
            host.restart()
        self._later(self._take)


def _check_marked(copy):
    give_up(copy.files, DATA_DIR, "a peer refused it")
    copy.files.crash(lambda _: 0)
    try:
        start_identity(copy.files, DATA_DIR, "sim", keep_everything)
    except StorageFailed:
        return
    raise Violation(f"{copy.name} was refused as a copy, and starts again")
