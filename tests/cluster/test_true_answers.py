"""`entries`, `scan` and `propose_many` raise where their answer would mislead."""

import pytest
import trio

from multiraft import EntriesCompacted, NoSuchRange, OutcomeUnknown, RangeChanged
from multiraft.cluster.machine.receipts import Token
from multiraft.cluster.routing.moments import packed
from tests.cluster.tenant_fleet import restart, start, take
from tests.cluster.test_tenants import reshape
from tests.ranges.simulated_cluster import simulated

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("count", [1, 3])
@pytest.mark.parametrize("is_restarted", [False, True])
@simulated
async def test_an_index_of_a_dropped_range_is_none_of_its_successor(fleet, count, is_restarted):
    a, *_ = hosts = await start(fleet, count)
    await a.node.create_range(b"k", b"l")
    await a.node.propose_many([(b"k", b"k:old")] * 10)
    (old, _) = (await take(a.node.entries(b"k"), 10))[-1]
    await a.node.drop_range(b"k")
    assert await a.node.create_range(b"k", b"l") < 1 << 53
    if is_restarted:  # before its first write
        await restart(*hosts)
    assert await a.node.propose_many([(b"k", b"k:new")] * 30) == [*range(1, 31)]
    with pytest.raises(RangeChanged, match="dropped"):
        await take(a.node.entries(b"k", old), 1)
    new = await take(a.node.entries(b"k"), 30)
    assert new == await a.node.query(b"k", b"k")
    assert await take(a.node.entries(b"k", new[0][0]), 29) == new[1:]


@simulated
async def test_a_repeat_is_not_shown_whose_original_came_while_its_key_was_split_off(fleet):
    (a,) = await start(fleet, 1, "auto")
    await a.node.propose(b"p", b"p:0")
    group, now_ms = a.node.host.group(1), a.node.host.now_ms()
    late = packed(group, b"p", b"p:1", Token(b"once", now_ms, now_ms + 10**6, group.applied))
    await reshape(a.node.split, b"m")
    right = a.node.host.group(a.node.router.ranges.find(b"p").group)
    await right.propose(packed(right, b"p", b"p:1", Token(b"once", now_ms, now_ms + 10**6, right.applied)))
    await reshape(a.node.merge, b"m")
    after = group.applied
    await group.propose(late)
    repeat = group.applied
    await a.node.propose(b"p", b"p:2", idempotency_key="other")
    with pytest.raises(EntriesCompacted) as caught:
        await take(a.node.entries(b"p", after, group=1), 1)
    assert caught.value.index == repeat
    assert [data for _, data in await take(a.node.entries(b"p", repeat, group=1), 1)] == [b"p:2"]


@simulated
async def test_a_fixed_request_is_not_answered_twice_for_a_key(fleet):
    (a,) = await start(fleet, 1, "auto")
    await a.node.split(b"m")
    parts = a.node.scan(b"", None, b"a")
    assert (await anext(parts)).end == b"m"
    await reshape(a.node.merge, b"m")
    with pytest.raises(RangeChanged, match="merged with one that has answered"):
        await anext(parts)
    assert [part.start async for part in a.node.scan(b"g", None, b"a")] == [b"g"]


@simulated
async def test_an_error_of_propose_many_says_that_others_may_be_applied(fleet):
    (a,) = await start(fleet, 1)
    await a.node.create_range(b"k", b"l")
    with pytest.raises(NoSuchRange) as alone:
        await a.node.propose_many([(b"x", b"x:1")] * 2)
    with pytest.raises(NoSuchRange) as beside:
        await a.node.propose_many([(b"k", b"k:1"), (b"x", b"x:1")])
    assert [isinstance(each.value, OutcomeUnknown) for each in (alone, beside)] == [False, True]


@simulated
async def test_a_proposal_is_not_shown_where_the_log_has_lost_its_range_s_end(fleet):
    (a,) = await start(fleet, 1, "auto", snapshot_keep_entries=10)
    await a.node.split(b"t")
    await a.node.propose_many([(b"p", b"p:1")] * 20)
    await reshape(a.node.split, b"m")
    await a.node.host.group(1).snapshot()
    await trio.sleep(5)
    await restart(a)
    after = a.node.host.group(1).raft.log.first_index - 1
    with pytest.raises(EntriesCompacted) as caught:
        await take(a.node.entries(b"a", after), 1)
    assert caught.value.index > after


@simulated
async def test_nor_is_an_index_of_a_range_that_was_merged_into_the_dropped_one(fleet):
    (a,) = await start(fleet, 1)
    await a.node.create_range(b"a", b"m")
    await a.node.create_range(b"m", b"z")
    await a.node.propose_many([(b"p", b"p:old")] * 50)
    (old, _) = (await take(a.node.entries(b"p"), 50))[-1]
    await reshape(a.node.merge, b"m")
    await a.node.drop_range(b"a")
    await a.node.create_range(b"a", b"z")
    await a.node.propose_many([(b"p", b"p:new")] * 100)
    with pytest.raises(RangeChanged, match="dropped"):
        await take(a.node.entries(b"p", old), 1)


@simulated
async def test_a_repeat_of_several_proposals_applies_only_those_that_are_missing(fleet):
    a, b, _ = await start(fleet, 3)
    await a.node.create_range(b"k", b"l")
    pairs = [(b"k", b"k:%d" % number) for number in range(300)]
    assert await a.node._propose_many(pairs[:7], b"once") == [*range(1, 8)]
    for host in (b, a):
        assert await host.node._propose_many(pairs, b"once") == [*range(1, 301)]
    assert len(await a.node.query(b"k", b"k")) == 300
