"""A backlog reaches its machine in pieces that are sized by time, and by the bytes of their results."""

from contextlib import contextmanager
from math import inf

import pytest

from multiraft.cluster.control.overseer import Overseer
from multiraft.engine.liveness.leader_balance import SETTLE_TIMEOUTS
from multiraft.engine.queues.apply_job import PIECE_RESULT_BYTES, PIECE_S, PIECE_S_MAX, WORKER_PIECE_S
from multiraft.engine.scheduler.apply import ALLOWANCE_BYTES, OVERDUE_TICKS
from multiraft.interfaces import Machines
from multiraft.messages import MessageType
from tests.scheduler.bench_host import BenchHost
from tests.scheduler.many import Nothing
from tests.scheduler.test_apply_paths import send


class Costly(Nothing):
    """A proposal is its microseconds and a number, which is its result."""

    def __init__(self, lab):
        self.lab, self.blocking, self.got = lab, lab.blocking, []

    def apply(self, entries):
        costs, numbers = zip(*[map(int, entry.data.split()) for entry in entries], strict=True)
        self.lab.host.time += self.lab.call_s + sum(costs) / 1e6
        self.lab.calls.append((self, len(entries)))
        self.got += numbers
        return [*numbers]


class Store(Machines):
    def __init__(self, lab):
        self.lab = lab

    def __call__(self, _):
        return Costly(self.lab)

    @contextmanager
    def batch(self):
        yield
        self.lab.batches += 1
        self.lab.host.time += self.lab.batch_s


class Lab:
    call_s = batch_s = 0.0

    def __init__(self, where="inline"):
        self.where, self.blocking = where, where in ("worker", "pool")
        self.calls, self.batches, self.longest_s = [], 0, 0.0
        self.start(None)

    def start(self, files):
        machines = Store(self) if self.where == "shared" else lambda _: Costly(self)
        self.host = BenchHost(files, machines, machine_threads=1 + (self.where == "pool"), election_ticks=999)

    def work_off(self):
        host = self.host
        while True:
            began, batches = host.time, self.batches
            more = host.scheduler.run_pass() or host.writer.jobs or host.apply_executor.jobs
            assert self.batches <= batches + 1
            host.writer.sync()
            host.apply_executor.run()
            self.longest_s = max(self.longest_s, host.time - began)
            if not more:
                return


def proposals(count, cost_us):
    return [b"%d %d" % (cost_us, number) for number in range(count)]


@pytest.mark.parametrize("where", ["inline", "shared", "worker", "pool"])
@pytest.mark.parametrize("history", [0, 1, 8])
def test_one_large_run_is_applied_in_short_pieces_and_every_caller_gets_its_result(where, history):
    lab = Lab(where)
    group = lab.host.create()
    for _ in range(3):
        lab.host.propose(group, *proposals(history, 0))
        lab.work_off()
    answers = lab.host.propose(group, *proposals(2000, 1000))
    lab.work_off()
    assert [each.value for each in answers] == group.machine.got[3 * history :] == [*range(2000)]
    assert lab.longest_s < 2 * (WORKER_PIECE_S if lab.blocking else PIECE_S)
    assert len(lab.calls) < 120
    assert (group.proposals.held_bytes, group.raft.uncommitted_bytes, group.raft.log._applying_bytes) == (
        0,
    ) * 3


@pytest.mark.parametrize("where", ["inline", "shared"])
@pytest.mark.parametrize(("groups", "entries"), [(200, 1), (20, 30)])
def test_groups_with_slow_entries_take_turns_in_short_passes(where, groups, entries):
    lab = Lab(where)
    for group in [lab.host.create(id_) for id_ in range(1, groups + 1)]:
        lab.host.propose(group, *proposals(entries, 10_000))
    lab.work_off()
    assert sum(count for _, count in lab.calls) == groups * entries
    machines = [machine for machine, _ in lab.calls[: 5 * groups]]
    assert machines == [*dict.fromkeys(machines)] * min(entries, 5)
    assert lab.longest_s < 3 * PIECE_S


@pytest.mark.parametrize("where", ["inline", "worker"])
@pytest.mark.parametrize("call_s", [0, 0.03, 0.5])
def test_cheap_entries_get_large_pieces_whatever_a_call_costs(where, call_s):
    lab = Lab(where)
    group = lab.host.create()
    lab.host.propose(group, *proposals(100, 1))
    lab.work_off()
    lab.call_s, lab.calls = call_s, []
    lab.host.propose(group, *proposals(10_000, 1))
    lab.work_off()
    assert len(lab.calls) <= 15


def test_a_slow_commit_of_the_shared_store_is_spread_over_more_entries():
    lab = Lab("shared")
    group, lab.batch_s = lab.host.create(), 0.05
    lab.host.propose(group, *proposals(2000, 1000))
    lab.work_off()
    assert lab.batches < 30
    assert lab.longest_s < lab.batch_s + 1.1 * PIECE_S_MAX


