"""Stopped replicas and full hosts: what a cluster shows, rebuilds and avoids."""

import errno
from types import SimpleNamespace

import attrs
import pytest
import trio

from multiraft import LaterVersion, StateMachineFailed
from multiraft.admin.health import host_health
from multiraft.cli.status import trouble_lines, verdict_line
from multiraft.cluster.control import rebuilding
from multiraft.cluster.control.reconciler import HALF_S
from multiraft.cluster.machine.standing import is_member, leads, present
from multiraft.cluster.model.table import HostState
from multiraft.cluster.planning.notices import NOT_SAID, REASONS_MAX, Notice, Room
from multiraft.cluster.planning.placement import choose_hosts
from multiraft.engine.groups.guard import Call
from multiraft.engine.host import readiness
from multiraft.engine.membership import conf_change
from multiraft.testing.simulator.node import HERE
from multiraft.types import DIRECTORY, Role
from tests.cluster.tenant_fleet import Lists, isolate, restart, revive, start
from tests.ranges.hosts import until
from tests.ranges.simulated_cluster import outcome_of, simulated

pytestmark = pytest.mark.slow


@pytest.fixture
def faults(monkeypatch):
    """Holds `(host, group)` pairs whose machines fail in `apply` and `restore`."""
    broken = set()

    def guard(real):
        def hook(self, argument):
            if (self.host, self.group) in broken:
                raise OSError("bad sector")
            return real(self, argument)

        return hook

    for name in ("apply", "restore"):
        monkeypatch.setattr(Lists, name, guard(getattr(Lists, name)))
    return broken


async def tenant(fleet, count, *, paused=False, copies=3, **config):
    """Returns a range with one write, its hosts with the leader first, and the other hosts."""
    hosts = await start(fleet, count, **config)
    await hosts[0].node.configure(paused=paused, copies=copies)
    group = await hosts[0].node.create_range(b"k", b"l")
    await hosts[0].node.propose(b"k", b"k:1")
    await trio.sleep(1)
    holders = sorted(
        (each for each in hosts if replica(each, group)), key=lambda h: not leads(replica(h, group))
    )
    return group, holders, [each for each in hosts if each not in holders]


def replica(host, group):
    return host.node.host.groups.get(group)


def working(hosts, group):
    """The hosts with a running voter."""
    found = [(each, here) for each in hosts if (here := replica(each, group)) and is_member(here)]
    return {each for each, here in found if here.members[here.member_id].role is Role.VOTER}


async def stop(faults, group, *hosts, once=True):
    faults.update((each, group) for each in hosts)
    await outcome_of(hosts[0].node.propose(b"k", b"k:2"))
    await until(lambda: all(replica(each, group).failed for each in hosts))
    if once:
        faults.clear()


def break_factory(monkeypatch, victim, spared=()):
    """Returns the working one."""
    make = Lists.__init__

    def make_elsewhere(self, host, group):
        if host is victim and group not in spared:
            raise OSError("bad sector")
        make(self, host, group)

    monkeypatch.setattr(Lists, "__init__", make_elsewhere)
    return make


async def stay_ready(hosts, seconds):
    for _ in range(seconds * 3):
        assert [await each.node.host.not_ready() for each in hosts] == [()] * len(hosts)
        await trio.sleep(0.33)


# --- showing and rebuilding -------------------------------------------------------------------------------


@simulated
async def test_every_host_names_a_stopped_replica_until_it_is_rebuilt(fleet, faults):
    group, (_, victim, _), (spare,) = await tenant(fleet, 4, paused=True)
    await stop(faults, group, victim)
    await trio.sleep(30)
    assert replica(victim, group).failed, "nothing is repaired during a pause"
    for host in fleet.hosts:
        status, health = host.node.status(), await host_health(host.node.host)
        for text in (status.warnings[0], f"{group} {status.groups[0].waits}", trouble_lines(health)[-1]):
            assert all(part in text for part in (str(group), victim.address, "bad sector")), text
        assert health["verdict"] == ("failing" if host is victim else "degraded")
    assert victim.address in verdict_line(await host_health(spare.node.host))
    await spare.node.configure(paused=False)
    await until(lambda: len(working(fleet.hosts, group)) == 3)
    await trio.sleep(5)
    for host in fleet.hosts:
        assert (host.node.status().warnings, (await host.node.host.health()).verdict) == ((), "healthy")


