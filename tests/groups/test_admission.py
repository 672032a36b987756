"""What callers can rely on while their host is overloaded."""

from types import SimpleNamespace

import pytest
import trio

from multiraft import HostClosed, OutcomeUnknown, ProposalDropped
from multiraft.admin import metrics
from multiraft.admin.health import host_health
from multiraft.cli.status import verdict_line
from multiraft.engine.groups.admission import LIMIT_FIRST, WARM_S, Admission
from multiraft.engine.groups.slack import Slack
from multiraft.engine.scheduler import scheduler
from multiraft.remote.lanes import Lane
from multiraft.remote.link import CALLS, READS, Request
from multiraft.remote.messages import Ping, SlowDown
from tests.clients.network import Network
from tests.groups.passes import Passes
from tests.ranges.hosts import add, until
from tests.ranges.simulated_cluster import simulated
from tests.sim.surges import BUSY, CAPACITY, LIGHT, WAYS, open_service, outcomes
from tests.tiers import variants

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("way", variants(WAYS, in_ci=WAYS[::2]))
@simulated
async def test_callers_without_a_deadline_get_no_error(fleet, monkeypatch, way):
    service = await open_service(fleet, monkeypatch, way, cost_s=0.03)
    calls = await service.backlog(4)
    assert await outcomes(calls) == {"done": len(calls)}
    assert not service.admission.running


@simulated
async def test_nor_does_a_queue_that_is_longer_than_the_clients_timeout(fleet, monkeypatch):
    service = await open_service(fleet, monkeypatch, "connected machine", timeout_s=8, cost_s=0.025)
    calls = await service.backlog(10)
    assert await outcomes(calls) == {"done": len(calls)}
    assert max(each.took_s for each in calls) > 20


@pytest.mark.parametrize("way", WAYS)
@simulated
async def test_a_surge_starves_neither_a_patient_caller_nor_another_range(fleet, monkeypatch, way):
    service = await open_service(fleet, monkeypatch, way)
    await service.surge()
    patient, light = [service.start() for _ in range(5)], []
    for _ in range(10):
        light.append(service.start(LIGHT))
        await trio.sleep(0.23)
    assert await outcomes(patient + light) == {"done": 15}
    assert max(each.took_s for each in patient) < 5
    if not way.endswith("transact"):  # these wait before they name a key, so they have one line
        assert max(each.took_s for each in light) < 0.8


@pytest.mark.parametrize("way", variants(WAYS, in_ci=WAYS[::2]))
@simulated
async def test_a_request_whose_caller_leaves_while_it_waits_is_not_applied(fleet, monkeypatch, way):
    service = await open_service(fleet, monkeypatch, way)
    backlog = await service.backlog()
    await trio.sleep(0.5)
    left = [service.start(timeout_s=0.02) for _ in range(20)]
    assert (await outcomes(left)).keys() <= {"late", ProposalDropped}
    assert await outcomes(backlog) == {"done": len(backlog)}
    await service.write(BUSY)
    assert not {each.name for each in left} & {*service.process.applied}


@pytest.mark.parametrize("hosts", [1, 3])
@simulated
async def test_held_proposals_keep_their_order_and_do_not_count_as_queued(fleet, monkeypatch, hosts):
    service = await open_service(fleet, monkeypatch, "group", hosts, limits={"max_queued_proposals": 50})
    group, results, names, held = service.host.groups[1], [], [], 0
    waiter = SimpleNamespace(resolve=results.append, fail=results.append)
    service.process.applied.clear()

    async def propose_many(many):
        results.extend(await group.propose_many(many))

    async def propose(name):
        results.append(await group.propose(name))

    for _ in range(60):
        names += (new := [b"%d" % (len(names) + at) for at in range(12)])
        fleet.nursery.start_soon(propose, new[0])
        await trio.sleep(0.01)
        group.start_proposal(new[1], waiter)
        fleet.nursery.start_soon(propose_many, new[2:])
        await trio.sleep(0.03)
        held = max(held, len(names) - len(results) - service.admission.running)
    await until(lambda: len(results) == len(names))
    assert held > 100
    assert results == [None] * len(names)
    assert service.process.applied == names


