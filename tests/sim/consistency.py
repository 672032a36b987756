"""The consistency check with which every simulation ends. Any mismatch is a false alarm, or a real bug."""

from contextlib import suppress

import trio

from multiraft import MultiraftError
from multiraft.engine.groups.checks import Capture, append_marker
from multiraft.engine.groups.digests import Digest
from multiraft.testing.simulator.world import Violation


def digest_of(chunks):
    digest = Digest(chunks)
    list(digest.steps)
    return tuple(digest.blocks)


class EngineCheck:
    """For hosts without tasks: the engine's markers and digests, collected by the simulator."""

    def __init__(self, cluster):
        self._cluster, self._again_at = cluster, 0
        self._rounds = {group: [] for group in cluster.group_ids}

    def passed(self):
        cluster = self._cluster
        for group, rounds in [*self._rounds.items()]:
            for captures in rounds:
                if captures and all(each.done.is_set() for each in captures):
                    found = {(each.index, each.error or digest_of(each.states[0])) for each in captures}
                    if len(found) > 1:
                        raise Violation(f"the replicas of group {group} differ: {found}")
                    self._rounds.pop(group, None)
        if cluster.world.now >= self._again_at:
            self._again_at = cluster.world.now + 2 * cluster.plan.election_s
            for group, rounds in self._rounds.items():
                rounds.append(self._start(group, b"%d/%d" % (group, len(rounds))))
        return not self._rounds

    def _start(self, group_id, token):
        groups = [
            host.serves and host.scheduler.groups.get(group_id)
            for host in self._cluster._members_of(group_id)
        ]
        if not all(groups):
            return []
        for group in groups:
            group.host.captures[token] = Capture(group)
        for leader in [group for group in groups if group in group.host.leading][:1]:
            with suppress(MultiraftError):
                append_marker(leader, token)
        return [group.host.captures[token] for group in groups]


def start_cluster_check(fleet):
    """Run `Host.check_group` on every range. Returns an event that is set when all were consistent."""
    host, done, passed = fleet.hosts[0], trio.Event(), set()

    async def check():
        while left := sorted(set(fleet.group_ids) - passed):
            for group in left:
                with suppress(MultiraftError):
                    result = await host.node.host.check_group(group, repair=False)
                    if result.verdict == "mismatch":
                        raise Violation(f"replicas differ: {result}")
                    if result.verdict == "consistent":
                        passed.add(group)
            await trio.sleep(0.1)
        done.set()

    host.tasks.start_soon(check)
    return done
