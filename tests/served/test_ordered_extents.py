"""docs/examples/ordered.py against a dictionary, with small extents; and the framing of its snapshots."""

import sqlite3
from contextlib import closing
from random import Random

import pytest

from docs.examples import ordered
from multiraft import Entry, KeyRange, SnapshotInvalid, from_chunks, to_chunks
from multiraft.types import keyed_entry


@pytest.mark.parametrize("seed", range(3))
def test_sizes_are_exact_and_splits_and_merges_write_no_items(tmp_path, monkeypatch, seed):
    monkeypatch.setattr(ordered, "EXTENT_BYTES", 300)
    random, model = Random(seed), {}
    with closing(ordered.Store(tmp_path)) as store:
        ranges = [store(0)]
        ranges[0].key_range = KeyRange()
        for index in range(1, 600):
            key, step = b"%02d" % random.randrange(100), random.random()
            place, own = next(each for each in enumerate(ranges) if key in each[1].key_range)
            keys, rows = own.key_range, store.sql("SELECT rowid, * FROM items")
            if step < 0.05 and (at := own.choose_split_key() or key) > keys.start:
                ranges.insert(place + 1, right := store(index))
                own.key_range, right.key_range = KeyRange(keys.start, at), KeyRange(at, keys.end)
                own.split(Entry(index, 1, at), right)
            elif step < 0.1 and keys.end:
                own.key_range = KeyRange(keys.start, (right := ranges.pop(place + 1)).key_range.end)
                own.merge(Entry(index, 1, b""), right)
                right.discard()
            elif step > 0.95:
                own.restore(own.snapshot())
            elif step >= 0.1:
                value = random.choice([b"", random.randbytes(random.randrange(200))])
                assert own.apply([keyed_entry(index, 1, value, key)]) == [model.pop(key, None)]
                model |= {key: value} if value else {}
            assert step >= 0.1 or store.sql("SELECT rowid, * FROM items") == rows
            items = sorted(each for each in model.items() if each[0] in own.key_range)
            assert store(own.group).query(["items", b"", None, -1]) == items
            assert own.query(["items", key, b"8", 3]) == [each for each in items if key <= each[0] < b"8"][:3]
            assert own.estimate_size() == sum(ordered.ROW_BYTES + len(key + value) for key, value in items)
        assert store.one("SELECT count() FROM items") == len(model)


def test_a_file_of_another_layout_is_refused(tmp_path):
    with closing(sqlite3.connect(tmp_path / "ordered.sqlite3")) as db:
        db.execute("CREATE TABLE items (grp, key, value)")
    with pytest.raises(ValueError, match="another layout"):
        ordered.Store(tmp_path)


def test_records_survive_any_cut_and_a_truncation_is_noticed():
    records = [None, [b"k", 1], bytes(300_000), "end"]
    chunks = [*to_chunks(records)]
    data = b"".join(chunks)
    assert (len(chunks), data[:13]) == (2, b"\1\0\0\0\xf6\4\0\0\0\x82Ak\1")
    for size in (3, 1000, len(data)):
        assert [*from_chunks(data[at : at + size] for at in range(0, len(data), size))] == records
    with pytest.raises(SnapshotInvalid):
        [*from_chunks([data[:-1]])]