@simulated
async def test_a_group_gets_its_turn_although_its_newest_caller_has_left(fleet, monkeypatch):
    service = await open_service(fleet, monkeypatch, "group")
    await service.backlog(30)
    await trio.sleep(4)
    light = [service.start(LIGHT) for _ in range(100)]
    await trio.sleep(0.01)
    service.start(LIGHT, timeout_s=0.02)
    assert await outcomes(light) == {"done": 100}
    assert max(each.took_s for each in light) < 10


@pytest.mark.parametrize("way", ["call", "connected call"])
@simulated
async def test_renewals_and_commits_do_not_wait(fleet, monkeypatch, way):
    async def body(tx):
        await tx.get(b"a key")
        backlog.extend(await service.backlog(22))
        await trio.sleep(13)
        tx.put(b"a key", b"1")
        return trio.current_time()

    service, backlog = await open_service(fleet, monkeypatch, way), []
    async with service.client.lock(b"a lock", ttl=6):
        ended_at = await service.client.transact(body)
        assert trio.current_time() - ended_at < 1.5
        assert sum(each.outcome is None for each in backlog) > 4 * CAPACITY, "other requests do wait"
        seen = await service.client.watch(b"a lock")
        assert await outcomes(backlog) == {"done": len(backlog)}
    assert seen


@pytest.mark.parametrize("way", ["call", "connected call"])
@simulated
async def test_calls_inside_more_transactions_than_are_admitted_do_not_deadlock(fleet, monkeypatch, way):
    async def write(name):
        async def body(tx):
            await tx.get(name + b" outer")
            await call(name)
            tx.put(name + b" outer", b"1")

        await service.client.transact(body)

    service = await open_service(fleet, monkeypatch, way)
    call, service.write = service.write, write
    calls = await service.backlog()
    assert await outcomes(calls) == {"done": len(calls)}
    assert max(each.took_s for each in calls) < 3 * len(calls) / CAPACITY


@pytest.mark.parametrize("way", ["group", "machine"])
@pytest.mark.parametrize("cause", ["call", "blocking call", "distance"])
@simulated
async def test_latency_that_fewer_requests_would_not_lower_is_not_throttled(fleet, monkeypatch, way, cause):
    options = {"hosts": 3} if cause == "distance" else {"call_s": 0.3, "blocking": cause != "call"}
    service = await open_service(fleet, monkeypatch, way, cost_s=0, **options)
    if cause == "distance":
        fleet.latency_s = 0.15
    calls = await service.offer(2, 5, timeout_s=60)
    assert await outcomes(calls) == {"done": len(calls)}
    assert max(each.took_s for each in calls) < (2.2 if (way, cause) == ("machine", "blocking call") else 2)


@simulated
async def test_nor_is_it_when_calls_were_quick_a_moment_ago(fleet, monkeypatch):
    service = await open_service(fleet, monkeypatch, "group", cost_s=0)
    service.process.call_s = 0.3
    calls = await service.offer(2, 5, timeout_s=60)
    assert await outcomes(calls) == {"done": len(calls)}
    assert max(each.took_s for each in calls) < 2


@pytest.mark.parametrize("way", ["group", "machine", "call", "transact"])
@simulated
async def test_closing_a_host_ends_the_requests_that_wait(fleet, monkeypatch, way):
    service = await open_service(fleet, monkeypatch, way)
    calls = await service.backlog()
    service.process.scheduler.closing = True
    service.process.scheduler.close()
    closed_at = trio.current_time()
    await outcomes(calls)
    assert trio.current_time() - closed_at < 3
    refused = [
        each for each in calls if each.outcome != "done" and not isinstance(each.outcome, OutcomeUnknown)
    ]
    assert refused
    assert all(isinstance(each.outcome, HostClosed) for each in refused)
    assert not {each.name for each in refused} & {*service.process.applied}


@pytest.mark.parametrize("way", ["call", "transact"])
@simulated
async def test_closing_a_database_ends_the_requests_that_wait(fleet, monkeypatch, way):
    service = await open_service(fleet, monkeypatch, way)
    calls = await service.backlog(20)
    service.process.tasks.cancel_scope.cancel()  # the application leaves `open_database`
    assert (await outcomes(calls))[HostClosed]
    refused = {each.name for each in calls if type(each.outcome) is HostClosed}
    assert not refused & {*service.process.applied}


