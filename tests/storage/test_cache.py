"""The entry cache keeps its budget, and gives what the disk would."""

import sys

from hypothesis import given, settings
from hypothesis import strategies as st

from multiraft.messages import HardState
from multiraft.storage.cache import EntryCache
from multiraft.storage.memory import MemoryFiles
from tests.storage.helpers import SEGMENT, created, point, reopen, run_of, write

SIZES = st.sampled_from([1, 30, 4092, 4093, 9000])
"""A blob above 4,096 bytes is a piece of its own."""
batches = st.lists(st.lists(st.tuples(st.integers(1, 2), SIZES, st.booleans()), max_size=4), max_size=8)


@settings(deadline=None, max_examples=60)
@given(batches, st.sampled_from([0, 300, 4400, 10_000, 1 << 20]))
def test_cached_runs_are_those_that_were_written_last(script, budget):
    store = reopen(MemoryFiles(), cache_bytes=budget)
    logs, wanted, written = {each: created(store, each) for each in (1, 2)}, {1: [], 2: []}, 0
    for term, appends in enumerate(script, 1):
        batch = store.batch()
        for group, size, overwrites in appends:
            written += 1
            wanted[group][len(wanted[group]) - overwrites :] = [payload := bytes([written]) * size]
            batch.append(group, [run_of(len(wanted[group]), [payload], term)])
            batch.hard_state(group, HardState(term))
        store.submit(batch, lambda: None)
        for group, payloads in wanted.items():
            for index, payload in enumerate(payloads, 1):
                assert logs[group].runs(index, index, 1 << 20)[0].payloads == [payload]
        counted = store.statistics()
        assert counted.cache_bytes <= budget
        if budget == 1 << 20:
            assert (counted.cache_runs, counted.cache_misses) == (written, 0)


def test_the_budget_covers_the_memory_of_small_pieces():
    cache = EntryCache(100_000)
    for number in range(5000):
        cache.add((1 << 40) + 64 * number, bytes(64), 1)
        if number % 100 == 0:
            lists = cache._places, cache._pieces, cache._runs
            assert sum(map(sys.getsizeof, (*lists, *cache._places, *filter(None, cache._pieces)))) <= 100_000
    assert cache.count > 400


def test_the_entries_of_elections_are_not_cached():
    store = reopen(MemoryFiles())
    created(store)
    write(store, lambda batch: batch.append(1, [run_of(1, [b""])]))
    assert store.statistics().cache_bytes == 0


def test_collected_segments_leave_the_cache():
    store = reopen(MemoryFiles(), total_bytes=0)
    created(store)
    for index in range(1, 41):
        write(store, lambda batch, index=index: batch.append(1, [run_of(index, [bytes(SEGMENT // 4)])]))
    assert store.statistics().cache_runs == 40
    write(store, lambda batch: batch.compact(1, point(40), 40))
    for _ in range(40):
        store.collect()
    assert store.statistics().cache_runs <= 4


def test_the_end_of_a_batch_above_the_budget_is_cached():
    store = reopen(MemoryFiles(), cache_bytes=50_000)
    log = created(store)
    write(store, lambda batch: batch.append(1, [run_of(at, [b"%1000d" % at]) for at in range(1, 201)]))
    assert [int(log.runs(at, at, 2000)[0].payloads[0]) for at in range(1, 201)] == [*range(1, 201)]
    assert 15 < store.statistics().cache_hits == store.statistics().cache_runs < 50
