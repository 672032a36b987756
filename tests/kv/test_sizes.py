"""Which groups of the store divide by themselves, where keys are of very different weight or heat."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import cast
from zlib import crc32

import pytest
import trio
import trio.testing
from structlog.testing import capture_logs

from multiraft.cluster.machine.machines import Divisible
from multiraft.cluster.model.settings import Settings
from multiraft.cluster.model.table import Table
from multiraft.cluster.routing.router import Router
from multiraft.cluster.sizing import splitter
from multiraft.cluster.sizing.sizes import GROWN_ENTRIES, Sizes, halving
from multiraft.cluster.sizing.splitter import Splitter
from multiraft.cluster.sizing.uniter import Small
from multiraft.engine.groups.group import Group
from multiraft.kv.ranges import Ranges
from multiraft.ranges import KEY_BYTES_MAX
from multiraft.types import KeyRange
from tests.cluster.test_any_key import until
from tests.kv.hosts import open_one, wait_ready
from tests.ranges.machines import (
    ask,
    encode_multi,
    encode_operations,
    encode_put,
)

LIMIT = 1 << 20
KEYS = [b"k%05d" % number for number in range(6000)]


@asynccontextmanager
async def light_keys(folder: Path, count: int = len(KEYS)) -> AsyncIterator[tuple[Group, Sizes]]:
    """A group of a tenth of the limit, with too many keys to look at all. It is led here from now on."""
    async with open_one(folder, ranges=Ranges()) as (served, client):
        await wait_ready(client)
        group, sizes = served.host.group(1), Sizes()
        with trio.fail_after(30):
            while not group.machine.keys.switched:  # the command that is in flight at that moment is refused
                await group.propose(encode_operations(1, [["delete", b"none"]]))
                await trio.sleep(0.1)
        group.machine.written.clear()
        for at in range(0, count, 500):
            await group.propose(encode_multi([(key, b"v") for key in KEYS[:count][at : at + 500]]))
        assert isinstance(group.machine, Divisible)
        sizes.begin(group, group.machine)
        with trio.fail_after(30):
            yield group, sizes


def sampled(group: Group) -> int:
    assert isinstance(group.machine, Divisible)
    measure = group.machine.measure()
    assert measure is not None
    return measure()[0]


async def add_hashes(group: Group, *keys: bytes) -> None:
    for key in keys:
        await group.propose(
            encode_operations(1, [["set_fields", key, b"a", bytes(200_000), b"b", bytes(200_000)]])
        )


async def test_a_range_that_is_being_measured_keeps_no_compacted_files(tmp_path):
    """Reading all of it is paced and takes long. On a full disk, these files left no space for deletes."""

    def weigh(apart_bytes):
        for piece in group.machine.weigh(apart_bytes):
            database.compact(b"", b"\xff" * 9, thorough=True)
            while files:  # the host's own samples may hold them for a moment
                trio.from_thread.run(trio.sleep, 0.01)
                files.intersection_update(tmp_path.rglob("*.sst"))
            yield piece

    async with light_keys(tmp_path) as (group, sizes):
        database = group.machine.keys.state.database
        group.machine.sync()
        files = {*tmp_path.rglob("*.sst")}
        assert files
        sizes.begin(group, SimpleNamespace(measure=group.machine.measure, weigh=weigh))
        await sizes.look(LIMIT)
    assert not files


async def test_one_heavy_key_in_the_sample_makes_no_group_large(tmp_path: Path) -> None:
    """Its halves would have other samples, unite, and divide again."""
    async with light_keys(tmp_path) as (group, sizes):
        await group.propose(encode_put(min(KEYS, key=crc32), bytes(100_000)))
        assert sampled(group) > LIMIT
        await sizes.look(LIMIT)
        assert not sizes.large
        assert 190_000 < (sizes.of(1) or 0) < 210_000


@pytest.mark.parametrize("led_before", [False, True])
async def test_heavy_keys_that_no_sample_meets_make_a_group_large(tmp_path: Path, led_before: bool) -> None:
    """It is divided between them."""
    async with light_keys(tmp_path) as (group, sizes):
        if led_before:
            await sizes.look(LIMIT)
        await add_hashes(group, b"z\0", b"z\0\1", b"z1", b"z2")
        sizes.wrote(1, 4 * led_before)
        assert 4 * sampled(group) < LIMIT
        await sizes.look(LIMIT)
        assert sizes.large == {1: b"z1"}
        await group.split(b"", at=b"z")
        assert sizes.is_outdated(1)
        await sizes.look(LIMIT)
        assert not sizes.large
        assert (sizes.of(1) or 0) < LIMIT // 8, "the other half's rows are not its own"


def test_a_heavy_key_gets_a_group_to_itself() -> None:
    """Light keys have few marks. To cut at the next mark would take one key off the group each time."""
    assert halving({b"m": 100, b"z": 1}, KeyRange()) == b"m"
    assert halving({b"m": 100, b"z": 1}, KeyRange(b"m")) == b"m\0"
    assert halving({b"m": 100}, KeyRange(b"m", b"m\0")) is None
    longest = b"m" * KEY_BYTES_MAX
    assert halving({longest: 100}, KeyRange(longest)) == longest[:-1] + b"n"


async def test_bytes_count_although_a_snapshot_follows_them(tmp_path: Path) -> None:
    async with light_keys(tmp_path) as (group, sizes):
        await sizes.look(LIMIT)
        await add_hashes(group, b"z1", b"z2", b"z3")
        await group.snapshot()
        sizes.wrote(1, 3)
        await sizes.look(LIMIT)
        assert sizes.large


async def test_a_group_is_small_again_when_its_heavy_keys_are_gone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No sample shows that, and nothing is written afterwards."""
    async with light_keys(tmp_path) as (group, sizes):
        await add_hashes(group, b"z1", b"z2")
        await sizes.look(LIMIT)
        await group.propose(encode_multi([(b"z1", None), (b"z2", None)]))
        sizes.wrote(1, GROWN_ENTRIES)
        await sizes.look(LIMIT)
        monkeypatch.setattr("multiraft.cluster.sizing.sizes.MEASURED_S", 0.0)
        machine = group.machine
        assert isinstance(machine, Divisible)
        await until(lambda: sum(size for each in machine.weigh(1) for _, size in each.marks) < LIMIT // 4)
        await sizes.look(LIMIT)
        assert (sizes.of(1) or 0) < LIMIT // 4


def test_groups_do_not_unite_without_end_where_none_divides_for_its_size() -> None:
    assert Small(1 << 20, 0).fits(Settings(split_bytes=0))
    assert not Small(1 << 30, 0).fits(Settings(split_bytes=0))


@pytest.fixture
def eager(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(splitter, "LOOK_S", 0.1)
    monkeypatch.setattr(Splitter, "settings", Settings(split_operations=50, split_after_s=0.5))


@pytest.mark.slow
@pytest.mark.usefixtures("eager")
@pytest.mark.parametrize("reads", [False, True])
async def test_one_hot_hash_is_reported_and_divides_nothing(tmp_path: Path, reads: bool) -> None:
    async with light_keys(tmp_path, count=10) as (group, _):  # more keys would count as load
        with capture_logs() as logs:
            while not any(each.get("key") == b"k03000x" for each in logs):
                if reads:
                    await group.query(lambda machine: ask(machine, "get", b"k03000x"))
                else:
                    await group.propose(encode_operations(1, [["set_fields", b"k03000x", b"f", b"1"]]))
                assert len(group.host.groups) == 1
        assert {each["group"] for each in logs if "key" in each} == {group.id}


@pytest.mark.parametrize(("share", "busy"), [(1 / 8, [1, 2]), (1 / 2, [1]), (0, [1, 2, 3])])
async def test_a_group_is_busy_from_its_share_of_the_load_on(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, share: float, busy: list[int]
) -> None:
    async with open_one(tmp_path, ranges=Ranges.even(3)) as (served, client):
        await wait_ready(client)
        monkeypatch.setattr(Splitter, "settings", Settings(split_load_share=share, split_after_s=0))
        judge = Splitter(cast("Router", SimpleNamespace(host=served.host, table=Table())))
        judge._count()
        judge.loads.rates = {1: 6000.0, 2: 3000.0, 3: 1000.0}
        assert [group.id for group in judge._due()] == busy


async def test_a_group_that_was_measured_may_wait_and_one_that_never_was_does_not(tmp_path: Path) -> None:
    async with light_keys(tmp_path) as (group, sizes):
        assert not await sizes.look(LIMIT, anew=False)
        assert sizes.of(1)
        await add_hashes(group, b"z1", b"z2", b"z3")
        sizes.wrote(1, 3)
        assert not await sizes.look(LIMIT, anew=False)
        assert not sizes.large
        assert await sizes.look(LIMIT)
        assert sizes.large


@pytest.mark.parametrize(("takes_s", "in_a_row", "pause_s"), [(0.01, 4, 1), (0.06, 4, 4), (3, 1, 9)])
async def test_a_host_whose_splits_take_long_makes_fewer(
    takes_s: float, in_a_row: int, pause_s: float, autojump_clock: trio.testing.MockClock
) -> None:
    began: list[float] = []

    async def divide(group: Group) -> None:
        assert group.id, "one that was refused before comes last"
        began.append(autojump_clock.current_time())
        await trio.sleep(takes_s)

    due = [SimpleNamespace(id=number) for number in range(9)]
    state = SimpleNamespace(_due=lambda: due, _divide=divide, _paused_until=0.0, _refusals={0: 1})
    while len(began) <= in_a_row:
        await trio.sleep(splitter.LOOK_S)
        await Splitter._divide_some(cast("Splitter", state))
    apart_s = min(splitter.LOOK_S, splitter.APART_TIMES * takes_s)
    assert began[in_a_row] - began[0] == pytest.approx(in_a_row * (takes_s + apart_s) + pause_s)


@pytest.mark.slow
@pytest.mark.usefixtures("eager")
async def test_a_group_that_is_only_read_divides_where_that_is(tmp_path: Path, monkeypatch) -> None:
    """What was written last was one key, as a counter is."""
    settings = Splitter.settings  # on a slow disk, the writes would last long enough to be judged
    monkeypatch.setattr(Splitter, "settings", Settings(split_operations=0))
    async with light_keys(tmp_path, count=0) as (group, _):  # a batch's keys count as load a second later
        for _ in range(40):
            await group.propose(encode_put(b"counter", b"1"))
        monkeypatch.setattr(Splitter, "settings", settings)
        number = 0
        while (keys := group.membership.key_range) is not None and keys.end is None:
            number += 37
            await group.read_barrier()
            if group.membership.key_range == keys:
                group.stale_query(lambda machine, at=number: ask(machine, "get", KEYS[at % 100]))
        assert keys is not None
        assert keys.end in KEYS[20:80]


@pytest.mark.slow
@pytest.mark.usefixtures("eager")
async def test_one_key_that_is_polled_keeps_no_written_group_from_dividing(tmp_path: Path) -> None:
    """Many writes share one call of the machine, and each read has its own."""
    async with light_keys(tmp_path) as (group, _):
        number = 0
        while len(group.host.groups) == 1:
            number += 37
            await group.propose_many([encode_put(key, b"1") for key in KEYS[number % 5000 :][:20]])
            for _ in range(3):
                await group.query(lambda machine: ask(machine, "get", b"flag"))


async def test_a_host_that_led_nothing_does_not_take_its_new_groups_for_empty(tmp_path: Path) -> None:
    """After a restart all groups would be above their share, and divide."""
    async with light_keys(tmp_path) as (group, sizes):
        sizes.forget(group.id)
        assert sizes.total() == 0
        sizes.begin(group, cast("Divisible", group.machine))
        assert sizes.total() is None
        await sizes.look(LIMIT)
        assert sizes.total() == sizes.of(group.id) != 0
