"""The wrong variants of docs/spec/Feed.tla, planted in the code, each with a scene that shows it."""

import re
from pathlib import Path

import pytest
import trio

from multiraft.ranges import Compacted
from multiraft.ranges.feeds import pages, service
from multiraft.ranges.feeds.cursors import advanced
from multiraft.ranges.machine import machine
from multiraft.ranges.machine.history import History
from multiraft.ranges.machine.machine import RangeMachine
from tests.sim.cluster import SimulationFailed
from tests.sim.database_mutants import wrap
from tests.sim.database_stage import WrongResult, expect, play
from tests.sim.fleet_database import BUSY, simulate_database

pytestmark = pytest.mark.slow

LEFT, MIDDLE, BOUNDARY, RIGHT, END = b"\x10", b"\x20", b"\x40", b"\x50", b"\x80"


async def write(db, key, count):
    for number in range(count):
        await db.put(key, b"%d" % number)
    return [(key, b"%d" % number) for number in range(count)]


async def present(db):
    await db.retain_changes(b"", None, 3600)
    return [page async for page in db.changes(follow=False)][-1].cursor


async def collect(feed):
    try:
        found = [(change.key, change.value) async for page in feed for change in page.changes]
    except Compacted:
        return Compacted
    return sorted(found, key=lambda each: each[0])


async def read(db, cursor):
    return await collect(db.changes(b"", END, after=cursor, follow=False))


async def merge(db):
    await db.cluster.merge(BOUNDARY)
    await db.count()  # updates the range map


async def read_across_a_split(stage):
    db = stage.db
    await write(db, LEFT, 10)
    feed = db.changes(after=await present(db), follow=False)
    await db.cluster.split(MIDDLE)
    written = await write(db, MIDDLE, 20)
    expect("the feed", await collect(feed), written)


async def read_across_a_merge(stage):
    db = stage.db
    stage.patch.setattr(pages, "PAGE_BYTES", 1)
    await present(db)
    await write(db, RIGHT, 20)
    cursor = await present(db)
    written = await write(db, LEFT, 3)
    await merge(db)
    written += await write(db, RIGHT, 30)
    expect("the feed", await read(db, cursor), written)
    await stage.crash()
    expect("the feed after a crash", await read(stage.db, cursor), written)


async def read_after_trimming(stage):
    db = stage.db
    old = await present(db)
    await write(db, RIGHT, 20)
    current = await present(db)
    await db.retain_changes(BOUNDARY, END, 1)
    await trio.sleep(6)
    await merge(db)
    expect("a reader that has everything", await read(db, current), [])
    expect("a reader that is behind", await read(db, old), Compacted)


def split_resets_marks(patch):
    def split(real, self, entry, right):
        real(self, entry, right)
        right._ahead = -entry.index

    wrap(patch, RangeMachine, "split", split)
    wrap(patch, machine, "pack_standing", lambda real, *row: real(*row[:3], max(row[3], 0), *row[4:]))


def merge_keeps_the_left_mark(patch):
    def merge(real, self, entry, right):
        ahead = self._ahead
        real(self, entry, right)
        self._ahead = ahead

    wrap(patch, RangeMachine, "merge", merge)


def answer_covers_other_ranges(patch):
    async def read(real, self, pieces, **options):
        answered, changes, position = await real(self, pieces, **options)
        is_partial = answered[-1][1] != pieces[-1][1]
        return advanced(pieces, position) if is_partial else answered, changes, position

    wrap(patch, service.Feeds, "read", read)


def cursor_goes_back(patch):
    def move(pieces, position):
        return [(start, end, place and place._replace(position=position)) for start, end, place in pieces]

    patch.setattr(pages, "advanced", move)


def merge_joins_trim_points(patch):
    def hand_over(real, self, start, other):
        real(self, start, other)
        other.trimmed.set(b"", None, max(each[2] for each in other.trimmed.pieces()))

    wrap(patch, History, "hand_over", hand_over)


def gap_is_silent(patch):
    patch.setattr(service, "find_problem", lambda *_: None)


VARIANTS = {
    "SplitMarks": (split_resets_marks, read_across_a_split),
    "MergeMarks": (merge_keeps_the_left_mark, read_across_a_merge),
    "OwnSpan": (answer_covers_other_ranges, read_across_a_split),
    "Forward": (cursor_goes_back, read_across_a_merge),
    "TrimBySpan": (merge_joins_trim_points, read_after_trimming),
    "Tell": (gap_is_silent, read_after_trimming),
}
MODEL = (Path(__file__).parents[2] / "docs/spec/Feed.cfg").read_text()


@pytest.mark.parametrize("rule", re.findall(r"without: (\w+).* -> (?:Exact|Resumes)", MODEL))
def test_a_scene_passes_only_with_its_rule(rule, monkeypatch):
    plant, scene = VARIANTS[rule]
    play(scene)
    plant(monkeypatch)
    with pytest.raises(SimulationFailed) as failed:
        play(scene)
    assert isinstance(failed.value.error, WrongResult), failed.value


@pytest.mark.mutants
def test_random_runs_notice_a_lost_change(monkeypatch):
    wrap(monkeypatch, History, "record", lambda real, self, mark, *rest: mark % 5 and real(self, mark, *rest))
    with pytest.raises(SimulationFailed, match="wrong feed"):
        simulate_database(2, **BUSY, faults=(), workloads=("append", "feed"))
