"""What is left of a damaged log: everything that is provably whole, and never a group that pretends to be."""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence

import pytest

from multiraft.errors import CorruptRecord, DataDirInUse, StorageFailed
from multiraft.interfaces import UNKNOWN_GROUPS, is_lost
from multiraft.messages import HardState, Run
from multiraft.storage.memory import MemoryFiles
from multiraft.storage.reached import LostEnd, Reached
from multiraft.storage.repair import BACKUP_PREFIX, Repair
from multiraft.storage.salvage import salvage
from multiraft.storage.segment import segment_name
from multiraft.storage.store import Store, repair_store
from multiraft.types import RecoveryMode
from tests.storage.helpers import (
    DATA,
    SEGMENT,
    WAL,
    Model,
    ModelGroup,
    Workload,
    created,
    held_store,
    ignore,
    observed,
    point,
    reopen,
    run_of,
    verify_log,
    write,
)
from tests.tiers import variants

Damager = Callable[[MemoryFiles, random.Random], None]


def worked(seed: int, batches: int, *, groups: int = 4) -> tuple[MemoryFiles, list[Model]]:
    """A closed log of random work with the collector at it; the state after each batch."""
    files = MemoryFiles()
    store = reopen(files, total_bytes=4 * SEGMENT)
    workload = Workload(seed, groups)
    states: list[Model] = [{}]
    for _ in range(batches):
        batch = store.batch()
        states.append(workload.batch(states[-1], states[-1], batch))
        store.submit(batch, ignore)
        store.collect(max_bytes=500, max_groups=2)
    store.close()
    files.process_died()
    return files, states


def segments(files: MemoryFiles) -> list[str]:
    return [name for name in files.list(WAL) if name.endswith(".wal")]


def contents(files: MemoryFiles, folder: str = WAL) -> dict[str, bytes]:
    return {name: files.read_file(f"{folder}/{name}") for name in files.list(folder) if name.endswith(".wal")}


def flip(files: MemoryFiles, rng: random.Random) -> None:
    for _ in range(rng.choice([1, 1, 2, 5])):
        path = f"{WAL}/{rng.choice(segments(files))}"
        data = files.read_file(path)
        at = rng.randrange(max(1, len(data.rstrip(b"\0"))))
        files.damage(path, at, bytes([data[at] ^ (1 << rng.randrange(8))]))


def wipe(files: MemoryFiles, rng: random.Random) -> None:
    path = f"{WAL}/{rng.choice(segments(files))}"
    size = len(files.read_file(path))
    begin = rng.randrange(size)
    files.damage(path, begin, bytes(min(size - begin, rng.randrange(1, 600))))


def cut(files: MemoryFiles, rng: random.Random) -> None:
    path = f"{WAL}/{rng.choice(segments(files)[:-1] or segments(files))}"
    file = files.open(path)
    file.truncate(rng.randrange(file.size()))
    file.close()


def lose(files: MemoryFiles, rng: random.Random) -> None:
    names = segments(files)
    for name in rng.sample(names[:-1], min(len(names) - 1, rng.choice([1, 1, 2]))):
        files.remove(f"{WAL}/{name}")


def opens(files: MemoryFiles, mode: RecoveryMode = RecoveryMode.TORN_TAIL) -> Store | None:
    try:
        return reopen(files, recovery=mode, total_bytes=4 * SEGMENT)
    except (CorruptRecord, LostEnd):
        return None


def repaired(files: MemoryFiles) -> Repair:
    return repair_store(files, DATA, random.Random(1).randrange)


@pytest.fixture
def written(monkeypatch: pytest.MonkeyPatch) -> set[tuple[int, int, bytes]]:
    """All entries that a workload appends, also those that the same batch replaces."""
    found, append = set[tuple[int, int, bytes]](), ModelGroup.append

    def noting(group: ModelGroup, runs: Sequence[Run]) -> None:
        append(group, runs)
        found.update(group.entries)

    monkeypatch.setattr(ModelGroup, "append", noting)
    return found


