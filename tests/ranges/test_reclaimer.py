"""Every way that data dies is counted, and compactions fit the disk."""

import os
from collections import Counter
from contextlib import closing

import pytest
import trio

from multiraft.errors import StorageFull
from multiraft.ranges.state import reclaimer, rocks
from multiraft.ranges.state.levels import File, deep_bytes, steps, top_bytes
from multiraft.ranges.state.reclaimer import FREED_BYTES_MIN, Reclaimer, worthwhile
from multiraft.ranges.state.rows import Space
from multiraft.ranges.upkeep import expiry
from multiraft.types import KeyRange
from tests.ranges.machines import encode_clear, encode_delete, encode_operations, open_machines
from tests.ranges.test_reads import lease, simulated, start
from tests.ranges.test_shares import until
from tests.ranges.test_state import entries

MIB = 1 << 20
SPACE = Space.of(1)


@pytest.fixture
def database(tmp_path):
    """With 8 rows of 1 MiB on disk."""
    with closing(rocks.Database(str(tmp_path), cache_bytes=0, table_bytes=MIB)) as made:
        made.write({SPACE.keys + b"%d" % number: os.urandom(MIB) for number in range(8)})
        made.flush()
        yield made


def stored_mib(database):
    return database.metrics()["sst_bytes"] // MIB


