"""Small records are read back as one run, with the same entries and the same checks as one by one."""

import errno
import runpy
from array import array
from pathlib import Path
from random import Random
from types import SimpleNamespace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from multiraft.errors import CorruptRecord, StorageFailed
from multiraft.messages import EntryKind, Run
from multiraft.storage import raw
from multiraft.storage.files import OsFiles
from multiraft.storage.format import ENTRIES, pack_entries
from multiraft.storage.group import READ_RECORDS_MAX
from multiraft.storage.memory import MemoryFiles
from multiraft.storage.records import JOINED_BYTES_MAX
from multiraft.storage.segment import segment_name
from multiraft.storage.store import open_store
from multiraft.storage.writer import InlineWriter
from tests.storage.helpers import WAL, created, no_failure, reopen, write

MIB = 1 << 20


def proposals(count, payload=b"x", first=1, term=1):
    return [
        Run.of([payload], first=at, term=term, origin=1, sequence=at) for at in range(first, first + count)
    ]


def log_of(runs, files=None, **settings):
    store = reopen(files or MemoryFiles(), **{"segment_bytes": MIB, **settings})
    log = created(store)
    write(store, lambda batch: batch.append(1, runs))
    return log


def entries(runs):
    return [
        (run.first + at, run.term, run.kind, bool(run.origin), payload)
        for run in runs
        for at, payload in enumerate(run.payloads)
    ]


shapes = st.tuples(
    st.sampled_from([1, 1, 1, 2, 23, 24, 256]),  # entries
    st.sampled_from([0, 1, 1, 23, 24, 256, 1024]),  # bytes of each
    st.sampled_from([0, 1, 1, 1, 1, 2]),  # origin
    st.sampled_from(["same"] * 8 + ["new term", "change", "overwrite"]),
)


@settings(max_examples=150, derandomize=True)
@given(
    st.lists(shapes, min_size=2, max_size=12),
    st.sampled_from([None, {1}, {1, 2}]),
    st.sampled_from([0, 500, MIB]),
    st.sampled_from([1, 40, 300, MIB]),
    st.randoms(use_true_random=False),
)
def test_joined_runs_hold_the_same_entries_and_keep_the_tags_of_all_others(
    script, origins, cache_bytes, max_bytes, random
):
    store = reopen(MemoryFiles(), segment_bytes=1 << 14, cache_bytes=cache_bytes)
    log, term = created(store), 1
    for count, size, origin, event in script:
        term += event in ("new term", "overwrite")
        first = max(1, log.last_index() + (event != "overwrite"))
        kind = EntryKind.CONF_CHANGE_V2 if event == "change" else EntryKind.NORMAL
        payloads = [bytes([first % 256]) * size] * (1 if kind else count)
        run = Run.of(payloads, kind, first=first, term=term, origin=origin, sequence=1000 + first)
        write(store, lambda batch, run=run: batch.append(1, [run]))
    first, joined_to, last = sorted(random.randint(1, log.last_index()) for _ in range(3))
    if random.random() < 0.5:
        first, joined_to, last = 1, log.last_index(), log.last_index()
    for _ in range(4):
        if first > last:
            break
        found = log.joined_runs(first, last, max_bytes, joined_to, origins)
        assert sum(run.weight for run in found) <= max_bytes or len(entries(found)) == 1
        assert found[0].first == first
        assert found[-1].last <= last
        for run in found:
            parts = log.runs(run.first, run.last, 1 << 30)
            again = Run.of(run.payloads)
            assert (entries([run]), run.blob, run.size) == (entries(parts), again.blob, again.size)
            if len(parts) == 1:
                assert (run.origin, run.sequence) == (parts[0].origin, parts[0].sequence)
            else:
                assert (run.kind, run.sequence) == (EntryKind.NORMAL, 0)
                assert run.last <= joined_to
                assert {part.origin for part in parts} <= (origins or {1, 2})
        first = found[-1].last + 1


