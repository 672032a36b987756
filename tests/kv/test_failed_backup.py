"""The commands never pass off a failed backup, or a chain with a missing file, as complete."""

import cbor2
import pytest

from multiraft import HostUnreachable, NoLeader
from multiraft.kv.serve import open_kv
from multiraft.ranges import BackupFailed, Conflict, UpgradeInProgress
from multiraft.ranges.backup.cut import Backups
from multiraft.ranges.backup.protocol import encode_error
from tests.cli.test_backup import cli
from tests.kv.hosts import RANGES, config

pytestmark = pytest.mark.slow


async def test_an_incomplete_backup_fails_every_command(tmp_path, monkeypatch):
    async def serve(self, body):
        reply, error = await real(self, body), faults.get(cbor2.loads(body)[0])
        return reply if error is None else encode_error(error("injected"))

    real, faults, full, more = Backups.serve, {}, tmp_path / "full", tmp_path / "more"
    monkeypatch.setattr(Backups, "serve", serve)
    async with open_kv(config(tmp_path / "old"), ranges=RANGES) as old:
        await old.db.put(b"a", b"1")
        for arguments, failures in [
            ([full], [("cut", Conflict), ("cut", NoLeader), ("read", BackupFailed)]),
            ([more, "--base", full], [("cut", UpgradeInProgress), ("read", HostUnreachable)]),
        ]:
            for method, error in failures:
                faults[method] = error
                assert await cli("backup", *arguments, "--host", old.http) != 0
                assert await cli("verify", arguments[0]) != 0
                faults.clear()
            assert await cli("backup", *arguments, "--host", old.http) == 0
            assert await cli("verify", arguments[0]) == 0
    (full / "3.snap").unlink()
    async with open_kv(config(tmp_path / "new"), join=True) as new:
        for folder in (full, more):
            assert await cli("verify", folder) != 0
            assert await cli("backup", folder, "--host", new.http) != 0
            assert await cli("restore", folder, "--host", new.http) != 0
        assert not new.host.groups