def check_kept(store: Store, states: list[Model], written: set[tuple[int, int, bytes]]) -> None:
    """Groups that run are as they were last; the others are marked, and have nothing invented."""
    found = observed(store.groups())
    assert found.pop(UNKNOWN_GROUPS).meta == b""
    for group, log in store.groups().items():
        if group == UNKNOWN_GROUPS:
            continue
        if not log.damage:
            assert found[group] == states[-1][group]
        else:
            assert log.last_index() >= log.snapshot_point.index
            for index, term, payload in found[group].entries:
                assert (index, term, payload) in written or not payload
    # Even a group's name may be lost: nobody may make one here as if it had never been.
    assert store.groups()[UNKNOWN_GROUPS].damage


@pytest.mark.slow
@pytest.mark.parametrize("damager", [flip, wipe, cut, lose])
@pytest.mark.parametrize("seed", variants(range(3), in_ci=[0]))
def test_nothing_of_a_group_declared_whole_is_lost_or_changed(
    seed: int, damager: Damager, written: set[tuple[int, int, bytes]]
) -> None:
    """Random damage to a random log, against a model; then the salvaged log works and opens again."""
    whole, states = worked(seed, 120)
    rng = random.Random(seed)
    marked = kept = running = 0
    for _ in range(60):
        files = whole.copy()
        damager(files, rng)
        before = contents(files)
        if (store := opens(files)) is not None:
            assert observed(store.groups()) == states[-1]
            continue
        assert verify_log(files, DATA)
        assert contents(files) == before
        assert opens(files, RecoveryMode.STRICT) is None
        store = opens(files, RecoveryMode.SALVAGE)
        assert store is not None
        assert store.repaired is not None
        check_kept(store, states, written)
        assert store.repaired.damages
        backup = store.repaired.backup
        assert backup is not None
        assert contents(files, backup) == before
        assert verify_log(files, DATA) == []
        for group, log in store.groups().items():
            marked += bool(log.damage) and group != UNKNOWN_GROUPS
            kept += bool(log.damage) and bool(log.meta)
            running += not log.damage
        state = observed(store.groups())
        store.close()
        files.crash(rng.randrange)
        again = opens(files, RecoveryMode.STRICT)
        assert again is not None
        assert again.repaired is None
        assert observed(again.groups()) == state
        assert {g for g, log in again.groups().items() if log.damage} >= {UNKNOWN_GROUPS}
    assert marked
    assert kept or damager in (lose, cut)
    assert running or damager in (wipe, cut)


@pytest.mark.slow
def test_salvage_finds_damage_exactly_where_the_log_does_not_open() -> None:
    whole, _ = worked(5, 40)
    rng = random.Random(7)
    verdicts = set()
    for damager in [flip, wipe, cut, lose] * 40:
        files = whole.copy()
        damager(files, rng)
        damaged = bool(salvage(files, WAL, Reached()).damages)
        assert damaged == bool(verify_log(files, DATA))
        assert damaged == (opens(files) is None)
        verdicts.add(damaged)
    assert verdicts == {True, False}


@pytest.mark.slow
def test_one_flipped_bit_in_a_collected_log_is_the_only_damage_that_is_named() -> None:
    whole, _ = worked(5, 120)
    assert segment_name(1) not in segments(whole)
    rng = random.Random(3)
    for name in segments(whole):
        path = f"{WAL}/{name}"
        data = whole.read_file(path)
        for at in [10, *rng.sample(range(len(data.rstrip(b"\0"))), 12)]:
            files = whole.copy()
            files.damage(path, at, bytes([data[at] ^ 4]))
            assert {each.segment for each in verify_log(files, DATA)} <= {name}
            assert {each.segment for each in salvage(files, WAL, Reached()).damages} <= {name}


