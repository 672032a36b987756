"""The log stays within its budget whatever a few groups do, and nothing needed goes."""

from __future__ import annotations

import random

import pytest

from multiraft.errors import CorruptRecord
from multiraft.messages import EntryKind, HardState, Run
from multiraft.storage.collector import COPIES_MAX
from multiraft.storage.memory import MemoryFiles
from multiraft.storage.store import Store, repair_store
from tests.storage.helpers import (
    DATA,
    SEGMENT,
    WAL,
    Workload,
    created,
    held_store,
    ignore,
    observed,
    point,
    reopen,
    run_of,
    write,
)


def fill(store: Store, group: int, first: int, count: int, size: int = 300) -> None:
    for index in range(first, first + count):
        write(store, lambda b, i=index: b.append(group, [run_of(i, [b"x" * size])]))  # type: ignore[misc]


def settle(store: Store) -> None:
    for _ in range(200):
        if not store.collect(max_bytes=2000, max_groups=10).more:
            break


def segments(files: MemoryFiles) -> list[str]:
    return [name for name in files.list(WAL) if name.endswith(".wal")]


def test_segments_without_anything_live_go_and_two_are_kept_for_reuse() -> None:
    files = MemoryFiles()
    store = reopen(files)
    created(store)
    fill(store, 1, 1, 100)
    many = len(segments(files))
    write(store, lambda b: b.remove(1))
    settle(store)
    assert many > 6
    assert len(segments(files)) == 1
    assert len(files.list(WAL)) == 3
    allocated = files.operations["allocate"]
    created(store)
    fill(store, 1, 1, 15)
    assert files.operations["allocate"] == allocated
    assert len(segments(files)) > 1
    assert len(files.list(WAL)) == 3


def test_no_step_copies_more_than_takes_some_milliseconds() -> None:
    """Small runs are thousands to a megabyte, and each is read back from the disk in the host's thread."""
    store = reopen(MemoryFiles(), segment_bytes=1 << 20, cache_bytes=0, total_bytes=0)
    for group in (1, 2):
        created(store, group)
        for first in range(1, 1001):
            write(store, lambda b, i=first, g=group: b.append(g, [run_of(i, [b"x"])]))  # type: ignore[misc]
    created(store, 3)
    for index in range(1, 13):
        write(store, lambda b, i=index: b.append(3, [run_of(i, [b"x" * (1 << 19)])]))  # type: ignore[misc]
        write(store, lambda b, i=index: b.compact(3, point(i), i))  # type: ignore[misc]
    copied, more = [0], True
    while more:
        before = store.statistics().cache_misses
        more = store.collect().more
        copied.append(store.statistics().cache_misses - before)
    assert max(copied) <= COPIES_MAX
    assert sum(copied) == 2000
    assert store.statistics().segments < 8


def test_a_segment_missing_at_the_front_is_noticed_after_collecting_too() -> None:
    files = MemoryFiles()
    store = reopen(files)
    created(store)
    fill(store, 1, 1, 50)
    write(store, lambda b: b.remove(1))
    settle(store)
    created(store)
    fill(store, 1, 1, 50)
    store.close()
    names = segments(files)
    assert names[0] != "0000000000000001.wal"
    files.remove(f"{WAL}/{names[0]}")
    with pytest.raises(CorruptRecord, match=f"{names[0]}.*missing"):
        reopen(files)


def test_a_straggler_is_copied_out_of_the_way() -> None:
    files = MemoryFiles()
    store = reopen(files, total_bytes=4 * SEGMENT)
    created(store, 1)
    created(store, 2)
    fill(store, 2, 1, 1, 20)
    at = 1
    for _ in range(30):
        fill(store, 1, at, 10)
        at += 10
        last = at - 1
        write(store, lambda b, last=last: b.compact(1, point(last), last))  # type: ignore[misc]
        settle(store)
        assert len(segments(files)) <= 6
    before = observed(store.groups())
    assert before[2].entries == [(1, 1, b"x" * 20)]
    assert store.statistics().bytes_copied > 0
    store.close()
    assert observed(reopen(files).groups()) == before


def test_copying_and_then_dropping_is_one_piece_of_work() -> None:
    """Whoever goes on while there is more gets the whole of it done, and need not come back later."""
    files = MemoryFiles()
    store = reopen(files, total_bytes=4 * SEGMENT)
    created(store, 1)
    created(store, 2)
    fill(store, 2, 1, 1, 20)
    fill(store, 1, 1, 60)
    write(store, lambda b: b.compact(1, point(60), 60))
    steps = 0
    while store.collect(max_bytes=2000, max_groups=10).more:
        steps += 1
        assert steps < 100
    assert store.statistics().bytes_copied > 0
    assert len(segments(files)) <= 2


