"""A host that returns gets a snapshot where that is much quicker than a replay, and only there.

The machines move their host's clock, so a returning host's `busy_s` is what its way of catching up has cost.
"""

import pytest
import trio

from multiraft import StateMachine
from multiraft.engine.groups.tail import Tail
from multiraft.engine.snapshots.budget import REPLAY_S, UNTOLD_REPLAY_S, Replays
from multiraft.engine.snapshots.lacking import LackedEntries
from tests.snapshots.hosts import BUDGET, BUSY, Blocking, Durable, Hosts, InMemory, Unmeasured

pytestmark = pytest.mark.slow

MIB = 1 << 20


class Slow:
    """Mixed into a machine of hosts.py."""

    call_s = entry_s = snapshot_s = write_s = restore_s = 0.0

    def spend(self, seconds):
        if self.site.host is not None and self.group != BUSY:  # no host: it is starting
            self.site.host.time += seconds
            self.site.busy_s += seconds

    def apply(self, entries):
        self.spend(self.call_s + self.entry_s * len(entries))
        return super().apply(entries)

    def snapshot(self):
        self.site.snapshots += 1
        self.spend(self.snapshot_s)
        return self.lazily(super().snapshot()) if self.write_s else super().snapshot()

    def lazily(self, chunks):
        self.spend(self.write_s)
        yield from chunks

    def restore(self, chunks):
        self.spend(self.restore_s)
        super().restore(chunks)


class MeasuredLater(Unmeasured):
    """As a SQL tenant: on a thread of a pool, and its size comes from a worker."""

    blocking = True

    def _multiraft_measure(self):
        return lambda: self.site.hosts.sizes[self.group]


class Outage(Hosts):
    """Three hosts with slow machines and a log that is far from its budget."""

    def __init__(self, kind, sizes, costs, **settings):
        self.slow = [*sizes]
        slow = type("Machine", (Slow, kind), costs)
        super().__init__(slow, sizes, **{"max_log_bytes": 1 << 30, "machine_threads": 4} | settings)
        self.away = self.sites[2]
        for site in self.sites:
            site.busy_s, site.snapshots = 0.0, 0

    def begin(self):
        self.load(1)
        self.tick(20)
        self.away.cut_power()
        self.lead(self.running()[0])
        return self

    def load(self, entries, batch=100):
        """So many for each group, with a tick for each batch."""
        for _ in range(0, entries, batch):
            for group in self.slow:
                site, count = self.leader(group), min(batch, entries)
                site.host.propose(site.groups[group], *[b"x"] * count)
                self.written[group] += count
                self.tick()
        self.tick(15)

    def end(self):
        """Returns the groups that were copied."""
        self.away.busy_s = 0.0
        self.away.start()
        return self.copied(self.away)


@pytest.mark.parametrize("kind", [InMemory, Durable, Unmeasured, Blocking, MeasuredLater])
@pytest.mark.parametrize(("entry_s", "entries", "batch"), [(0.0005, 50_000, 200), (0.00008, 120_000, 1000)])
def test_a_long_history_is_not_replayed(kind, entry_s, entries, batch):
    hosts = Outage(kind, {1: MIB}, {"entry_s": entry_s}).begin()
    hosts.load(entries, batch)
    assert hosts.end() == [1]
    assert hosts.away.busy_s < 3.5


@pytest.mark.parametrize("kind", [InMemory, Durable, Unmeasured, MeasuredLater])
@pytest.mark.parametrize("entries", [9000, 10_000, 12_000])
def test_a_tenant_of_12_mb_is_copied_wherever_its_interval_ends(kind, entries):
    hosts = Outage(kind, {1: 12_000_000}, {"entry_s": 0.00125}).begin()
    hosts.load(entries)
    assert hosts.end() == [1]
    assert hosts.away.busy_s < 3.5


def test_entries_that_were_kept_at_the_interval_go_when_slow_ones_follow():
    hosts = Outage(Durable, {1: MIB}, {}).begin()
    hosts.load(11_000, 1000)
    assert hosts.leader(1).groups[1].raft.first_index < 10
    hosts.kind.entry_s = 0.1
    hosts.load(50, 1)
    assert hosts.end() == [1]