def two_groups(*, last: Callable[[Store], object]) -> tuple[MemoryFiles, int]:
    """Groups 1 and 2, then a batch to damage, whose offset is returned, then what `last` does."""
    files = MemoryFiles()
    store = reopen(files)
    created(store, 1)
    created(store, 2)
    write(store, lambda b: b.append(1, [run_of(1, [b"kept"])]))
    write(store, lambda b: b.hard_state(1, HardState(4, 3, 1)))
    offset = 64 + store.statistics().bytes_written
    write(store, lambda b: b.append(1, [run_of(2, [b"hit"])]))
    last(store)
    store.close()
    files.damage(f"{WAL}/{segment_name(1)}", offset + 40, b"\xff\xff")
    return files, offset


def test_a_group_whose_records_behind_the_damage_say_everything_is_whole() -> None:
    def last(store: Store) -> None:
        created(store, 3)
        write(store, lambda b: b.append(3, [run_of(1, [b"new"])]))
        write(store, lambda b: b.remove(2))
        write(store, lambda b: b.append(1, [run_of(3, [b"behind"])]))

    files, offset = two_groups(last=last)
    store = reopen(files, recovery=RecoveryMode.SALVAGE)
    report = store.repaired
    assert report is not None
    assert [(d.segment, d.offset) for d in report.damages] == [(segment_name(1), offset)]
    assert report.whole == (3,)
    assert [(d.group, d.commit, d.kept, d.dropped) for d in report.damaged] == [(1, 1, (1, 3), ((2, 2),))]
    groups = store.groups()
    assert set(groups) == {1, 3, UNKNOWN_GROUPS}
    assert (groups[1].last_index(), groups[1].hard_state) == (3, HardState(4, 3, 1))
    assert [(is_lost(run), run.payloads) for run in groups[1].runs(1, 3, 1000)] == [
        (False, [b"kept"]),
        (True, [b""]),
        (False, [b"behind"]),
    ]
    assert "byte" in groups[1].damage
    assert groups[3].damage == ""
    assert groups[3].last_index() == 1


def test_a_copy_behind_the_damage_does_not_say_where_the_log_ends() -> None:
    """Meta, hard state, point and a RELOCATED run are there; a later entry may be in the damage."""

    def last(store: Store) -> None:
        write(store, lambda b: b.meta(1, b"meta"))
        write(store, lambda b: b.hard_state(1, HardState(4, 3, 1)))
        batch = store._wal.batch()
        batch.relocate_point(store._wal.live_groups[1])
        batch.relocate(1, run_of(1, [b"kept"]))
        store.submit(batch, ignore)

    files, _ = two_groups(last=last)
    store = reopen(files, recovery=RecoveryMode.SALVAGE)
    assert store.groups()[1].damage


def test_entries_that_can_be_read_in_a_damaged_batch_are_named() -> None:
    files = MemoryFiles()
    store = reopen(files)
    created(store, 1)
    offset = 64 + store.statistics().bytes_written
    write(store, lambda b: b.append(1, [run_of(1, [b"one", b"two"]), run_of(3, [b"three" * 20])]))
    write(store, lambda b: b.hard_state(1, HardState(2, 0, 0)))
    store.close()
    path = f"{WAL}/{segment_name(1)}"
    begin = files.read_file(path).index(b"threethree")
    files.damage(path, begin, b"T")
    (damage,) = salvage(files, WAL, Reached()).damages
    assert (damage.segment, damage.offset) == (segment_name(1), offset)
    assert damage.bytes == files.read_file(path).rindex(b"three") + 5 - offset
    assert damage.seen == ((1, 1, 2),)


