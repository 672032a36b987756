"""One `multiraft backup` fetches every range, wherever it is and however it changes meanwhile."""

import json
import shutil
from contextlib import ExitStack
from functools import partial

import pytest

from multiraft import ConfigError, HostConfig, StateMachineFailed, sync
from multiraft.cli import range_backup
from multiraft.cli.main import run
from multiraft.cluster import ClusterConfig, exports
from multiraft.label import FILE
from tests.served.hosts import command, until
from tests.served.machines import Tally

pytestmark = pytest.mark.slow
KEYS = [b"a", b"g", b"m", b"t"]


def opened(folder, **options):
    host = HostConfig(data_dir=folder, listen="127.0.0.1:0", http="127.0.0.1:0", drain_s=0, leader_wait_s=3)
    return sync.open_cluster(ClusterConfig(host=host, **options), Tally)


def restored(tmp_path, **options):
    with opened(tmp_path / "restored", restore=str(tmp_path / "backup"), **options) as cluster:
        return [(part.start, part.answer) for part in cluster.scan(b"", None, [b"", None])]


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ([("split", b"g")], [(b"", 2), (b"m", 2)]),
        ([("split", b"t")], [(b"", 2), (b"m", 1), (b"t", 1)]),
        ([("merge", b"m")], [(b"", 4)]),
        ([("merge", b"m"), ("split", b"g")], [(b"", 1), (b"g", 3)]),
        ([("drop_range", b"m")], [(b"", 2)]),
    ],
)
def test_ranges_change_after_the_first_was_fetched(tmp_path, monkeypatch, changes, expected):
    def change_and_fetch(self, key, staging):
        for call, at in changes if key == b"m" else ():
            getattr(cluster, call)(at)
        return fetch(self, key, staging)

    fetch = range_backup.RangeBackup._fetch
    monkeypatch.setattr(range_backup.RangeBackup, "_fetch", change_and_fetch)
    monkeypatch.setattr(range_backup, "AT_ONCE", 1)
    monkeypatch.setattr(exports, "CHUNK_BYTES", 50)
    with opened(tmp_path / "a", boundaries=[b"m"]) as cluster:
        cluster.propose_many([(key, b"") for key in KEYS])
        assert run(["backup", str(tmp_path / "backup"), "--host", cluster.host.http_address]) == 0
        until(lambda: not cluster._target.exports._files)
    assert restored(tmp_path, ranges="explicit") == expected


def test_ranges_of_another_host_and_what_if_that_is_down(tmp_path):
    with opened(tmp_path / "a", ranges="explicit") as cluster, ExitStack() as stack:
        cluster.configure(copies=1)
        other = stack.enter_context(opened(tmp_path / "b", join=[cluster.host.address]))
        groups = {cluster.create_range(key, key + b"z") for key in KEYS}
        cluster.propose_many([(key, b"") for key in KEYS])
        assert groups & other.host.groups.keys()
        backup = partial(command, "backup", "--host", cluster.host.http_address)
        assert "4 of 4 groups saved" in backup(tmp_path / "backup")
        cluster.create_range(b"x", None)
        assert "nothing was saved" in backup(tmp_path / "backup", status=1)
        cluster.drop_range(b"x")
        stack.close()
        assert "2 of 4 groups saved" in backup(tmp_path / "partial", status=1)
    assert "is missing" in command("verify", tmp_path / "partial", status=1)
    (tmp_path / "backup" / FILE).unlink()  # as 0.4 wrote it
    with pytest.raises(ConfigError, match="--groups 0"):
        restored(tmp_path)
    assert restored(tmp_path, ranges="explicit") == [(key, 1) for key in KEYS]


@pytest.mark.parametrize("is_dropped", [False, True])
def test_the_healthy_ranges_beside_a_broken_one_can_be_restored(tmp_path, is_dropped):
    with opened(tmp_path / "a", boundaries=[b"m"]) as cluster:
        cluster.propose(b"a", b"")
        with pytest.raises(StateMachineFailed):
            cluster.propose(b"m", b"poison")
        backup = partial(command, "backup", tmp_path / "backup", "--host", cluster.host.http_address)
        assert "1 of 2 groups saved" in backup(status=1)
        if is_dropped:
            cluster.drop_range(b"m", force=True)
            assert "1 of 1 group saved" in backup()
        else:  # as docs/backup.md says
            (tmp_path / "backup/groups.json").write_text('{"format": 1, "groups": [], "all_keys": false}')
    assert restored(tmp_path, ranges="explicit") == [(b"", 1)]


def test_another_cluster_cannot_resume_a_backup(tmp_path):
    for name, said in (("a", "1 of 2 groups saved"), ("b", "another cluster")):
        with opened(tmp_path / name, boundaries=[b"m"]) as cluster:
            if name == "a":
                with pytest.raises(StateMachineFailed):
                    cluster.propose(b"m", b"poison")
            assert said in command(
                "backup", tmp_path / "backup", "--host", cluster.host.http_address, status=1
            )
    assert "is missing" in command("verify", tmp_path / "backup", status=1)


