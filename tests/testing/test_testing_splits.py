"""`check_machine` with two groups: splits, merges, isolation, size hooks and CBOR."""

import json
import sqlite3
from functools import partial

import pytest

from multiraft import StateMachine
from multiraft.testing import check_machine
from tests.testing.test_testing import QUERIES, WORDS, Counts, OnDisk

KEYED = [(data.split()[0], data) for data in WORDS]


class Sharded(Counts):
    def one(self, entry):
        assert entry.data.split()[0] in self.key_range
        return super().one(entry)

    def check_split(self, request):
        pass

    def split(self, _entry, right):
        moved = {name: self.sums.pop(name) for name in [*self.sums] if name.encode() not in self.key_range}
        if right is not None:
            right.sums = moved

    def check_merge(self, right):
        assert self.key_range.end == right.key_range.start

    def merge(self, _entry, right):
        self.sums |= right.sums


class FilePerGroup(OnDisk, Sharded):
    def split(self, entry, right):
        super().split(entry, right)
        if right is not None:
            right.write(entry.index)
        self.write(entry.index)

    def merge(self, entry, right):
        super().merge(entry, right)
        self.write(entry.index)


class Store:
    def __init__(self, path, kind):
        self.db, self.kind = sqlite3.connect(path), kind
        self.db.executescript("PRAGMA synchronous=OFF; CREATE TABLE IF NOT EXISTS t (id PRIMARY KEY, state)")

    def __del__(self):
        self.db.close()

    def __call__(self, group):
        return self.kind(self, group)

    def batch(self):
        return self.db


class RowPerGroup(FilePerGroup):
    def __init__(self, store, group):
        self.db, self.id = store.db, group
        row = self.db.execute("SELECT state FROM t WHERE id = ?", [group]).fetchone()
        self.applied_index, self.sums = json.loads(row[0]) if row else (0, {})

    def write(self, index):
        self.applied_index = index
        self.db.execute("REPLACE INTO t VALUES (?, ?)", [self.id, json.dumps([index, self.sums])])

    def restore(self, chunks):
        with self.db:
            super().restore(chunks)

    def discard(self):
        with self.db:
            self.db.execute("DELETE FROM t WHERE id = ?", [self.id])


def variant(base, **methods):
    return type("Variant", (base,), methods)


@pytest.mark.slow
@pytest.mark.parametrize("proposals", [WORDS, KEYED])
def test_correct_machines_pass(tmp_path, proposals):
    check = partial(check_machine, proposals=proposals, queries=QUERIES, seeds=8)
    check(variant(Sharded), seeds=100)
    check(lambda group: FilePerGroup(tmp_path / str(group)))
    check(lambda: FilePerGroup(tmp_path / "single"))
    check(lambda: Store(tmp_path / "db", RowPerGroup))


@pytest.mark.parametrize(
    ("methods", "message"),
    [
        ({"split": lambda *_: 1 / 0}, "ZeroDivisionError.*split at"),
        ({"split": lambda self, entry, right: Sharded.split(self, entry, right) or right.sums}, "right=None"),
        ({"split": lambda self, entry, _: Sharded.split(self, entry, None)}, "split lost data"),
        ({"merge": lambda *_: None}, "the first time.*merge group"),
        ({"merge": StateMachine.merge}, "has no merge method"),
        ({"estimate_size": lambda _: -1}, "estimate_size returned -1"),
        ({"estimate_size": lambda _: 9, "choose_split_key": lambda _: "m"}, "choose_split_key returned 'm'"),
        ({"estimate_size": lambda _: 9, "choose_split_key": lambda _: b"m"}, "return bytes in KeyRange"),
    ],
)
def test_mistakes_are_found_without_keys(methods, message):
    with pytest.raises(AssertionError, match=f"(?s){message}"):
        check_machine(variant(Sharded, **methods), WORDS, queries=QUERIES)


def test_a_lossy_merge_is_found_without_queries():
    with pytest.raises(AssertionError, match=r"(?s)apply returned.*merge group"):
        check_machine(variant(Sharded, merge=lambda *_: None), WORDS)


def test_keys_show_that_a_split_moves_nothing():
    with pytest.raises(AssertionError, match=r"(?s)apply returned.*split at"):
        check_machine(variant(Sharded, split=lambda *_: None), KEYED)