def test_without_a_marker_no_group_of_a_damaged_log_is_whole() -> None:
    files = MemoryFiles()
    store, writer = held_store(files, on_failure=lambda _: None)
    write(store, lambda b: b.create(1, b"meta", HardState(), point(0)))
    write(store, lambda b: b.create(2, b"meta", HardState(), point(0)))
    writer.release()
    offset = 64 + store.statistics().bytes_written
    write(store, lambda b: b.append(2, [run_of(1, [b"torn" * 20])]))
    files.fault = lambda op, _: OSError("no power") if op == "sync" else None
    writer.release()
    files.fault = None
    files.process_died()
    path = f"{WAL}/{segment_name(1)}"
    files.damage(path, offset + 60, b"\xee" * 20)
    files.damage(path, 64 + 40, b"\xee")
    done = repaired(files)
    assert [d.offset for d in done.damages] == [64, offset]
    assert done.damages[1].bytes > 0
    assert done.whole == ()
    assert reopen(files).groups()[2].damage


def test_a_file_that_bears_the_last_possible_number_is_not_repaired_around() -> None:
    files = MemoryFiles()
    created(reopen(files))
    files.process_died()
    stray = f"{WAL}/{segment_name((1 << 64) - 1)}"
    files.open(stray, create=True).close()
    before = contents(files)
    with pytest.raises(StorageFailed, match="move it away"):
        repaired(files)
    assert contents(files) == before
    files.remove(stray)
    assert repaired(files).damages == ()


def test_a_group_named_behind_the_damage_only_keeps_its_entries() -> None:
    files = MemoryFiles()
    store = reopen(files)
    created(store, 7)
    write(store, lambda b: b.append(7, [run_of(1, [b"x"])]))
    store.close()
    files.damage(f"{WAL}/{segment_name(1)}", 64 + 40, b"\xff")
    store = reopen(files, recovery=RecoveryMode.SALVAGE)
    log = store.groups()[7]
    assert log.damage
    assert (log.meta, log.last_index(), log.hard_state) == (b"", 1, HardState())


def test_the_mark_survives_the_collector_and_goes_with_the_group() -> None:
    files, _ = two_groups(last=lambda store: created(store, 3))
    store = reopen(files, recovery=RecoveryMode.SALVAGE, total_bytes=4 * SEGMENT)
    first = store.statistics().segments_collected
    for index in range(1, 300):
        write(store, lambda b, i=index: b.append(3, [run_of(i, [b"filling" * 9])]))  # type: ignore[misc]
        write(store, lambda b, i=index: b.compact(3, point(i), i))  # type: ignore[misc]
        store.collect()
    assert store.statistics().segments_collected > first + 2
    store.close()
    store = reopen(files)
    assert {g for g, log in store.groups().items() if log.damage} == {1, 2, UNKNOWN_GROUPS}
    write(store, lambda b: b.remove(1))
    created(store, 1)
    store.close()
    assert reopen(files).groups()[1].damage == ""


def test_strict_refuses_a_torn_tail_and_changes_nothing() -> None:
    files = MemoryFiles()
    store, writer = held_store(files, on_failure=lambda _: None)
    write(store, lambda b: b.create(1, b"meta", HardState(), point(0)))
    writer.release()
    offset = 64 + store.statistics().bytes_written
    write(store, lambda b: b.append(1, [run_of(1, [b"torn" * 20])]))
    files.fault = lambda op, _: OSError("no power") if op == "sync" else None
    writer.release()
    files.fault = None
    files.process_died()
    data = files.read_file(f"{WAL}/{segment_name(1)}")
    files.damage(f"{WAL}/{segment_name(1)}", offset + 60, b"\xee" * 20)
    before = contents(files)
    assert before[segment_name(1)] != data
    with pytest.raises(CorruptRecord) as caught:
        reopen(files, recovery=RecoveryMode.STRICT)
    assert (caught.value.segment, caught.value.offset) == (segment_name(1), offset)
    assert contents(files) == before
    for mode in (RecoveryMode.SALVAGE, RecoveryMode.TORN_TAIL):
        store = reopen(files.copy(), recovery=mode)
        assert store.repaired is None
        assert store.groups()[1].last_index() == 0


