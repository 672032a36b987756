"""The host's log stays within one budget, however many groups share it and however old it is."""

import pickle
from copy import deepcopy

import attrs
import pytest

from multiraft import HostConfig, StateMachine
from multiraft.config import Unset
from multiraft.engine.groups.tail import Tail
from multiraft.engine.snapshots import budget
from multiraft.engine.snapshots.budget import GroupLogFacts, Pace, Step, decide
from multiraft.messages import MessageType
from multiraft.storage.index import STRIDE
from tests.host.machines import Counter
from tests.host.test_forced_merges import TERM, frozen_pair, go_on, hear
from tests.scheduler.bench_host import Answer, BenchHost
from tests.sim.stage import Stage

pytestmark = pytest.mark.slow

BUDGET = 1 << 20
GROUPS = 20


class Durable(Counter):
    snapshot_on_demand = True

    def apply(self, entries):
        self.applied_index = entries[-1].index
        return super().apply(entries)


def opened(machine=Counter, files=None, **settings):
    host = BenchHost(files, lambda _: machine(), max_log_bytes=BUDGET, segment_bytes=1 << 18, **settings)
    if files is None:
        for group_id in range(1, GROUPS + 1):
            host.create(group_id)
    wait(host, 25)
    return host


def wait(host, ticks):
    for _ in range(ticks):
        host.tick()
        host.settle()


def write(host, rounds, size=16, groups=None):
    """One entry for each group in each round, so that every entry is a record."""
    for turn in range(rounds):
        for group in groups or host.scheduler.groups.values():
            host.propose(group, bytes(size))
        host.settle()
        if turn % 4 == 0:
            wait(host, 1)


