"""Whatever happens between the start and the end of one of the budget's snapshots, no state is lost."""

import json

import pytest

from multiraft.storage.snapshots import SnapshotFiles
from tests.scheduler.bench_host import Answer
from tests.snapshots.follower import (
    ENDS,
    GROUP,
    MACHINES,
    Blocking,
    BlockingOnDemand,
    Follower,
    Listed,
    OnDemand,
    Stored,
    during_a_snapshot,
)

pytestmark = pytest.mark.slow

every_machine = pytest.mark.parametrize("kind", MACHINES)
every_laggard = pytest.mark.parametrize("held", ["worker", "disk"])


def run_without(follower, held):
    while follower.step(held):
        pass


@every_machine
@pytest.mark.parametrize("ends_with", ENDS)
def test_the_power_fails(kind, ends_with):
    for follower in during_a_snapshot(kind, ends_with):
        follower.restart()
        follower.assert_whole()


@every_machine
@every_laggard
def test_more_entries_are_applied(kind, held):
    for follower in during_a_snapshot(kind):
        follower.append()
        run_without(follower, held)
        follower.assert_whole()


@every_machine
@every_laggard
def test_a_newer_snapshot_comes_from_the_leader(kind, held):
    for follower in during_a_snapshot(kind):
        follower.receive_snapshot()
        run_without(follower, held)
        follower.rest()
        assert follower.group.status().snapshot_index == follower.wanted[-1][0]
        follower.assert_whole()


@every_machine
def test_the_power_fails_at_any_step_of_installing_the_newer_snapshot(kind):
    """Once the log has recorded it, the leader counts on it. The machine's own `restore` may be lost."""
    for steps in range(20):
        follower = Follower(kind)
        follower.write_until_a_snapshot_starts()
        follower.receive_snapshot()
        run_without(follower, "worker")
        is_over = not all(follower.step() for _ in range(steps))
        follower.restart()
        follower.assert_whole()
        if is_over:
            return
    raise AssertionError("the installation does not end")


@pytest.mark.parametrize(("kind", "threads"), [(OnDemand, 1), (BlockingOnDemand, 1), (BlockingOnDemand, 2)])
@pytest.mark.parametrize("is_reported_late", [False, True])
@pytest.mark.parametrize("syncs_again", [False, True])
def test_a_sync_from_before_a_restore_does_not_free_the_received_file(
    kind, threads, is_reported_late, syncs_again
):
    """Until the next sync, only that file has the state after a power cut."""
    follower = Follower(kind, machine_threads=threads)
    follower.append()
    follower.rest()
    follower.restart()
    follower.rest()
    host, machine = follower.host, follower.machine
    files = SnapshotFiles(host.files, "/data")

    host.scheduler.make_durable(follower.group)
    host.passes()
    follower.receive_snapshot()
    host.passes()
    host.writer.sync()
    host.passes()  # it is recorded, and its restore waits behind the sync
    assert machine.drive == []
    host.settle()
    if is_reported_late:  # the workers report in order, but the file's safety must not hang on that
        host.scheduler._snapshots.spare.synced(follower.group, captured=2, stands=2)
        host.scheduler._snapshots.spare.look(follower.group)
        host.settle()
    assert (machine.entries, machine.drive) == (follower.wanted, [(2, b"2")])
    assert len(files.files(GROUP)) == 1

    if syncs_again:
        host.tick(host.config.election_ticks)
        follower.rest()
        assert (machine.drive, files.files(GROUP)) == (follower.wanted, [])
    follower.restart()
    follower.assert_whole()


@every_machine
@pytest.mark.parametrize("is_later_state", [False, True])
def test_a_program_asks_for_a_snapshot_and_keeps_its_file(kind, is_later_state):
    for follower in during_a_snapshot(kind):
        if is_later_state:
            follower.append()
            run_without(follower, "worker")
        state = [*follower.machine.entries]
        follower.host.scheduler.want_snapshot(follower.group, asked := Answer())
        follower.rest()
        follower.machine.calls.clear()
        follower.write_until_a_snapshot_starts()
        follower.rest()
        found = json.loads(b"".join(SnapshotFiles(follower.host.files, "/data").read(asked.value)))
        assert [(index, data.encode()) for index, data in found][: len(state)] == state
        follower.assert_whole()


@every_machine
@every_laggard
def test_the_group_is_removed(kind, held):
    """A later group with its id finds nothing of it."""
    for follower in during_a_snapshot(kind):
        follower.host.registry.remove_group(GROUP, removed := Answer())
        run_without(follower, held)
        follower.rest()
        assert (removed.told, removed.error, follower.host.failures) == (True, None, [])
        assert (follower.machine.calls[-1], follower.machine.drive) == ("discard", [])
        assert follower.host.store.groups() == {}
        assert SnapshotFiles(follower.host.power_cut(), "/data").groups() == []


def failing(kind, error):
    class Failing(kind):
        has_failed = False

        def sync(self):
            """As after a failed fsync, a second call succeeds although writes were lost."""
            self.calls.append("sync")
            if not Failing.has_failed:
                Failing.has_failed = True
                raise error("writes may be lost")

    return Failing


class BlockingStored(Stored):
    blocking = True


@pytest.mark.parametrize("error", [OSError, RuntimeError])
@pytest.mark.parametrize("kind", [Stored, BlockingStored, OnDemand, BlockingOnDemand])
def test_a_durable_machine_stops_with_all_its_log_if_the_budgets_sync_fails(kind, error):
    follower = Follower(failing(kind, error))
    follower.write_until_a_snapshot_starts()
    follower.rest()
    assert "writes may be lost" in str(follower.group.failed or follower.host.failures)
    follower.restart()
    follower.rest()
    assert follower.machine.entries == follower.wanted


@pytest.mark.parametrize("kind", [Listed, Blocking])
def test_a_machine_in_memory_goes_on_if_the_budgets_sync_fails(kind):
    follower = Follower(failing(kind, RuntimeError))
    follower.write_until_a_snapshot_starts()
    follower.assert_whole()
