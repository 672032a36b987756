"""One simulation: a cluster, its programs and its troubles, in two phases.

Phase one is about safety: things break, and no rule may. Phase two is about liveness: all faults
end, and within a bounded time every group has to work again on every host.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping

import attrs

from multiraft.engine.groups.members import Membership, predefined
from multiraft.errors import MemberForgotten
from multiraft.testing.simulator.network import Network
from multiraft.testing.simulator.world import Violation, World
from multiraft.types import GroupId, Member, MemberId, Role
from tests.sim import state_rules
from tests.sim.clients import Clients, Read
from tests.sim.consistency import EngineCheck
from tests.sim.faults import Faults
from tests.sim.host import SimHost
from tests.sim.idle import comes_to_rest
from tests.sim.invariants import Configuration, Invariants
from tests.sim.members import Members
from tests.sim.merges import Merges
from tests.sim.pieces import small_pieces
from tests.sim.plan import Plan, draw_plan
from tests.sim.splits import Splits
from tests.sim.tight import tight_admission

RECOVERY_ELECTIONS = 30
"""Longest election timeouts that everything may take to work again once all is whole."""

STEPS_MAX = 2_000_000

NOTHING_ADMITTED = "no request waits for admission or counts as running"


class SimulationFailed(AssertionError):
    """A rule was broken. Says how to see it again."""

    def __init__(self, plan: Plan, cluster: Cluster, error: BaseException, lines: int) -> None:
        trace = cluster.world.trace
        tail = "\n".join(list(trace.lines)[-lines:])
        super().__init__(
            f"seed {plan.seed}, step {cluster.world.steps}, at {cluster.world.now:.6f} s: "
            f"{type(error).__name__}: {error}\n{plan}\n"
            f"--- the last {lines} of {trace.count} lines of the trace\n{tail}\n"
            f"--- replay: python -m tests.sim {cluster.option}--seed {plan.seed} --verbose"
        )
        self.seed = plan.seed
        self.error = error


@attrs.frozen
class Outcome:
    """What a run that broke no rule did."""

    seed: int
    digest: str
    """Of the whole trace."""
    steps: int
    virtual_s: float
    calls: Mapping[str, int]
    frames: int
    committed: int
    terms: int
    snapshots: int
    judged: Mapping[str, int]
    """How often each rule about costs had something to decide."""


class Cluster:
    """Everything that is simulated."""

    option = ""
    """Of the command that replays it."""
    host_type = SimHost
    invariants_type = Invariants

    def __init__(self, plan: Plan, sink: Callable[[str], None] | None = None) -> None:
        self.plan = plan
        self.world = World(plan.seed, sink)
        self.calm = False
        self.judged: Counter[str] = Counter()
        self.group_ids: list[GroupId] = list(range(1, plan.groups + 1))
        self.invariants = self.invariants_type(self.world)
        self.network = Network(self.world, plan, self.invariants.sent)
        self.clients = Clients(self)
        self.members = Members(self)
        self.splits = Splits(self)
        self.merges = Merges(self)
        self._random = self.world.random("cluster")
        self.generations: dict[GroupId, int] = {}
        self.hosts: list[SimHost] = []
        self.founders: list[SimHost] = []
        self._found()
        self.doomed = self.world.random("doom").choice(self.founders) if "lose_disk" in plan.faults else None
        """The host whose disk is to be lost. Programs keep the groups so that they can do without it."""
        if self.doomed is not None:
            self.option = "--lost-disk "
        self._faults = Faults(self)

    def _found(self) -> None:
        """Hosts, and the groups that they begin with."""
        plan = self.plan
        spare = plan.spare_hosts if plan.change_every_s else 0
        self.hosts = [self.host_type(self, number) for number in range(1, plan.hosts + spare + 1)]
        self.founders = self.hosts[: plan.hosts]
        self.generations = {group: self.membership(group).generation() for group in self.group_ids}
        for group in self.group_ids:
            self.invariants.add_group(group, self.membership(group))
        for host in self.hosts:
            self.network.add(host)
        for host in self.founders:
            for group in self.group_ids:
                self.invariants.place(host, group, self.member_id(host, group))

    def member_id(self, host: SimHost, group: GroupId) -> MemberId:
        """Different from group to group, as they would be in the world."""
        return 10 * self.splits.root(group) + host.number

    def membership(self, group: GroupId) -> Membership:
        """As all hosts are told at first, wherever they are by now."""
        members = [Member(self.member_id(host, group), host.first_address) for host in self.founders]
        return predefined(members)

    def replace_by_spare(self, host: SimHost) -> SimHost:
        """It is gone for good, with its disk. Returns the host that has its address now, and is down."""
        if host.alive:
            host.stop(power_lost=True)
        self.world.log(host.name, "lost its disk")
        host.lost, host.replaced = host.journal.durable, True
        new = SimHost(self, max(each.number for each in self.hosts) + 1)
        new.address = new.first_address = host.address
        self.hosts[self.hosts.index(host)] = new
        self.network.replace(host, new)
        return new

    def draws_death_in_recovery(self) -> bool:
        return not self.calm and "crash_in_recovery" in self.plan.faults and self._random.random() < 0.3

    # --- the two phases --------------------------------------------------------------------------

    def run(self) -> Outcome:
        self._run(self._phases())
        return self._outcome()

    def _phases(self) -> Iterator[float]:
        """Yields the seconds that are to pass."""
        self.world.log("sim", f"{self.plan}")
        for host in self.hosts:
            self.world.after(self._random.random() * 0.2, host.restart)
        self.clients.start()
        self.members.start()
        self.splits.start()
        self.merges.start()
        self._faults.start()
        yield self.plan.fault_s
        self._heal()
        bound = RECOVERY_ELECTIONS * self.plan.election_s + self.plan.leader_wait_s
        yield from self._require("every call has ended", bound, self._all_ended)
        yield from self._require("every group has one leader that all follow", bound, self._led)
        yield from self._require("every member has what is committed", bound, self._caught_up)
        yield from self._require("no membership change is under way", bound, self._settled)
        yield from self._require("every group has one leader that all follow", bound, self._led)
        yield from self._require("a new proposal is applied everywhere", bound, self._Marks(self).applied)
        yield from self._require("all state machines are equal", bound, self._equal)
        yield from self._require("removed members have stopped", bound, self._departed)
        yield from self._require("members without their folder have stopped", bound, self._told)
        yield from self._require("groups that were taken in are gone", bound, self.merges.all_gone)
        # A disk may fail after all else was well.
        yield from self._require(
            "every host is up", bound, lambda: all(host.scheduler for host in self.hosts)
        )
        yield from self._require(NOTHING_ADMITTED, bound, self._nothing_is_admitted)
        # A proposal that waited for admission until now has not reached all members yet.
        yield from self._require("all state machines are equal", bound, self._equal)
        yield from self._leftovers(self.world.now + bound)
        for group in self.group_ids:
            last = self._members_of(group)[0].machines[group].state
            self.clients.recorder.check(group, self.invariants.groups[group], last)
        yield from self._require("the consistency check passes", 4 * bound, EngineCheck(self).passed)
        for group in self.merges.merged:
            history = self.invariants.groups[group]
            assert history.last_state is not None
            self.clients.recorder.check(group, history, history.last_state)
        yield from comes_to_rest(self, bound)

    def _look_for_leftovers(self, deadline: float) -> None:
        self._run(self._leftovers(deadline))

    def _leftovers(self, deadline: float) -> Iterator[float]:
        """An entry rightly counts until it is applied. Once none is in flight, nothing may be left.

        Groups that have divided forget their halves by and by, which takes entries of their own.
        """
        while True:
            try:
                for host in self.hosts:
                    state_rules.nothing_is_left_over(host)
            except Violation:
                is_early = self.plan.split_every_s or self._has_entries_in_flight() or self._has_jobs()
                if not is_early or self.world.now >= deadline:
                    raise
                yield 0.1
            else:
                return

    def _has_entries_in_flight(self) -> bool:
        """Such as the calls that a lossy network has delayed, or the reports that follow a merge."""
        return any(
            group.removed is None and group.applied < group.raft.last_index
            for host in self.hosts
            if host.scheduler is not None
            for group in host.scheduler.leading
        )

    def _has_jobs(self) -> bool:
        """A worker or disk that was held up may still be writing for a group that has left."""
        up = [host for host in self.hosts if host.scheduler is not None]
        workers = [each for host in up for each in host._executors]
        return any(each._jobs or each._mail._waiting for each in workers) or any(
            host.scheduler._log.under_way for host in up
        )

    def _run(self, phases: Iterator[float]) -> None:
        for seconds in phases:
            self.world.run_until(self.world.now + seconds)
            self._check_steps()

    def _check_steps(self) -> None:
        if self.world.steps > STEPS_MAX:
            raise Violation(f"{self.world.steps} steps: something goes round in circles")

    def _heal(self) -> None:
        self.world.log("sim", "healed")
        self.calm = True
        self.clients.busy = False
        for host in self.hosts:
            host.resume()
            host.disk_factor, host.disk_stuck_until = 1.0, 0.0
            if not host.disk_failing:
                host.files.fault = None
            host.restart()
        self.network.heal()
        self.members.go_on()

    def _require(self, what: str, bound_s: float, condition: Callable[[], bool]) -> Iterator[float]:
        """§3.9 (timing): once a majority can communicate, the group makes progress."""
        deadline = self.world.now + bound_s
        while not condition():
            if self.world.now >= deadline:
                raise Violation(f"not within {bound_s:.1f} s of healing: {what}; {self._described()}")
            yield 0.1
        self.world.log("sim", what)

    def _all_ended(self) -> bool:
        """Nobody waits for ever, whoever died and whatever link broke.

        A network that loses single frames out of a stream is worse than the engine is made for:
        there a forwarded proposal may wait for as long as its leader leads. Nor can a learner end what
        it was asked that was away when it was removed, and whose leader is gone: nobody tells it.
        """
        calls = [call for call in self.clients.pending.values() if self._belongs(call.host, call.group)]
        changes = [call for call in self.members.pending if self._belongs(call.host, call.group.id)]
        if changes and not self.plan.lossy:
            return False
        return not any(isinstance(call, Read) or not self.plan.lossy for call in calls)

    def _nothing_is_admitted(self) -> bool:
        admissions = [host.scheduler.admission for host in self.hosts if host.scheduler is not None]
        return not any(each.waiting or each.lines or each.running for each in admissions)

    def _belongs(self, host: SimHost, group_id: GroupId) -> bool:
        """Whether the host has a member of the group, or one that knows better than to wait."""
        group = host.scheduler.groups.get(group_id) if host.scheduler is not None else None
        if group is None or group.removed is not None:
            return True
        return group.member_id in self.present(group_id) or not group.membership.members

    def _led(self) -> bool:
        for group_id in self.group_ids:
            found = set()
            for host in self._members_of(group_id):
                group = host.scheduler.groups.get(group_id) if host.scheduler is not None else None
                found.add((0, 0) if group is None else (group.raft.leader, group.raft.term))
            if len(found) != 1 or 0 in found.pop():
                return False
        return True

    def _members_of(self, group_id: GroupId) -> list[SimHost]:
        """The hosts of the group's members, but for those that forgot what they are."""
        places = self.invariants.groups[group_id].places
        hosts = [places[id_] for id_ in sorted(self.present(group_id))]
        return [host for host in hosts if host.lost is None and not self.splits.never_came(host, group_id)]

    def _told(self) -> bool:
        """Who lost its folder was told that its members are not who they say."""
        return all(
            host.scheduler is not None
            and all(
                isinstance(group.failed, MemberForgotten)
                for group in host.scheduler.groups.values()
                if group.id in self.group_ids
            )
            for host in self.hosts
            if host.lost is not None
        )

    def present(self, group_id: GroupId) -> set[MemberId]:
        """The group's members, by the newest configuration that anybody applied."""
        configurations = self.invariants.groups[group_id].configurations
        members = configurations[max(configurations)].members
        return {id_ for id_, member in members.items() if member.role is not Role.REMOVED}

    def _settled(self) -> bool:
        """Joint configurations are left, and staging members have become voters."""
        for group_id in self.group_ids:
            history = self.invariants.groups[group_id]
            newest = history.configurations[max(history.configurations)]
            staging = [id_ for id_, member in newest.members.items() if member.role is Role.STAGING]
            if newest.outgoing or any(not history.places[id_].replaced for id_ in staging):
                return False
        return True

    def _departed(self) -> bool:
        """Who was removed, and asks somebody who is a member for a vote, was told so.

        A learner that was away when it was removed speaks to nobody, and nobody speaks to a learner: so
        nobody tells.
        """
        for group_id in self.group_ids:
            present = self.present(group_id)
            places = self.invariants.groups[group_id].places
            for host in self.hosts:
                group = host.scheduler.groups.get(group_id) if host.scheduler is not None else None
                if group is None or group.member_id in present or group.removed is not None:
                    continue
                known = Configuration(group.membership.members).voters
                if group.member_id in known and any(not places[id_].replaced for id_ in known & present):
                    return False
        return True

    class _Marks:
        """One more proposal for each group, repeated if it fails, until one is applied by all."""

        def __init__(self, cluster: Cluster) -> None:
            self._cluster = cluster
            self._names: dict[GroupId, bytes] = {}

        def applied(self) -> bool:
            waiting = [group for group in self._cluster.group_ids if not self._is_applied(group)]
            return not waiting

        def _is_applied(self, group: GroupId) -> bool:
            cluster = self._cluster
            name = self._names.get(group)
            history = cluster.invariants.groups[group]
            if name is not None and name in history.index_of:
                at = history.index_of[name]
                # Not what machines in a worker have: their hosts are told of that a moment later.
                return all(
                    host.scheduler is not None and host.scheduler.groups[group].applied >= at
                    for host in cluster._members_of(group)
                )
            if name is None or name not in cluster.clients.pending:
                members = cluster._members_of(group)
                host = members[group % len(members)]
                proposed = cluster.clients.propose(host, group)
                if proposed is not None:
                    self._names[group] = proposed
            return False

    def _caught_up(self) -> bool:
        """And knows it, with nothing new to carry it along: groups come to rest without business."""
        for group_id in self.group_ids:
            last = self.invariants.groups[group_id].last_committed
            for host in self._members_of(group_id):
                group = host.scheduler.groups.get(group_id) if host.scheduler is not None else None
                if group is None or group.applied < last or not group.caught_up:
                    return False
        return True

    def _equal(self) -> bool:
        return all(
            len({host.machines[group].state for host in self._members_of(group)}) == 1
            for group in self.group_ids
        )

    def _described(self) -> str:
        lines = [f"{len(self.clients.pending)} calls and {len(self.members.pending)} changes pending"]
        for group_id, history in self.invariants.groups.items():
            newest = max(history.configurations)
            lines.append(f"group {group_id} at {newest}: {history.configurations[newest]}")
        for host in self.hosts:
            if host.scheduler is None:
                lines.append(f"{host.name} down")
            else:
                lines += [f"{host.name} {g} applied {g.applied}" for g in host.scheduler.groups.values()]
        return "; ".join(lines)

    def _outcome(self) -> Outcome:
        histories = self.invariants.groups.values()
        return Outcome(
            seed=self.plan.seed,
            digest=self.world.trace.digest,
            steps=self.world.steps,
            virtual_s=round(self.world.now, 3),
            calls=dict(sorted((self.clients.outcomes + self.members.outcomes).items())),
            frames=self.network.frames,
            committed=sum(history.last_committed for history in histories),
            terms=sum(len(history.leaders) for history in histories),
            snapshots=sum(
                host.scheduler.statistics().snapshots_taken for host in self.hosts if host.scheduler
            ),
            judged=dict(sorted((+self.judged).items())),
        )


def simulate(
    seed: int, *, sink: Callable[[str], None] | None = None, lines: int = 60, plan: Plan | None = None
) -> Outcome:
    """Run one seed.

    Args:
        sink: Gets every line of the trace.
        lines: How many of the last ones a failure is reported with.
        plan: Instead of the one that the seed draws.

    Raises:
        SimulationFailed: A rule was broken, or the code under test raised.
    """
    drawn = draw_plan(seed) if plan is None else plan
    cluster = Cluster(drawn, sink)
    try:
        with small_pieces(wanted=drawn.clock_step_s > 0), tight_admission(drawn.seed):
            return cluster.run()
    except (Exception, Violation) as error:
        raise SimulationFailed(drawn, cluster, error, lines) from error
