"""Proposals get a time and a seed only while no host of an earlier release would stop at them."""

import pytest
import trio

from multiraft.protocols import MOMENTS_PROTOCOL, RESTORED_PROTOCOL
from tests.cluster.tenant_fleet import Lists, isolate, restart, revive, start
from tests.cluster.test_far_hosts import versions  # noqa: F401 - a fixture
from tests.ranges.simulated_cluster import simulated

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def telling_machines(monkeypatch):
    def apply(_, entries):
        return [each.moment.format if getattr(each, "moment", None) else None for each in entries]

    monkeypatch.setattr(Lists, "_multiraft_wants_moments", True, raising=False)
    monkeypatch.setattr(Lists, "apply", apply)


async def timed(host):
    cluster = host.node
    found = [await cluster.propose(b"a", b""), *await cluster.propose_many([(b"a", b"")] * 2)]
    found.append(await cluster.propose(b"a", b"", idempotency_key=str(trio.current_time())))
    return {*found}


@simulated
async def test_not_before_the_last_host_is_upgraded(fleet, versions):  # noqa: F811
    versions["h4:1"] = MOMENTS_PROTOCOL - 1
    *newer, older = await start(fleet, 4, "auto")
    assert [await timed(each) for each in newer] == [{None}] * 3
    del versions[older.address]
    await restart(older)
    await trio.sleep(3)
    assert [await timed(each) for each in newer] == [{4}] * 3


@simulated
async def test_a_host_that_has_met_nobody_waits_to_learn_their_versions(fleet, versions):  # noqa: F811
    async def propose():
        found.append(await new.node.propose(b"a", b""))

    versions.update({"h2:1": MOMENTS_PROTOCOL - 1, "h3:1": MOMENTS_PROTOCOL - 1})
    (new, *_), found = await start(fleet, 3, "auto"), []
    await new.node.configure(paused=False)
    await trio.sleep(20)
    isolate(fleet, new)
    await restart(new)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(propose)
        await trio.sleep(0.5)
        fleet.network.heal()
    assert found == [None]


@simulated
async def test_a_host_that_stays_down_takes_no_clock_away(fleet):
    hosts = await start(fleet, 3, "auto")
    await hosts[0].node.configure(paused=False)
    await trio.sleep(20)
    for host in hosts:
        host.stop(power_lost=True)
    await revive(*hosts[:2])
    assert await timed(hosts[0]) == {4}


@pytest.mark.parametrize("count", [1, 3, 7])
@simulated
async def test_the_first_proposal_of_a_new_cluster_has_the_revised_rules(fleet, count):
    for host in reversed(hosts := await start(fleet, count)):
        await host.node.create_range(key := host.address.encode(), key + b"\0")
        assert await host.node.propose(key, b"") == 4
    assert not any(each.scheduler.upgraded.is_finding_out() for each in hosts if each.scheduler.leading)


@simulated
async def test_the_rules_of_0_6_hold_while_one_of_its_hosts_may_come_back(fleet, versions):  # noqa: F811
    versions.update({f"h{number}:1": RESTORED_PROTOCOL - 1 for number in (1, 2, 3)})
    *newer, older = await start(fleet, 3, "auto")
    await older.node.configure(paused=False)
    await trio.sleep(20)
    for host in (*newer, older):
        host.stop(power_lost=False)
    for host in newer:
        del versions[host.address]
    await revive(*newer)
    assert [await timed(each) for each in newer] == [{3}] * 2  # they have never met it
    await revive(older)
    assert [await timed(each) for each in newer] == [{3}] * 2
    versions.clear()
    await restart(older)
    await trio.sleep(3)
    assert [await timed(each) for each in (*newer, older)] == [{4}] * 3