@pytest.mark.parametrize("cache_bytes", [0, MIB])
@pytest.mark.parametrize("count", [2, 23, 24, 255, 256])
def test_a_joined_run_is_encoded_as_its_proposer_would_have(count, cache_bytes):
    (run,) = log_of(proposals(count), cache_bytes=cache_bytes).joined_runs(1, count, MIB, count, None)
    assert run.blob == Run.of([b"x"] * count).blob


def test_a_read_is_bounded_in_records_and_a_run_in_bytes():
    last = READ_RECORDS_MAX + 5
    found = log_of(proposals(last, bytes(200))).joined_runs(1, last, 1 << 30, last, None)
    assert (len(found), found[-1].last) == (4, READ_RECORDS_MAX)
    assert max(run.weight for run in found) <= JOINED_BYTES_MAX


def test_every_damaged_byte_of_a_record_is_reported(tmp_path):
    store = open_store(
        OsFiles(), str(tmp_path), writer=InlineWriter, random=Random(0).randrange, on_failure=no_failure,
        segment_bytes=1 << 16, cache_bytes=0,
    )  # fmt: skip
    log, runs = created(store), proposals(3, b"hello")
    write(store, lambda batch: batch.append(1, runs))
    record = b"".join(pack_entries(ENTRIES, 1, runs[1]))
    path = tmp_path / "wal" / segment_name(1)
    start = path.read_bytes().index(record)
    with path.open("r+b", buffering=0) as file:
        for at in range(len(record)):
            file.seek(start)
            file.write(record[:at] + bytes([record[at] ^ 4]) + record[at + 1 :])
            with pytest.raises(CorruptRecord) as caught:
                log.joined_runs(1, 3, MIB, 3, None)
            assert caught.value.offset == start
        file.seek(start)
        file.write(record)
        assert len(log.joined_runs(1, 3, MIB, 3, None)) == 1
        file.truncate(start + len(record) - 1)
        with pytest.raises(CorruptRecord):
            log.joined_runs(1, 3, MIB, 3, None)
    store.close()


def test_an_intact_record_of_another_group_is_not_taken():
    files, runs = MemoryFiles(), proposals(3)
    log, path = log_of(runs, files, cache_bytes=0), f"{WAL}/{segment_name(1)}"
    own, other = (b"".join(pack_entries(ENTRIES, group, runs[1])) for group in (1, 2))
    files.damage(path, files.read_file(path).index(own), other)
    with pytest.raises(CorruptRecord, match="another record"):
        log.joined_runs(1, 3, MIB, 3, None)


def test_an_error_of_the_disk_is_reported():
    files = MemoryFiles()
    log = log_of(proposals(3), files, cache_bytes=0)
    log.runs(1, 1, MIB)  # opens the segment
    files.fail_nth(2, OSError(errno.EIO, "I/O error"))
    with pytest.raises(StorageFailed, match="reading"):
        log.joined_runs(1, 3, MIB, 3, None)


@pytest.mark.compiled
def test_the_compiled_primitives_agree_with_their_source():
    plain = SimpleNamespace(**runpy.run_path(str(Path(__file__).parents[2] / "storage/raw.py")))
    random = Random(1)
    for size in range(130):
        data, at = random.randbytes(size), random.randrange(-1, 20)
        ours, theirs = raw.EntriesHead(), plain.EntriesHead()
        assert ours.read(data, at) == theirs.read(data, at)
        assert {name: getattr(ours, name) for name in vars(theirs)} == vars(theirs)
        assert not raw.has_valid_crc(data)
        assert not plain.has_valid_crc(data)
        record = b"".join(pack_entries(ENTRIES, 1, proposals(1, data)[0]))
        assert raw.has_valid_crc(record)
        assert plain.has_valid_crc(record)
        numbers = array("Q", random.randbytes(8 * size))
        assert raw.sum_from(numbers, at + 1, 5) == plain.sum_from(numbers, at + 1, 5)