@pytest.mark.parametrize("place", [0, 1], ids=["leader", "follower"])
@simulated
async def test_a_replica_is_rebuilt_without_a_spare_host_each_time(fleet, faults, place):
    group, hosts, _ = await tenant(fleet, 3)
    for writes in (2, 3):
        await stop(faults, group, hosts[place])
        await stay_ready(hosts, 20)
        assert working(hosts, group) == {*hosts}
        assert len(await hosts[place].node.query(b"k", b"k", stale=True)) == writes


@simulated
async def test_a_replica_that_stops_at_startup_is_rebuilt(fleet, faults):
    group, hosts, _ = await tenant(fleet, 3)
    await replica(hosts[1], group).snapshot()
    faults.add((hosts[1], group))
    await restart(hosts[1])
    assert replica(hosts[1], group).failed
    faults.clear()
    await until(lambda: working(hosts, group) == {*hosts})
    assert len(await hosts[1].node.query(b"k", b"k", stale=True)) == 1


@simulated
async def test_a_replica_that_keeps_failing_is_rebuilt_ever_more_rarely(fleet, faults):
    group, hosts, _ = await tenant(fleet, 3)
    for doubled in range(3):
        await stop(faults, group, hosts[1])
        began = trio.current_time()
        await until(lambda: working(hosts, group) == {*hosts})
        assert trio.current_time() - began >= rebuilding.WAIT_S * 2**doubled
    await stay_ready(hosts, 3)
    assert await hosts[1].node.propose(b"k", b"k:3") == 5


@pytest.mark.parametrize("why", ["fails again", "full"])
@simulated
async def test_a_replica_is_rebuilt_elsewhere_if_its_host_is_a_bad_place(fleet, faults, why, monkeypatch):
    group, (a, victim, c), (spare,) = await tenant(fleet, 4)
    await stop(faults, group, victim, once=why == "full")
    if why == "full":
        fill(monkeypatch, victim)
    await until(lambda: working(fleet.hosts, group) == {a, c, spare})
    await until(lambda: replica(victim, group) is None)


@pytest.mark.parametrize("count", [3, 4])
@simulated
async def test_a_replica_that_cannot_be_made_is_named_and_made_later_or_elsewhere(fleet, monkeypatch, count):
    victim, other, *_ = hosts = await start(fleet, count)
    await other.node.configure(paused=False)
    make = break_factory(monkeypatch, victim)
    group = await other.node.create_range(b"k", b"l")
    await trio.sleep(2)
    for host in (victim, other):
        (stopped,) = (await host.node.host.health()).stopped_replicas
        assert (stopped.group, stopped.address, "bad sector" in stopped.reason) == (
            group,
            victim.address,
            True,
        )
    await trio.sleep(20)
    assert victim.calls.count(("make", group)) < 8
    if count == 3:
        monkeypatch.setattr(Lists, "__init__", make)
    await until(lambda: len(working(hosts, group)) == 3 and not other.node.status().warnings)


@pytest.mark.parametrize("restarts", [False, True])
@simulated
async def test_a_replica_that_cannot_be_deleted_is_named_and_rebuilt_elsewhere(
    fleet, faults, monkeypatch, restarts
):
    def discard(machine):
        if machine.host is victim:
            raise OSError("read-only")

    monkeypatch.setattr(Lists, "discard", discard)
    group, (a, victim, c), (spare,) = await tenant(fleet, 4)
    await stop(faults, group, victim)
    if restarts:
        await until(lambda: victim.node.host.deletion_failure(group))
        await trio.sleep(0.2)
        await restart(victim)
    await until(lambda: "read-only" in str(a.node.status().warnings))
    await until(lambda: working(fleet.hosts, group) == {a, c, spare})


