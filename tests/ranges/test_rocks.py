"""The rows of a host, in a RocksDB folder that is opened again and again."""

from __future__ import annotations

import random
import resource
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import zip_longest
from pathlib import Path
from unittest.mock import Mock

import pytest

from multiraft.errors import StorageFailed
from multiraft.ranges.state import rocks
from multiraft.ranges.state.levels import overlapping
from multiraft.ranges.state.rocks import Database
from multiraft.runtime import system

MISSES = 100


def bytes_read() -> int:
    """By this process so far, from wherever: proc(5)."""
    first = Path("/proc/self/io").read_text(encoding="ascii").splitlines()[0]
    return int(first.removeprefix("rchar: "))


@pytest.mark.parametrize("earlier", [0, 1, 2])
def test_rows_that_are_not_there_are_not_looked_for_in_files(tmp_path: Path, earlier: int) -> None:
    """At any start. Else each costs a read of whatever is beside it, and most writes look for a row first."""
    for _ in range(earlier):
        Database(str(tmp_path), cache_bytes=64 << 20).close()
    database = Database(str(tmp_path), cache_bytes=64 << 20)
    database.write({b"a": b"", b"m": b"x" * (4 << 20), b"z": b""})
    database.flush()
    assert database.get(b"b") is None, "the file is open now"
    before = bytes_read()
    assert [database.get(b"b%d" % number) for number in range(MISSES)] == [None] * MISSES
    assert bytes_read() - before < MISSES / 5 * (4 << 20)
    assert database.get(b"z") == b""
    database.close()


def test_the_name_of_the_directory_is_synced_at_every_start(tmp_path, monkeypatch):
    """The process that made it may have died before the sync."""
    synced, sync = [], system.sync_directory
    monkeypatch.setattr(system, "sync_directory", lambda path: (synced.append(Path(path)), sync(path)))
    for _ in range(2):
        Database(str(tmp_path / "above/kv"), cache_bytes=0).close()
        assert synced[:2] == [tmp_path / "above", tmp_path]
        synced.clear()


def test_no_number_of_files_stops_a_write(tmp_path: Path) -> None:
    """It would keep Python's global lock until they are merged, for seconds. While there is no room for
    merges a host may write some thousand files."""
    Database(str(tmp_path), cache_bytes=0).close()
    options = max(tmp_path.glob("OPTIONS-*")).read_text(encoding="ascii")
    for what in ("slowdown", "stop"):
        _, found, limit = options.partition(f"level0_{what}_writes_trigger=")
        assert found
        assert int(limit.split()[0]) > 1_000_000


