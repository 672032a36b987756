"""What earlier versions wrote is read as they meant it. make.py wrote it, once for each release."""

from __future__ import annotations

import json
import tarfile
from pathlib import Path

import pytest

from multiraft import GroupMerged, Role, open_host
from multiraft.transport.wire import decode
from tests.formats.make import HERE, KEYS, RANGES, SNAPSHOT, config, frames, told
from tests.kv.hosts import open_one, wait_ready
from tests.ranges.machines import (
    open_machines,
)

VERSIONS = sorted(path.name.removesuffix(".frames") for path in HERE.glob("*.frames"))


@pytest.fixture(params=VERSIONS)
def folder(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    """A data folder of that version, and a snapshot beside it."""
    with tarfile.open(HERE / f"{request.param}.tar.xz") as archive:
        archive.extractall(tmp_path)
    return tmp_path


@pytest.mark.slow
async def test_a_data_folder_is_opened(folder: Path) -> None:
    async with open_one(config(folder / "host", listen="127.0.0.1:0"), ranges=RANGES) as (served, client):
        await wait_ready(client)
        found = {key: (await client.get(f"/kv/{key}")).text for key in KEYS | {"avocado": ""}}
        assert found == KEYS | {"avocado": "6"}
        assert (await client.get("/kv/gone")).status_code == 404
        roles = [member.role for member in served.host.group(1).members.values()]
        assert sorted(role.value for role in roles) == [Role.REMOVED.value, Role.VOTER.value]
        assert 100 not in served.host.groups
        with pytest.raises(GroupMerged):
            served.host.group(2)


@pytest.mark.slow
async def test_a_snapshot_is_restored(folder: Path) -> None:
    """As from a backup, on a host of this version."""
    machines = open_machines(folder / "new" / "kv")
    async with open_host(config(folder / "new", listen="127.0.0.1:0"), machines) as host:
        group = await host.restore_group(9, snapshot=folder / SNAPSHOT)
        assert group.snapshot_index > 0
    machines.close()


@pytest.mark.parametrize("version", VERSIONS)
def test_frames_say_the_same(version: str) -> None:
    lines = (HERE / f"{version}.frames").read_text(encoding="utf-8").splitlines()
    assert len(lines) >= 6
    groups = {type(message): (group, generation) for group, generation, message in frames()}
    for line in lines:
        body, meant = json.loads(line)
        ((group, generation, message),) = decode(bytes.fromhex(body))
        assert (group, generation) == groups[type(message)]
        said = told(message)
        assert {name: said.get(name) for name in meant} == meant


def test_every_release_is_here() -> None:
    assert VERSIONS
    assert all((HERE / f"{version}.tar.xz").is_file() for version in VERSIONS)