@pytest.mark.parametrize(("copies", "stopped"), [(3, 3), (3, 2), (1, 1)])
@simulated
async def test_nothing_is_deleted_without_a_working_majority(fleet, faults, copies, stopped):
    group, hosts, _ = await tenant(fleet, 4, copies=copies)
    members = present(replica(hosts[0], group))
    await stop(faults, group, *hosts[:stopped])
    await trio.sleep(40)
    assert [present(replica(each, group)) for each in hosts] == [members] * copies
    assert not any(("discard", group) in each.calls for each in hosts)


@pytest.mark.parametrize("where", ["restore", "apply", "entry"])
@simulated
async def test_a_replica_that_needs_a_later_version_is_kept(fleet, monkeypatch, where):
    group, (leader, victim, _), _ = await tenant(fleet, 3)
    scheduler = victim.node.host._scheduler

    def refuse(*_):
        raise LaterVersion("format 9")

    if where == "restore":
        await replica(victim, group).snapshot()
        monkeypatch.setattr(Lists, "restore", refuse)
        await restart(victim)
    elif where == "apply":
        monkeypatch.setattr(replica(victim, group).machine, "apply", refuse)
    else:
        with monkeypatch.context() as patch:
            patch.setattr(conf_change, "ConfChange", SimpleNamespace(decode=refuse))
            scheduler._conf_changes.apply(replica(victim, group), SimpleNamespace(payloads=[b""], last=9))
    await leader.node.propose(b"k", b"k:2")
    await trio.sleep(15)
    assert ("discard", group) not in victim.calls
    assert "it is kept for the later version" in victim.node.status().groups[0].waits


@simulated
async def test_a_replica_stays_until_a_majority_has_applied_the_entry_that_stopped_it(fleet, faults):
    """The leader has. The third may still fail on that entry."""
    group, (leader, victim, slow), _ = await tenant(fleet, 3)
    faults.add((victim, group))
    fleet.network.block([(leader, slow)])
    await leader.node.propose(b"k", b"k:2")
    await trio.sleep(20)
    assert replica(slow, group).applied < replica(leader, group).applied
    assert "it is kept until a majority" in victim.node.status().groups[0].waits


@pytest.mark.parametrize("paused", [False, True])
@simulated
async def test_a_stopped_replica_is_discarded_before_a_range_split_from_it_arrives(fleet, faults, paused):
    """Machines may store data by key, and the old one still covers the new range's keys."""
    group, hosts, _ = await tenant(fleet, 3, paused=paused)
    await stop(faults, group, victim := hosts[1])
    half = await hosts[0].node.split(b"km")
    if paused:
        await trio.sleep(HALF_S + 10)
        assert ("make", half) not in victim.calls
        for host in hosts:
            waits = {each.id: each.waits for each in host.node.status(await host.node.overview()).groups}
            assert f"stopped replica of group {group} at {victim.address}" in waits[half]
        await victim.node.configure(paused=False)
    await until(lambda: working(hosts, group) == working(hosts, half) == {*hosts})
    assert victim.calls.index(("discard", group)) < victim.calls.index(("make", half))


@simulated
async def test_a_range_that_stopped_everywhere_costs_no_calls_and_little_text(fleet, monkeypatch):
    _, hosts, _ = await tenant(fleet, 3)

    def fail(*_):
        raise OSError("x" * 100_000)

    monkeypatch.setattr(Lists, "apply", fail)
    await outcome_of(hosts[0].node.propose(b"k", b"k:2"))
    asked = []
    monkeypatch.setattr(hosts[0].node.reconciler.rebuilding, "_ask", lambda *call: asked.append(call))
    await trio.sleep(10)
    status = hosts[0].node.status()
    assert (asked, "it is kept until" in status.groups[0].waits) == ([], True)
    assert len(f"{status.warnings}{await host_health(hosts[0].node.host)}") < 10_000