def rows(host):
    return sum(len(log.rows or ()) // STRIDE for log in host.store.groups().values())


def assert_all_run(host):
    assert not host.failures
    assert [group.failed for group in host.scheduler.groups.values()] == [None] * GROUPS


@pytest.mark.parametrize("machine", [Counter, Durable])
def test_index_and_replay_do_not_grow_with_age(machine):
    host = opened(machine)
    for _ in range(12):
        write(host, 100)
        assert rows(host) < BUDGET // 256
        replay = sum(each.applied - each.snapshot_index for each in host.scheduler.groups.values())
        assert replay < BUDGET // 256
    assert_all_run(host)
    rounds = host.store.usage().written / (budget.ROUND_PART * BUDGET)
    assert host.scheduler.statistics().snapshots_taken < 1.5 * rounds * GROUPS
    assert not host.scheduler.shrinker.warnings()


def test_the_files_stay_within_the_budget_and_a_power_cut_loses_nothing():
    host = opened()
    for _ in range(20):
        write(host, 20, size=500)
        assert host.store.statistics().bytes <= 1.25 * BUDGET
    again = opened(files=host.power_cut())
    assert [each.machine.count for each in again.scheduler.groups.values()] == [400] * GROUPS


def test_a_huge_log_shrinks_without_further_writes():
    host = BenchHost(machines=lambda _: Counter())
    for group_id in range(1, GROUPS + 1):
        host.create(group_id)
    wait(host, 25)
    write(host, 100, size=2000)
    assert host.store.statistics().bytes > 3 * BUDGET
    again = opened(files=host.power_cut())
    wait(again, 130)
    assert again.store.statistics().bytes <= BUDGET
    assert [each.machine.count for each in again.scheduler.groups.values()] == [100] * GROUPS


class Bare(StateMachine):
    def apply(self, entries):
        return [None] * len(entries)


class NoRestore(Bare):
    def snapshot(self):
        return [b"state"]


class Raising(Counter):
    def snapshot(self):
        raise ValueError("never tried")


class RaisingLater(Counter):
    def snapshot(self):
        return (1 // 0 for _ in range(1))


@pytest.mark.parametrize(
    ("machine", "settings", "reason"),
    [
        (Bare, {}, budget.NO_SNAPSHOTS),
        (NoRestore, {}, budget.NO_SNAPSHOTS),
        (Raising, {}, budget.NO_SNAPSHOTS),
        (RaisingLater, {}, budget.NO_SNAPSHOTS),
        (Counter, {"snapshot_keep_entries": 500}, budget.OWN_TAIL),
        (Counter, {"snapshot_keep_entries": 1000}, budget.OWN_TAIL),
        (Counter, {"snapshot_interval_entries": 5000}, budget.OWN_INTERVAL),
        (Counter, {"snapshot_interval_entries": 10_000}, budget.OWN_INTERVAL),
        (Counter, {"snapshot_interval_bytes": 64 << 20}, budget.OWN_INTERVAL),
        (Counter, {"snapshot_interval_bytes": 1 << 30}, budget.OWN_INTERVAL),
    ],
)
def test_what_cannot_or_may_not_be_compacted_runs_on_and_is_named(machine, settings, reason):
    host = opened(machine, **settings)
    write(host, 80, size=2000)
    assert_all_run(host)
    assert {each.raft.first_index for each in host.scheduler.groups.values()} == {2}
    (warning,) = host.scheduler.shrinker.warnings()
    assert f"{GROUPS} groups" in warning
    assert f"because {reason}" in warning
    assert host.scheduler.statistics().holding_log


def test_a_group_whose_own_limit_equals_the_default_has_set_it():
    host = opened()
    with_tail, with_interval, *others = host.scheduler.groups.values()
    with_tail.limits = {"snapshot_keep_entries": 1000}
    with_interval.limits = {"snapshot_interval_entries": 10_000}
    write(host, 80, size=2000)
    assert with_tail.raft.first_index == with_interval.raft.first_index == 2
    assert all(each.raft.first_index > 2 for each in others)


def test_a_setting_stays_unset_in_copies_of_its_config():
    config = HostConfig(data_dir="d", listen="h:1")
    for copy in (attrs.evolve(config, drain_s=1), pickle.loads(pickle.dumps(config)), deepcopy(config)):
        assert (copy.snapshot_keep_entries, type(copy.snapshot_keep_entries)) == (1000, Unset)


@pytest.mark.parametrize("machine", [Counter, Durable])
@pytest.mark.parametrize("long_tails", [1, GROUPS])
def test_tails_that_exceed_the_budget_cause_no_stream_of_snapshots(machine, long_tails):
    host = opened(machine)
    groups = [*host.scheduler.groups.values()]
    for group in groups[:long_tails]:
        group.limits = {"snapshot_keep_entries": 100}
    write(host, 110, size=2 * BUDGET // 100 // long_tails, groups=groups[:long_tails])
    write(host, 100, size=1000)
    syncs = []
    for group in groups:
        group.machine.sync = lambda: syncs.append(1)
    if long_tails == 1:
        groups.pop(0).limits = {"snapshot_keep_entries": 10_000}
        write(host, 20, size=BUDGET // 10, groups=[host.scheduler.groups[1]])
        syncs.clear()
    for _ in range(200):
        write(host, 1, size=1000, groups=groups)
    assert host.store.usage().weight > BUDGET
    assert 0 < len(syncs) < 200 * len(groups) / 10


@pytest.mark.parametrize("machine", [Counter, Durable])
@pytest.mark.parametrize("elections", [1, 3])
async def test_a_reader_that_missed_no_proposal_can_resume(machine, elections):
    host = opened(machine)
    write(host, 30)
    saved = host.scheduler.groups[1].applied
    for _ in range(elections):
        host = opened(machine, host.power_cut())
    quiet, *others = host.scheduler.groups.values()
    write(host, 100, size=2000, groups=others)
    assert quiet.raft.first_index == saved + 1
    write(host, 1, groups=[quiet])
    entries, _ = await Tail.of(quiet).read(saved)
    assert [each.index for each in entries] == [saved + elections + 1]


def test_elections_alone_do_not_fill_the_log():
    host = opened()
    for _ in range(40):
        host = opened(files=host.power_cut())
    quiet, *others = host.scheduler.groups.values()
    write(host, 100, size=2000, groups=others)
    assert quiet.raft.first_index > quiet.applied


def test_a_merge_gives_up_its_right_group_only_when_the_logged_state_is_durable():
    host, left, _, unite = frozen_pair()
    for _ in range(20):
        hear(host, left, b"x")
    index = hear(host, left, unite, committed=False)
    host.scheduler._snapshots.logged_bytes_max = 16 << 10
    host.hear(left, 2, MessageType.COMMIT, term=TERM, commit=index)
    assert host.scheduler.shrinker.visit(left, 1 << 62)
    host.passes()
    assert left.log.snapshot_point.index < index == left.snapshot_index
    host.tick()
    host.snapshot_executor.run()  # the files' thread is quicker than the log's
    assert not host.registry._env.departed.merged
    go_on(host)
    assert host.registry._env.departed.merged


def test_a_durable_machine_needs_no_restore():
    class Local(Durable):
        restore = StateMachine.restore

    host = opened(Local)
    write(host, 80, size=2000)
    assert all(each.raft.first_index > 2 for each in host.scheduler.groups.values())


def test_a_tail_that_is_set_is_all_that_stays_of_old_entries():
    host = opened(snapshot_keep_entries=30)
    write(host, 150, size=2000)
    for group in host.scheduler.groups.values():
        assert group.snapshot_index - group.raft.first_index + 1 == 30


@pytest.mark.parametrize("is_durable", [False, True])
def test_slow_syncs_and_iterators_fill_no_queue_and_status_says_that_they_lag(is_durable):
    class Slow(Durable if is_durable else Counter):
        def sync(self):
            host.time += 0.02 * is_durable

        def snapshot(self):
            def chunks():
                host.time += 0.02
                yield b"0"

            return chunks()

    host = opened(Slow)
    warnings = set()
    for _ in range(30):
        for group in host.scheduler.groups.values():
            host.propose(group, bytes(20_000))
        host.settle()
        host.tick()
        assert len(host.snapshot_executor.jobs) <= 3, "other jobs of that thread wait behind them"
        warnings.update(host.scheduler.shrinker.warnings())
    assert any(budget.BEHIND in each for each in warnings)
    assert all(each.raft.first_index > 2 for each in host.scheduler.groups.values())


def test_a_failed_sync_stops_its_group_whoever_wanted_it():
    class Failing(Durable):
        def sync(self):
            raise OSError("writes may be lost")

    host = opened(Failing)
    write(host, 1, size=200_000)
    wait(host, 5)
    assert sum(each.failed is not None for each in host.scheduler.groups.values()) > GROUPS / 2
    assert {each.raft.first_index for each in host.scheduler.groups.values()} == {2}


def test_a_crash_before_a_compaction_record_leaves_no_file_behind():
    class Padded(Counter):
        def snapshot(self):
            return [*super().snapshot(), bytes(budget.LOGGED_BYTES_MAX)]

        def restore(self, chunks):
            super().restore([b"".join(chunks)[: -budget.LOGGED_BYTES_MAX]])

    def files(host):
        return [len(host.scheduler._snapshots.store.files(id_)) for id_ in host.scheduler.groups]

    host = opened(Padded)
    write(host, 100, size=500)
    assert files(host) == [1] * GROUPS
    host.scheduler._snapshots._cut = lambda *_: None
    while max(files(host)) == 1:
        write(host, 1, size=500)
    again = opened(Padded, files=host.power_cut())
    write(again, 200, size=500)
    assert files(again) == [1] * GROUPS


def test_a_large_state_is_not_rewritten_for_a_little_log():
    class Large(Counter):
        def snapshot(self):
            return [*super().snapshot(), bytes(self.padding)]

        padding = 0

    host = opened(Large)
    large, *others = host.scheduler.groups.values()
    large.machine.padding = 2 * BUDGET
    write(host, 1)
    host.scheduler.want_snapshot(large, asked := Answer())
    write(host, 300, size=500)
    assert large.snapshot_file is asked.value
    assert all(each.raft.first_index > 200 for each in others)
    assert host.store.statistics().bytes <= 1.25 * BUDGET


async def test_a_reader_that_keeps_up_is_not_overtaken():
    host = opened()
    read, unread, *_ = host.scheduler.groups.values()
    write(host, 1)
    after = read.applied
    await Tail.of(read).read(after)
    write(host, 60, size=2000)
    assert read.raft.first_index <= after + 1 < unread.raft.first_index
    wait(host, 120)
    write(host, 60, size=2000)
    assert read.raft.first_index > after + 1, "one that has stopped is"


@pytest.mark.parametrize("state_bytes", [0, 8 * BUDGET])
def test_a_member_that_never_catches_up_holds_twice_the_budget_or_twice_the_state(state_bytes):
    class Padded(Counter):
        def snapshot(self):
            return [bytes(state_bytes)]

    host = BenchHost(machines=lambda _: Padded(), max_log_bytes=BUDGET, segment_bytes=1 << 18)
    group = host.create(1, hosts=3)
    host.elect(group)
    host.propose(group, bytes(BUDGET // 3 if state_bytes else 1))  # too much to keep for member 3
    host.settle()
    host.acknowledge(group, 2)
    host.scheduler.want_snapshot(group, None)
    host.settle()
    assert host.scheduler.shrinker.visit(group, horizon=1 << 62)
    host.settle()
    host.hear(group, 3, MessageType.HEARTBEAT_RESP, term=group.raft.term)
    host.settle()
    ((_, offer, _, _),) = host.wires.transfers  # it never ends
    kept = []
    for _ in range(40):
        host.propose(group, bytes(BUDGET // 10))
        host.settle()
        host.acknowledge(group, 2)
        wait(host, 1)
        kept.append(group.raft.first_index <= offer.snapshot.index + 1)
    assert all(kept[:15])
    assert kept[-1] == bool(state_bytes)


def test_the_budget_does_not_overtake_a_connected_member():
    stage = Stage(
        snapshot_keep_entries=Unset(1000), snapshot_interval_entries=Unset(10_000), max_inflight_messages=2
    )
    leader, late, _ = stage.cast()
    for _ in range(20):
        stage.write(leader)
    stage.hold((leader, late))
    for _ in range(50):
        stage.write(leader)
    group = stage.group(leader)
    assert leader.scheduler.shrinker.visit(group, horizon=1 << 62)
    stage.until(lambda: group.raft.first_index > 2)
    assert group.raft.first_index == stage.group(late).raft.last_index + 1


def facts(**changes):
    usual = {"base": 10, "old": 50, "applied": 100, "covered": 20, "own_tail": 0, "weight": 50_000}
    more = {"member_needs": 100, "reader_needs": 100, "state_bytes": 100, "obstacle": None}
    return GroupLogFacts(**usual | more | changes)


@pytest.mark.parametrize(
    ("changes", "free_bytes", "expected"),
    [
        ({}, None, (Step.SNAPSHOT, 50, None)),
        ({"covered": 60}, None, (Step.CUT, 50, None)),
        ({"weight": 300}, None, (Step.CUT, 20, None)),
        ({"member_needs": 30}, None, (Step.SNAPSHOT, 30, budget.MEMBER)),
        ({"member_needs": 10}, None, (Step.KEEP, 10, budget.MEMBER)),
        ({"applied": 10, "covered": 10}, None, (Step.KEEP, 10, budget.UNAPPLIED)),
        ({"state_bytes": 100_000}, None, (Step.SNAPSHOT, 50, None)),
        ({"state_bytes": 100_001}, None, (Step.CUT, 20, budget.LARGE_STATE)),
        ({"state_bytes": 20_000}, 1 << 20, (Step.SNAPSHOT, 50, None)),
        ({"state_bytes": 30_000}, 1 << 20, (Step.CUT, 20, budget.LARGE_STATE)),
        ({"state_bytes": 20_000}, 30_000, (Step.CUT, 20, budget.NO_ROOM)),
    ],
)
def test_what_a_visit_decides(changes, free_bytes, expected):
    decision = decide(facts(**changes), free_bytes)
    assert (decision.step, decision.index, decision.reason) == expected


def test_a_round_is_spread_over_half_the_budget_and_settles_where_it_began():
    pace, visits = Pace(election_ticks=10), []
    for tick in range(1, 51):
        visits.append(pace.due(weight=600, written=10 * tick, budget=1000, groups=100))
        assert pace.settled == 0
        pace.visited(count=visits[-1], fruitful=True, horizon=tick, groups=100)
    assert visits == [2] * 50
    assert pace.settled == 1


def test_a_host_that_cannot_keep_its_budget_rests_between_rounds():
    pace, visits = Pace(election_ticks=10), 0
    for _ in range(1000):
        visits += (due := pace.due(weight=2000, written=0, budget=1000, groups=100))
        pace.visited(count=due, fruitful=False, horizon=1, groups=100)
    assert 100 * 5 < visits <= 100 * 10
