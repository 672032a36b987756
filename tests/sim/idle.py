"""The rule with which every simulation ends: a cluster that nobody calls does no work."""

from collections import Counter
from contextlib import ExitStack, contextmanager
from unittest.mock import patch

from multiraft.messages import PULSE_FIELDS, Answer, BeatAcks, Beats, Pulse, Question
from multiraft.testing.simulator.world import Violation
from multiraft.types import Role

QUIET_TIMEOUTS = 3
LONG_QUIET_TIMEOUTS = 12
"""Election timeouts without work. Idle time costs CPU, so only every fourth seed waits for rare timers."""


def comes_to_rest(cluster, bound_s):
    """docs/liveness.md: hosts touch no file, tick no group, and send nothing about one.

    Yields the seconds to pass. Work that is left from the run may take `bound_s`. Exempt are the heartbeats
    of hosts, their reports to the planner, and groups that wait for an operator.
    """
    world, work = cluster.world, Counter()
    timeout_s = max(host.config.election_ticks * host.config.tick_interval_s for host in cluster.hosts)
    quiet_s = timeout_s * (LONG_QUIET_TIMEOUTS if cluster.plan.seed % 4 == 3 else QUIET_TIMEOUTS)
    deadline, since = world.now + bound_s, world.now
    with _watched(cluster, work):
        while world.now < since + quiet_s:
            yield timeout_s / 2
            work.update(_awake(cluster))
            if work and world.now > deadline:
                raise Violation(f"the cluster still works {bound_s:.1f} s after the last call: {dict(work)}")
            if work:
                since = world.now
                work.clear()
    world.log("sim", "the cluster is at rest")
    for host in cluster.hosts:
        if host.alive and (paths := host.costs.waiting.left_over()):
            raise Violation(f"{host.name} is at rest, and has files left over: {paths}")


@contextmanager
def _watched(cluster, work):
    """Count file operations and messages in `work`."""
    send = cluster.network.send

    def counted_send(source, address, lane, items):
        for item in items:
            for group in _groups_of(item):
                if not _waits_for_operator(cluster, group):
                    work[f"{source.name} sends {type(item[2]).__name__} of group {group}"] += 1
        return send(source, address, lane, items)

    def counted_files(host):
        begin = host.files.begin

        def counted(operation, path):
            # The invariants ask whether files exist. A host without its folder may campaign in vain.
            if operation != "exists" and host.lost is None and not _campaigns_in_vain(cluster, host):
                work[f"{host.name}: {operation} {path}"] += 1
            begin(operation, path)

        return counted

    with ExitStack() as stack:
        stack.enter_context(patch.object(cluster.network, "send", counted_send))
        for host in cluster.hosts:
            stack.enter_context(patch.object(host.files, "begin", counted_files(host)))
        yield


def _awake(cluster):
    for host in cluster.hosts:
        for group in host.scheduler.leading if host.scheduler is not None else ():
            if group.awake and not _waits_for_operator(cluster, group.id):
                yield f"{host.name} ticks group {group.id}"


def _groups_of(item):
    group, _, message = item
    match message:
        case Question() | Answer():
            return []
        case Pulse():
            return message.rows[1::PULSE_FIELDS]
        case Beats():
            return message.rows[::6]
        case BeatAcks():
            return message.rows[::5]
    return [group]


def _campaigns_in_vain(cluster, host):
    """Each campaign without a pre-vote writes its term."""
    groups = host.scheduler.groups if host.scheduler is not None else ()
    return _beats_too_rarely(cluster) or (
        not host.config.pre_vote and any(_waits_for_operator(cluster, each) for each in groups)
    )


def _beats_too_rarely(cluster):
    """One late ack then ends a session, and groups attach or elect again and again."""
    return any(2 * host.config.heartbeat_ticks > host.config.election_ticks for host in cluster.hosts)


def _waits_for_operator(cluster, group_id):
    """A replica has missed its own removal or merge, or looks for a member at an address that has lost its
    host. Or the hosts' settings must be corrected.
    """
    histories = cluster.invariants.groups
    if _beats_too_rarely(cluster):
        return True
    if group_id not in histories:
        return False
    lost = {
        host.address for each in histories.values() for host in each.places.values() if host.lost is not None
    }
    for host in cluster.hosts:
        group = host.scheduler.groups.get(group_id) if host.scheduler is not None else None
        if group is None or group.failed is not None or group.removed is not None:
            continue
        members = [each for each in group.membership.members.values() if each.role is not Role.REMOVED]
        if members and group.member_id not in cluster.present(group_id):
            return True
        places = histories[group_id].places
        others = [places[each.id].scheduler for each in members if each.id != group.member_id]
        if group.frozen and others and all(each and group_id not in each.groups for each in others):
            return True
        if any(each.address in lost or each.address != places[each.id].address for each in members):
            return True
    return False