def break_hooks(patch, victim, error, *names, groups=None):
    def guard(real):
        def hook(self, *arguments):
            host, group = arguments if real.__name__ == "__init__" else (self.host, self.group)
            if host is victim and (groups is None or group in groups):
                raise error
            return real(self, *arguments)

        return hook

    for name in names:
        patch.setattr(Lists, name, guard(getattr(Lists, name)))


@pytest.mark.parametrize(("count", "remedy"), [(3, "upgrade"), (4, "upgrade"), (3, "remove"), (4, "move")])
@simulated
async def test_old_code_waits_at_the_proposal_that_stopped_it(fleet, monkeypatch, count, remedy):
    group, (a, victim, c), spares = await tenant(fleet, count)
    members = present(replica(a, group))
    with monkeypatch.context() as patch:
        break_hooks(patch, victim, ValueError("unknown proposal " * 100), "apply")
        await a.node.propose(b"k", b"k:2")
        await trio.sleep(20)
    assert present(replica(a, group)) == members
    for host in fleet.hosts:
        for text in (host.node.status().warnings[0], trouble_lines(await host_health(host.node.host))[-1]):
            assert "waits for a restart with new code" in text
        assert len(await host.node.query(b"k", b"k")) == 2
    if remedy == "upgrade":
        await restart(victim)
    elif remedy == "remove":
        HERE.set(victim)
        await victim.node.host.remove_group(group)
    else:
        await a.node.move(group, [each.address for each in (a, c, *spares)])
        await until(lambda: replica(victim, group) is None)
    await until(lambda: len(working(fleet.hosts, group)) == 3 and not a.node.status().warnings)
    assert len(await victim.node.query(b"k", b"k")) == 2


@pytest.mark.parametrize("place", [0, 1], ids=["leader", "follower"])
@simulated
async def test_a_restart_does_not_carry_old_code_past_that_proposal(fleet, monkeypatch, place):
    """By then the leader can only offer a snapshot."""
    group, hosts, _ = await tenant(fleet, 3, snapshot_keep_entries=0)
    victim, (a, c) = hosts.pop(place), hosts
    apply = Lists.apply

    def old(self, entries):
        if self.host is victim and any(each.data == b"k:new" for each in entries):
            raise ValueError("unknown proposal")
        return apply(self, entries)

    monkeypatch.setattr(Lists, "apply", old)
    await outcome_of(a.node.propose(b"k", b"k:new"))
    await trio.sleep(3)
    await a.node.propose_many([(b"k", b"k:3")] * 10)
    await trio.sleep(1)
    for host in (a, c):
        await replica(host, group).snapshot()
    await trio.sleep(1)
    assert replica(a, group).raft.first_index > replica(victim, group).raft.last_index + 1
    await restart(victim)
    await trio.sleep(10)
    assert replica(victim, group).failed


@pytest.mark.parametrize("error", [KeyError("field"), OSError(errno.EIO, "I/O error")], ids=repr)
@pytest.mark.parametrize(("hook", "ranges"), [("restore", 1), ("__init__", 1), ("apply", 3)])
@simulated
async def test_a_rollback_finds_its_votes_after_another_host_is_lost(fleet, monkeypatch, error, hook, ranges):
    a, b, victim = await start(fleet, 3)
    await a.node.configure(paused=False)
    await a.node.create_range(b"z", None)  # a host whose factory makes no machine would not open
    groups = {key: await a.node.create_range(key, key + b"~") for key in (b"a", b"b", b"c")[:ranges]}
    for key, group in groups.items():
        await victim.node.propose(key, key + b":1")
        await trio.sleep(1)
        await replica(victim, group).snapshot()
    with monkeypatch.context() as patch:
        break_hooks(patch, victim, error, hook, groups=groups.values())
        await restart(victim)
        await trio.sleep(3)
        await a.node.propose_many([(key, key + b":2") for key in groups])
        await trio.sleep(20)
        b.stop(power_lost=True)
    await restart(victim)
    assert [len(await a.node.query(key, key)) for key in groups] == [2] * ranges
    assert "discard" not in dict(victim.calls)


