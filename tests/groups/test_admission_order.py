"""Admission times out no call that its host has time for."""

from math import inf
from types import SimpleNamespace

import pytest
import trio

from multiraft.engine.groups.admission import LIMIT_FIRST, Admission
from multiraft.remote.driver import Semaphore, TrioDriver
from multiraft.runtime.patience import NEWEST, OLDEST, Patience
from tests.groups.passes import Passes
from tests.ranges.simulated_cluster import simulated
from tests.sim.surges import BUSY, CAPACITY, LIGHT, WAYS, open_service, outcomes
from tests.sim.test_surges import surge
from tests.tiers import variants

pytestmark = pytest.mark.slow

TIMEOUT_S = 3


def start_pool(service, workers):
    """Each worker makes one call after the other. Returns a list that gets each call's start and success."""

    async def work(number):
        await trio.sleep(2 * number / workers)
        for turn in range(1000):
            began = trio.current_time()
            with trio.move_on_after(TIMEOUT_S) as scope:
                await service.write(b"%b%d-%d" % (BUSY, number, turn))
            calls.append((began, not scope.cancelled_caught))

    calls = []
    for number in range(workers):
        service.fleet.nursery.start_soon(work, number)
    return calls


async def assert_none_fails(calls, seconds):
    since = trio.current_time()
    await trio.sleep(seconds + TIMEOUT_S)
    results = [is_done for began, is_done in calls if since <= began < since + seconds]
    assert results.count(False) == 0
    assert len(results) > 0.8 * CAPACITY * seconds


@pytest.mark.parametrize("in_order_s", variants([1.2, 1.8], in_ci=[1.8]))
@pytest.mark.parametrize("way", WAYS)
@simulated
async def test_a_pool_within_its_timeout_recovers_from_a_hang(fleet, monkeypatch, way, in_order_s):
    service = await open_service(fleet, monkeypatch, way)
    calls = start_pool(service, round(in_order_s * CAPACITY))
    await assert_none_fails(calls, 4)
    service.process.spend(TIMEOUT_S + 0.2)
    await trio.sleep(TIMEOUT_S + 10)
    assert not all(is_done for _, is_done in calls)
    await assert_none_fails(calls, 5)


@pytest.mark.parametrize("way", ["machine", "connected call"])
@simulated
async def test_a_few_impatient_callers_do_not_upset_the_pool(fleet, monkeypatch, way):
    async def probe():
        for _ in range(100):
            service.start(timeout_s=0.3)
            await trio.sleep(0.5)

    service = await open_service(fleet, monkeypatch, way)
    calls = start_pool(service, round(1.8 * CAPACITY))
    await trio.sleep(3)
    fleet.nursery.start_soon(probe)
    await assert_none_fails(calls, 10)


@pytest.mark.parametrize("load", variants([1.25, 1.5], in_ci=[1.25]))
@pytest.mark.parametrize("way", ["machine", "connected machine", "call", "connected transact"])
@simulated
async def test_a_mild_overload_is_not_served_in_order_and_too_late(fleet, monkeypatch, way, load):
    service = await open_service(fleet, monkeypatch, way)
    await service.offer(load, 4)
    goodput, later = await surge(service, load)
    assert goodput > 0.7
    assert later == 1


@pytest.mark.parametrize("places", [60, 100])
@simulated
async def test_queues_in_a_row_all_learn_the_callers_whole_timeout(fleet, monkeypatch, places):
    """A write waits for one of its client's places, then in the link, and then at the host."""
    monkeypatch.setattr("multiraft.ranges.remote.client.hosts.WRITES_MAX", places)
    service = await open_service(fleet, monkeypatch, "connected call")
    await service.offer(2, 2.5)
    calls, timeouts = [], []
    for _ in range(16):
        calls += await service.offer(2, 0.25)
        timeouts.append(service.admission.patience.usual_s)
    assert (await outcomes(calls))["done"] > 0.85 * 4 * CAPACITY
    assert timeouts == pytest.approx([1] * 16, abs=0.1)
    in_vain = {call.name for call in calls if call.outcome == "late"} & {*service.process.applied}
    assert len(in_vain) < 0.02 * 4 * CAPACITY


async def open_with_slow_bodies(fleet, monkeypatch, way, body_s):
    """Transactions on `BUSY` keys wait for something outside the database."""

    async def write(name):
        async def body(tx):
            await tx.get(name)
            if name.startswith(BUSY):
                await trio.sleep(body_s)
            tx.put(name, b"1")

        await service.client.transact(body)

    service = await open_service(fleet, monkeypatch, way)
    service.write = write
    return service


