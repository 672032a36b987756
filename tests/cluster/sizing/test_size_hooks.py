"""Ranges of an application's own state machine split and merge by the size that it reports."""

import threading

import pytest
from structlog.testing import capture_logs

from tests.cluster.test_any_key import clusters
from tests.host.helpers import until
from tests.testing.test_testing_splits import Sharded

pytestmark = pytest.mark.slow

MIB = 1 << 20


class Sized(Sharded):
    """Each name stands for as many bytes as its sum."""

    def estimate_size(self):
        assert (threading.current_thread() is threading.main_thread()) != self.blocking
        if self.sums.get("broken"):
            raise RuntimeError("no size")
        return sum(self.sums.values())

    def choose_split_key(self):
        return sorted(self.sums)[len(self.sums) // 2].encode() if len(self.sums) > 1 else None


class Blocking(Sized):
    blocking = True


def starts(cluster):
    ranges = (group.machine.key_range for group in cluster.host.groups.values())
    return sorted(keys.start for keys in ranges if keys is not None)


async def add(cluster, key, amount):
    return await cluster.propose(key, b"%s %d" % (key, amount))


@pytest.mark.parametrize("kind", [Sized, Blocking])
async def test_a_range_splits_when_it_grows_and_merges_when_it_shrinks(tmp_path, kind):
    async with clusters(tmp_path, 1, (), lambda _: kind()) as (cluster,):
        await cluster.configure(split_bytes=MIB, split_after_s=0, merge_after_s=1)
        for key in (b"a", b"m"):
            await add(cluster, key, MIB)
        await until(lambda: starts(cluster) == [b"", b"m"], 60)
        for key in (b"a", b"m"):
            assert await add(cluster, key, 1 - MIB) == 1
        await until(lambda: starts(cluster) == [b""], 60)
        assert await cluster.query(b"a", None) == {"a": 1, "m": 1}


async def test_ranges_that_are_large_or_whose_hook_fails_do_not_merge(tmp_path):
    with capture_logs() as logs:
        async with clusters(tmp_path, 1, (b"b", b"m", b"n", b"x", b"y"), lambda _: Sized()) as (cluster,):
            await add(cluster, b"broken", 1)
            for key in (b"m", b"n"):
                await add(cluster, key, 5 * MIB)
            await cluster.configure(split_bytes=MIB, merge_after_s=2)
            await until(lambda: b"y" not in starts(cluster), 60)  # the two empty ranges at the end
            assert starts(cluster) == [b"", b"b", b"m", b"n", b"x"]
            assert any("no size" in each.get("error", "") for each in logs)
            await add(cluster, b"broken", -1)
            await until(lambda: starts(cluster) == [b"", b"m", b"n", b"x"], 60)
