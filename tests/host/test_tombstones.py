"""Members that left are remembered, on disk, before anything of theirs is forgotten."""

from __future__ import annotations

import errno
import random
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from multiraft.engine.environment import Merged
from multiraft.engine.host import tombstones
from multiraft.engine.host.replace import read_file, replace_file
from multiraft.engine.host.tombstones import Tombstones
from multiraft.errors import StorageFailed, StorageFull
from multiraft.storage.files import OsFiles
from multiraft.storage.memory import MemoryFiles


def test_who_left_is_remembered_over_a_power_cut() -> None:
    files = MemoryFiles()
    files.make_folder("/d")
    files.sync_folder("/")
    departed = Tombstones(files, "/d")
    departed.add(7, 1)
    departed.add(7, 2)
    departed.add(8, 1)
    files.crash(random.Random(1).randrange)
    again = Tombstones(files, "/d")
    assert [(7, 1) in again, (7, 2) in again, (8, 1) in again] == [True] * 3
    assert [(7, 3) in again, (8, 2) in again, (9, 1) in again] == [False] * 3


def test_no_line_goes_behind_one_whose_sync_may_have_failed_before_the_start(tmp_path: Path) -> None:
    """That one is in the page cache alone. A power cut would leave zeros in the middle of the file."""
    Tombstones(OsFiles(), str(tmp_path)).add(7, 1)
    with open(tmp_path / tombstones.NAME, "r+b") as old:
        Tombstones(OsFiles(), str(tmp_path)).add(8, 1)
        old.seek(-4, 2)
        old.write(bytes(4))
    assert Tombstones(OsFiles(), str(tmp_path)).groups() == {7, 8}


def test_what_a_group_was_taken_into_is_remembered() -> None:
    files = MemoryFiles()
    files.make_folder("/d")
    files.sync_folder("/")
    merged = Merged(7, 5, 40, 2)
    Tombstones(files, "/d").merge(8, merged)
    again = Tombstones(files, "/d")
    assert again.merged == {8: merged}
    assert (8, 2) in again
    again.add(9, 1)
    assert Tombstones(files, "/d").merged == {8: merged}


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"[]",
        b"{}",
        b'{"format": 1}',
        b'{"format": 1, "members": {"x": [1]}}',
        b'{"format": 1, "members": {"1": 1}}',
        b'{"format": 1, "members": {}, "merged": {"8": [7]}}',
        b'{"format": 2}',
        b'{"format": 2}\n[7]\n[7, 1]\n',
        b'{"format": 2}\nx\n[7, 1]\n',
    ],
)
def test_a_damaged_file_is_named(data: bytes) -> None:
    files = MemoryFiles()
    files.make_folder("/d")
    files.sync_folder("/")
    file = files.open("/d/departed.json", create=True)
    file.write(0, data)
    file.close()
    with pytest.raises(StorageFailed, match=r"departed\.json is damaged"):
        Tombstones(files, "/d")


def test_a_file_of_a_later_version_is_left_to_that() -> None:
    files = MemoryFiles()
    files.make_folder("/d")
    files.sync_folder("/")
    replace_file(files, "/d", "departed.json", b'{"format": 4}\n')
    with pytest.raises(StorageFailed, match=r"departed\.json has format 4"):
        Tombstones(files, "/d")


def test_a_file_of_the_first_format_goes_on() -> None:
    files = MemoryFiles()
    files.make_folder("/d")
    files.sync_folder("/")
    data = b'{"format": 1, "members": {"7": [1, 2], "8": [2]}, "merged": {"8": [7, 5, 40, 2]}}'
    replace_file(files, "/d", "departed.json", data)
    Tombstones(files, "/d").add(9, 1)
    again = Tombstones(files, "/d")
    assert [each in again for each in ((7, 1), (7, 2), (8, 2), (9, 1))] == [True] * 4
    assert again.merged == {8: Merged(7, 5, 40, 2)}