@simulated
async def test_a_stopped_voter_stays_until_its_replacement_votes(fleet, faults):
    group, (a, victim, _), (spare,) = await tenant(fleet, 4)
    await stop(faults, group, victim, once=False)
    await until(lambda: victim.address not in {each.address for each in present(replica(a, group))})
    assert (spare.address, Role.VOTER) in {(each.address, each.role) for each in present(replica(a, group))}


@simulated
async def test_a_durable_replica_is_rebuilt_once_another_works_on_its_host(fleet, faults, monkeypatch):
    monkeypatch.setattr(Lists, "applied_index", property(lambda _: 0))
    group, (a, victim, _), _ = await tenant(fleet, 3)
    await a.node.create_range(b"m", b"n")
    await stop(faults, group, victim)
    await trio.sleep(20)
    assert "it keeps its log and vote" in victim.node.status().groups[0].waits
    await a.node.propose(b"m", b"m:1")
    await until(lambda: victim in working(fleet.hosts, group))


def test_a_notice_is_bounded_and_names_groups_beyond_its_causes():
    notice = Notice(stopped=dict.fromkeys(range(1, 100_000), "\udc80" * 10_000))
    heard = Notice.decoded([*notice.encoded(), "of a later version"])
    assert heard.stopped[REASONS_MAX + 1] == NOT_SAID
    assert len(str(notice.encoded())) < 50_000


# --- readiness --------------------------------------------------------------------------------------------


@pytest.mark.parametrize("stopped", [2, 3])
@simulated
async def test_a_broken_range_leaves_hosts_ready_also_after_a_restart(fleet, faults, stopped):
    group, hosts, _ = await tenant(fleet, 3)
    await stop(faults, group, *hosts[:stopped], once=False)
    await stay_ready(hosts, 8)
    for host in hosts[::-1]:
        await restart(host)
        await trio.sleep(6)
        await stay_ready(hosts, 1)


@simulated
async def test_a_range_whose_other_hosts_are_down_leaves_its_last_host_ready(fleet):
    _, (a, b, c), others = await tenant(fleet, 5)
    a.stop(power_lost=True), b.stop(power_lost=True)
    await trio.sleep(6)
    await stay_ready([c, *others], 3)
    assert (await c.node.host.health()).without_leader == 1
    await revive(a, b)
    isolate(fleet, c)
    await trio.sleep(6)
    assert await c.node.host.not_ready() == ("2 groups without a leader",)


@simulated
async def test_a_restarted_host_is_ready_only_with_all_that_it_missed(fleet, faults):
    broken, hosts, _ = await tenant(fleet, 3)
    group = await hosts[0].node.create_range(b"m", b"n")
    await stop(faults, broken, *hosts, once=False)
    hosts[2].stop(power_lost=True)
    await trio.sleep(3)
    await hosts[0].node.propose_many([(b"m", b"m:1")] * 200)
    missed = replica(hosts[0], group).applied
    await revive(hosts[2])
    while await hosts[2].node.host.not_ready():  # noqa: ASYNC110 - as a probe asks
        await trio.sleep(0.001)
    assert replica(hosts[2], group).status().commit >= missed


@simulated
async def test_a_restarted_host_is_never_ready_while_a_leader_is_out_of_its_reach(fleet):
    _, (leader, other, late), _ = await tenant(fleet, 3, paused=True)
    await replica(other, DIRECTORY).transfer_leadership(replica(other, DIRECTORY).member_id)
    fleet.network.block([(leader, late), (late, leader)])
    await restart(late)
    for _ in range(60):
        assert await late.node.host.not_ready()
        await trio.sleep(0.1)
    assert "1 group without a leader" in await late.node.host.not_ready()


