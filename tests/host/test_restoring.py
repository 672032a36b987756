"""Groups that come from snapshot files: what each moment leaves.

On a scheduler moved by hand, as in test_recovery.py.
"""

from __future__ import annotations

import random
import re
from collections.abc import Callable

import pytest

from multiraft.engine.groups.forced import point_of
from multiraft.engine.groups.group import Group
from multiraft.engine.groups.meta import GroupMeta
from multiraft.errors import (
    GroupExists,
    SnapshotInvalid,
    StateMachineFailed,
)
from multiraft.interfaces import SnapshotFile
from multiraft.storage.importer import Importer
from multiraft.storage.memory import MemoryFiles
from multiraft.storage.snapshots import SnapshotFiles
from multiraft.types import Role
from tests.host.machines import Journal
from tests.host.test_recovery import NEW, assert_works, data_of, follow
from tests.scheduler.bench_host import Answer, BenchHost
from tests.storage.test_crash import Power, PowerFailed
from tests.storage.test_files import disk_with


def exported() -> tuple[MemoryFiles, str]:
    """A disk that holds nothing but a snapshot file of a group of three."""
    host = BenchHost()
    group = follow(host, b"a", b"b", commit=3)
    host.scheduler.want_snapshot(group, Answer())
    host.settle()
    assert group.snapshot_file is not None
    source = host.files.open(group.snapshot_file.path)
    content = source.read(0, source.size())
    return disk_with(content, "/export", "7.snap"), "/export/7.snap"


def restoring(host: BenchHost, path: str, group_id: int = 9) -> Answer:
    answer = Answer()
    importer = Importer(host.files, SnapshotFiles(host.files, "/data"))

    def write() -> SnapshotFile:
        return importer.write(path, group_id, NEW, lambda source: point_of(source, path, 50, "h1:1"))

    host.recovery.restore(group_id, GroupMeta(50, NEW), write, answer)
    return answer


def assert_restored(host: BenchHost, group: Group) -> None:
    assert group.status().role == "leader"
    assert group.generation == NEW
    assert {id_: member.role for id_, member in group.members.items()} == {
        1: Role.REMOVED,
        2: Role.REMOVED,
        3: Role.REMOVED,
        50: Role.VOTER,
    }
    assert_works(host, group, b"a", b"b")


def test_a_group_comes_from_a_snapshot_file() -> None:
    files, path = exported()
    host = BenchHost(files)
    answer = restoring(host, path)
    host.settle()
    assert_restored(host, answer.value)
    host = BenchHost(host.power_cut())
    host.settle()
    assert data_of(host.scheduler.groups[9]) == [b"a", b"b", b"new"]
    with pytest.raises(GroupExists):
        restoring(host, path)


def test_a_restored_group_is_in_the_log_before_its_machine_has_any_state() -> None:
    """A state that outlives a power cut which the log did not hear of would pass for applied."""
    files, path = exported()
    made: list[Journal] = []

    def machine(_: int) -> Journal:
        made.append(Journal())
        return made[-1]

    host = BenchHost(files, machine)
    restoring(host, path)
    for _ in range(10):  # everything goes on but the disk under the log
        host.passes()
        host.snapshot_executor.run()
        host.apply_executor.run()
    assert host.writer.jobs
    assert [each.entries for each in made] == [[]]
    host.settle()
    assert made[0].entries


def test_the_state_of_a_removed_group_goes_before_its_log() -> None:
    """Found without a log after a power cut it would pass for applied."""
    here: list[bool] = []

    class Kept(Journal):
        def discard(self) -> None:
            here.append(7 in host.store.groups() and not host.writer.jobs)

    host = BenchHost(machines=lambda _: Kept())
    host.create(7)
    host.registry.remove_group(7, Answer())
    host.settle()
    assert here == [True]
    assert 7 not in host.store.groups()


def test_a_power_cut_at_any_operation_leaves_no_group_or_all_of_it() -> None:
    files, path = exported()
    host, power = BenchHost(files), Power(files)
    answer = restoring(host, path)
    host.settle()
    assert answer.told
    left = set()
    for limit in range(1, power.count + 1):
        files, path = exported()
        host, power = BenchHost(files), Power(files)
        power.limit = limit
        answer = Answer()
        try:
            answer = restoring(host, path)
            host.settle()
        except PowerFailed:
            pass
        files.fault = None
        files.crash(random.Random(limit).randrange)
        host = BenchHost(files)
        host.settle()
        left.add(9 in host.scheduler.groups)
        assert 9 in host.scheduler.groups or not answer.told
        if 9 not in host.scheduler.groups:
            restoring(host, path)
            host.settle()
        assert_restored(host, host.scheduler.groups[9])
    assert left == {False, True}


def broken(at: int) -> Callable[[bytes], bytes]:
    return lambda content: content[:at] + bytes([content[at] ^ 1]) + content[at + 1 :]


@pytest.mark.parametrize(
    ("damage", "reason"),
    [
        (lambda _: b"hello" * 100, "not a snapshot file"),
        (lambda content: content[:-5], "damaged|cut short|footer"),
        (lambda content: content[:10], "cut short"),
        (broken(30), "head is damaged"),
        (broken(-70), "is damaged"),
    ],
    ids=["text", "truncated", "stub", "head", "chunk"],
)
def test_a_damaged_file_is_named_and_nothing_is_left(damage: Callable[[bytes], bytes], reason: str) -> None:
    files, path = exported()
    file = files.open(path)
    content = damage(file.read(0, file.size()))
    file.truncate(0)
    file.write(0, content)
    host = BenchHost(files)
    answer = restoring(host, path)
    host.settle()
    assert isinstance(answer.error, SnapshotInvalid)
    assert path in str(answer.error)
    assert re.search(reason, str(answer.error))
    assert not host.scheduler.groups
    assert not any("/snapshots/9/" in name for name in files._names)


def test_a_missing_file_is_named() -> None:
    files, _ = exported()
    answer = restoring(host := BenchHost(files), "/export/8.snap")
    host.settle()
    assert isinstance(answer.error, SnapshotInvalid)
    assert "/export/8.snap: no such file" in str(answer.error)


def test_a_machine_with_state_of_a_former_group_is_not_overwritten() -> None:
    files, path = exported()
    machine = Journal()
    machine.applied_index = 400
    host = BenchHost(files, machines=lambda _: machine)
    with pytest.raises(StateMachineFailed, match="applied up to 400"):
        restoring(host, path)


def test_a_file_left_by_a_former_group_of_that_id_is_a_good_source() -> None:
    """The log is lost, the snapshots are not: the copy may get the very name of its source."""
    host = BenchHost()
    group = follow(host, b"a", b"b", commit=3)
    host.scheduler.want_snapshot(group, Answer())
    host.settle()
    assert group.snapshot_file is not None
    path = group.snapshot_file.path
    for name in host.files.list("/data/wal"):
        host.files.remove(f"/data/wal/{name}")
    host.files.sync_folder("/data/wal")
    host = BenchHost(host.power_cut())
    answer = restoring(host, path, 7)
    host.settle()
    assert_restored(host, answer.value)
