"""A log that has lost its end is refused, reported and repairable, and no crash looks like one."""

import random
from functools import partial
from itertools import count

import pytest

from multiraft.errors import StorageFailed
from multiraft.messages import HardState
from multiraft.storage import reached
from multiraft.storage.files import OsFiles
from multiraft.storage.memory import MemoryFiles
from multiraft.storage.store import open_store, repair_store
from multiraft.storage.writer import InlineWriter
from multiraft.testing.simulator.disk import run_into_death
from multiraft.types import RecoveryMode
from tests.storage.helpers import DATA, SEGMENT, WAL, no_failure, point, reopen, run_of, verify_log, write

END = f"{DATA}/log-end"


def work(files, entries=70, acknowledged=None, **settings):
    store = reopen(files, on_failure=lambda _: None, **settings)
    if 1 not in store.groups():
        write(store, lambda batch: batch.create(1, b"meta", HardState(), point(0, 0)))
    for _ in range(entries if 1 in store.groups() else 0):
        run = run_of(store.groups()[1].last_index() + 1, [b"x" * 50])
        if write(store, lambda batch, run=run: batch.append(1, [run])) and acknowledged is not None:
            acknowledged.append(run.last)
    return store


def stopped(how):
    """The files after the host has ended, the last segment's path, and where its batches end."""
    files = MemoryFiles()
    store = work(files)
    sequence, end = store.end
    assert sequence > 2
    if how == "power cut":
        files.crash(lambda _: 0)
    else:
        files.process_died()
    return files, f"{WAL}/{sequence:016x}.wal", end


def truncate(files, path, size):
    file = files.open(path)
    file.truncate(size)
    file.close()


def check_refused(files):
    before = {name: files.read_file(f"{WAL}/{name}") for name in files.list(WAL)}, files.read_file(END)
    for mode in (RecoveryMode.TORN_TAIL, RecoveryMode.STRICT):
        with pytest.raises(StorageFailed, match="has lost its end"):
            reopen(files, recovery=mode)
    (problem,) = verify_log(files, DATA)
    assert "has lost its end" in problem.reason
    assert (
        {name: files.read_file(f"{WAL}/{name}") for name in files.list(WAL)},
        files.read_file(END),
    ) == before


@pytest.mark.slow
@pytest.mark.parametrize("how", ["kill", "power cut"])
def test_a_last_segment_that_is_cut_short_is_refused(how):
    whole, path, end = stopped(how)
    for size in [*range(64, end, 13), end]:
        truncate(files := whole.copy(), path, size)
        check_refused(files)
    truncate(whole, path, end + 32)
    assert reopen(whole).groups()[1].last_index() == 70, "only unused space is gone"


@pytest.mark.parametrize("how", ["kill", "power cut"])
def test_missing_newest_segments_are_refused(how):
    files, *_ = stopped(how)
    for name in files.list(WAL)[:0:-1]:
        files.remove(f"{WAL}/{name}")
        check_refused(files)
    files.remove(f"{WAL}/{files.list(WAL)[0]}")
    assert "missing" in verify_log(files, DATA)[0].reason


def test_a_start_that_is_killed_at_any_step_remembers_the_end():
    def start():
        started.append(reopen(files, on_failure=lambda _: None))

    (whole, *_), started, cuts = stopped("kill"), [], count()
    while not started:
        run_into_death(files := whole.copy(), start, next(cuts))
        files.process_died()
        for name in files.list(WAL)[1:]:
            files.remove(f"{WAL}/{name}")
        check_refused(files)


def test_after_a_kill_an_overwritten_end_is_refused():
    whole, path, end = stopped("kill")
    for at in range(64, end - 4, 13):
        (files := whole.copy()).damage(path, at, bytes(SEGMENT - at))
        check_refused(files)


@pytest.mark.parametrize("by", ["salvage", "repair"])
def test_a_repair_stops_the_groups_and_the_log_opens_from_then_on(by):
    files, *_ = stopped("kill")
    for name in files.list(WAL)[1:]:
        files.remove(f"{WAL}/{name}")
    if by == "repair":
        assert repair_store(files, DATA, random.randrange).whole == ()
    else:
        reopen(files, recovery=RecoveryMode.SALVAGE).close()
    assert "lost its end" in reopen(files).groups()[1].damage


def test_deleting_the_file_accepts_the_loss():
    files, path, end = stopped("kill")
    truncate(files, path, end // 2)
    files.remove(END)
    assert 0 < reopen(files).groups()[1].last_index() < 70


@pytest.mark.slow
@pytest.mark.parametrize("start", ["as before", "smaller segments", "full disk", "without a log"])
def test_no_power_cut_looks_like_a_lost_end(start):
    whole = MemoryFiles()
    work(whole, 0 if start == "smaller segments" else 40, segment_bytes=2 * SEGMENT).close()
    if start == "smaller segments":
        reopen(whole, segment_bytes=2 * SEGMENT).close()  # an empty segment, which the next start replaces
    for name in whole.list(WAL) if start == "without a log" else ():
        whole.remove(f"{WAL}/{name}")
    whole.sync_folder(WAL)
    for cut in range(200):
        files, acknowledged = whole.copy(), [0]
        if start == "full disk":
            files.room = lambda _: (0, 1 << 30)
        run_into_death(files, partial(work, files, 30, acknowledged), cut)
        files.crash(random.Random(cut).randrange)
        groups = reopen(files).groups()
        assert (groups[1].last_index() if groups else 0) >= acknowledged[-1], cut


def test_a_damaged_file_says_nothing_and_a_later_one_is_refused(monkeypatch):
    whole, *_ = stopped("kill")
    for at in [*range(40), *range(512, 552)]:
        (files := whole.copy()).damage(END, at, b"\xff")
        assert reopen(files).groups()[1].last_index() == 70
    with monkeypatch.context() as later:
        later.setattr(reached, "VERSION", 2)
        whole.damage(END, 0, reached.pack_note(1, 64))
    with pytest.raises(StorageFailed, match="has format 2"):
        reopen(whole)


def test_the_bytes_of_format_1_are_read():
    files = MemoryFiles()
    files.make_folder(DATA)
    first = "6d72616674706f7301000000030000000000000040000000000000000010000000000000ac27f039"
    second = "6d72616674706f73010000000300000000000000e8030000000000000000000000000000ddd88277"
    files.open(END, create=True).write(0, bytes.fromhex(first).ljust(512, b"\0") + bytes.fromhex(second))
    assert reached.read_reached(files, DATA) == (3, 1000, 4096)


def test_new_directories_above_the_log_are_synced(tmp_path):
    class Files(OsFiles):
        def sync_folder(self, path):
            synced.add(path)
            super().sync_folder(path)

    synced, folder = set(), tmp_path / "a/b/c"
    options = {"writer": InlineWriter, "on_failure": no_failure, "segment_bytes": SEGMENT}
    open_store(Files(), str(folder), random=random.randrange, **options).close()
    assert synced >= {str(each) for each in (tmp_path, tmp_path / "a", folder.parent, folder)}
