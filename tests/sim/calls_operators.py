"""The calls of `Host` and `Group` that change no state: leadership, snapshots, events, checks and RPCs."""

from contextlib import suppress

import trio

from multiraft.errors import (
    HostUnreachable,
    MembershipRejected,
    OutcomeUnknown,
    SnapshotUnavailable,
    TransferFailed,
)
from multiraft.events import LeaderChanged
from multiraft.testing.simulator.world import Violation, between
from tests.sim.calls_recovery import force_a_copy, restore_elsewhere
from tests.sim.clients import CERTAIN, LEFT

REFUSED = (*CERTAIN, *LEFT, MembershipRejected, TransferFailed, SnapshotUnavailable)


class Operators:
    def __init__(self, cluster):
        self._cluster, self._world = cluster, cluster.world
        self._random = cluster.world.random("operators")
        self._handled, self._unsent, self._count = set(), set(), 0
        """Bodies of RPCs."""

    def start(self):
        if self._cluster.calm:
            return
        host = self._random.choice(self._cluster.hosts)
        group = self._cluster.clients._group(host, self._random.choice(self._cluster.group_ids))
        if group is not None:
            calls = (self._transfer, self._step_down, self._leaders, self._events, self._check, self._call)
            call = self._random.choice((*calls, self._snapshot, self._snapshot, self._force))
            host.spawn(self._run, call, host, group)
        self._world.after(between(self._random, 0.02, 0.4), self.start)

    async def _run(self, call, host, group):
        self._world.log(host.name, f"group {group.id}: {call.__name__}")
        with trio.move_on_after(2.0), suppress(*REFUSED):
            await call(host, group)
            self._cluster.members.outcomes[call.__name__.strip("_")] += 1

    def _check_led(self, group, member, term):
        leaders = self._cluster.invariants.groups[group.id].leaders
        if not any(leader == member and at >= term for at, leader in leaders.items()):
            raise Violation(f"member {member} has not led group {group.id} since term {term}")

    async def _transfer(self, _, group):
        to, term = self._random.choice([*group.members] or [group.member_id]), group.status().term
        await group.transfer_leadership(to)
        self._check_led(group, to, term)

    async def _step_down(self, _, group):
        before = group.status()
        await group.step_down()
        if before.role == "leader" and group.status().term <= before.term:
            raise Violation(f"group {group.id} is still in the term of a leader that stepped down")

    async def _leaders(self, host, group):
        term = group.status().term
        group = await host.node.wait_group(group.id)
        self._check_led(group, (await group.wait_leader()).id, term)
        with trio.move_on_after(1.0):
            async for leader in group.leadership():
                if leader is not None:
                    self._check_led(group, leader.id, group.status().term)

    async def _events(self, host, _):
        events, groups = host.node.events(), self._cluster.invariants.groups
        with trio.move_on_after(1.0):
            async for event in events:
                leader = isinstance(event, LeaderChanged) and event.leader and event.leader.id
                if leader and groups[event.group].leaders.get(event.term, leader) != leader:
                    raise Violation(f"{event} names the wrong leader")
        await events.aclose()

    async def _check(self, host, group):
        with suppress(HostUnreachable, OutcomeUnknown):
            if (result := await host.node.check_group(group.id, repair=False)).verdict == "mismatch":
                raise Violation(f"replicas differ: {result}")

    async def _snapshot(self, host, group):
        """The file holds the group's state at its index."""
        is_blank = not group.members
        info = await group.snapshot()
        await trio.lowlevel.checkpoint_if_cancelled()
        if is_blank:
            return
        states = self._cluster.invariants.groups[group.id].states
        state = states[max(index for index in states if index <= info.index)]
        self._cluster.nursery.start_soon(restore_elsewhere, host, host.files.read_file(info.path), state)

    async def _force(self, host, group):
        if self._random.random() < 0.3 and group.membership.members:
            force_a_copy(host, group)

    def host_up(self, node):
        async def handle(body):
            if body in self._handled or body in self._unsent:
                raise Violation(f"call {body} was handled twice, or although it was not delivered")
            self._handled.add(body)
            await trio.sleep(self._random.choice((0.0, 0.2)))
            return body

        node.answer("echo", handle)

    async def _call(self, host, _):
        self._count += 1
        body = b"%d" % self._count
        request = (self._random.choice(self._cluster.hosts).address, "echo", body)
        if self._count % 5 == 0:
            await self._stop_answering(host)
            return
        try:
            started = host.node.start_call(*request) if self._count % 2 else None
            reply = await (started or host.node.call(*request))
        except OutcomeUnknown:
            return
        except HostUnreachable:
            self._unsent.add(body)
            reply = None
        if reply != (body if body in self._handled else None):
            raise Violation(f"call {body} ended with {reply}")

    async def _stop_answering(self, host):
        """The first half of a shutdown. Calls from other hosts show if it refuses what it has handled."""
        scheduler = host.scheduler
        try:
            await host.node.stop_answering()
        finally:
            self._world.after(0.0, lambda: host.scheduler is scheduler and host.serves and host.close(0.0))
