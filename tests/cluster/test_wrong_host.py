"""Requests and replies while addresses lead to other hosts."""

import attrs
import pytest
import trio

from multiraft import HostUnreachable, MultiraftError
from multiraft.cluster.bootstrap.homes import Home
from multiraft.engine.groups.later import Later
from multiraft.engine.groups.waiters import TaskWaiter
from multiraft.messages import JoinRequest, Lane, Pulse
from multiraft.testing.simulator.database import DatabaseProcess
from tests.ranges.hosts import until
from tests.ranges.simulated_cluster import outcome_of, simulated

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("kind", ["call", "question", "join"])
@simulated
async def test_a_reply_that_reaches_another_host_is_ignored(fleet, kind):
    a, b, c = await fleet.start(3)
    a.node.host.answer("echo", Later.of)
    a.scheduler.questions.responds["echo"] = lambda _, body: body
    replies = []

    async def ask(host):
        waiter, body = TaskWaiter(), host.name.encode()
        if kind == "question":
            host.scheduler.questions.ask(a.address, "echo", body, waiter)
        elif kind == "join":
            host.scheduler.joining.ask(a.address, 1, JoinRequest(0, 99, host.address, False, False), waiter)
        with trio.move_on_after(10):
            reply = await outcome_of(
                host.node.host.call(a.address, "echo", body) if kind == "call" else waiter.wait()
            )
            replies.extend([] if isinstance(reply, MultiraftError) else [reply])

    await ask(b)
    assert replies.pop()
    fleet.network._wrong_host = lambda _: None  # as on a host of an earlier release
    fleet.network.misdirect({b.address: c, c.address: b})
    await trio.sleep(1)
    async with trio.open_nursery() as nursery:
        for host in [b, c] * 100:
            nursery.start_soon(ask, host)
    assert not replies


@simulated
async def test_no_call_reaches_the_wrong_host_and_the_cluster_recovers(fleet):
    a, b, c = hosts = await fleet.start(3)
    await fleet.place(1, *hosts)
    for host in hosts:
        host.node.host.answer("who", lambda _, host=host: Later.of(host.name.encode()))
    fleet.network.misdirect({b.address: c, c.address: b})
    await trio.sleep(6)
    for caller, callee in ((a, b), (a, c), (b, c), (c, b)):
        with pytest.raises(HostUnreachable):
            await caller.node.host.call(callee.address, "who", b"")
    fleet.network.misdirect({})
    await trio.sleep(6)
    assert [await host.server.add(b"k") for host in hosts] == [1, 2, 3]


async def other_cluster(fleet, monkeypatch):
    monkeypatch.setattr(Home, "misplace", lambda *_: None)  # it goes on, like a host of a larger cluster
    other = DatabaseProcess(fleet, 3)
    other.wall_clock, other.config = fleet, attrs.evolve(fleet.hosts[0].config, listen=other.address)
    fleet.network.add(other)
    other.start()
    await until(lambda: other.ready)
    return other


@simulated
async def test_a_moved_host_does_not_register_with_another_cluster(fleet, monkeypatch):
    hosts = a, b, other = *await fleet.start(2), await other_cluster(fleet, monkeypatch)
    for host in hosts:
        host.stop(power_lost=False)
    fleet.network.move({a.address: other, "h1:2": a, "h2:2": b})
    other.restart()
    b.restart()
    await trio.sleep(30)
    assert [row.id for row in other.node.router.table.hosts.values()] == [other.hello.host_id]


@pytest.mark.parametrize("has_link", [True, False])
@simulated
async def test_another_cluster_at_a_reused_address_gets_no_request(fleet, monkeypatch, has_link):
    a, b = await fleet.start(2)
    await fleet.place(1, b)
    await a.server.put(b"k", b"ours")
    other = await other_cluster(fleet, monkeypatch)
    await other.server.put(b"k", b"theirs")
    for host in (b, other):
        host.stop(power_lost=False)
    fleet.network.move({b.address: other, other.address: b})
    if not has_link:
        a.stop(power_lost=False)
    other.restart()
    await trio.sleep(5)
    if not has_link:
        a.restart()
        await until(lambda: a.ready)
    for request in (a.server.get(b"k"), a.server.put(b"k", b"lost")):
        assert isinstance(await outcome_of(request), MultiraftError)
    assert await other.server.get(b"k") == b"theirs"
    b.restart()
    await trio.sleep(10)
    assert await a.server.get(b"k") == b"ours"


@pytest.mark.parametrize("both_ways", [False, True])
@simulated
async def test_a_session_reopens_after_a_pulse_that_was_meant_for_another_host(fleet, both_ways):
    _, a, b = await fleet.start(3)  # neither leads the other, so nothing else ends their session
    await trio.sleep(10)
    for source, target in [(a, b), (b, a)][: 1 + both_ways]:
        half = next(source.scheduler._attachments._halves)
        target.scheduler.receive(source.hello, Lane.LIVENESS, [(0, 0, Pulse(half, 0, 0, 0, 0, False, []))])
    await trio.sleep(0.3)
    assert not a.node.host.is_silent(b.address)
    assert not b.node.host.is_silent(a.address)
