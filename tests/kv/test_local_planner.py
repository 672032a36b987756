"""Leaders follow their writers in a store without a directory group, on real sockets."""

from contextlib import AsyncExitStack, asynccontextmanager
from math import inf

import attrs
import pytest
import trio

from multiraft.cluster.control import local_planner
from multiraft.cluster.machine.standing import hand_over, leads, may_ask_to_lead, usual_leader
from multiraft.cluster.planning import writers
from multiraft.kv.config import members_of
from tests.host.helpers import until
from tests.kv.hosts import catch_up, open_one, three_hosts, wait_ready
from tests.tiers import variants

pytestmark = [pytest.mark.slow, pytest.mark.full]

KEYS = b"a", b"h", b"q"


@pytest.fixture(autouse=True)
def _quick_and_never_overloaded(monkeypatch):
    for name in ("CPU_TO_GAIN", "CPU_TO_KEEP", "LATE_MS_TO_GAIN", "LATE_MS_TO_KEEP"):
        monkeypatch.setattr(writers, name, inf)
    monkeypatch.setattr(writers, "HOST_RATE_MIN", 1)
    monkeypatch.setattr(writers, "STEADY_S", 0.3)
    for name in ("LOOK_S", "ALONE_S", "STEADY_S", "BACKOFF_S", "BACKOFF_S_MAX"):
        monkeypatch.setattr(local_planner, name, 0.2)


@asynccontextmanager
async def store(path, **last):
    settings = three_hosts(path, tick_interval_s=0.1, election_ticks=30)
    settings[-1] = attrs.evolve(settings[-1], **last)
    members = members_of(each.listen for each in settings)
    async with AsyncExitStack() as stack:
        opened = [await stack.enter_async_context(open_one(each, members=members)) for each in settings]
        await wait_ready(*(client for _, client in opened))
        for served, _ in opened:
            await until(lambda host=served.host: len(host.groups) == len(KEYS), 60)
            await catch_up(served.host)
        yield [served for served, _ in opened]


def groups_of(served):
    return [group for _, group in sorted(served.host.groups.items())]


async def write_until(hosts, condition, at_least_s=0):
    """Every increment must count exactly once while leaders move."""
    totals, end = {key: await hosts[0].db.add(key) for key in KEYS}, trio.current_time() + at_least_s
    with trio.fail_after(60):
        while not condition() or trio.current_time() < end:
            for key in KEYS:
                for host in hosts:
                    totals[key] += 1
                    assert await host.db.add(key) == totals[key]
            await trio.sleep(0.01)


@pytest.mark.release
async def test_leaders_follow_the_writer_and_return_when_it_shares_or_is_overloaded(tmp_path, monkeypatch):
    async with store(tmp_path) as hosts:
        groups = groups_of(hosts[0])

        def are_spread():
            return all(each.leader == usual_leader(each) for each in groups)

        for writer in hosts[:2]:
            await write_until([writer], lambda writer=writer: all(map(leads, groups_of(writer))))
        await write_until(hosts, are_spread)
        await write_until(hosts[:1], lambda: all(map(leads, groups)))
        monkeypatch.setattr(writers, "OVERLOAD_S", 0)
        monkeypatch.setattr(writers, "CPU_TO_KEEP", -1)
        await write_until(hosts[:1], are_spread)


@pytest.mark.parametrize("on_leader", variants([False, True], in_ci=[False]))
async def test_leaders_stay_where_the_operator_wants_them(tmp_path, on_leader):
    async with store(tmp_path, balance_leaders=False) as (writer, other, exempt):
        placed, kept, free = groups_of(writer)
        await hand_over(placed, (there := groups_of(other)[0]).member_id)
        await (there if on_leader else placed).transfer_leadership(there.member_id)  # it leads already
        await hand_over(kept, groups_of(exempt)[1].member_id)
        await hand_over(free, groups_of(other)[2].member_id)
        await write_until([writer], lambda: leads(free), at_least_s=1)
        await free.step_down()
        before = [each.leader for each in (placed, kept, free)]
        for host in (writer, exempt):
            await write_until([host], lambda: True, at_least_s=1.5)
        assert [each.leader for each in (placed, kept, free)] == before
        assert not any(map(leads, groups_of(writer)))


async def test_a_host_that_forwards_nothing_asks_for_nothing(tmp_path):
    async with store(tmp_path, forward_proposals=False) as hosts:
        assert any(may_ask_to_lead(group) for each in hosts for group in groups_of(each))
        assert not any(map(may_ask_to_lead, groups_of(hosts[-1])))


def test_a_range_that_is_lost_again_and_again_rests_for_longer(monkeypatch):
    monkeypatch.undo()
    known, rests = local_planner._Range(0), []
    for kept_s in (3, 3, 3, 600):
        known.rest(8, known.rests_until + kept_s)
        rests.append(known.rest_s)
    assert rests == [8, 16, 32, 8]