@simulated
async def test_a_stopping_host_refuses_the_requests_that_wait(fleet, monkeypatch):
    service = await open_service(fleet, monkeypatch, "connected machine", timeout_s=2)
    calls = await service.backlog()
    await until(lambda: not service.network.service(service.process).send_away())
    ended = await outcomes(calls)
    assert 0 < ended["done"] < len(calls)
    assert not any(isinstance(each.outcome, OutcomeUnknown) for each in calls)
    assert {each.name for each in calls if each.outcome == "done"} == {*service.process.applied} - {
        BUSY,
        LIGHT,
    }


@pytest.mark.parametrize("host_notices", [True, False])
@simulated
async def test_a_waiting_commit_applies_once_if_its_connection_is_lost(fleet, monkeypatch, host_notices):
    """The client cancels and settles it on a new connection, and both overtake it."""

    async def body(tx):
        tx.call(add, b"a count", 1)
        tx.call(add, b"z count", 1)

    service = await open_service(fleet, monkeypatch, "call")
    db = (network := Network(fleet, monkeypatch)).connect([service.process])
    await db.transact(body)
    backlog = await service.backlog()
    async with trio.open_nursery() as nursery:
        for _ in range(5):
            nursery.start_soon(db.transact, body)
        await trio.sleep(0.1)
        assert service.admission.waiting
        assert await service.client.get(b"z count") == b"1"
        (socket,) = network.sockets
        if not host_notices:  # the commits keep their places
            socket.close = lambda: setattr(socket, "is_closed", True)
        socket.cut()
    await outcomes(backlog)
    await trio.sleep(3)
    assert await db.get_many([b"a count", b"z count"]) == [b"6", b"6"]


@pytest.mark.parametrize("way", ["connected machine", "connected call"])
@simulated
async def test_a_client_keeps_most_of_a_surge_to_itself(fleet, monkeypatch, way):
    service = await open_service(fleet, monkeypatch, way)
    await service.surge(4)
    await trio.sleep(2)
    waiting = []
    for _ in range(20):
        waiting.append(service.admission.waiting)
        await trio.sleep(0.1)
    assert sum(waiting) / len(waiting) < sum(each.outcome is None for each in service.calls) / 3


@simulated
async def test_a_client_with_only_transactions_is_not_asked_to_slow_down(fleet, monkeypatch):
    service, asked = await open_service(fleet, monkeypatch, "connected transact", cost_s=0.04), []
    monkeypatch.setattr(service.network.service(service.process), "slow_down", lambda: asked.append(None))
    await service.surge(4)
    await until(lambda: service.admission.delay_s)
    await trio.sleep(2)
    assert not asked


def test_a_window_shrinks_on_request_grows_with_replies_and_lapses(monkeypatch):
    clock, lane = Passes(), Lane()
    monkeypatch.setattr("multiraft.remote.lanes.time", SimpleNamespace(monotonic=clock.now))
    lane.count = 400
    lane.slow_down(SlowDown(0.25, [(b"a", b"m")]))
    assert 100 <= (small := lane.limit(1000)) < 200
    assert [lane.spares(key) for key in (b"b", b"z", None)] == [False, True, True]
    for _ in range(100):
        lane.answered()
    assert lane.limit(1000) > small
    lane.slow_down(SlowDown(0.0, []))
    assert not lane.spares(b"b")
    for _ in range(10):  # it lasts while it holds requests back
        clock.time += 1
        assert 0 < lane.limit(1000) < 100
        lane.answered()
    lane.slow_down(SlowDown(0.0, [(b"m", None)]))
    assert [lane.spares(key) for key in (b"b", b"z")] == [True, False]
    clock.time += 60
    assert (lane.limit(1000), lane.spares(b"b")) == (1000, True)


@simulated
async def test_a_window_diverts_other_keys_only_while_it_lasts(fleet, monkeypatch):
    service = await open_service(fleet, monkeypatch, "connected call")
    link = service.client._backend._hosts().link()
    link._lanes[CALLS].slow_down(SlowDown(1.0, [(b"a", b"m")]))
    for lane in (READS, CALLS):
        await link.call(request := Request(Ping(), CALLS, 5))
        assert request.lane == lane
        await trio.sleep(4)


@simulated
async def test_a_moving_queue_suspends_only_the_timeouts_of_its_own_calls(fleet, monkeypatch):
    service = await open_service(fleet, monkeypatch, "connected call")
    link = service.client._backend._hosts().link()
    link._lanes[CALLS].slow_down(SlowDown(1.0, [(b"", None)]))
    call, step = Request(Ping(), CALLS, 5), Request(Ping(), READS, 5)
    link._send(call)
    link._send(step)
    sent_at, link._has_served = step.sent_at, True
    link._tick()
    assert call.sent_at > step.sent_at == sent_at


