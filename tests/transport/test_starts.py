"""Copies of a data folder are told from the host that goes on."""

from __future__ import annotations

from collections.abc import Mapping
from random import Random
from typing import Any

import attrs
import pytest

from multiraft.errors import StorageFailed
from multiraft.messages import Hello
from multiraft.transport.starts import AWAY_S, BESIDE_S, HOSTS_MAX, KnownStarts
from tests.transport.helpers import LIVENESS, Recorder, beat, hello, open_lane, serve

ORIGINAL = Hello("orders", 7, 3, "a:1", starts=(33, 22, 11))


def started(before: Hello, number: int, address: str = "") -> Hello:
    """The next start of the same folder, or of a copy of it."""
    starts = (number, *before.starts)
    return attrs.evolve(before, epoch=before.epoch + 1, starts=starts, address=address or before.address)


def test_later_starts_of_a_folder_are_heard_and_nothing_that_went_apart() -> None:
    known = KnownStarts()
    second = started(ORIGINAL, 44)
    for start in (ORIGINAL, ORIGINAL, second, started(started(second, 55), 66, "moved:1")):
        assert known.refusal(start) is None
    assert "older" in (known.refusal(second) or "")


@pytest.mark.parametrize("start", [43, 45])
def test_a_copy_stays_one_however_often_it_is_started(start: int) -> None:
    known = KnownStarts()
    assert known.refusal(started(ORIGINAL, 44)) is None
    copy = started(ORIGINAL, start, "b:1")
    for number in range(20):
        assert "copies of one directory" in (known.refusal(copy) or "")
        copy = started(copy, 100 + number)


async def test_a_copy_that_starts_beside_its_original_is_refused_by_name() -> None:
    a, b, c = Recorder(), Recorder(), Recorder()
    original = attrs.evolve(hello(2), starts=(5,))
    async with (
        serve(hello(1), a) as one,
        serve(original, b) as two,
        serve(started(original, 6), c) as copy,
    ):
        await open_lane(two, b, one.address, LIVENESS)
        assert two.send(one.address, LIVENESS, [beat(1)])
        await a.until(lambda r: r.count(LIVENESS) == 1)
        copy.connect(one.address)
        await c.until(lambda r: bool(r.downs))
        assert f"{two.address} still runs on the data directory" in c.downs[0][2]
        assert two.send(one.address, LIVENESS, [beat(2)])
        await a.until(lambda r: r.count(LIVENESS) == 2)


def test_a_copy_that_stays_beside_its_original_gives_up() -> None:
    known = KnownStarts()
    copy = started(ORIGINAL, 44, "b:1")
    ends = [known.beside(copy, "a:1", now) for now in (10, 10 + BESIDE_S, 11 + BESIDE_S)]
    assert [end and end.final for end in ends] == [False, False, True]


def test_a_host_that_moved_waits_until_its_old_place_is_silent() -> None:
    known = KnownStarts()
    moved = started(ORIGINAL, 44, "b:1")
    assert known.beside(moved, "a:1", 10) is not None
    assert known.beside(moved, "", 10 + AWAY_S / 2) is not None, "the other one may only have lost a link"
    assert known.beside(moved, "", 11 + AWAY_S) is None


async def test_a_start_is_on_disk_before_it_counts() -> None:
    saved: list[Mapping[str, Any]] = []
    newest = started(ORIGINAL, 44)
    known = KnownStarts({}, saved.append)
    for _ in range(2):
        assert await known.admit(newest, lambda: "") is None
        assert len(saved) == 1, "once for each start"
    again = KnownStarts(saved[0])
    for old in (ORIGINAL, started(ORIGINAL, 45, "b:1")):
        refusal = await again.admit(old, lambda: "")
        assert refusal is not None
        assert refusal.final, "whoever restarts remembers whom it met"
    assert await again.admit(started(newest, 55), lambda: "") is None


async def test_every_later_start_of_every_host_is_remembered_across_a_restart() -> None:
    """A start that could not be saved is saved when it connects again."""

    def save(rows: Mapping[str, Any]) -> None:
        if is_full:
            raise StorageFailed("injected")
        saved.append(rows)

    random, saved = Random(1), [{}]
    known = KnownStarts({}, save)
    newest = {host_id: attrs.evolve(ORIGINAL, host_id=host_id) for host_id in (7, 8)}
    for number in range(100, 140):
        before = newest[random.choice([7, 8])]
        start = newest[before.host_id] = started(before, number)
        for is_full in (random.random() < 0.3, False):  # noqa: B007 - `save` reads it
            assert await known.admit(start, lambda: "") is None
        for copy in (before, started(before, 99, "b:1")):
            assert KnownStarts(saved[-1]).refusal(copy) is not None, number
        if random.random() < 0.2:
            known = KnownStarts(saved[-1], save)


@pytest.mark.parametrize("missed", range(4))
def test_any_number_of_missed_starts_tells_a_copy_and_an_older_start(missed: int) -> None:
    """The hello may list no more starts than reach back to the known one."""
    known = KnownStarts()
    original, copy = started(ORIGINAL, 44), started(ORIGINAL, 45)
    assert known.refusal(original) is None
    for number in range(missed):
        original, copy = started(original, 100 + number), started(copy, 200 + number)
    assert known.refusal(attrs.evolve(copy, starts=copy.starts[: missed + 1])) is not None
    assert known.refusal(original) is None
    assert known.refusal(attrs.evolve(original, epoch=original.epoch - 1, starts=original.starts[:1]))


def test_each_start_beside_an_original_is_timed_by_itself() -> None:
    known, late = KnownStarts(), 2 * BESIDE_S
    first, second = started(ORIGINAL, 44, "b:1"), started(ORIGINAL, 45, "c:1")
    ends = [
        known.beside(start, "a:1", now) for start, now in ((first, 0), (second, late), (second, late + 9))
    ]
    assert [end and end.final for end in ends] == [False, False, False]
    assert known.beside(second, "", late + 9 + AWAY_S / 2) is not None, "from when the original was last seen"
    assert known.beside(started(ORIGINAL, 46), "", late + 9) is None, "the original itself may restart"
    assert known.beside(second, "", late + 9 + AWAY_S / 2) is not None


@pytest.mark.slow
def test_a_host_that_keeps_connecting_is_never_forgotten() -> None:
    known, newest = KnownStarts(), started(ORIGINAL, 44)
    for host_id in range(100, 101 + HOSTS_MAX):
        assert known.refusal(newest) is None
        assert known.refusal(attrs.evolve(ORIGINAL, host_id=host_id)) is None
        assert known.refusal(ORIGINAL) is not None