@pytest.mark.parametrize("count", [20, 2000])
@pytest.mark.parametrize("how", ["delete", "fields", "clear", "discard"])
def test_deleted_fields_are_counted_across_a_restart(tmp_path, how, count):
    names = [b"%d" % number for number in range(count)]
    pairs = [each for name in names for each in (name, os.urandom(2 * MIB // count))]
    with closing(open_machines(tmp_path)) as machines:
        machine = machines(1)
        machine.apply(entries([encode_operations(1, [["set_fields", b"k", *pairs]])]))
        machine.sync()
        if how == "discard":
            machine.discard()
        elif how == "fields":
            machine.apply(entries([encode_operations(1, [["delete_fields", b"k", *names]])], 2))
        else:
            machine.apply(entries([(encode_delete if how == "delete" else encode_clear)(b"k")], 2))
        machines.write_back()
        until(lambda: machines.state.cleaner.reclaimer.reclaimable_bytes > MIB)
    with closing(open_machines(tmp_path)) as machines:
        cleaner = machines.state.cleaner
        assert cleaner.reclaimer.reclaimable_bytes == pytest.approx(2 * MIB, rel=0.1)
        cleaner.compact().result(60)
        assert (cleaner.reclaimer.reclaimable_bytes, stored_mib(machines.state.database)) == (0, 0)


@pytest.mark.parametrize(
    ("table", "keys"), [(b"z", None), (b"y", None), (b"y", KeyRange()), (b"f", KeyRange())]
)
def test_history_idempotency_rows_and_shares_of_a_space_are_counted(machines, table, keys):
    state = machines.state
    state.database.write({SPACE.start + table + b"key": bytes(MIB)})
    state.cleaner.delete(SPACE, keys)
    until(lambda: state.cleaner.reclaimer.reclaimable_bytes // MIB == 1)


def test_a_full_disk_finds_what_was_never_counted(database):
    database.write({SPACE.keys + b"%d" % number: b"" for number in range(6)})
    worker = Reclaimer(database)
    assert not worker.step()
    worker.set_disk_full(True)
    assert [worker.step(), worker.step(), stored_mib(database)] == [True, False, 2]


def test_a_compaction_starts_only_if_the_remaining_rows_fit(database, monkeypatch):
    monkeypatch.setattr(rocks, "_free", lambda _: database._spare_bytes + 4 * MIB)
    worker = Reclaimer(database)
    worker.freed(SPACE, 100 * MIB)  # a wrong estimate must not fill the disk
    refused = worker.request()
    worker.step()
    assert isinstance(refused.exception(0), StorageFull)
    database.replace(SPACE.keys, SPACE.keys + b"5", {})
    done = worker.request()
    worker.step()
    assert (done.result(0), stored_mib(database)) == (None, 3)


def test_writes_cannot_count_on_the_space_of_a_running_compaction(database, monkeypatch):
    monkeypatch.setattr(rocks, "_free", lambda _: 200 * MIB)
    during = []
    monkeypatch.setattr(database, "compact", lambda *_, **__: during.append(database.reserved_bytes() // MIB))
    assert database.try_compact(SPACE.start, SPACE.end)
    assert (during, database.reserved_bytes()) == ([10], 0)


def test_level_0_is_kept_small_when_space_is_short(database, monkeypatch):
    monkeypatch.setattr(rocks, "_free", lambda _: 128 * MIB)
    assert database.watch_room()
    database.write({SPACE.keys + b"0": b""})
    database.flush()
    until(lambda: database.metrics()["level0_files"] == 0)


def test_the_stored_counts_keep_their_format(database):
    row, first = bytes(8) + b"w", bytes.fromhex("0000000000000000 0000000000100000")
    database.write({row: first})
    worker = Reclaimer(database)
    worker.freed(Space.of(258), 2 * MIB + 3)
    worker.save()
    assert database.get(row) == first + bytes.fromhex("0000000000000102 0000000000200003")
    worker.request()
    worker.step()
    assert database.get(row) is None


def test_the_counts_are_bounded_and_keep_their_sum(database):
    worker = Reclaimer(database)
    for number in range(1, 3001):
        worker.freed(Space.of(number), MIB)
    worker.save()
    assert len(worker._freed) <= reclaimer.SPACES_MAX
    assert Reclaimer(database).reclaimable_bytes == 3000 * MIB


@pytest.mark.parametrize(
    ("freed", "chosen"), [({1: 1}, []), ({1: 2}, [1]), ({1: 1, 2: 1}, [1, 2]), ({1: 2, 3: 3}, [1])]
)
def test_files_are_compacted_once_a_quarter_is_deleted(freed, chosen):
    files = [
        File(SPACE.keys, Space.of(2).keys, 8 * FREED_BYTES_MIN, 6),
        File(Space.of(3).fields, Space.of(3).keys, 100 * FREED_BYTES_MIN, 6),
    ]
    assert [*worthwhile(Counter({n: size * FREED_BYTES_MIN for n, size in freed.items()}), files)] == chosen


def test_steps_and_their_sizes():
    last = [File(bytes([letter]), bytes([letter, 255]), 10, 6) for letter in b"abcdef"]
    files = [*last, File(b"a", b"z", 1, 0), File(b"b1", b"d1", 5, 5)]
    assert (top_bytes(files, 5), deep_bytes(files, 20), deep_bytes(files, 50)) == (6, 35, 50)
    found = steps(last, [(b"a1", b"c5"), (b"f1", b"f2"), (b"f3", b"f4")], 20)
    assert found == [(b"a1", b"b\xff\0"), (b"b\xff\0", b"d"), (b"f1", b"f4")]


@simulated
async def test_mass_expiry_in_one_range_does_not_delay_another(fleet, monkeypatch):
    async def slowly(*arguments):
        await trio.sleep(0.5)
        await sweep(*arguments)

    monkeypatch.setattr(expiry, "SWEEP_KEYS", 1)
    monkeypatch.setattr(expiry, "LATER_TURNS", 1)
    (db,) = await start(fleet, 1)
    sweep, others = db._local.sender.replicas.sweep, await db.count()
    monkeypatch.setattr(db._local.sender.replicas, "sweep", slowly)
    await db.batch([(lease, b"a%d" % number, b"", 1000) for number in range(40)])
    await db.call(lease, b"z", b"", 4000)
    assert db.range_of(b"a") != db.range_of(b"z")
    await trio.sleep(6)
    assert await db.get(b"z", stale=True) is None
    assert await db.count() > 20
    await trio.sleep(20)
    assert await db.count() == others