def test_a_snapshot_just_before_the_look_does_not_keep_them():
    """Nothing is applied afterwards, so there can be no further snapshot."""
    hosts = Outage(Durable, {1: MIB}, {}).begin()
    hosts.load(2000)
    hosts.kind.entry_s = 1.0
    for _ in range(5):
        hosts.write([1])
    for site in hosts.running():
        site.make_durable(site.groups[1])
    hosts.tick(15)
    assert hosts.end() == [1]


@pytest.mark.parametrize("kind", [Durable, MeasuredLater])
def test_moderate_replays_of_many_groups_share_one_allowance(kind):
    hosts = Outage(kind, dict.fromkeys(range(1, 21), 500_000), {"entry_s": 0.0005}).begin()
    hosts.load(1800, 200)
    assert 16 <= len(hosts.end()) < 20
    assert hosts.away.busy_s <= REPLAY_S


def test_states_of_unknown_size_share_it_at_the_end_of_their_intervals():
    hosts = Outage(Unmeasured, dict.fromkeys(range(1, 9), 0), {"entry_s": 0.00045}).begin()
    hosts.load(11_000, 1000)
    assert len(hosts.end()) >= 7
    assert hosts.away.busy_s <= UNTOLD_REPLAY_S


@pytest.mark.parametrize("kind", [Durable, Unmeasured, MeasuredLater])
def test_the_budget_spares_no_slow_entries_of_quiet_groups(kind):
    sizes = dict.fromkeys(range(1, 11), 100_000)
    hosts = Outage(kind, sizes, {}, max_log_bytes=BUDGET).begin()
    hosts.kind.entry_s = 0.075
    hosts.load(40, 2)
    hosts.age(2)
    assert 8 <= len(hosts.end()) < 10
    assert hosts.away.busy_s <= (UNTOLD_REPLAY_S if kind is Unmeasured else REPLAY_S)


@pytest.mark.parametrize("kind", [InMemory, Durable])
@pytest.mark.parametrize("event", ["the leader is away", "a transfer", "restarts"])
@pytest.mark.parametrize("before", [1000, 8000])
def test_a_new_leader_sends_a_snapshot_too(kind, event, before):
    hosts = Outage(kind, {1: MIB}, {"entry_s": 0.001})
    if event == "the leader is away":
        hosts.away = hosts.sites[0]
    first, second = hosts.begin().running()
    hosts.load(before)
    if event == "restarts":
        for site in (second, first):
            site.cut_power()
            site.start()
            hosts.lead(second)
    hosts.load(9000 - before)
    hosts.lead(second)
    assert hosts.end() == [1]
    assert hosts.away.busy_s < 3.5


def test_a_set_interval_is_followed_and_keeps_no_slow_entries():
    hosts = Outage(MeasuredLater, {1: MIB}, {"entry_s": 0.001}, snapshot_interval_entries=6000).begin()
    hosts.load(5000)
    assert [site.snapshots for site in hosts.running()] == [0, 0]
    hosts.load(1500)
    assert hosts.end() == [1]


@pytest.mark.parametrize("kind", [InMemory, Durable, Unmeasured, MeasuredLater])
def test_slow_entries_of_the_default_tail_are_not_replayed(kind):
    hosts = Outage(kind, {1: 100_000}, {"entry_s": 0.05}).begin()
    hosts.load(950, 10)
    assert hosts.end() == [1]
    assert hosts.away.busy_s <= REPLAY_S


def test_many_groups_that_each_missed_less_than_the_tail_are_copied():
    hosts = Outage(MeasuredLater, dict.fromkeys(range(1, 41), 100_000), {"entry_s": 0.00125}).begin()
    hosts.load(900, 450)
    assert len(hosts.end()) >= 37
    assert hosts.away.busy_s <= REPLAY_S


@pytest.mark.parametrize("kind", [InMemory, Durable])
def test_the_log_is_cut_down_to_a_tail_that_is_set(kind):
    hosts = Outage(kind, {1: MIB}, {"entry_s": 0.002}, snapshot_keep_entries=100).begin()
    hosts.load(3000)
    for group in (site.groups[1] for site in hosts.running()):
        assert group.raft.first_index - 1 <= group.snapshot_index - 100
    assert hosts.end() == [1]


@pytest.mark.parametrize(("kind", "copied"), [(Durable, [1]), (InMemory, [])])
def test_a_set_interval_of_bytes_prevents_only_files(kind, copied):
    hosts = Outage(kind, {1: MIB}, {"entry_s": 0.002}, snapshot_interval_bytes=1 << 28).begin()
    hosts.load(9000)
    assert hosts.end() == copied


