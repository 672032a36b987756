"""Leaders go to replicas whose state machines can serve. On hosts whose work takes virtual time."""

from functools import partial

import pytest
import trio

from multiraft import Member
from multiraft.engine.host.handover import _hand_over, _heir
from multiraft.engine.liveness.readings import APPLY, Reading
from multiraft.engine.snapshots.budget import Replays
from multiraft.status import SLOW_APPLY
from tests.ranges.hosts import until
from tests.ranges.simulated_cluster import outcome_of, simulated
from tests.sim.surges import Costly, Working, open_service

THREADS = {
    "inline": {},
    "worker": {"blocking": True},
    "pool": {"blocking": True, "limits": {"machine_threads": 4}},
}


async def start(fleet, monkeypatch, hosts=3, threads="worker"):
    """Returns the hosts, the leader of group 1 first."""
    await open_service(fleet, monkeypatch, "group", hosts, cost_s=0.0002, **THREADS[threads])
    return sorted(fleet.hosts, key=lambda host: not leads(host))


def wait_instead_of_computing(monkeypatch):
    monkeypatch.setattr(Costly, "cpu_time", lambda host: 0.05 * host.world.now)


def leads(host, group=1):
    return host.alive and host.node.group(group) in host.scheduler.leading


def terms(hosts):
    return [group.raft.term for host in hosts for group in host.node.groups.values()]