def wipe(machine):
    with machine.db:
        machine.db.execute("DELETE FROM t")


@pytest.mark.parametrize(
    ("methods", "message"),
    [
        ({"discard": wipe}, "discard group 2' changed group 1"),
        ({"discard": wipe, "check_split": StateMachine.check_split}, "discard group 2' changed group 1"),
        ({"restore": lambda self, data: wipe(self) or RowPerGroup.restore(self, data)}, "restore.*changed"),
        ({"split": Sharded.split}, "applied_index is.*split at"),
        ({"merge": Sharded.merge}, "applied_index is.*merge group"),
    ],
)
def test_mistakes_in_a_shared_store_are_found(tmp_path, methods, message):
    with pytest.raises(AssertionError, match=f"(?s){message}"):
        check_machine(lambda: Store(tmp_path / "db", variant(RowPerGroup, **methods)), WORDS, queries=QUERIES)


def test_a_split_that_is_not_atomic_is_found(tmp_path):
    class LeftFirst(FilePerGroup):
        def split(self, entry, right):
            Sharded.split(self, entry, right)
            self.write(entry.index)
            if right is not None:
                right.applied_index = entry.index
                (state,) = right.snapshot()
                right.restore([state])

    with pytest.raises(AssertionError, match=r"(?s)new machine has applied_index 0.*crash in it"):
        check_machine(lambda group: LeftFirst(tmp_path / str(group)), WORDS, seeds=1000)


def test_split_keys_choose_the_requests():
    broken = variant(Sharded, split=lambda *_: 1 / 0)
    check_machine(broken, WORDS, split_keys=[])
    with pytest.raises(AssertionError, match="split at b'here'"):
        check_machine(broken, WORDS, split_keys=[b"here"])
    with pytest.raises(TypeError, match="split_keys"):
        check_machine(broken, WORDS, split_keys=["here"])


@pytest.mark.parametrize("base", [Counts, Sharded])
@pytest.mark.parametrize(
    ("methods", "message"),
    [
        ({"one": lambda *_: ValueError}, "apply returned.*CBOR"),
        ({"one": Counts.one, "query": lambda *_: "\ud800"}, "query returned.*CBOR"),
    ],
)
def test_results_that_stay_on_the_host_need_no_cbor(base, methods, message):
    check = partial(check_machine, variant(base, **methods), queries=QUERIES, seeds=8)
    check(WORDS, cluster=False, split_keys=[])
    with pytest.warns(UserWarning, match=message):
        check(WORDS)
    with pytest.raises(AssertionError, match=message):
        check(WORDS, cluster=True)
    with pytest.raises(AssertionError, match=message):
        check(KEYED)


def test_a_machine_may_have_its_own_split_requests(tmp_path):
    def split(self, entry, right):
        json.loads(entry.data.partition(b"=")[2])
        FilePerGroup.split(self, entry, right)

    kind = variant(FilePerGroup, split=split)
    check = partial(check_machine, lambda group: kind(tmp_path / str(group)), WORDS, seeds=4)
    with pytest.warns(UserWarning, match="splits are not checked"):
        check()
    check(split_keys=[b"b=1"])
    with pytest.raises(AssertionError, match="JSONDecodeError"):
        check(cluster=True)


def test_a_plain_machine_may_serialize_all_its_attributes():
    plain = variant(
        Counts,
        snapshot=lambda self: [json.dumps(vars(self)).encode()],
        restore=lambda self, chunks: vars(self).update(json.loads(b"".join(chunks))),
    )
    check_machine(plain, WORDS, queries=QUERIES, seeds=8)
    with pytest.raises(AssertionError, match="KeyRange is not JSON serializable"):
        check_machine(plain, WORDS, cluster=True)


def test_a_merge_may_reorder_keys_but_not_lose_them():
    listing = variant(Sharded, query=lambda self, _: [*self.sums])
    proposals = [b"c 1", b"b 1", b"a 1"]
    check_machine(listing, proposals, queries=["keys"])
    with pytest.raises(AssertionError, match="merge group"):
        check_machine(variant(listing, merge=lambda *_: None), proposals, queries=["keys"])
