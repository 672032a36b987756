"""`host.json`: who a host is, how often it was started, and what it promised to leaders with leases."""

from __future__ import annotations

import json
import random
from pathlib import Path

import pytest

from multiraft import ReadMode, open_host
from multiraft.engine.host.identity import Identity, forget_promise, start_identity
from multiraft.engine.host.replace import replace_file
from multiraft.errors import ClusterMismatch, StorageFailed
from multiraft.storage.memory import MemoryFiles
from tests.host.helpers import config, journals, until


@pytest.fixture
def files() -> MemoryFiles:
    made = MemoryFiles()
    made.make_folder("/d")
    made.sync_folder("/")
    return made


def start(files: MemoryFiles, promise_us: int = 0, cluster_id: str = "c") -> Identity:
    return start_identity(files, "/d", cluster_id, random.Random(1).randrange, promise_us=promise_us)


def test_each_start_is_another_one_of_the_same_host(files: MemoryFiles) -> None:
    first = start(files)
    files.crash(random.Random(1).randrange)
    second = start(files)
    assert second.host_id == first.host_id
    assert (first.epoch, second.epoch) == (1, 2)


def test_a_folder_belongs_to_one_cluster(files: MemoryFiles) -> None:
    start(files)
    with pytest.raises(ClusterMismatch, match="cluster 'c', not 'other'"):
        start(files, cluster_id="other")


def test_the_longest_promise_stands_however_often_the_host_is_started(files: MemoryFiles) -> None:
    """It is on disk before a hello can tell it, or a power cut would take it back."""
    start(files, 900)
    files.crash(random.Random(1).randrange)
    for promise_us in (100, 0, 200):
        assert start(files, promise_us).promise_us == 900
    assert start(files, 1000).promise_us == 1000


def test_a_promise_that_was_outlived_is_forgotten(files: MemoryFiles) -> None:
    start(files, 900)
    identity = start(files, 100)
    forget_promise(files, "/d", identity, 100)
    files.crash(random.Random(1).randrange)
    again = start(files, 50)
    assert (again.promise_us, again.epoch, again.host_id) == (100, 3, identity.host_id)


def test_a_file_of_a_later_version_is_left_to_that(files: MemoryFiles) -> None:
    data = json.dumps({"format": 2, "anything": "else"}).encode()
    replace_file(files, "/d", "host.json", data)
    with pytest.raises(StorageFailed, match=r"host\.json has format 2, .* the version that ran here last"):
        start(files)
    file = files.open("/d/host.json")
    assert file.read(0, 100) == data


@pytest.mark.parametrize("data", [b"", b"[]", b"{}", b'{"format": 1}', b'{"format": "x"}'])
def test_a_damaged_file_is_named(files: MemoryFiles, data: bytes) -> None:
    replace_file(files, "/d", "host.json", data)
    with pytest.raises(StorageFailed, match=r"host\.json is damaged"):
        start(files)


def promised_us(folder: Path) -> int:
    values = json.loads((folder / "host.json").read_bytes())
    assert isinstance(values["promise_us"], int)
    return values["promise_us"]


async def test_a_promise_is_forgotten_when_a_start_without_it_has_outlived_it(tmp_path: Path) -> None:
    async with open_host(config(tmp_path, read_mode=ReadMode.LEASE, election_ticks=50), journals):
        assert promised_us(tmp_path) == 49 * 20_000
    for _ in range(2):
        async with open_host(config(tmp_path), journals):
            assert promised_us(tmp_path) == 49 * 20_000, "a leader elsewhere may still count on it"
    async with open_host(config(tmp_path), journals):
        await until(lambda: promised_us(tmp_path) == 0)
    async with open_host(config(tmp_path), journals):
        assert promised_us(tmp_path) == 0
