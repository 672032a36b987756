"""`check_cluster` passes correct machines, and finds planted bugs."""

import re
from collections import Counter

import pytest

from docs.examples.ordered import Range, Store
from multiraft.testing import check_cluster, check_database, check_machine
from tests.served.machines import Tally
from tests.tiers import variants

pytestmark = pytest.mark.slow
FAULTS = {"crash", "partition", "pause", "slow_disk"}


def check_store(kind=Range, **options):
    class Planted(Store):
        def __call__(self, group):
            return kind(self, group)

    async def setup(_):
        acknowledged.clear()

    async def workload(cluster, random):
        key = random.randbytes(6)
        assert await cluster.propose(key, key, idempotency_key=random.choice([key, None])) is None
        acknowledged.add(key)

    async def audit(cluster):
        parts = cluster.scan(b"", None, lambda start, end: ["items", start, end, -1])
        assert not acknowledged - {key async for part in parts for key, _ in part.answer}, "keys are lost"

    acknowledged = set()
    return check_cluster(Planted, workload, setup=setup, verify=audit, **options)


def test_the_example_passes():
    report = check_store(seeds=3)
    assert report.faults.keys() == {*FAULTS, "move", "split", "merge"}
    assert report.calls.keys() == {"apply", "query", "restore", "split", "merge"}
    proposals = [(b"%d" % (n % 7), b"x" * (n % 3)) for n in range(30)]
    check_machine(Store, proposals, queries=[["items", b"", None, -1], ["get", b"3"]], seeds=10)


class Forgetful(Range):
    def split(self, entry, right):
        self.sql("DELETE FROM items WHERE key = ?", entry.data)
        super().split(entry, right)


class Hasty(Range):
    def apply(self, entries):
        for _ in range(1000):
            pass
        with self.changing(entries[-1].index):
            pass
        self.store.db.execute("RELEASE batch").execute("SAVEPOINT batch")
        return super().apply(entries)


class Halting(Range):
    def split(self, entry, right):
        for each in filter(None, (self, right)):
            with each.changing(entry.index):
                pass
        self.store.db.execute("RELEASE batch").execute("SAVEPOINT batch")
        super().split(entry, right)


class Raising(Range):
    def restore(self, _):
        raise KeyError("planted")


@pytest.mark.parametrize(
    ("kind", "problem"),
    [
        (Forgetful, "keys are lost"),
        (Hasty, "replicas differ|keys are lost"),
        (Halting, "on host|keys are lost"),
        (Raising, "restore.*planted"),
    ],
)
def test_a_bug_is_found_and_replays_from_its_seed(kind, problem):
    with pytest.raises(AssertionError, match=problem) as first:
        check_store(kind)
    seed = int(re.search(r"check_cluster\(..., seeds=\[(\d+)\]", str(first.value))[1])
    with pytest.raises(AssertionError) as again:
        check_store(kind, seeds=[seed])
    assert str(again.value) == str(first.value)


def check_sums(machines=Tally, **options):
    async def setup(_):
        counts.clear()

    async def workload(cluster, random):
        counts["sent"] += 1
        await cluster.propose(random.randbytes(1), b"")
        least = counts["acknowledged"] = counts["acknowledged"] + 1
        total = sum([part.answer async for part in cluster.scan(b"", None, lambda *span: span)])
        assert least <= total <= counts["sent"]

    counts = Counter()
    return check_cluster(machines, workload, setup=setup, **options)


@pytest.mark.parametrize("blocking", variants([False, True], in_ci=[True]))
def test_a_sum_over_a_scan_is_right_while_ranges_change(blocking):
    report = check_sums(type("Machine", (Tally,), {"blocking": blocking}), seeds=1, faults=[])
    assert report.faults.keys() == {"move", "split", "merge"}


def test_only_the_named_faults_happen():
    report = check_database([], lambda db, _: db.put(b"a", b"1"), seeds=1, faults=["pause", "slow_disk"])
    assert report.faults.keys() & FAULTS == {"pause", "slow_disk"}
    for faults in (["flood"], "crash"):
        with pytest.raises(ValueError, match="slow_disk"):
            check_sums(faults=faults)


def test_files_that_all_hosts_would_share_are_reported(tmp_path):
    store = Store(tmp_path)
    with pytest.raises(AssertionError, match="data_dir"):
        check_cluster(store, lambda cluster, _: cluster.propose(b"a", b"1"))
    store.close()


def test_ranges_can_be_created_by_the_workload():
    async def workload(cluster, random):
        await cluster.create_range(key := b"%d" % random.randrange(4), key + b"/")
        await cluster.propose(key, b"")

    report = check_cluster(Tally, workload, setup=lambda cluster: cluster.drop_range(b""), seeds=1, seconds=3)
    assert report.outcomes["completed"] > 10