@simulated
async def test_a_host_on_which_nothing_runs_is_not_ready_unless_the_others_are_the_same(fleet, faults):
    first, hosts, _ = await tenant(fleet, 3, paused=True)
    groups = [first, await hosts[0].node.create_range(b"m", b"n")]
    for broken, reasons in (([hosts[2]], ("2 groups stopped",)), (hosts, ())):
        faults.update((host, group) for host in broken for group in groups)
        for key in (b"k", b"m"):
            outcome = await outcome_of(hosts[0].node.propose(key, key + b":2"))
            assert isinstance(outcome, StateMachineFailed) or reasons
        await trio.sleep(3)
        if not reasons:
            faults.clear()
        assert await hosts[2].node.host.not_ready() == reasons


@pytest.mark.parametrize(
    ("count", "spared", "hook"), [(3, 1, "restore"), (4, 1, "factory"), (3, 2, "restore")]
)
@simulated
async def test_a_deploy_halts_at_a_host_where_most_ranges_fail(
    fleet, faults, monkeypatch, count, spared, hook
):
    """Also while they are deleted, made again, or on a spare host."""
    victim, other, *_ = hosts = await start(fleet, count)
    groups = []
    for key in (b"a", b"b", b"c", b"d"):
        groups.append(await other.node.create_range(key, key + b"~"))
        await other.node.propose(key, key + b":1")
    await trio.sleep(1)
    groups = [each for each in groups if replica(victim, each)][spared:]
    for group in groups:
        for host in working(hosts, group):
            await replica(host, group).snapshot()
    await other.node.configure(paused=False)
    with monkeypatch.context() as patch:
        if hook == "factory":
            break_factory(patch, victim, victim.node.host.groups.keys() - groups)
        faults.update((victim, each) for each in groups)
        await restart(victim)
        await trio.sleep(3)
        for _ in range(100):
            assert bool(await victim.node.host.not_ready()) == (spared == 1)
            await trio.sleep(0.25)
    await stay_ready(hosts[1:], 1)
    faults.clear()
    await restart(victim)
    await trio.sleep(15)
    await stay_ready(hosts, 1)


@simulated
async def test_a_lone_host_is_ready_while_one_range_works(fleet, faults):
    (host,) = await start(fleet, 1)
    groups = {key: await host.node.create_range(key, key + b"~") for key in (b"a", b"b", b"c")}
    for key, group in groups.items():
        await stay_ready([host], 1)
        faults.add((host, group))
        await outcome_of(host.node.propose(key, key + b":1"))
    await trio.sleep(1)
    assert await host.node.host.not_ready() == ("3 groups stopped",)


@pytest.mark.parametrize("everywhere", [False, True])
@simulated
async def test_a_replay_counts_until_one_call_hangs(fleet, monkeypatch, everywhere):
    """A simulated worker cannot block, so the calls are only registered."""
    monkeypatch.setattr(readiness, "HUNG_TIMES", 6)
    group, (host, *others), _ = await tenant(fleet, 3)
    here, running = replica(host, group), host.node.host._scheduler.guard.running
    here.replay_to = here.applied + 10
    for _ in range(6):
        running.clear()
        running[Call(group, "apply")] = None
        await trio.sleep(1.1)
        assert await host.node.host.not_ready() == ("1 group not caught up",)
    await trio.sleep(5)
    assert await host.node.host.not_ready() == ("1 group not caught up",), "the call may just be long"
    if everywhere:
        for each in others:
            each.node.host._scheduler.guard.running[Call(group, "snapshot")] = None
    await trio.sleep(3 if everywhere else 8)
    await stay_ready([host], 1)


