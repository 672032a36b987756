"""`propose_many` for several keys of one range, which share a task."""

import pytest
import trio

from multiraft import Abort, OutcomeUnknown, ProposalTooLarge
from multiraft.cluster import cluster
from multiraft.cluster.routing.together import KEYS_MAX
from tests.cluster.tenant_fleet import Lists, isolate, start
from tests.ranges.hosts import reshape, until
from tests.ranges.simulated_cluster import simulated

pytestmark = pytest.mark.slow
KEYS = [b"%c%03d" % (letter, number) for number in range(KEYS_MAX + 2) for letter in b"bp"]


def pairs(keys):
    return [(key, key + b":") for key in keys]


async def counts(node, keys):
    return [len(await node.query(key, key)) for key in keys]


@pytest.fixture
def routed(monkeypatch):
    """The keys that have gone through the router, each in a task."""

    def propose_in_order(router, key, *rest):
        keys.append(key)
        return real(router, key, *rest)

    keys, real = [], cluster.propose_in_order
    monkeypatch.setattr(cluster, "propose_in_order", propose_in_order)
    return keys


async def placed(fleet):
    """Hosts 1 to 3 have the range, and host 4 does not."""
    hosts = await start(fleet, 4)
    await fleet.place(await hosts[0].node.create_range(b"a", b"z"), *hosts[:3])
    return hosts


@simulated
async def test_results_keep_their_places_through_every_host(fleet, routed):
    hosts = await placed(fleet)
    for done, host in enumerate(hosts):
        routed.clear()
        results = await host.node.propose_many(pairs([b"k", *KEYS, b"k"]))
        assert results == [2 * done + 1, *[done + 1] * len(KEYS), 2 * done + 2]
        assert {*routed} == ({b"k", *KEYS} if host is hosts[3] else {b"k"})
        assert host.node.host.upper.engine.admission.running == 0


@simulated
async def test_keys_that_a_split_takes_away_are_applied_once(fleet, routed):
    async def write(node):
        while not is_split:
            await node.propose_many(pairs(KEYS[:6]))
            calls.append(node)

    hosts, calls, is_split = await placed(fleet), [], False
    async with trio.open_nursery() as nursery:
        for host in hosts[:3] * 2:
            nursery.start_soon(write, host.node)
        await reshape(hosts[0].node.split, b"m")
        is_split = True
    assert routed, "some met the split"
    assert await counts(hosts[0].node, KEYS[:6]) == [len(calls)] * 6


@simulated
async def test_an_abort_undoes_only_its_own_proposal(fleet, monkeypatch):
    def apply(machine, entries):
        aborts = {key: Abort(key).as_result() for key in KEYS[1:3]}
        return [aborts.get(each.key) or real(machine, [each])[0] for each in entries]

    real = Lists.apply
    monkeypatch.setattr(Lists, "apply", apply)
    node = (await placed(fleet))[0].node
    with pytest.raises(Abort) as raised:
        await node.propose_many(pairs(KEYS[:4]))
    assert raised.value.value == KEYS[1]
    assert await counts(node, KEYS[:4]) == [1, 0, 0, 1]


@simulated
async def test_a_refusal_of_one_says_that_the_others_may_be_applied(fleet):
    node = (await placed(fleet))[0].node
    too_large = b"k", bytes(node.host.config.max_proposal_bytes)
    with pytest.raises(ProposalTooLarge) as raised:
        await node.propose_many([*pairs(KEYS[:2]), too_large])
    assert isinstance(raised.value, OutcomeUnknown)
    assert node.host.upper.engine.admission.running == 0


@simulated
async def test_a_caller_that_leaves_withdraws_what_is_still_queued(fleet):
    host = (await placed(fleet))[0]
    isolate(fleet, host)
    await until(lambda: host.node.leader_of(b"k") is None)
    await trio.sleep(3)
    with trio.move_on_after(1) as scope:
        await host.node.propose_many(pairs(KEYS[:4]))
    assert scope.cancelled_caught
    fleet.network.heal()
    assert await host.node.propose_many(pairs(KEYS[:4])) == [1] * 4