def test_a_file_of_the_second_format_goes_on() -> None:
    """All that it has is kept for good: nobody knows any more which of it lists may name."""
    files = MemoryFiles()
    files.make_folder("/d")
    files.sync_folder("/")
    replace_file(files, "/d", "departed.json", b'{"format": 2}\n[7, 1]\n[8, 7, 5, 40, 2]\n')
    Tombstones(files, "/d").add(9, 1, listed=False)
    again = Tombstones(files, "/d")
    assert [each in again for each in ((7, 1), (8, 2), (9, 1))] == [True] * 3
    assert again.merged == {8: Merged(7, 5, 40, 2)}
    assert (read_file(files, "/d/departed.json") or b"").startswith(b'{"format": 3}\n')


def test_the_oldest_are_forgotten_once_they_are_many_and_nothing_brings_them_back(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(tombstones, "PASSING_MAX", 4)
    files = MemoryFiles()
    files.make_folder("/d")
    files.sync_folder("/")
    departed = Tombstones(files, "/d")
    departed.add(1, 1)
    departed.merge(2, Merged(1, 5, 40, 1))
    for group in range(11, 19):
        departed.add(group, 7, listed=False)
    departed.tidy(lambda: pytest.fail("they are few yet"))
    departed.merge(19, Merged(1, 5, 40, 7, listed=False))
    for _ in range(2):
        departed = Tombstones(files, "/d")
        departed.tidy(lambda: {12, 40})
        assert departed.groups() == {1, 2, 12, *range(16, 20)}
        assert departed.merged.keys() == {2, 19}
    before = len(read_file(files, "/d/departed.json") or b"")
    departed.add(20, 7, listed=False)
    assert len(read_file(files, "/d/departed.json") or b"") < before, "with the next one the file is shorter"
    assert Tombstones(files, "/d").groups() == {1, 2, 12, *range(16, 21)}


def test_a_power_cut_loses_at_most_who_was_just_being_noted() -> None:
    """At each byte of a line, and with the line's first bytes lost."""
    files = MemoryFiles()
    files.make_folder("/d")
    files.sync_folder("/")
    departed = Tombstones(files, "/d")
    departed.add(7, 1)
    before = read_file(files, "/d/departed.json") or b""
    departed.merge(8, Merged(7, 5, 40, 2))
    after = read_file(files, "/d/departed.json") or b""
    assert after.startswith(before), "what is there is not written again"
    zeros = bytes(len(after) - len(before) - 4)
    for data in (*(after[:end] for end in range(len(before), len(after))), before + zeros + after[-4:]):
        replace_file(files, "/d", "departed.json", data)
        again = Tombstones(files, "/d")
        assert (7, 1) in again
        assert (8, 2) not in again
        again.add(9, 1)
        last = Tombstones(files, "/d")
        assert [each in last for each in ((7, 1), (8, 2), (9, 1))] == [True, False, True]


def test_who_could_not_be_noted_may_be_noted_again() -> None:
    files = MemoryFiles()
    files.make_folder("/d")
    files.sync_folder("/")
    departed = Tombstones(files, "/d")
    departed.add(7, 1)
    files.fault = lambda operation, _: OSError(errno.ENOSPC, "full") if operation == "sync" else None
    with pytest.raises(StorageFull):
        departed.add(8, 1)
    files.fault = None
    assert (8, 1) not in departed
    departed.add(8, 1)
    assert (8, 1) in Tombstones(files, "/d")


def test_several_members_may_leave_at_once(tmp_path: Path) -> None:
    """Each is noted in the same file, by a thread of its own."""
    departed = Tombstones(OsFiles(), str(tmp_path))
    with ThreadPoolExecutor(8) as threads:
        list(threads.map(lambda group: departed.add(group, 7), range(1, 65)))
    again = Tombstones(OsFiles(), str(tmp_path))
    assert again.groups() == {*range(1, 65)}