@simulated
async def test_a_spare_host_stays_ready_while_it_takes_over_a_stopped_replica(fleet, faults, monkeypatch):
    group, (leader, victim, _), (spare,) = await tenant(fleet, 4)
    await stop(faults, group, victim, once=False)
    monkeypatch.setattr(spare.node.host._scheduler._snapshots, "install", lambda *_: None)  # it takes long
    await replica(leader, group).snapshot()
    await until(lambda: replica(spare, group))
    await stay_ready([spare], 6)
    assert not replica(spare, group).caught_up


@simulated
async def test_a_replica_from_before_a_force_new_leaves_its_host_ready(fleet, faults):
    group, hosts, _ = await tenant(fleet, 3)
    await stop(faults, group, *hosts[1:])
    await trio.sleep(3)
    await hosts[0].node.host.force_new_group(group)
    await restart(hosts[1])
    await trio.sleep(10)
    await stay_ready(hosts, 3)


# --- full hosts -------------------------------------------------------------------------------------------


def fill(monkeypatch, host):
    monkeypatch.setattr(host.node.host._scheduler, "disk_full", "the disk is full")


@pytest.mark.parametrize("count", [3, 4])
@simulated
async def test_new_ranges_avoid_a_full_host_while_others_have_room(fleet, monkeypatch, count):
    *others, full = await start(fleet, count)
    fill(monkeypatch, full)
    await trio.sleep(1)
    for number, host in enumerate(others):
        await host.node.create_range(b"%d" % number, b"%d~" % number)
    await trio.sleep(0.5)  # a range serves as soon as a majority has it
    assert len(full.node.host.groups) - 1 == (2 if count == 3 else 0)
    full.node.host._scheduler.disk_full = None
    await trio.sleep(1)
    assert full.address in others[0].node.host.hosts_of(await others[0].node.create_range(b"z", None))


@pytest.mark.parametrize(("room", "machines"), [(Room.LITTLE, 3), (Room.NONE, 2)])
def test_only_a_full_disk_puts_two_replicas_on_one_machine(room, machines):
    hosts = {n: SimpleNamespace(zone="", machine=n // 2, state=HostState.UP, capacity=1) for n in range(2, 8)}
    table = SimpleNamespace(settings=None, placed=dict, hosts=hosts)
    chosen = choose_hosts(table, 3, set(), {}, {2: Room.LITTLE, 6: room, 7: room})
    assert (chosen[0], len({each // 2 for each in chosen})) == (3, machines)


@simulated
async def test_a_replica_is_not_rebuilt_on_the_machine_of_another(fleet, faults):
    group, (a, victim, _), (spare,) = await tenant(fleet, 4)
    running = spare._running
    spare._running = lambda host, config: running(host, attrs.evolve(config, machine=a.name))
    await restart(spare)
    for _ in range(2):
        await stop(faults, group, victim)
        await trio.sleep(20)
    assert victim.calls.count(("discard", group)) == 2
    assert ("make", group) not in spare.calls
    await stop(faults, group, victim, once=False)  # now that is better than only two replicas
    await until(lambda: spare in working(fleet.hosts, group))


@simulated
async def test_a_deploy_halts_at_a_host_whose_only_range_fails(fleet, faults):
    group, (victim, *others), _ = await tenant(fleet, 3)
    await replica(victim, group).snapshot()
    faults.add((victim, group))
    await restart(victim)
    await trio.sleep(3)
    assert await victim.node.host.not_ready() == ("1 group stopped",)
    await stay_ready(others, 1)


@simulated
async def test_groups_beyond_those_asked_about_count_like_the_others(fleet, faults, monkeypatch):
    monkeypatch.setattr(readiness, "ASKED_MAX", 1)
    hosts = await start(fleet, 3)
    for key in (b"a", b"b", b"c", b"d"):
        group = await hosts[0].node.create_range(key, key + b"~")
        await hosts[0].node.propose(key, key + b":1")
        await trio.sleep(1)
        for host in hosts:
            await replica(host, group).snapshot()
            faults.add((host, group))
    await restart(*hosts)
    await trio.sleep(4)
    await stay_ready(hosts, 1)
