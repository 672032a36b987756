"""A client leaves a host that its peers miss too, and stays with one that is only slow or far away."""

import pytest
import trio

from tests.clients.network import address_of
from tests.clients.test_direct import KEYS, Stage
from tests.ranges.hosts import add
from tests.ranges.simulated_cluster import simulated

pytestmark = pytest.mark.slow


async def replicated(fleet, monkeypatch):
    stage = Stage()
    await stage.start(fleet, monkeypatch)
    await stage.replicate()
    await trio.sleep(5)
    return stage


def freeze(stage, host, seconds):
    host.pause(seconds)
    stage.network.held[host] = []
    stage.fleet.world.after(seconds, lambda: stage.network.release(host))


@pytest.mark.parametrize(
    ("listed", "direct", "has_called"), [(3, True, True), (3, False, True), (1, True, True), (3, None, False)]
)
@simulated
async def test_calls_go_on_within_three_seconds_and_are_applied_once(
    fleet, monkeypatch, listed, direct, has_called
):
    async def write(key):
        with trio.fail_after(3):
            await db.call(add, key, 1)

    stage = await replicated(fleet, monkeypatch)
    db = stage.db = stage.network.connect(stage.hosts[:listed], direct=direct)
    if has_called:
        await stage.learn()
    freeze(stage, stage.hosts[0], 8)
    async with trio.open_nursery() as nursery:
        for number in range(30):
            nursery.start_soon(write, KEYS[number % 3])
            await trio.sleep(0.2)
    await trio.sleep(10)
    assert [await db.get(key) for key in KEYS] == [b"10"] * 3


@pytest.mark.parametrize("seconds", [3, 6.5])
@simulated
async def test_a_read_that_blocks_its_host_is_repeated_only_once(fleet, monkeypatch, seconds):
    def blocking(host, real):
        async def run(request, *rest):
            if request.is_read:
                blocked.append(host)
                freeze(stage, host, seconds)
                await trio.sleep(seconds)
            return await real(request, *rest)

        return run

    stage, blocked = await replicated(fleet, monkeypatch), []
    db = stage.db = stage.network.connect(stage.hosts, direct=False)
    await stage.learn()
    for host in stage.hosts:
        monkeypatch.setattr(service := stage.network.service(host), "run", blocking(host, service.run))
        monkeypatch.setattr(service, "start", lambda *_: False)  # every call comes to `run`
    assert not [each async for each in db.scan(b"", b"b")]
    assert blocked == stage.hosts[:2]


@pytest.mark.parametrize("is_another_down", [False, True])
@simulated
async def test_a_host_that_its_peers_hear_keeps_its_clients(fleet, monkeypatch, is_another_down):
    stage = await replicated(fleet, monkeypatch)
    first, _, last = stage.hosts
    db = stage.db = stage.network.connect(stage.hosts, direct=False)
    await stage.learn()
    if is_another_down:
        last.stop(power_lost=True)
    stage.served.clear()
    stage.network.held[first] = []
    fleet.world.after(4, lambda: stage.network.release(first))
    assert await db.call(add, KEYS[0], 1) == 1
    assert [*stage.served] == [first.address]
    assert db.links.remote.failover.hosts[0] == address_of(first)


@simulated
async def test_a_call_that_waits_on_a_working_host_dials_no_other(fleet, monkeypatch):
    async def run(request, *rest):
        await trio.sleep(10 * request.is_read)
        return await real(request, *rest)

    stage = await replicated(fleet, monkeypatch)
    db = stage.db = stage.network.connect(stage.hosts, direct=False)
    await stage.learn()
    dialled, real = stage.network.dialled.total(), (service := stage.network.service(stage.hosts[0])).run
    monkeypatch.setattr(service, "run", run)
    monkeypatch.setattr(service, "start", lambda *_: False)
    began = trio.current_time()
    assert not [each async for each in db.scan(b"", None)]
    assert trio.current_time() - began > 10
    assert stage.network.dialled.total() == dialled
