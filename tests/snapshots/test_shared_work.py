"""The budget's snapshots are shared work: small ones ride in the log, and others are written in batches."""

import errno
import random

import cbor2
import pytest

from multiraft.agreement import HostSettings
from multiraft.engine.snapshots import budget
from multiraft.engine.snapshots.budget import Costs
from multiraft.engine.snapshots.send import STATE
from multiraft.engine.snapshots.take import BATCHED_BYTES_MAX
from multiraft.interfaces import CapturedState
from multiraft.messages import Hello, Lane, MessageType
from multiraft.storage.memory import MemoryFiles
from multiraft.storage.snapshots import SnapshotFiles
from tests.host.machines import Counter
from tests.scheduler.bench_host import Answer, BenchHost
from tests.snapshots.test_budget import GROUPS, assert_all_run, opened, wait, write
from tests.storage.helpers import point

pytestmark = pytest.mark.slow

MEDIUM = 10_000
"""Too large for the log of `opened`."""


def padded(size, lazy=False):
    class Padded(Counter):
        padding = size

        def snapshot(self):
            chunks = [b"%d" % self.count, bytes(self.padding)]
            return iter(chunks) if lazy else chunks

        def restore(self, chunks):
            count, *_ = chunks
            self.count = int(count)

    return Padded


def files_of(host, group_id):
    return SnapshotFiles(host.files, "/data").files(group_id)


def counts(host):
    return [each.machine.count for each in host.scheduler.groups.values()]


def shrink(host, group, horizon=1 << 62):
    """Let the budget visit the group, by default for all its entries, and run passes up to the disk."""
    host.scheduler.shrinker._room = 1
    host.scheduler._snapshots.logged_bytes_max = MEDIUM // 2
    assert host.scheduler.shrinker.visit(group, horizon)
    host.passes()


def written(machine, **settings):
    host = BenchHost(machines=lambda _: machine(), **settings)
    group = host.create(1)
    wait(host, 25)
    write(host, 30)
    return host, group


def restarted(host, machine):
    again = BenchHost(host.power_cut(), lambda _: machine())
    wait(again, 25)
    return again


@pytest.mark.parametrize("lazy", [False, True])
def test_small_states_need_no_file(lazy):
    host = opened(padded(100, lazy))
    write(host, 300, size=500)
    assert host.scheduler.statistics().snapshots_taken > 5 * GROUPS
    assert host.files.list("/data/snapshots") == []
    assert counts(opened(padded(0), host.power_cut())) == [300] * GROUPS


@pytest.mark.parametrize("lazy", [False, True])
def test_larger_states_have_one_file_each_also_after_restarts(lazy):
    host = opened(padded(MEDIUM, lazy))
    for turn in range(1, 4):
        write(host, 100, size=500)
        assert [len(files_of(host, each)) for each in host.scheduler.groups] == [1] * GROUPS
        host = opened(padded(MEDIUM, lazy), host.power_cut())
        assert counts(host) == [100 * turn] * GROUPS


@pytest.mark.parametrize("size", [0, MEDIUM])
def test_the_budgets_file_beside_a_programs_goes_with_the_next_one_after_a_restart(size):
    machine = padded(MEDIUM)
    host, group = written(machine)
    write(host, 12, size=100_000)
    shrink(host, group)
    host.settle()
    host.scheduler.want_snapshot(group, asked := Answer())
    host.settle()
    twins = files_of(host, 1)
    assert [each.snapshot.index for each in twins] == [group.applied] * 2
    host = restarted(host, machine)
    group = host.scheduler.groups[1]
    group.machine.padding = size
    write(host, 12, size=100_000)
    shrink(host, group)
    host.settle()
    assert [each for each in files_of(host, 1) if each in twins] == [asked.value]


@pytest.mark.parametrize("lazy", [False, True])
def test_a_state_moves_between_the_log_and_files_as_its_size_changes(lazy):
    machine = padded(0, lazy)
    host, group = written(machine)
    for size in (0, MEDIUM, 2 * BATCHED_BYTES_MAX, MEDIUM, 0):
        group.machine.padding = size
        write(host, 12, size=100_000)
        shrink(host, group)
        host.settle()
        assert group.raft.first_index > group.applied
        assert (len(files_of(host, 1)), bool(group.log.state_bytes)) == ((1, False) if size else (0, True))
    assert counts(restarted(host, machine)) == [90]


@pytest.mark.parametrize("size", [0, MEDIUM])
def test_the_previous_file_stays_until_the_compaction_record_is_durable(size):
    host, group = written(padded(MEDIUM))
    shrink(host, group)
    host.settle()
    (previous,) = files_of(host, 1)
    write(host, 30, size=500)
    group.machine.padding = size
    shrink(host, group)
    for _ in range(3):
        host.snapshot_executor.run()
        host.passes()
    assert host.writer.jobs
    assert previous in files_of(host, 1)
    assert counts(restarted(host, padded(0))) == [60]