@pytest.mark.parametrize("kind", [InMemory, Durable])
def test_a_set_interval_that_is_shorter_than_the_default_tail_cuts_into_it(kind):
    hosts = Outage(kind, {1: 100_000}, {"entry_s": 0.05}, snapshot_interval_entries=50).begin()
    hosts.load(500, 10)
    assert hosts.end() == [1]


@pytest.mark.parametrize("batch", [1, 100])
def test_slow_single_entries_are_not_taken_for_a_fixed_cost(batch):
    """Whether the machine has had batches or not, and although those were much quicker for each entry."""
    hosts = Outage(MeasuredLater, {1: MIB}, {"entry_s": 0.0002}).begin()
    hosts.load(2 * batch, batch)
    hosts.kind.entry_s = 0.02
    hosts.load(300, 1)
    assert hosts.end() == [1]


# --- where the rule must change nothing ---------------------------------------------------------------


@pytest.mark.parametrize(
    ("kind", "size", "entry_s", "entries", "settings"),
    [
        pytest.param(Durable, MIB, 0.00001, 25_000, {}, id="a quick machine"),
        pytest.param(Durable, 0, 0.0005, 3000, {}, id="a short replay"),
        pytest.param(Durable, 200 * MIB, 0.001, 15_000, {}, id="a large state"),
        pytest.param(MeasuredLater, 200 * MIB, 0.001, 15_000, {}, id="a large state that a worker measures"),
        pytest.param(Unmeasured, 0, 0.001, 5000, {}, id="a state of unknown size"),
        pytest.param(Unmeasured, 0, 0.0007, 10_100, {}, id="the same across the end of an interval"),
        pytest.param(Durable, 30_000_000, 0.001, 6000, {}, id="a copy that a narrow link would make slower"),
        pytest.param(Durable, 0, 0.05, 900, {"snapshot_keep_entries": 1000}, id="a tail that is set"),
    ],
)
def test_no_further_snapshot_is_taken_or_sent(kind, size, entry_s, entries, settings):
    hosts = Outage(kind, {1: size}, {"entry_s": entry_s}, **settings).begin()
    hosts.load(entries)
    assert [site.snapshots for site in hosts.running()] == [entries // 10_000] * 2
    assert hosts.end() == []


@pytest.mark.parametrize(("size", "batch"), [(50 * MIB, 1), (MIB, 100)])
def test_the_fixed_cost_of_calls_causes_no_copy(size, batch):
    """One batch shows that cost. Without one, only the size of the state protects it."""
    hosts = Outage(Durable, {1: size}, {"call_s": 0.005}).begin()
    hosts.load(batch, batch)
    hosts.load(1200, 1)
    assert hosts.end() == []
    assert hosts.away.busy_s < 0.1


@pytest.mark.parametrize("kind", [InMemory, Durable])
def test_a_short_replay_risks_no_slow_restore(kind):
    hosts = Outage(kind, {1: MIB}, {"entry_s": 0.001, "restore_s": 30}).begin()
    hosts.load(2500)
    assert hosts.end() == []


@pytest.mark.parametrize("kind", [Durable, Unmeasured, MeasuredLater])
def test_the_budget_spares_a_few_slow_entries_of_many_large_states(kind):
    sizes = dict.fromkeys(range(1, 21), 16 * MIB)
    hosts = Outage(kind, sizes, {}, max_log_bytes=BUDGET)
    hosts.write(sizes, 1, 5000)  # a lighter log is not worth a snapshot
    hosts.begin().kind.entry_s = 0.1
    hosts.load(2, 1)
    hosts.age(2)
    assert all(hosts.sites[0].groups[each].raft.first_index > 2 for each in sizes), "the budget has acted"
    hosts.kind.entry_s = 0.0
    assert hosts.end() == []


def test_a_state_in_memory_that_turns_out_large_is_not_copied():
    hosts = Outage(InMemory, {1: 32 * MIB}, {"entry_s": 0.0006}).begin()
    hosts.load(9000)
    assert [site.snapshots for site in hosts.running()] == [1, 1]
    assert hosts.end() == []


def test_a_machine_that_cannot_restore_keeps_its_entries():
    hosts = Outage(InMemory, {1: 0}, {"entry_s": 0.001, "restore": StateMachine.restore}).begin()
    hosts.load(5000)
    assert hosts.end() == []


def test_nothing_is_cut_early_while_all_are_there_or_after_the_return():
    hosts = Outage(Durable, {1: 0}, {"entry_s": 0.002})
    hosts.load(4000)
    hosts.begin().tick(200)
    assert hosts.end() == []
    hosts.load(4000)
    assert [site.snapshots for site in hosts.sites[:2]] == [0, 0]


@pytest.mark.parametrize("batch", [100, 1000])
def test_a_reader_keeps_its_entries(batch):
    """Within the default tail, and behind it."""
    hosts = Outage(Durable, {1: 0}, {"entry_s": 2 / batch}).begin()
    group = hosts.leader(1).groups[1]
    for _ in range(5):
        trio.run(Tail.of(group).read, 1)
        hosts.load(batch)
    assert group.raft.first_index == 2


@pytest.mark.parametrize(
    ("kind", "step"), [(InMemory, "snapshot_s"), (InMemory, "write_s"), (Blocking, "snapshot_s")]
)
@pytest.mark.parametrize(("step_s", "copied"), [(1, [1]), (3, [])])
def test_a_small_state_that_turns_out_slow_to_write_is_not_copied(kind, step, step_s, copied):
    hosts = Outage(kind, {1: MIB}, {"entry_s": 0.0006, step: step_s}).begin()
    hosts.load(9000)
    # A machine in memory has had an early one for its own restart, which cuts no log.
    assert [site.snapshots for site in hosts.running()] == [2 if kind is InMemory and copied else 1] * 2
    assert hosts.end() == copied


@pytest.mark.parametrize(("restore_s", "copied"), [(1, [1]), (3, [])])
def test_a_small_state_that_was_slow_to_restore_is_not_copied(restore_s, copied):
    hosts = Outage(Durable, {1: MIB}, {"entry_s": 0.0006, "restore_s": restore_s}).begin()
    hosts.load(9000)
    assert hosts.end() == [1], "no host could know yet"
    restored, hosts.away = hosts.away, hosts.sites[0]
    hosts.begin().lead(restored)
    hosts.load(9000)
    assert hosts.end() == copied


def test_replays_that_a_copy_would_shorten_share_their_allowance():
    replays = Replays()
    for group, seconds in {1: 0.6 * REPLAY_S, 2: 0.6 * REPLAY_S, 3: 100}.items():
        assert replays.add(group, seconds)
    assert not replays.is_too_long(3, copy_s=50)
    assert replays.is_too_long(3, copy_s=49)
    assert not replays.is_too_long(1, copy_s=0)
    assert not replays.is_too_long(1, copy_s=0)
    assert replays.is_too_long(2, copy_s=0)
    replays.forget(1)
    assert not replays.is_too_long(2, copy_s=0)


def test_a_cut_that_left_the_entries_is_repeated_only_when_their_time_has_doubled():
    replays = Replays()
    replays.add(1, 10)
    replays.note_cut(1)
    assert not replays.add(1, 10)
    assert replays.add(1, 1)


def test_a_cut_that_waited_for_the_interval_is_forgotten_when_the_host_is_back():
    hosts = Outage(InMemory, {1: 1000}, {"entry_s": 0.05}, snapshot_interval_entries=500).begin()
    hosts.load(450, 10)
    hosts.tick(30)
    assert not hosts.end()
    hosts.kind.entry_s = 0
    hosts.load(70, 10)
    hosts.tick(10)
    for site in hosts.sites[:2]:
        assert site.groups[1].snapshot_index >= 500
        assert site.groups[1].raft.first_index <= 2


def test_a_reader_that_has_seen_the_last_proposal_outlasts_the_cut(monkeypatch):
    hosts = Outage(InMemory, {1: 1000}, {}).begin()
    hosts.load(20, 10)
    with monkeypatch.context() as patch:  # so that an election comes before the decision
        patch.setattr(LackedEntries, "look_at_peers", lambda _: None)
        hosts.kind.entry_s = 5
        hosts.write([1])
        last = hosts.leader(1).groups[1].applied
        hosts.lead(hosts.sites[1])
    hosts.tick(40)
    for site in hosts.running():
        assert site.groups[1].raft.first_index == last + 1 <= site.groups[1].applied
