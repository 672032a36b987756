"""A host that returns gets the entries that it missed, unless the state is cheaper or the budget is spent."""

import pytest

from multiraft.engine.snapshots.budget import SparedEntries
from multiraft.messages import Lane
from tests.scheduler.bench_host import Answer
from tests.snapshots.hosts import BUDGET, Blocking, Durable, Hosts, InMemory, Unmeasured

pytestmark = pytest.mark.slow

QUIET = range(1, 6)


def with_one_away(kind, sizes, away=2, **settings):
    hosts = Hosts(kind, sizes, **settings)
    hosts.write(sizes, 20)
    hosts.sites[away].cut_power()
    hosts.lead(hosts.running()[0])
    return hosts, hosts.sites[away]


@pytest.mark.parametrize("kind", [InMemory, Durable, Unmeasured, Blocking])
def test_a_few_entries_outlast_many_budgets(kind):
    hosts, away = with_one_away(kind, dict.fromkeys(QUIET, 100_000))
    hosts.write(QUIET, 20)
    hosts.age(6)
    assert all(each.host.store.usage().weight <= 1.25 * BUDGET for each in hosts.running())
    away.start()
    assert hosts.copied(away) == []


@pytest.mark.parametrize("kind", [InMemory, Durable])
@pytest.mark.parametrize(
    "event", ["the leader is away", "a transfer", "restarts", "a transfer at the return"]
)
def test_a_new_leader_has_them_too(kind, event):
    hosts, away = with_one_away(
        kind, dict.fromkeys(QUIET, 100_000), 0 if event == "the leader is away" else 2
    )
    first, second = hosts.running()
    hosts.write(QUIET, 20)
    hosts.age(2)
    if event == "restarts":
        for site in (second, first):
            site.cut_power()
            site.start()
            hosts.lead(second)
            hosts.age(2)
    elif event == "a transfer at the return":
        hosts.network.cut(first.address, away.address)
        away.start()
        hosts.age(2)
    hosts.lead(second)
    hosts.age(2)
    if away.host is None:
        away.start()
    assert hosts.copied(away) == []


@pytest.mark.parametrize("kind", [InMemory, Durable])
def test_a_follower_has_them_for_another_that_falls_silent_without_a_broken_link(kind):
    hosts = Hosts(kind, dict.fromkeys(QUIET, 100_000))
    first, second, silent = hosts.sites
    hosts.write(QUIET, 20)
    pairs = [(first, silent), (silent, first), (second, silent), (silent, second)]
    lanes = [(source.address, target.address, lane) for source, target in pairs for lane in Lane]
    for lane in lanes:
        hosts.network.stall(*lane)
    hosts.write(QUIET, 20)
    hosts.tick(20)
    hosts.age(2)
    silent.cut_power()
    for lane in lanes:
        hosts.network.resume(*lane)
    hosts.lead(second)
    silent.start()
    assert hosts.copied(silent) == []


def test_a_load_just_before_the_absence_does_not_count_against_them():
    hosts = Hosts(Durable, dict.fromkeys(QUIET, 100_000))
    _, second, away = hosts.sites
    hosts.write(QUIET, 10, 15_000)
    away.cut_power()
    hosts.write(QUIET, 2)
    hosts.age(3)
    hosts.lead(second)
    away.start()
    assert hosts.copied(away) == []


@pytest.mark.parametrize("kind", [InMemory, Durable])
def test_a_state_that_is_smaller_than_its_entries_is_copied(kind):
    hosts, away = with_one_away(kind, {1: 10_000, 2: 100_000})
    hosts.write([1, 2], 20, 1000)
    hosts.age(2)
    away.start()
    assert hosts.copied(away) == [1]


def test_the_largest_states_keep_theirs_when_not_all_can():
    hosts, away = with_one_away(Durable, dict.fromkeys(range(1, 20), 40_000) | {20: 1 << 30})
    hosts.write(range(1, 20), 3, 10_000)
    hosts.age(1)
    hosts.write([20], 10, 15_000)
    hosts.age(3)
    away.start()
    copied = hosts.copied(away)
    assert 20 not in copied
    assert 15 <= len(copied) < 19


@pytest.mark.parametrize(("settings", "copied"), [({}, []), ({"snapshot_keep_entries": 5}, [1])])
def test_a_snapshot_at_the_interval_spares_them_unless_the_tail_is_set(settings, copied):
    hosts, away = with_one_away(Durable, {1: 100_000}, **settings)
    leader = hosts.leader(1)
    leader.host.propose(leader.groups[1], *[b"x"] * 3000)
    hosts.written[1] += 3000
    hosts.tick(2)
    for site in hosts.running():
        site.want_snapshot(site.groups[1], Answer())
    hosts.tick(2)
    away.start()
    assert hosts.copied(away) == copied


def test_a_host_that_never_returns_costs_less_and_less():
    """What cannot help it any more is not kept, on the leader or on a follower."""
    hosts, _ = with_one_away(Durable, dict.fromkeys(QUIET, 1 << 30))
    for _ in range(40):
        hosts.write(QUIET, 1, 20_000)
        hosts.tick(10)
        assert all(each.host.store.usage().weight <= 1.25 * BUDGET for each in hosts.running())
    copied = [each.host.store._collector.copied_bytes for each in hosts.running()]
    hosts.write(QUIET, 40, 20_000)
    for site, before in zip(hosts.running(), copied, strict=True):
        assert site.host.store._collector.copied_bytes - before < 0.1 * BUDGET


def test_they_go_once_the_host_has_them():
    hosts, away = with_one_away(Durable, dict.fromkeys(QUIET, 100_000))
    hosts.write(QUIET, 20)
    hosts.age(2)
    away.start()
    assert hosts.copied(away) == []
    hosts.tick(150)
    hosts.age(2)
    assert all(site.groups[each].raft.first_index > 40 for site in hosts.sites for each in QUIET)


@pytest.mark.parametrize("size", [None, -1, "large", ValueError("no size")])
def test_a_size_hook_that_fails_stops_nothing(size):
    class Failing(Unmeasured):
        def estimate_size(self):
            if isinstance(size, Exception):
                raise size
            return size

    hosts, away = with_one_away(Failing, {1: 100_000})
    hosts.write([1], 20)
    hosts.age(2)
    away.start()
    assert hosts.copied(away) == []


def test_claims_share_a_quarter_of_the_budget_and_better_ones_come_first():
    spared = SparedEntries()

    def claim(group, weight, state_bytes):
        spared.release(group)
        return spared.claim(group, 1, weight=weight, lacks=weight, state_bytes=state_bytes, budget=400)

    assert not claim(1, 60, 59)
    assert claim(1, 60, 60)
    assert not claim(2, 60, 60)
    assert claim(3, 60, 6000)
    assert not claim(1, 60, 60)
    assert claim(1, 40, 60)
    assert not claim(4, 101, 1 << 40)


def test_what_a_returned_host_may_have_by_now_gives_way_to_what_an_absent_one_lacks():
    hosts, returned = with_one_away(Durable, {1: 1 << 33, 2: 1 << 22})
    absent, follower = hosts.running()
    hosts.write([1], 10, BUDGET // 50)
    hosts.age(2)
    hosts.tick(300)
    returned.start()
    assert hosts.copied(returned) == []
    absent.cut_power()
    hosts.lead(returned)
    hosts.write([2], 10, BUDGET // 100)
    hosts.age(3)
    hosts.lead(follower)
    absent.start()
    assert hosts.copied(absent) == []