def test_a_group_is_left_alone_until_its_compaction_record_is_durable():
    """A second record would go by the durable log, and so back to a snapshot that is about to be deleted."""
    host, group = written(padded(MEDIUM))
    tail = host.store.place_before(0)
    write(host, 30, size=500)
    shrink(host, group, horizon=tail)
    host.settle()
    write(host, 30, size=500)
    group.machine.padding = 0
    snapshots = host.scheduler._snapshots
    snapshots.shrink(group, group.raft.first_index)
    host.passes()
    assert host.writer.jobs
    host.scheduler.shrinker.visit(group, horizon=1 << 62)
    host.settle()
    assert group.log.snapshot_point.index == group.applied
    assert group.log.state_bytes


@pytest.mark.parametrize("size", [0, MEDIUM])
@pytest.mark.parametrize("keep", [0, 5])
def test_a_program_gets_a_file_that_outlives_the_budgets_snapshots(size, keep):
    host, group = written(padded(size), max_snapshot_files=keep)
    shrink(host, group)
    host.settle()
    host.scheduler.want_snapshot(group, asked := Answer())
    host.settle()
    for _ in range(3):
        write(host, 30, size=500)
        shrink(host, group)
        host.settle()
    assert [each for each in files_of(host, 1) if not each.for_budget] == [asked.value]
    assert next(SnapshotFiles(host.files, "/data").read(asked.value)) == b"30"
    assert counts(restarted(host, padded(0))) == [120]


@pytest.mark.parametrize("asks", [False, True])
def test_a_received_file_goes_too_but_not_what_a_program_got_at_its_index(asks):
    host = BenchHost()
    group = host.create(1, hosts=3)
    host.receive_snapshot(group, 50)
    host.settle()
    if asks:
        host.scheduler.want_snapshot(group, asked := Answer())
        host.settle()
    host.elect(group)
    for _ in range(30):
        host.propose(group, b"x")
        host.settle()
        host.acknowledge(group, 2, 3)
    shrink(host, group)
    host.settle()
    assert files_of(host, 1) == ([asked.value] if asks else [])


def test_a_state_in_the_log_is_sent_as_the_file_that_would_have_been_written():
    host = BenchHost(machines=lambda _: Counter())
    group = host.create(1, hosts=3)
    host.elect(group)
    for _ in range(30):
        host.propose(group, b"x")
        host.settle()
        host.acknowledge(group, 2)
    shrink(host, group)
    host.settle()
    host.scheduler.peer_up(Hello("c", 3, 1, "h3:1", HostSettings.of(host.config)), Lane.BULK)
    host.hear(group, 3, MessageType.HEARTBEAT_RESP, term=group.raft.term)
    host.settle()
    (body,) = [each.body for _, _, (_, _, each) in host.wires.sent if getattr(each, "topic", None) == STATE]
    assert not files_of(host, 1)
    store = SnapshotFiles(MemoryFiles(), "/data")
    file = store.write(1, group.generation, group.log.snapshot_point, [b"30"])
    assert cbor2.loads(body)[-1] == b"".join(store.raw(file, 0))


def test_a_group_whose_state_is_in_the_log_can_be_forced_to_go_on():
    host, group = written(Counter)
    shrink(host, group)
    host.settle()
    write(host, 5)
    host.recovery.force(group, 1, 99, forced := Answer())
    wait(host, 25)
    assert forced.value.machine.count == 35
    assert counts(restarted(host, Counter)) == [35]


def test_an_error_of_the_disk_costs_one_group_one_round():
    host = opened(padded(MEDIUM))
    host.files.open("/data/snapshots/3", create=True).close()
    write(host, 100, size=500)
    assert [each.id for each in host.scheduler.groups.values() if each.raft.first_index == 2] == [3]
    host.files.remove("/data/snapshots/3")
    write(host, 100, size=500)
    assert host.scheduler.groups[3].raft.first_index > 2
    assert_all_run(host)


def test_a_batch_is_durable_when_it_returns_and_one_failure_spares_the_others():
    def failing():
        yield b"half"
        raise OSError(errno.EIO, "the disk failed")

    for seed in range(20):
        files = MemoryFiles()
        files.make_folder("/data")
        files.sync_folder("/")
        states = [CapturedState(n, 0, point(5), failing() if n == 2 else [b"%d" % n]) for n in (1, 2, 3)]
        first, error, third = SnapshotFiles(files, "/data").write_for_budget(states)
        assert error.errno == errno.EIO
        files.crash(random.Random(seed).randrange)
        store = SnapshotFiles(files, "/data")
        assert [store.files(n) for n in (1, 2, 3)] == [[first], [], [third]]
        assert [*store.read(third)] == [b"3"]


def test_many_small_snapshots_are_under_way_at_once_but_few_large_or_slow_ones():
    costs = Costs()
    assert costs.share(0) == 0.5, "nothing is known yet"
    for _ in range(30):
        costs.note(100, 0.00001)
    assert costs.share(100) == 1 / budget.VISITS_MAX
    assert costs.share(1 << 30) == 0.5
    costs.note(100, 0.05)
    assert costs.share(100) == 0.5


def test_states_take_a_bounded_part_of_the_log():
    assert budget.logged_bytes_max(1 << 30, 5000) == 16 << 10
    assert 50_000 * budget.logged_bytes_max(1 << 30, 50_000) <= (1 << 30) / 8
