"""A host that keeps failing gets its leaders back later each time. One that restarts once does not wait."""

import pytest
import trio

from multiraft.engine.host.handover import leave
from multiraft.engine.liveness.probation import WAIT_TIMEOUTS_MAX
from tests.liveness.test_leader_balance import led_by_all, run
from tests.ranges.hosts import until
from tests.ranges.simulated_cluster import simulated

LAST = "127.0.0.1:3"


def crash(hosts):
    hosts.stop(2)
    run(hosts, 3)
    hosts.start(2)


def cut_off(hosts):
    hosts.isolate_last()
    run(hosts, 3)
    hosts.isolate_last(False)


def seconds_to_balance(hosts):
    began = hosts.clock_s
    while hosts.leaders() != [10, 10, 10] or hosts.clock_s < began + 1:
        run(hosts, 1)
        assert hosts.clock_s < began + 300
    return hosts.clock_s - began


@pytest.mark.slow
def test_a_host_that_keeps_crashing_waits_twice_as_long_each_time_and_is_forgiven():
    hosts, waits = led_by_all(), []
    for _ in range(4):
        crash(hosts)
        waits.append(seconds_to_balance(hosts))
    assert waits == pytest.approx([5, 17, 33, 65], abs=2)
    run(hosts, WAIT_TIMEOUTS_MAX)
    crash(hosts)
    assert seconds_to_balance(hosts) == pytest.approx(5, abs=2)


@pytest.mark.parametrize("fault", [crash, cut_off])
def test_failures_count_also_while_it_leads_nothing(fault):
    hosts, led = led_by_all(), []
    for _ in range(5):
        run(hosts, 8)
        led.append(hosts.leaders()[2])
        fault(hosts)
    assert led[2:] == [0, 0, 0]
    run(hosts, 1)
    assert hosts.schedulers[0].probation.wait_s(LAST) > 120
    assert not any(hosts.schedulers[2].probation.wait_s(f"127.0.0.1:{number}") for number in (1, 2))


def test_a_host_on_probation_leads_where_no_other_can():
    hosts = led_by_all()
    for _ in range(3):
        crash(hosts)
        run(hosts, 5)
    hosts.stop(0)
    run(hosts, 5)
    assert sum(hosts.leaders()[1:]) == 30
    assert hosts.leaders()[2] > 0


def test_the_wait_of_a_host_grows_if_it_loses_leaders_that_it_has_just_got(monkeypatch):
    """By its own count, as with peers of an earlier release."""
    hosts, waits = led_by_all(), []
    for scheduler in hosts.schedulers:
        monkeypatch.setattr(scheduler.probation, "puts_off", lambda _: False)
    for _ in range(4):
        cut_off(hosts)
        waits.append(seconds_to_balance(hosts))
    assert waits == pytest.approx([4, 8, 16, 32], abs=3)


async def balanced_cluster(fleet):
    hosts = await fleet.start(3, [bytes([each]) for each in range(1, 12)], election_ticks=10)
    await hosts[0].node.configure(copies=3, paused=False)
    await until(lambda: is_balanced(hosts))
    await trio.sleep(10)
    return hosts


def leading(process):
    return sum(group.id < 100 for group in process.scheduler.leading)


def is_balanced(hosts):
    return all(each.ready and leading(each) >= 3 for each in hosts)


@pytest.mark.slow
@pytest.mark.parametrize("place", [0, 2], ids=["the planner's host", "another"])
@pytest.mark.parametrize("fault", ["pause", "crash"])
@simulated
async def test_the_planner_gives_a_failing_host_no_leaders_until_it_is_steady(fleet, fault, place):
    hosts, led = await balanced_cluster(fleet), []
    for _ in range(5):
        led.append(leading(hosts[place]))
        hosts[place].pause(3) if fault == "pause" else hosts[place].stop(power_lost=False)
        await trio.sleep(3)
        hosts[place].restart()
        await trio.sleep(8)
    assert led[2:] == [0, 0, 0]
    await trio.sleep(130)
    assert is_balanced(hosts)


@pytest.mark.slow
@simulated
async def test_rolling_restarts_are_no_failures(fleet):
    hosts = await balanced_cluster(fleet)
    for host in hosts * 3:
        await leave(host.scheduler, host.node.host._calls.farewell, 5)
        host.stop(power_lost=False)
        await trio.sleep(2)
        host.start()
        await until(lambda host=host: host.ready)
        await trio.sleep(2)
    assert not any(one.scheduler.probation.wait_s(other.address) for one in hosts for other in hosts)
    await trio.sleep(10)
    assert is_balanced(hosts)