@pytest.mark.parametrize("callers_give_up", [False, True])
def test_a_new_leader_keeps_its_limit_until_it_has_a_rate(callers_give_up):
    admission, limits = Admission(host := Passes()), []
    host.time += 10
    for _ in range(round(20 * WARM_S)):
        with admission.enter(1, 4):
            if callers_give_up:
                admission.gives_up_after(1.0, 10)
            host.time += 0.1
            admission.look(host.time, True)
        limits.append(admission.limit)
    assert (limits[5] == LIMIT_FIRST) != callers_give_up
    assert limits[-1] < LIMIT_FIRST / 4


def test_a_slowed_client_sends_fresh_calls_in_order_and_old_ones_once_they_prove_patient(monkeypatch):
    def request(waited_s):
        made = Request(Ping(), CALLS, 5)
        made.called_at = clock.time - waited_s
        return made

    clock, lane = Passes(), Lane()
    monkeypatch.setattr("multiraft.remote.lanes.time", SimpleNamespace(monotonic=clock.now))
    lane.count = 10
    lane.slow_down(SlowDown(1.0, []))
    lane.gave_up(request(1.0))
    lane.queue.update(dict.fromkeys(queued := [*map(request, (0.9, 0.6, 0.2, 0.1))]))
    assert lane.due(1000) == queued[2:]
    clock.time += 2
    assert {*lane.due(1000)} == {*queued}


@pytest.mark.parametrize("callers_give_up", [False, True])
def test_slack_for_a_backlog_does_not_outlast_it(callers_give_up):
    slack = Slack()
    for ended in (1000, 100, 100):
        slack.observe(2, ended, 0.5, is_limited=True, callers_give_up=False)
    assert slack.factor == 8
    for _ in range(1 if callers_give_up else 3):
        slack.observe(2, 1000, 0.1, is_limited=callers_give_up, callers_give_up=callers_give_up)
    assert slack.factor == 1


@pytest.mark.parametrize("way", ["transact", "connected transact"])
@simulated
async def test_a_cancelled_transaction_frees_its_place(fleet, monkeypatch, way):
    async def body(tx):
        await tx.get(BUSY)
        assert service.admission.running == 1
        await trio.sleep_forever()

    service = await open_service(fleet, monkeypatch, way)
    with trio.move_on_after(0.3):
        await service.client.transact(body)
    await trio.sleep(0.1)
    assert not service.admission.running


@pytest.mark.parametrize(
    ("limit", "named"), [("cpu", "the CPU"), ("disk", "the disk"), ("group 1", "group 1")]
)
@simulated
async def test_health_status_and_metrics_name_the_limit(fleet, monkeypatch, limit, named):
    async def shown():
        health = await host_health(service.host)
        sample = metrics.Sample(None, await service.host.health())
        values = {each.name: each.values for each in metrics.NUMBERS}
        assert [*values["queue_delay_seconds"](sample).values()] == [sample.health.queue_delay_s]
        return health, [name for name, value in values["overloaded"](sample).items() if value]

    service = await open_service(fleet, monkeypatch, "machine")
    if limit == "disk":
        monkeypatch.setattr(scheduler, "LOG_BYTES_BEHIND", 0)
        service.process.cost_s, service.process.sync_s = 0, 0.4
    calls = [
        service.start(LIGHT if limit == "cpu" and at % 2 else BUSY)
        for at in range(3000 if limit == "disk" else 600)
    ]
    await until(lambda: service.admission.delay_s > 0.5)
    health, limits = await shown()
    assert (health["limited_by"], limits) == (limit, [limit])
    assert (health["verdict"], health["calls_time_out"]) == ("healthy", False), "these callers are patient"
    assert health["queue_delay_s"] > 0.5
    assert f"{named} is the limit" in verdict_line(health)
    calls += [service.start(timeout_s=0.2) for _ in range(300)]
    await until(service.admission.causes_timeouts)
    health, _ = await shown()
    assert (health["verdict"], health["calls_time_out"]) == ("degraded", True)
    await outcomes(calls)
    await trio.sleep(4)
    health, limits = await shown()
    assert (health["limited_by"], health["queue_delay_s"], health["overload"], limits) == (None, 0, None, [])
