"""Batches and copies that are built while earlier batches are not durable yet."""

from itertools import product

import pytest

from multiraft.errors import GroupExists, GroupNotFound
from multiraft.messages import HardState
from multiraft.storage.memory import MemoryFiles
from tests.storage.helpers import WAL, held_store, ignore, observed, point, reopen, run_of, write

WRITES = {
    "append": lambda batch: batch.append(1, [run_of(5, [b"e"], 2)]),
    "overwrite the last": lambda batch: batch.append(1, [run_of(4, [b"D"], 2)]),
    "overwrite inside a run": lambda batch: batch.append(1, [run_of(2, [b"B"], 2)]),
    "overwrite a whole run": lambda batch: batch.append(1, [run_of(3, [b"C", b"D"], 2)]),
    "vote": lambda batch: batch.hard_state(1, HardState(9, 2, 1)),
    "meta": lambda batch: batch.meta(1, b"later"),
    "snapshot point": lambda batch: batch.compact(1, point(3), 0),
    "compact": lambda batch: batch.compact(1, point(3), 2),
    "install": lambda batch: batch.snapshot(1, point(9, 2)),
    "install below the end": lambda batch: batch.snapshot(1, point(2, 2)),
    "remove": lambda batch: batch.remove(1),
    "create again": lambda batch: (batch.remove(1), batch.create(1, b"new", HardState(), point(0, 0))),
}


def after(change, collects):
    """The groups, and the same after a restart. Group 1 alone pins the oldest segment."""
    files = MemoryFiles()
    store, writer = held_store(files)
    for group in (1, 2):
        write(store, lambda batch, group=group: batch.create(group, b"meta", HardState(1, 1, 0), point(0, 0)))
    write(store, lambda batch: batch.append(1, [run_of(1, [b"a", b"b"]), run_of(3, [b"c", b"d"])]))
    for index in range(1, 9):
        write(store, lambda batch, index=index: batch.append(2, [run_of(index, [bytes(3000)])]))
    write(store, lambda batch: batch.remove(2))
    writer.release()
    oldest = min(files.list(WAL))
    write(store, change)
    for _ in range(20 * collects):
        store.collect(max_bytes=2000, max_groups=10)
        writer.release()
    writer.release()
    assert (oldest not in files.list(WAL)) == collects
    running = observed(store.groups())
    store.close()
    return running, observed(reopen(files).groups())


@pytest.mark.parametrize("name", WRITES)
def test_no_copy_undoes_a_write_that_was_under_way(name):
    assert after(WRITES[name], collects=True) == after(WRITES[name], collects=False)


@pytest.mark.slow
def test_a_group_exists_as_the_latest_batch_says_whichever_are_durable():
    for steps in product(["toggle", "submit", "finish"], repeat=6):
        store, writer = held_store(MemoryFiles())
        batch, exists = store.batch(), False
        for step in steps:
            if step == "submit":
                store.submit(batch, ignore)
                batch = store.batch()
            elif step == "finish":
                writer.release(1)
            elif exists := not exists:
                batch.create(1, b"", HardState(), point(0, 0))
            else:
                batch.remove(1)
            with pytest.raises(GroupExists if exists else GroupNotFound):
                batch.create(1, b"", HardState(), point(0, 0)) if exists else batch.meta(1, b"")


@pytest.mark.parametrize("durable", range(4))
def test_no_segment_is_deleted_whose_records_are_still_under_way(durable):
    files = MemoryFiles()
    store, writer = held_store(files)
    write(store, lambda batch: batch.create(1, b"", HardState(), point(0, 0)))
    for index in range(1, 5):
        write(store, lambda batch, index=index: batch.append(1, [run_of(index, [bytes(3000)])]))
    writer.release(durable)
    store.collect(max_bytes=2000, max_groups=10)
    store.close()
    assert len(observed(reopen(files).groups())[1].entries) == 4
