"""Keys of entries, scans, leaders and factories on one host."""

import gc
import pickle
import threading
from contextlib import asynccontextmanager
from copy import copy
from dataclasses import make_dataclass
from functools import partial

import attrs
import cbor2
import pytest
import trio

from multiraft import ConfigError, Entry, HostConfig, KeyRange, NotMember, StateMachine, open_host
from multiraft.cluster import ClusterConfig, open_cluster
from multiraft.cluster.scans import Parts
from multiraft.testing import check_machine
from tests.served.machines import Tally, Verbose


def config_in(folder):
    return HostConfig(data_dir=folder, listen="127.0.0.1:0", drain_s=0, segment_bytes=4 << 20)


@asynccontextmanager
async def filled(folder, machines=Tally):
    async with open_cluster(ClusterConfig(host=config_in(folder), boundaries=[b"50"]), machines) as cluster:
        await cluster.propose_many([(b"%02d" % n, b"") for n in range(100)])
        yield cluster


async def test_a_scan_counts_each_key_once_through_a_merge_and_a_split(tmp_path):
    async with filled(tmp_path) as cluster:
        parts = cluster.scan(b"10", b"90", lambda start, end: [start, end])
        assert attrs.astuple(await anext(parts)) == (b"10", b"50", 40)
        await cluster.merge(b"50")
        await cluster.split(b"80")
        assert attrs.astuple(await parts.asend(None)) == (b"50", b"80", 30)  # released as a generator
        assert [attrs.astuple(each) async for each in parts] == [(b"80", b"90", 10)]
        assert cluster.leader_of(b"00") == cluster.host.address
        await cluster.drop_range(b"")
        assert cluster.leader_of(b"00") is None
        assert [each.answer async for each in cluster.scan(b"", None, lambda *span: span)] == [20]


@pytest.mark.parametrize(("guessed", "end"), [(None, b"m"), (b"t", b"m"), (b"c", b"c")])
async def test_a_part_has_the_bounds_of_its_request_whatever_was_guessed(guessed, end):
    async def ask(_, request):
        return b"m", request

    async def guess(_):
        return guessed

    part = await anext(Parts(ask, guess, b"a", None, lambda *span: span))
    assert part.answer == [part.start, part.end] == [b"a", end]


async def test_a_blocking_machine_keeps_its_key_range_until_it_splits(tmp_path):
    class Slow(Tally):
        blocking = True

        def query(self, _):
            began.set()
            go_on.wait(30)
            seen.append(self.key_range)

    began, go_on, seen = threading.Event(), threading.Event(), []
    async with filled(tmp_path, Slow) as cluster, trio.open_nursery() as nursery:
        nursery.start_soon(cluster.query, b"40", None)
        await trio.to_thread.run_sync(began.wait)
        nursery.start_soon(cluster.split, b"10")
        while cluster.host.group(1).membership.key_range.end != b"10":  # noqa: ASYNC110
            await trio.sleep(0.01)
        go_on.set()
    assert seen == [KeyRange(b"", b"50")]


class Echo(StateMachine):
    def __init__(self, group, data_dir):
        self.made = [group, str(data_dir), data_dir.is_dir()]

    def apply(self, entries):
        assert all(Entry(*attrs.astuple(entry)) == entry for entry in entries)
        return [[pickle.loads(pickle.dumps(copy(entry))).key, *self.made] for entry in entries]


@pytest.mark.parametrize(
    "machines",
    [
        Echo,
        lambda data_dir, group: Echo(group, data_dir),
        lambda group, *, data_dir: Echo(group, data_dir),
        lambda data_dir: partial(Echo, data_dir=data_dir),
    ],
)
async def test_a_factory_learns_its_data_directory_and_an_entry_its_key(tmp_path, machines):
    async with filled(folder := tmp_path / "new" / "a", machines) as cluster:
        assert await cluster.propose(b"7", b"") == [b"7", 2, str(folder), True]
    async with open_host(config_in(folder := tmp_path / "b"), machines) as host:
        assert await (await host.create_group(5)).propose(b"") == [None, 5, str(folder), True]


@pytest.mark.parametrize("machines", [lambda data_dir: Echo(1, data_dir), lambda data_dir: data_dir + 1])
async def test_a_wrong_factory_is_refused(tmp_path, machines):
    with pytest.raises(ConfigError, match="machines"):
        async with filled(tmp_path, machines):
            pass


def test_check_machine_names_a_restore_that_depends_on_chunks():
    class ByChunk(Tally):
        def restore(self, chunks):
            for chunk in chunks:
                super().restore([chunk])

    class Empty(Tally):
        def restore(self, _):
            super().restore([cbor2.dumps({})])

    for kind in (ByChunk, Empty):
        with pytest.raises(AssertionError) as caught:
            check_machine(kind, [(b"a", b"")] * 20, queries=[b"a"], split_keys=[])
        assert ("chunk boundaries" in str(caught.value)) == (kind is ByChunk)


def test_a_subclass_of_entry_can_have_its_own_key():
    assert make_dataclass("Own", ["key", "n"], bases=(Entry,), frozen=True)(b"a", 1).key == b"a"


async def test_a_host_that_is_not_among_its_peers_starts_no_cluster_of_its_own(tmp_path):
    async with open_host(config_in(tmp_path / "a"), Tally) as other:
        with pytest.raises(NotMember):
            async with open_cluster(
                ClusterConfig(host=config_in(tmp_path / "b"), peers=[other.address]), Tally
            ):
                pass


async def test_answers_of_a_blocking_machine_are_freed_without_the_garbage_collector(tmp_path):
    async with open_host(config_in(tmp_path), Verbose) as host:
        group = await host.create_group(1)
        gc.collect()  # the answers of earlier tests
        gc.disable()
        try:
            alive = [(await group.query(1))[0] for _ in range(10)]
        finally:
            gc.enable()
    assert max(alive) <= 3
