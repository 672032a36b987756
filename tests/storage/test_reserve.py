"""Room that is kept for a full disk, and how the log uses it."""

from __future__ import annotations

import errno
import random

import pytest

from multiraft.errors import StorageFailed
from multiraft.ranges.state.rocks import BUFFERS_MAX
from multiraft.storage.memory import MemoryFiles
from multiraft.storage.reserve import NAME, Reserve
from multiraft.storage.store import Store
from tests.storage.helpers import DATA, SEGMENT, WAL, created, observed, reopen, run_of, write
from tests.storage.test_crash import Power, PowerFailed


def used(files: MemoryFiles) -> int:
    files.capacity = 1 << 40
    free, whole = files.room(DATA)
    return whole - free


def append(store: Store, index: int, size: int) -> bool:
    return write(store, lambda b: b.append(1, (run_of(index, [b"x" * size]),)))


def test_it_is_given_away_once_and_made_when_there_is_room() -> None:
    files = MemoryFiles()
    files.make_folder(DATA)
    files.capacity = 100 * SEGMENT
    reserve = Reserve(files, DATA, SEGMENT)
    assert not reserve.held
    assert reserve.make()
    assert reserve.free() == 100 * SEGMENT - reserve.size > 99 * SEGMENT
    reserve.release()
    reserve.release()
    assert reserve.free() == 100 * SEGMENT
    assert files.list(DATA) == []


def test_what_a_power_cut_has_left_of_it_is_made_whole() -> None:
    """Else nothing would be there to give away, and a full disk could not be emptied through the host."""
    files = MemoryFiles()
    files.make_folder(DATA)
    files.capacity = 100 * SEGMENT
    files.open(f"{DATA}/{NAME}", create=True).close()
    reserve = Reserve(files, DATA, SEGMENT)
    assert reserve.held
    assert reserve.free() == 100 * SEGMENT - reserve.size


def test_without_room_for_it_nothing_of_it_is_left() -> None:
    files = MemoryFiles()
    files.make_folder(DATA)
    reserve = Reserve(files, DATA, SEGMENT)
    files.capacity = reserve.size - 1
    assert not reserve.make()
    assert files.list(DATA) == []
    files.capacity = None
    files.fail_matching("allocate", NAME, OSError(errno.EIO, "broken"))
    with pytest.raises(StorageFailed, match="broken"):
        reserve.make()


def test_the_log_goes_on_in_the_reserve_and_then_as_far_as_there_is_room() -> None:
    files = MemoryFiles()
    store = reopen(files)
    assert store.reserve.make()
    log = created(store)
    files.capacity = used(files)
    index = 0
    while store.reserve.held:
        index += 1
        assert append(store, index, 500)
    for _ in range(SEGMENT // 600 - 1):
        index += 1
        assert append(store, index, 500)
    assert log.last_index() == index
    files.process_died()
    files.capacity = None
    assert reopen(files).groups()[1].last_index() == index


def test_the_power_fails_at_any_operation_of_a_start_on_a_full_disk() -> None:
    """The room of the last segment's tail is needed for the next one, and nothing is lost by taking it."""
    full = MemoryFiles()
    store = reopen(full)
    created(store)
    for index in range(1, 15):
        assert append(store, index, 300)
    state = observed(store.groups())
    store.close()
    capacity = used(full)
    for limit in range(1, 1000):
        files = full.copy()
        files.capacity = capacity
        power = Power(files)
        power.limit = limit
        ended = False
        try:
            assert observed(reopen(files).groups()) == state
            ended = True
        except PowerFailed:
            files.crash(random.Random(limit).randrange)
        files.fault = None
        if ended:
            assert limit > 10
            assert files.capacity >= used(files)
            return
        # A file system that forgets a file's new end has not given its room to another one either.
        files.capacity = max(capacity, used(files) + 500)
        assert observed(reopen(files).groups()) == state
    pytest.fail("a start never ends")


def test_a_start_on_a_full_disk_gives_the_reserve_away() -> None:
    files = MemoryFiles()
    store = reopen(files)
    assert store.reserve.make()
    store.close()
    files.capacity = used(files)
    store = reopen(files)
    assert not store.reserve.held
    assert NAME not in files.list(DATA)
    assert files.list(WAL)


def test_writes_stop_early_enough_for_what_does_not_shrink_with_the_log() -> None:
    """The store's tables in memory have to reach the disk before any of the log can go. Without room for them
    nothing can be deleted, and no start helps."""
    files, segment_bytes = MemoryFiles(), 4 << 20
    files.make_folder(DATA)
    files.capacity = 1 << 30
    tables = BUFFERS_MAX * segment_bytes // 2
    assert Reserve(files, DATA, segment_bytes).low > tables + 2 * segment_bytes
    assert Reserve(files, DATA, 64 << 20).low == 128 << 20
    files.capacity = 80 << 20
    assert Reserve(files, DATA, segment_bytes).low == 10 << 20, "a small disk is still of use"