def test_entries_are_not_copied_before_the_budget_has_had_its_turn() -> None:
    files = MemoryFiles()
    store = reopen(files, total_bytes=4 * SEGMENT)
    created(store, 1)
    created(store, 2)
    fill(store, 2, 1, 4, 300)
    fill(store, 1, 1, 60)
    write(store, lambda b: b.compact(1, point(60), 45))
    assert not store.collect(settled=0).more
    assert store.statistics().bytes_copied == 0
    store.collect(settled=store.place_before(0))
    assert store.statistics().bytes_copied > 4 * 300
    before = observed(store.groups())
    settle(store)
    assert segments(files)[0] != "0000000000000001.wal"
    files.crash(lambda _: 0)
    assert observed(reopen(files).groups()) == before


def test_a_log_that_is_all_live_is_not_copied_round_and_round() -> None:
    files = MemoryFiles()
    store = reopen(files, total_bytes=4 * SEGMENT)
    created(store)
    fill(store, 1, 1, 100)
    settle(store)
    assert store.statistics().bytes_copied == 0
    assert store.statistics().live_bytes > 0.8 * (store.statistics().bytes - SEGMENT)


def test_entries_of_which_only_one_fits_into_a_segment_are_not_copied_round_and_round() -> None:
    """Their copies would leave the same room unused."""
    store = reopen(MemoryFiles(), total_bytes=4 * SEGMENT)
    created(store)
    fill(store, 1, 1, 10, size=SEGMENT * 6 // 10)
    settle(store)
    assert store.statistics().bytes_copied == 0


def test_a_group_with_a_batch_under_way_is_left_for_the_next_round() -> None:
    """Else an older state would be written behind a newer one and win at the next start."""
    files = MemoryFiles()
    store, writer = held_store(files, total_bytes=4 * SEGMENT)
    write(store, lambda b: b.create(1, b"", HardState(1, 1, 0), point(0)))
    write(store, lambda b: b.create(2, b"", HardState(1, 1, 0), point(0)))
    writer.release()
    for index in range(1, 60):
        write(store, lambda b, i=index: b.append(1, [run_of(i, [b"x" * 300])]))  # type: ignore[misc]
    writer.release()
    write(store, lambda b: b.compact(1, point(59), 59))
    writer.release()
    write(store, lambda b: b.hard_state(2, HardState(9, 2, 0)))
    store.collect()
    writer.release()
    assert store.groups()[2].hard_state == HardState(9, 2, 0)
    for _ in range(10):
        store.collect()
        writer.release()
    assert segments(files)[0] != "0000000000000001.wal"
    store.close()
    assert reopen(files).groups()[2].hard_state == HardState(9, 2, 0)


def test_a_removed_group_stays_removed_whatever_is_collected() -> None:
    files = MemoryFiles()
    store = reopen(files, total_bytes=4 * SEGMENT)
    created(store, 1)
    created(store, 2)
    fill(store, 1, 1, 30)
    write(store, lambda b: b.remove(1))
    fill(store, 2, 1, 30)
    write(store, lambda b: b.compact(2, point(30), 30))
    for _ in range(60):
        step = store.collect(max_bytes=200, max_groups=1)
        disk = files.copy()
        disk.crash(lambda _: 0)
        assert set(reopen(disk).groups()) == {2}
        if not step.more:
            break
    assert segments(files)[0] > "0000000000000004.wal"


def test_damage_in_what_has_to_be_copied_is_reported() -> None:
    files = MemoryFiles()
    store = reopen(files, total_bytes=4 * SEGMENT, cache_bytes=0)
    created(store, 1)
    created(store, 2)
    fill(store, 2, 1, 1, 20)
    fill(store, 1, 1, 60)
    write(store, lambda b: b.compact(1, point(60), 60))
    path = f"{WAL}/0000000000000001.wal"
    files.damage(path, files.read_file(path).index(b"x" * 20), b"y")
    with pytest.raises(CorruptRecord):
        settle(store)
    assert segments(files)[0] == "0000000000000001.wal"


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_live_bytes_are_the_same_after_a_restart(seed: int) -> None:
    """Live bytes are counted one by one while running, and all at once by a replay."""
    files = MemoryFiles()
    store = reopen(files, total_bytes=4 * SEGMENT)
    workload = Workload(seed)
    state = observed(store.groups())
    rng = random.Random(seed)
    for _ in range(150):
        batch = store.batch()
        state = workload.batch(state, state, batch)
        store.submit(batch, ignore)
        if rng.random() < 0.5:
            store.collect(max_bytes=1000, max_groups=3)
    live = {s.sequence: s.live for s in store._wal.shelf.segments.values()}
    store.close()
    again = reopen(files)
    found = {s.sequence: s.live for s in again._wal.shelf.segments.values()}
    assert observed(again.groups()) == state
    assert {s: n for s, n in found.items() if n} == {s: n for s, n in live.items() if n}


def test_a_host_that_crashes_again_and_again_does_not_fill_its_folder() -> None:
    """Each start ends a segment with next to nothing in it, and nothing ever fills the budget of bytes."""
    files = MemoryFiles()
    created(reopen(files))
    for life in range(1, 61):
        files.crash(lambda _: 0)
        store = reopen(files)
        fill(store, 1, life, 1, size=1)
        settle(store)
        assert len(segments(files)) <= 12
    files.crash(lambda _: 0)
    assert reopen(files).groups()[1].last_index() == 60


@pytest.mark.parametrize("compacts_every", [1, 10])
def test_a_group_that_always_has_a_batch_under_way_does_not_pin_the_log(compacts_every: int) -> None:
    """So it is under steady load. Nothing but a copy ever moves its meta out of the first segment."""
    files = MemoryFiles()
    store, writer = held_store(files, total_bytes=4 * SEGMENT)
    write(store, lambda b: b.create(1, b"meta", HardState(1, 1, 0), point(0)))
    writer.release()
    for index in range(1, 301):
        batch = store.batch()
        batch.append(1, [run_of(index, [b"x" * 300])])
        batch.hard_state(1, HardState(1, 1, index))
        if index > 5 and index % compacts_every == 0:
            batch.compact(1, point(index - 5), index - 5)
        store.submit(batch, ignore)
        writer.release(len(writer.jobs) - 1)
        store.collect()
    assert len(segments(files)) <= 6
    store.close()
    found = observed(reopen(files).groups())[1]
    assert (found.meta, found.state, found.base) == (b"meta", HardState(1, 1, 300), (295, 1))
    assert found.last == 300


def test_entries_are_copied_beside_appends_but_not_beside_what_overwrites_them() -> None:
    files = MemoryFiles()
    store, writer = held_store(files, total_bytes=4 * SEGMENT)
    for group in (1, 2, 3):
        write(store, lambda b, g=group: b.create(g, b"", HardState(), point(0)))  # type: ignore[misc]
        write(store, lambda b, g=group: b.append(g, [run_of(1, [b"a"]), run_of(2, [b"b"])]))  # type: ignore[misc]
    fill(store, 1, 3, 60)
    write(store, lambda b: b.compact(1, point(62), 62))
    writer.release()
    write(store, lambda b: b.append(2, [run_of(3, [b"behind"])]))
    write(store, lambda b: b.append(3, [run_of(1, [b"instead"], term=2)]))
    store.collect()
    writer.release()
    assert store._wal.live_groups[2].rows_in(1) == []
    store.close()
    found = observed(reopen(files).groups())
    assert found[2].entries == [(1, 1, b"a"), (2, 1, b"b"), (3, 1, b"behind")]
    assert found[3].entries == [(1, 2, b"instead")]


@pytest.mark.parametrize("cache_bytes", [0, 1 << 20])
def test_every_copy_of_a_run_keeps_its_proposer_its_kind_and_its_cuts(cache_bytes: int) -> None:
    """A run without its proposer reaches no state machine, and an overwritten end must not come back."""

    def check() -> None:
        log = store.groups()[1]
        found = [(each.payloads, each.kind, each.origin, each.sequence) for each in log.runs(2, 4, 1000)]
        assert found == [([b"b"], 0, 7, 51), ([b"c"], change, 8, 60), ([b"d"], 0, 9, 70)]
        assert (log.last_index(), log.changed_at(), log.hard_state) == (4, 3, HardState(2, 3, 1))

    files, change = MemoryFiles(), EntryKind.CONF_CHANGE_V2
    store = reopen(files, total_bytes=0, cache_bytes=cache_bytes)
    created(store)
    runs = [
        Run.of([b"a", b"b", b"old", b"old", b"old"], first=1, term=1, origin=7, sequence=50),
        Run.of([b"c"], change, first=3, term=2, origin=8, sequence=60),
        Run.of([b"d"], first=4, term=2, origin=9, sequence=70),
    ]
    write(store, lambda b: b.append(1, runs))
    write(store, lambda b: b.hard_state(1, HardState(2, 3, 1)))
    write(store, lambda b: b.compact(1, point(1), 1))
    for _ in range(2):  # the second time a copy is copied
        first = segments(files)[0]
        created(store, 2)
        fill(store, 2, 1, 70)
        write(store, lambda b: b.remove(2))
        settle(store)
        assert first not in segments(files)
        check()
        store.close()
        store = reopen(files, total_bytes=0, cache_bytes=cache_bytes)
        check()
    created(store, 2)
    write(store, lambda b: b.append(2, [run_of(1, [b"damaged"])]))
    store.close()
    path = f"{WAL}/{segments(files)[-1]}"
    files.damage(path, files.read_file(path).index(b"damaged"), b"D")
    assert repair_store(files, DATA, random.Random(1).randrange).damages
    store = reopen(files)
    check()