def write_through(fleet, host, rate, group=1):
    async def write():
        with trio.move_on_after(3):
            await outcome_of(host.node.group(group).propose(b"x"))

    async def run():
        with scope:
            while True:
                await trio.sleep(0.1)
                for _ in range(rate // 10):
                    fleet.nursery.start_soon(write)

    scope = trio.CancelScope()
    fleet.nursery.start_soon(run)
    return scope


async def lose_leader(leader, how):
    group = leader.node.group(1)
    if how == "closes":
        await _hand_over(leader.scheduler, partial(_heir, closes=lambda _: False))
    elif how == "steps down":
        await group.step_down()
    elif how == "is removed":
        await group.remove_member(group.member_id)
    else:
        leader.stop(power_lost=how == "loses power")


@pytest.mark.parametrize("how", ["closes", "steps down", "is removed", "is killed", "loses power"])
@pytest.mark.parametrize("order", [1, -1])
@simulated
async def test_the_current_follower_leads_next(fleet, monkeypatch, how, order):
    leader, *followers = await start(fleet, monkeypatch)
    behind, current = followers[::order]
    behind.cost_s = 0.05
    await leader.node.group(1).propose_many([b"x"] * 400)
    await trio.sleep(3)
    await lose_leader(leader, how)
    with trio.fail_after(2.5):
        await until(lambda: leads(behind) or leads(current))
    assert leads(current)


@pytest.mark.parametrize("how", ["closes", "is killed"])
@simulated
async def test_a_slow_follower_leads_if_no_other_can(fleet, monkeypatch, how):
    leader, behind, other = await start(fleet, monkeypatch)
    other.stop(power_lost=False)
    behind.cost_s = 0.05
    await leader.node.group(1).propose_many([b"x"] * 800)
    await trio.sleep(10)
    assert behind.node.slow
    await lose_leader(leader, how)
    if how == "is killed":
        other.start()  # with too short a log
    with trio.fail_after(8):
        await until(lambda: leads(behind))
    if how == "is killed":
        with trio.fail_after(12):
            await until(lambda: leads(other))


@simulated
async def test_a_slow_host_is_reported_for_as_long_as_it_lags(fleet, monkeypatch):
    leader, behind, other = await start(fleet, monkeypatch)
    behind.cost_s = 0.05
    await leader.node.group(1).propose_many([b"x"] * 800)
    await trio.sleep(10)
    for each in (leader, other):  # no host is faster any more
        each.stop(power_lost=False)
    await trio.sleep(10)
    assert (await behind.node.health()).slow_hosts[behind.address].startswith(SLOW_APPLY)


@pytest.mark.parametrize("threads", THREADS)
@pytest.mark.parametrize("through", [0, 1], ids=["leader", "follower"])
@simulated
async def test_leaders_leave_a_slow_store_and_return(fleet, monkeypatch, threads, through):
    if threads != "inline":
        wait_instead_of_computing(monkeypatch)
    slow, other, _ = hosts = await start(fleet, monkeypatch, threads=threads)
    load = write_through(fleet, hosts[through], 60)
    slow.cost_s = 0.03
    await trio.sleep(12)
    assert not slow.scheduler.leading
    health = await other.node.health()
    assert health.verdict == "degraded"
    assert health.slow_hosts[slow.address].startswith(SLOW_APPLY)
    slow.cost_s = other.cost_s
    load.cancel()
    await trio.sleep(45)
    assert leads(slow)
    assert (await other.node.health()).verdict == "healthy"


@pytest.mark.parametrize("threads", THREADS)
@pytest.mark.parametrize("count", [3, 7])
@simulated
async def test_a_group_that_is_as_costly_on_all_its_hosts_moves_no_leader(fleet, monkeypatch, threads, count):
    def apply(host, cost_s, entries):
        return [host.spend(cost_s) for _ in entries]

    hosts = await start(fleet, monkeypatch, count, threads)
    for host, cost_s in zip(hosts, (0.03, 0.033, 0.028), strict=False):
        group = await host.node.create_group(3, [Member(each.number, each.address) for each in hosts[:3]])
        group.machine.apply = partial(apply, host, cost_s)
    await trio.sleep(3)
    before = terms(hosts)
    write_through(fleet, hosts[0], 60, group=3)
    write_through(fleet, hosts[0], 10)
    await trio.sleep(25)
    assert terms(hosts) == before
    assert not any(host.node.slow for host in hosts)


@simulated
async def test_a_long_replay_is_no_slow_store(fleet, monkeypatch):
    monkeypatch.setattr(Replays, "is_too_long", lambda *_: False)  # as with a state that is slower to copy
    leader, restarted, _ = hosts = await start(fleet, monkeypatch)
    restarted.stop(power_lost=False)
    for host in hosts:
        host.cost_s = 0.02
    await leader.node.group(1).propose_many([b"x"] * 900)
    restarted.start()
    await trio.sleep(15)
    assert restarted.node.group(1).applied < 900
    assert not restarted.node.slow


@pytest.mark.parametrize("threads", THREADS)
@pytest.mark.parametrize("call", ["query", "local_query"])
@simulated
async def test_many_queries_make_no_host_slow(fleet, monkeypatch, threads, call):
    async def ask():
        while True:
            await getattr(leader.node.group(1), call)(None)
            await trio.sleep(0.001)

    monkeypatch.setattr(Working, "query", lambda machine, _: machine._host.spend(0.004), raising=False)
    wait_instead_of_computing(monkeypatch)
    leader, other, _ = hosts = await start(fleet, monkeypatch, threads=threads)
    before = terms(hosts)
    write_through(fleet, other, 10)
    for _ in range(700 if threads == "inline" else 300):
        fleet.nursery.start_soon(ask)
    await trio.sleep(15)
    assert terms(hosts) == before
    assert not leader.node.slow
    if threads == "inline":
        with trio.fail_after(0.5):
            await leader.node.group(2).query(None)


@simulated
async def test_queries_that_block_the_host_are_no_slow_cpu(fleet, monkeypatch):
    monkeypatch.setattr(Working, "query", lambda machine, _: machine._host.spend(0.3), raising=False)
    wait_instead_of_computing(monkeypatch)
    leader, *_ = await start(fleet, monkeypatch, threads="inline")
    for _ in range(50):
        await leader.node.group(1).query(None)
    assert not leader.node.slow


def test_a_reading_that_is_too_short_is_ignored():
    told = Reading(0.5, 0.25, 0.125, 7, True, APPLY, 0.5, 2.0, 1.0, 0.5)
    assert Reading.decode(told.encode()) == told
    assert Reading.decode(told.encode()[:-1]) is None
