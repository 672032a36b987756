"""The calls of tenants that do not answer leave room for those of others."""

import cbor2
import pytest
import trio

from multiraft.cluster.routing.wire import owner_of
from multiraft.engine.groups.group import Group
from multiraft.engine.host import calls
from tests.cluster.tenant_fleet import start
from tests.ranges.simulated_cluster import outcome_of, simulated

pytestmark = pytest.mark.slow

SLOW = [b"a", b"b", b"c"]


@pytest.mark.parametrize("gives_up", [False, True])
@pytest.mark.parametrize("method", ["propose", "query"])
@simulated
async def test_backlogs_through_a_host_without_replicas_spare_another_tenant(
    fleet, method, gives_up, monkeypatch
):
    """Callers that give up fill the places of the hosts that they call, instead of their own."""
    monkeypatch.setattr(calls, "CALLS_MAX", 8)
    *others, door = await start(fleet, 4)
    groups = [await door.node.create_range(key, key + b"z") for key in (*SLOW, b"q")]
    for group in groups:
        await fleet.place(group, *others)
    real, go_on, outcomes = getattr(Group, method), trio.Event(), []

    async def held(group, *arguments):
        if group.id in groups[:-1]:
            await go_on.wait()
        return await real(group, *arguments)

    async def ask(key):
        with trio.move_on_after(0.1 if gives_up else 60):
            outcomes.append(await outcome_of(getattr(door.node, method)(key, key + b":x")))

    monkeypatch.setattr(Group, method, held)
    async with trio.open_nursery() as nursery:
        for key in SLOW:
            for _ in range(40):
                nursery.start_soon(ask, key)
                await trio.sleep(0.03)
        with trio.fail_after(0.5):
            assert await door.node.propose(b"q", b"q:1") == 1
            assert len(await door.node.query(b"q", b"q")) == 1
        go_on.set()
    assert gives_up or [type(each) for each in outcomes] == [int if method == "propose" else list] * 120


def test_a_call_belongs_to_its_group_and_verb_whatever_its_key():
    owners = set()
    for group in (1, 23, 24, 256, 1 << 16, 1 << 32, (1 << 63) - 1):
        for verb in ("query", "ranges-changes-wait"):
            keys = (None, b"", b"k" * 23, b"k" * 24, b"k" * 256, b"k" * 70_000)
            (owner,) = {owner_of(cbor2.dumps([group, key, verb, [key]])) for key in keys}
            owners.add(owner)
    assert len(owners) == 14
    assert owner_of(b"") == owner_of(b"\x84\x1f") == b""


@pytest.mark.parametrize("end", ["answered", "kept waiting", "cancelled", "cut off"])
@pytest.mark.parametrize("has_task", [False, True])
@simulated
async def test_a_groups_large_calls_wait_at_the_sender(fleet, has_task, end, monkeypatch):
    monkeypatch.setattr(calls, "WINDOW_BYTES", 4000)
    a, b, _ = [each.node.host for each in await start(fleet, 3)]
    heard, go_on, outcomes = [], trio.Event(), []

    async def hold(body):
        heard.append(body[:1])
        await go_on.wait()
        return b""

    async def ask(body):
        later = None if has_task else a.start_call(b.address, "hold", body)
        outcomes.append(await outcome_of(later or a.call(b.address, "hold", body)))

    for host in (a, b):
        host.answer("hold", hold, _owner=lambda body: body[:1])
    async with trio.open_nursery() as nursery:
        for body in [b"a" * 2000] * 8 + [b"b" * 2000, b"a"]:
            nursery.start_soon(ask, body)
        await trio.sleep(1)
        assert sorted(heard) == [b"a", b"a", b"a", b"b"]
        if end == "kept waiting":
            await trio.sleep(4 * calls.WINDOW_LOOKS * calls.LOOK_S)
            assert len(heard) == 10
        elif end == "cancelled":
            nursery.cancel_scope.cancel()
        elif end == "cut off":
            monkeypatch.setattr(a._calls, "is_silent", lambda _: True)
        go_on.set()
    assert end == "cancelled" or outcomes.count(b"") == (4 if end == "cut off" else 10)
    await trio.sleep(1)
    assert not a._calls._windows._held
    assert not a._calls._windows._waiting