@pytest.mark.parametrize("source", ["replay", "leader"])
def test_a_restarted_replica_is_caught_up_once_it_has_applied_its_backlog(source):
    lab = Lab()
    group, backlog = lab.host.create(hosts=3), proposals(1000, 1000)
    send(lab.host, group, backlog if source == "replay" else [b"0 0"])
    lab.start(lab.host.power_cut())
    host, group = lab.host, lab.host.scheduler.groups[7]
    send(host, group, *[backlog] * (source == "leader"), commits=False)
    place = {"index": group.raft.last_index, "log_term": 2}
    host.hear(group, 2, MessageType.APP, term=2, commit=group.raft.last_index, **place)
    while group.applied < group.raft.last_index:
        assert not group.caught_up
        began = host.time
        host.scheduler.run_pass()
        assert host.time - began < 2 * PIECE_S
    assert group.caught_up

    send(host, group, backlog, commits=False)
    host.hear(group, 2, MessageType.HEARTBEAT, term=2, commit=group.raft.last_index)
    host.scheduler.run_pass()
    assert group.apply_queue
    assert group.caught_up, "load alone makes no host unready"


@pytest.mark.parametrize("where", ["worker", "pool"])
def test_a_restarted_replica_catches_up_although_entries_commit_during_every_job(where):
    lab = Lab(where)
    send(lab.host, lab.host.create(hosts=3), [b"0 0"])
    lab.start(lab.host.power_cut())
    host, group = lab.host, lab.host.scheduler.groups[7]
    send(host, group, *[[b"0 0"]] * 8, commits=False)
    for commit in range(3, group.raft.last_index + 1):
        host.apply_executor.run()
        host.scheduler.run_pass()
        for index in (commit - 1, commit):
            place = {"index": group.raft.last_index, "log_term": 2}
            host.hear(group, 2, MessageType.APP, term=2, commit=index, **place)
            host.scheduler.run_pass()
    assert group.apply_queue
    assert group.caught_up


class Replies:
    """Each result counts for 1 MiB, unless it is 0."""

    full = False

    def size_of(self, results):
        return sum(map(bool, results)) << 20

    def is_full(self):
        return self.full


@pytest.mark.parametrize("where", ["inline", "shared", "worker", "pool"])
def test_large_results_come_a_few_at_a_time_and_wait_for_clients_but_not_for_ever(where):
    lab = Lab(where)
    host, piece = lab.host, 1 + (PIECE_RESULT_BYTES >> 20)
    replies = host.scheduler.replies = Replies()
    *large, small = (host.create(id_) for id_ in (7, 8, 9))
    replies.full = True
    for group in large:
        host.propose(group, *[b"0 1"] * 100)
    host.propose(small, *[b"0 0"] * 100)
    host.settle()
    assert [len(group.machine.got) for group in (*large, small)] == [1, 1, 100]
    for _ in range(4 * OVERDUE_TICKS):
        host.time += 1.001 * host.config.tick_interval_s
        host.settle()
    assert [len(group.machine.got) for group in large] == [1 + 2 * piece] * 2
    replies.full = False
    host.tick()
    host.settle()
    assert [len(group.machine.got) for group in large] == [100, 100]
    assert max(count for machine, count in lab.calls if machine is not small.machine) == piece


def test_groups_with_few_results_share_an_allowance_while_clients_are_behind():
    host = Lab("inline").host
    replies = host.scheduler.replies = Replies()
    replies.size_of, replies.full = lambda results: len(results) * ALLOWANCE_BYTES // 4, True
    groups = [host.create(id_) for id_ in range(1, 7)]
    for group in groups * 2:  # the first result shows their size
        host.propose(group, b"0 1")
        host.settle()
    assert [len(group.machine.got) for group in groups] == [2, 2, 2, 2, 1, 1]
    host.tick()
    host.settle()
    assert [len(group.machine.got) for group in groups] == [2] * 6


@pytest.mark.parametrize("where", ["worker", "pool"])
def test_a_restarted_host_asks_for_no_leadership_that_would_wait_behind_a_backlog(where):
    lab = Lab(where)
    behind, idle = lab.host.create(7, hosts=3), lab.host.create(9, hosts=3)
    send(lab.host, behind, proposals(1000, 1000))
    lab.start(lab.host.power_cut())
    host, balance = lab.host, lab.host.scheduler._balance
    behind, idle = host.scheduler.groups[7], host.scheduler.groups[9]
    send(host, idle, [b"0 0"])
    place = {"index": behind.raft.last_index, "log_term": 2}
    host.hear(behind, 2, MessageType.APP, term=2, commit=behind.raft.last_index, **place)
    host.passes()

    def asking():
        idle.attached_to = "its leader's host"
        groups = {group for _ in range(3 * SETTLE_TIMEOUTS * 999) for group in balance.tick()}
        idle.attached_to = None
        return groups

    assert idle.caught_up
    assert asking() == ({idle} if where == "pool" else set())
    lab.work_off()
    assert asking() == (set() if where == "pool" else {idle})


async def test_a_report_before_the_first_append_does_not_hide_a_backlog_from_the_planner():
    lab = Lab("worker")
    lab.host.create(7, hosts=3)
    lab.start(lab.host.power_cut())
    host, overseer = lab.host, Overseer.__new__(Overseer)
    overseer._host, overseer._catch_up = host.scheduler, (-1, inf)
    group = host.scheduler.groups[7]
    assert overseer._has_caught_up()  # its group may have no majority
    host.hear(group, 2, MessageType.APP, term=2, commit=1000, index=1000, log_term=2)
    host.settle()
    assert not overseer._has_caught_up()