def test_repair_leaves_a_whole_log_alone() -> None:
    files, _ = worked(1, 40)
    before = contents(files)
    done = repaired(files)
    assert (done.damages, done.damaged, done.backup) == ((), (), None)
    assert contents(files) == before
    assert not any(name.startswith(BACKUP_PREFIX) for name in files.list(WAL))


def test_repair_is_refused_while_the_host_runs() -> None:
    files = MemoryFiles()
    store = reopen(files)
    with pytest.raises(DataDirInUse):
        repaired(files)
    store.close()


def test_a_second_repair_changes_nothing_and_a_second_damage_has_its_own_backup() -> None:
    files, _ = worked(2, 60)
    files.damage(f"{WAL}/{segments(files)[0]}", 120, b"\xff\xff\xff")
    assert repaired(files).backup == f"{WAL}/{BACKUP_PREFIX}1"
    before = contents(files)
    assert repaired(files).damages == ()
    assert contents(files) == before
    files.damage(f"{WAL}/{segments(files)[0]}", 120, b"\xff\xff\xff")
    assert repaired(files).backup == f"{WAL}/{BACKUP_PREFIX}2"
    assert verify_log(files, DATA) == []


def test_another_version_is_not_damage() -> None:
    """A record that is whole and not understood: neither salvaged nor repaired, nor touched."""
    files = MemoryFiles()
    store = reopen(files)
    created(store)
    batch = store._wal.batch()
    batch._add(b"\x63" + bytes(15))
    store.submit(batch, ignore)
    store.close()
    before = contents(files)
    for _ in range(2):
        with pytest.raises(CorruptRecord, match="not known to this version"):
            reopen(files, recovery=RecoveryMode.SALVAGE)
        with pytest.raises(CorruptRecord, match="not known to this version"):
            repaired(files)
    assert contents(files) == before


class PowerFailed(BaseException):
    """Not an Exception: nothing may catch it and go on."""


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_the_power_fails_at_any_operation_of_a_repair(
    seed: int, written: set[tuple[int, int, bytes]]
) -> None:
    """Then the log is the damaged one, unchanged, or the repaired one; and a repair finishes."""
    files, states = worked(seed, 60)
    files.crash(lambda _: 0)  # lengths that were not synced
    flip(files, random.Random(seed))
    lose(files, random.Random(seed))
    files.sync_folder(WAL)
    original = contents(files)
    operations = files.copy()
    repaired(operations)
    for limit in range(1, sum(operations.operations.values()) + 1):
        disk = files.copy()
        left = limit

        def fault(_: str, __: str) -> None:
            nonlocal left
            left -= 1
            if left == 0:
                raise PowerFailed

        disk.fault = fault
        try:
            repaired(disk)
        except PowerFailed:
            disk.fault = None
            disk.crash(random.Random(limit).randrange)
        disk.fault = None
        if opens(disk.copy()) is None:
            assert contents(disk) == original
            assert repaired(disk).backup == f"{WAL}/{BACKUP_PREFIX}1"
        assert verify_log(disk, DATA) == []
        assert repaired(disk).damages == ()
        store = opens(disk)
        assert store is not None
        check_kept(store, states, written)
        assert contents(disk, f"{WAL}/{BACKUP_PREFIX}1") == original
        assert not set(original) & set(segments(disk))


def test_any_error_of_the_disk_leaves_a_log_that_can_be_repaired(
    written: set[tuple[int, int, bytes]],
) -> None:
    files, states = worked(3, 30)
    flip(files, random.Random(1))
    assert opens(files.copy()) is None
    operations = files.copy()
    repaired(operations)
    for number in range(1, sum(operations.operations.values()) + 1, 3):
        disk = files.copy()
        disk.fail_nth(number, OSError(28, "no space left"))
        with pytest.raises(Exception, match="no space left"):
            repaired(disk)
        disk.fault = None
        assert disk.open_files == 0
        repaired(disk)
        store = opens(disk)
        assert store is not None
        check_kept(store, states, written)