def test_merges_are_turned_off_on_a_disk_without_a_free_byte(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """RocksDB cannot write down its options then. That is no reason to stop the host."""
    database = Database(str(tmp_path), cache_bytes=0)
    full = Exception("IO error: Unable to persist options.: IO error: No space left on device")
    with monkeypatch.context() as patch:
        patch.setattr(database, "can_merge", lambda _: False)
        patch.setattr(database, "_db", Mock(live_files=list, set_options=Mock(side_effect=full)))
        database.watch_room()
        assert not database._merging
    database.close()


def test_a_file_that_does_not_get_whole_keeps_no_room(tmp_path: Path) -> None:
    """Whatever is made of the error, as where a group stops with it."""
    database = Database(str(tmp_path / "kv"), cache_bytes=0)

    def broken() -> Iterator[tuple[bytes, bytes]]:
        yield b"a", b""
        raise KeyError("no more")

    with pytest.raises(KeyError) as kept:
        database.ingest(broken(), str(tmp_path / "room"))
    assert kept.tb is not None
    assert not [fd for fd in Path("/proc/self/fd").iterdir() if str(tmp_path / "room") in _target(fd)]
    database.close()


def _target(link: Path) -> str:
    try:
        return str(link.readlink())
    except FileNotFoundError:  # the descriptor that the folder itself was read with
        return ""


@pytest.fixture
def database(tmp_path):
    with closing(Database(str(tmp_path), cache_bytes=0)) as opened:
        yield opened


def numbered(start, end):
    return [b"%06d" % number for number in range(start, end)]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_iterators_and_views_agree_with_a_dict(database, tmp_path, monkeypatch, seed):
    """Skipping known gaps never hides a row, whether it is newer or older than the gap."""
    monkeypatch.setattr(rocks, "SKIPPED_MAX", 1 + seed)
    monkeypatch.setattr(rocks, "GAPS_MAX", 3 + 5 * seed)
    rng, model = random.Random(seed), {}
    keys = sorted(key + tail for key in numbered(0, 40) for tail in (b"", b"\0"))
    view, seen = database.view(), {}

    def between(rows, start, end, reverse):
        return sorted((row for row in rows.items() if start <= row[0] < end), reverse=reverse)

    for step in range(1500):
        at, value = rng.randrange(len(keys)), b"%d" % step
        rows = dict.fromkeys(keys[at : at + 20]) | dict.fromkeys(rng.sample(keys, rng.randrange(4)), value)
        if step % 400 == 399:
            rows = dict.fromkeys(keys[::7], value)
            database.ingest(rows.items(), str(tmp_path / "received"))
        else:
            database.write(rows)
        model = {key: value for key, value in (model | rows).items() if value is not None}
        if step % 7 == 0:
            view, seen = database.view(), model
        spans = [(rng.choice(keys[:50]), rng.choice(keys[30:]), rng.random() < 0.5) for _ in range(2)]
        interleaved = zip_longest(*(view.iterate(start, end, reverse=back) for start, end, back in spans))
        assert list(interleaved) == list(zip_longest(*(between(seen, *span) for span in spans)))
        assert view.get(keys[at]) == seen.get(keys[at])
        for start, end, back in spans:
            assert list(database.iterate(start, end, reverse=back)) == between(model, start, end, back)


def test_a_view_is_read_in_another_thread(database):
    database.write({b"a": b"1", b"c": b"3"})
    view = database.view(b"a", b"c")
    database.write({b"a": None, b"b": b"2"})
    with ThreadPoolExecutor(1) as pool:
        assert list(pool.map(view.get, [b"a", b"b"])) == [b"1", None]
        assert pool.submit(list, view.iterate(b"", b"z")).result() == [(b"a", b"1")]


@pytest.mark.parametrize("reverse", [False, True])
def test_popping_from_a_queue_skips_a_bounded_number_of_rows(database, reverse):
    keys = sorted(numbered(0, 5000), reverse=reverse)
    database.write(dict.fromkeys(keys, b""))
    for key in keys:
        assert next(database.iterate(b"0", b"1", deleted_max=300, reverse=reverse)) == (key, b"")
        database.write({key: None})


def test_files_full_of_tombstones_are_compacted_without_a_reader(database):
    for value in (b"", None):
        database.write(dict.fromkeys(numbered(0, 40_000), value))
        database.flush()
    deadline = time.monotonic() + 60
    while database.metrics()["sst_files"]:
        assert time.monotonic() < deadline
        time.sleep(0.01)


def test_tombstones_that_keep_costing_readers_time_are_compacted(database):
    for value in (b"", None):
        database.write(dict.fromkeys(numbered(0, 20_000), value))
        database.flush()
    assert database.metrics()["tombstones"] == 20_000
    for _ in range(100):
        rows = database.iterate(b"0", b"1")
        database.write({b"z": b""})  # the reader's snapshot is stale, so it cannot record the gap
        assert not list(rows)
        database.compact_deleted()
    assert database.metrics()["tombstones"] == 0


def test_open_files_follow_the_process_limit(database):
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    assert (
        f"max_open_files={min(limit // 4, 65536)}\n" in max(Path(database.path).glob("OPTIONS-*")).read_text()
    )


@pytest.mark.parametrize(
    "read",
    [
        lambda database: database.get(b"a"),
        lambda database: database.view().get(b"a"),
        lambda database: list(database.iterate(b"", b"z")),
        lambda database: list(database.iterate(b"", b"z", reverse=True)),
    ],
)
def test_a_damaged_file_is_named_with_the_remedy(tmp_path, read):
    with closing(Database(str(tmp_path), cache_bytes=0)) as database:
        database.write({b"a": random.Random(0).randbytes(10_000), b"b": b""})
    (file,) = tmp_path.glob("*.sst")
    data = bytearray(file.read_bytes())
    data[5000] ^= 1
    file.write_bytes(data)
    with closing(Database(str(tmp_path), cache_bytes=0)) as database:
        with pytest.raises(StorageFailed, match=f"{file.name}.*other replicas"):
            read(database)
        assert file.name in str(database.damage)


def test_a_write_during_a_flush_needs_the_next_one(tmp_path):
    def flush_then_write(flush):
        del database._with_room
        flush()
        database.write({b"during": b""})

    with closing(Database(str(tmp_path), cache_bytes=0)) as database:
        database.write({b"before": b""})
        database._with_room = flush_then_write
        database.flush()
        assert not overlapping(database.files(), [(b"d", b"e")])
        database.flush()
        assert overlapping(database.files(), [(b"d", b"e")])