def test_an_interrupted_restore_goes_on_only_with_its_backup(tmp_path, monkeypatch):
    def fail_for_one(self, chunks):
        restore(self, chunks)
        if b"a" in self.counts:
            raise OSError("no space")

    restore = Tally.restore
    with opened(tmp_path / "a", boundaries=[b"m"]) as cluster:
        for name in ("backup", "later"):
            cluster.propose_many([(key, b"") for key in KEYS])
            command("backup", tmp_path / name, "--host", cluster.host.http_address)
    with monkeypatch.context() as patch:
        patch.setattr(Tally, "restore", fail_for_one)
        with pytest.raises(ConfigError, match="no space"):
            restored(tmp_path)
    for options in ({"boundaries": [b"m"]}, {}, {"ranges": "explicit"}, {"restore": str(tmp_path / "later")}):
        reason = "another backup" if "restore" in options else "interrupted"
        with pytest.raises(ConfigError, match=reason), opened(tmp_path / "restored", **options):
            pass
    assert restored(tmp_path) == [(b"", 2), (b"m", 2)]
    with opened(tmp_path / "restored") as cluster:
        assert cluster.query(b"a", b"a") == 1


def test_a_restore_that_made_no_range_is_forgotten(tmp_path, monkeypatch):
    with opened(tmp_path / "a") as cluster:
        cluster.propose(b"a", b"")
        command("backup", tmp_path / "backup", "--host", cluster.host.http_address)
    with monkeypatch.context() as patch:
        patch.setattr(Tally, "restore", lambda *_: 1 / 0)
        with pytest.raises(ConfigError, match="division"):
            restored(tmp_path)
    for count in (1, 2):
        with opened(tmp_path / "restored") as cluster:
            assert cluster.propose(b"a", b"") == count


def test_the_run_after_a_failed_one_fetches_all_ranges_again(tmp_path):
    with opened(tmp_path / "a", boundaries=[b"m"]) as cluster:
        with pytest.raises(StateMachineFailed):
            cluster.propose(b"m", b"poison")
        backup = partial(command, "backup", tmp_path / "backup", "--host", cluster.host.http_address)
        assert "1 of 2 groups saved" in backup(status=1)
        cluster.propose(b"a", b"")
        assert "nothing was saved" in backup(status=1)
        assert (tmp_path / "backup/1.snap").exists()
        cluster.drop_range(b"m", force=True)
        backup()
    assert restored(tmp_path, ranges="explicit") == [(b"", 1)]


def test_a_restore_has_the_settings_of_its_backup_but_is_not_paused(tmp_path):
    with opened(tmp_path / "a") as cluster:
        cluster.configure(copies=5, idempotency_s=9000, leader_zones=["one"], paused=True)
        command("backup", tmp_path / "backup", "--host", cluster.host.http_address)
    with opened(tmp_path / "b", restore=str(tmp_path / "backup")) as cluster:
        found = cluster.configure()
    assert (found.copies, found.idempotency_s, found.leader_zones, found.paused) == (5, 9000, ("one",), False)


def test_a_host_with_data_takes_only_the_backup_that_it_has_come_from(tmp_path):
    def start(backup, name="restored"):
        with opened(tmp_path / name, restore=str(tmp_path / backup)) as cluster:
            return cluster.propose(b"a", b"")

    with opened(tmp_path / "a") as cluster:
        for name in ("monday", "tuesday"):
            cluster.propose(b"a", b"")
            command("backup", tmp_path / name, "--host", cluster.host.http_address)
    with pytest.raises(ConfigError, match="has data of its own"):
        start("monday", "a")
    assert [start("monday"), start("monday")] == [2, 3]
    (tmp_path / "monday").rename(tmp_path / "moved")
    assert [start("monday"), start("moved")] == [4, 5]
    shutil.copytree(tmp_path / "tuesday", tmp_path / "monday")
    for other in ("tuesday", "monday", "mistyped"):
        with pytest.raises(ConfigError, match="from another backup"):
            start(other)
    shutil.rmtree(tmp_path / "monday")
    with opened(tmp_path / "restored", restore=str(tmp_path / "monday")) as cluster:  # a nightly job
        command("backup", tmp_path / "monday", "--host", cluster.host.http_address)
    assert start("monday") == 6
    for name in ("a", "restored"):  # as 0.7 has left them
        label = json.loads((tmp_path / name / FILE).read_text())
        del label["restored"], label["library"], label["settings"]
        (tmp_path / name / FILE).write_text(json.dumps(label))
    with pytest.raises(ConfigError, match="has data of its own"):
        start("moved", "a")
    assert start("moved") == 7


@pytest.mark.parametrize("options", [[], ["--per-group"]])
def test_what_is_left_of_a_backup_is_never_replaced_by_an_empty_cluster_s(tmp_path, options):
    folder = tmp_path / "backup"
    with opened(tmp_path / "a", boundaries=[b"m"]) as cluster:
        command("backup", folder, *options, "--host", cluster.host.http_address)
    lost, kept = folder.glob("*.snap")
    lost.unlink()
    with opened(tmp_path / "b", ranges="explicit") as cluster:
        assert run(["backup", str(folder), *options, "--host", cluster.host.http_address]) == 1
    assert kept.exists()
