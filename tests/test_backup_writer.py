"""The writer of a backup's directory, without hosts."""

from contextlib import closing
from io import BytesIO

import pytest

from multiraft.backup import INDEX, UNFINISHED, BackupIndex, BackupWriter, read_index
from multiraft.label import FILE, MACHINES, Label
from multiraft.runtime import system


def names_in(folder):
    return {each.name for each in folder.iterdir() if each.is_file()}


@pytest.mark.parametrize(("first", "second"), [(False, False), (False, True), (True, False)])
def test_only_shared_writers_run_together(tmp_path, first, second):
    with closing(BackupWriter(tmp_path, shared=first)), pytest.raises(BlockingIOError):
        BackupWriter(tmp_path, shared=second, wait=False)
    with closing(BackupWriter(tmp_path, shared=True, wait=False)):
        BackupWriter(tmp_path, shared=True, wait=False).close()


def test_ranges_are_moved_in_after_their_cluster_label_and_index_are_durable(tmp_path, monkeypatch):
    synced, index = [], BackupIndex(frozenset({1, 2}))
    monkeypatch.setattr(system, "sync_directory", lambda _: synced.append(names_in(tmp_path)))
    (staged := tmp_path / "staging" / "fetched").parent.mkdir()
    staged.touch()
    with closing(BackupWriter(tmp_path)) as writer:
        writer.add_ranges({1: staged}, Label(MACHINES), index, b"one")
        order = [UNFINISHED, FILE, INDEX, "1.snap"]
        assert synced == [{*order[:count]} for count in (1, 2, 3, 4)]
        assert read_index(tmp_path) == index
        assert writer.unfinished_by() == b"one"
        writer.finish_ranges()
    assert names_in(tmp_path) == {FILE, INDEX, "1.snap"}


def test_a_failed_write_leaves_only_the_old_file(tmp_path, monkeypatch):
    def fail(_):
        raise OSError("no space")

    system.write_file(file := tmp_path / "file", BytesIO(b"old"))
    monkeypatch.setattr(system, "sync_all", fail)
    with pytest.raises(OSError, match="no space"):
        system.write_file(file, BytesIO(b"new"))
    assert (names_in(tmp_path), file.read_bytes(), file.stat().st_mode & 0o777) == ({"file"}, b"old", 0o600)
