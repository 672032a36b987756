"""What a call of the snapshot store has done survives a power cut. Each of its syncs has a test here."""

import random

import pytest

from multiraft.interfaces import CapturedState
from multiraft.storage.memory import MemoryFiles
from multiraft.storage.snapshots import SnapshotFiles
from tests.storage.helpers import DATA, killed_at_each_operation, point, tree
from tests.storage.test_snapshots import CHUNKS, offer_of, on, written


def write(store):
    store.write(7, 3, point(9), CHUNKS)


def write_for_budget(store):
    store.write_for_budget([CapturedState(group, 3, point(9), CHUNKS) for group in (7, 8)])


def receive(store):
    _, source, file = written(9)
    sink = store.sink(offer_of(file))
    for chunk in source.raw(file, sink.offset):
        sink.write(chunk)
    sink.finish()


def export(store):
    write(store.exports())


def prune(store):
    write(store)
    store.prune(7, keep=0)


def remove(store):
    write(store)
    store.remove(7)


def disk(has_a_file):
    if has_a_file:
        return written()[0]
    on(files := MemoryFiles())
    return files


def assert_durable(files):
    wanted = tree(files)
    files.crash(lambda _: 0)
    assert tree(files) == wanted


@pytest.mark.parametrize("has_a_file", [False, True])
@pytest.mark.parametrize("call", [write, write_for_budget, receive, export, prune, remove])
def test_a_power_cut_undoes_nothing_of_a_call_that_has_returned(call, has_a_file):
    call(SnapshotFiles(files := disk(has_a_file), DATA))
    assert_durable(files)


@pytest.mark.parametrize("first", [write, write_for_budget, receive])
@pytest.mark.parametrize("second", [write, receive])
def test_a_file_is_durable_in_a_folder_that_a_killed_process_has_left(first, second):
    for files in killed_at_each_operation(disk(False), lambda each: first(SnapshotFiles(each, DATA))):
        second(store := SnapshotFiles(files, DATA))
        found = store.files(7)
        files.crash(lambda _: 0)
        assert SnapshotFiles(files, DATA).files(7) == found != []


@pytest.mark.parametrize("call", [write, write_for_budget, receive])
def test_a_file_is_whole_as_soon_as_it_has_its_name(call):
    for killed in killed_at_each_operation(disk(True), lambda each: call(SnapshotFiles(each, DATA))):
        for seed in range(8):
            (files := killed.copy()).crash(random.Random(seed).randrange)
            store = SnapshotFiles(files, DATA)
            whole = {file.path: [*store.read(file)] for group in (7, 8) for file in store.files(group)}
            assert whole == {path: CHUNKS for path in tree(files) if path.endswith(".snap")}


def test_a_group_that_comes_back_gets_a_durable_folder_again():
    remove(store := SnapshotFiles(files := disk(False), DATA))
    write(store)
    assert_durable(files)