@pytest.mark.parametrize(("body_s", "slow_load", "quick_load"), [(0.6, 1.6, 0), (0.3, 3, 3)])
@simulated
async def test_slow_bodies_keep_their_client_s_places_busy(fleet, monkeypatch, body_s, slow_load, quick_load):
    service = await open_with_slow_bodies(fleet, monkeypatch, "connected transact", body_s)
    fleet.nursery.start_soon(service.offer, quick_load, 7, LIGHT)
    await service.offer(slow_load, 3)
    calls = await service.offer(slow_load, 4)
    assert (await outcomes(calls))["done"] > 0.7 * 4 * 64 / body_s


@simulated
async def test_bodies_that_outlast_their_callers_hold_up_no_others(fleet, monkeypatch):
    service = await open_with_slow_bodies(fleet, monkeypatch, "transact", 0.6)
    fleet.nursery.start_soon(service.offer, 0.4, 8, BUSY, 0.5)
    await service.offer(1.6, 4)
    calls = await service.offer(1.6, 4)
    assert await outcomes(calls) == {"done": len(calls)}


@pytest.mark.usefixtures("autojump_clock")
async def test_no_place_stays_free_while_a_caller_waits(monkeypatch):
    """It may be a patient one, and the other holders may wait for it, or for a lost range."""
    monkeypatch.setattr("multiraft.remote.driver.time", SimpleNamespace(monotonic=trio.current_time))
    semaphore = Semaphore(TrioDriver(), 4)
    for _ in range(4):
        await semaphore.__aenter__()
    semaphore.patience.gave_up(1, trio.current_time(), count=100)
    with trio.fail_after(0.6):
        async with trio.open_nursery() as waiters:
            waiters.start_soon(semaphore.__aenter__)
            await trio.sleep(0.5)
            assert semaphore.patience.is_hopeless(0.5, trio.current_time())
            await semaphore.__aexit__()


def test_a_host_goes_by_the_shortest_timeout_that_its_clients_have_named_of_late():
    patience = Patience()
    named = [(3, 0), (0.5, 1), (3, 2), (0.6, 3), (3, 5), (3, 7)]
    assert [patience.reported(*each) for each in named] == [3, 0.5, 0.5, 0.6, 0.6, 3]


def test_no_timeout_is_guessed_from_a_long_queue():
    patience = Patience()
    assert patience.choose(60, 0, 10_000, 10, now=100) == OLDEST
    assert patience.seconds(100) == inf


def test_a_caller_may_leave_within_the_pass_in_which_it_came():
    patience = Patience()
    patience.gave_up(-0.001, now=5)
    assert patience.seconds(5) == 0


def test_while_callers_give_up_the_order_depends_on_whether_the_queue_fits():
    patience = Patience()
    for step in range(500):
        patience.ended += 1
        assert patience.choose(1.9, 0, 190, 20, now=step / 100) == OLDEST
    patience.gave_up(2, 5, count=20)
    assert patience.choose(1.9, 0, 140, 20, now=5) == pytest.approx(1.5, abs=0.01)
    assert patience.choose(1.9, 0, 160, 20, now=5) == NEWEST


def test_abandoned_requests_do_not_keep_out_the_one_that_would_end_them():
    admission = Admission(Passes())
    tickets = [admission.enter(1) for _ in range(LIMIT_FIRST)]
    for ticket in tickets:
        assert not admission.room(1)
        ticket.abandon()
    assert admission.room(1) == 1
    with admission.enter(1):
        assert not admission.room(1)
    assert not admission.running


@pytest.mark.parametrize("way", WAYS[1:])
@simulated
async def test_calls_to_a_lost_range_are_no_load(fleet, monkeypatch, way):
    service = await open_service(fleet, monkeypatch, way, hosts=3, cost_s=0.001)
    await fleet.place(1, fleet.hosts[1])
    await fleet.place(2, fleet.hosts[0])
    fleet.network.block([(fleet.hosts[1], each) for each in fleet.hosts])
    fleet.nursery.start_soon(service.offer, 0.6, 14, BUSY, 1.5)
    await trio.sleep(7)
    service.process.spend(0.3)
    await trio.sleep(1)
    healthy = await service.offer(0.6, 4, LIGHT, 1.5)
    assert await outcomes(healthy) == {"done": len(healthy)}
    # A connected transaction waits for one of its client's places.
    assert max(each.took_s for each in healthy) < (0.5 if way == "connected transact" else 0.2)
    assert (await service.host.health()).limited_by is None
    fleet.network.unblock_all()
    await trio.sleep(6)
    assert not service.admission.unavailable


@pytest.mark.parametrize("way", ["call", "transact"])
@simulated
async def test_admission_still_protects_the_ranges_beside_a_lost_one(fleet, monkeypatch, way):
    service = await open_service(fleet, monkeypatch, way, hosts=3)
    await fleet.place(1, fleet.hosts[0])
    await fleet.place(2, fleet.hosts[1])
    fleet.hosts[1].stop(power_lost=True)
    await trio.sleep(6)
    assert service.admission.unavailable == {2}
    goodput, later = await surge(service, 2)
    assert goodput > 0.7
    assert later == 1
