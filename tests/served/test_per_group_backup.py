"""`multiraft backup --per-group` in a cluster where some keys have no range."""

from types import SimpleNamespace

import pytest

from multiraft import KeyRange
from multiraft.cli import backup
from multiraft.cli.main import run
from multiraft.cluster import exports
from tests.served.test_backup import opened, restored

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("lacks_parent", [False, True])
def test_it_fails_after_a_split_that_the_routing_table_lacks(tmp_path, monkeypatch, capsys, lacks_parent):
    def split_unreported(api):
        if not listed:
            listed.update(row for row in ranges(api).items() if not lacks_parent or row[1][0] == "a")
            cluster.split(b"\xff")
        return listed

    ranges, listed = backup._ranges, {}
    with opened(tmp_path / "a", ranges="explicit") as cluster:
        cluster.create_range(b"a", b"b")
        cluster.create_range(b"\xfe", None)
        arguments = ["--per-group", "--host", cluster.host.http_address]
        assert run(["backup", str(tmp_path / "before"), *arguments]) == 0
        monkeypatch.setattr(backup, "_ranges", split_unreported)
        assert run(["backup", str(tmp_path / "during"), *arguments]) == 1
    assert r"lacks the keys from b'\xff' on" in capsys.readouterr().err


def test_it_is_incomplete_while_another_host_has_a_range_that_the_table_lacks(tmp_path, monkeypatch, capsys):
    def with_an_unreported_split(table):
        vacant = [KeyRange(b"", b"a"), KeyRange(b"c", None)]  # and nothing is known from b to c
        return unlisted(SimpleNamespace(groups=table.groups, allocation=SimpleNamespace(vacant=vacant)))

    unlisted = exports._unlisted
    monkeypatch.setattr(exports, "_unlisted", with_an_unreported_split)
    with opened(tmp_path / "a", ranges="explicit") as cluster:
        cluster.create_range(b"a", b"b")
        assert (
            run(["backup", str(tmp_path / "saved"), "--per-group", "--host", cluster.host.http_address]) == 3
        )
    assert "lacks the keys from b'b' on" in capsys.readouterr().err


def test_each_run_saves_its_groups_again_and_only_the_last_completes_the_backup(tmp_path, monkeypatch):
    folder = tmp_path / "backup"
    with (
        opened(tmp_path / "a", ranges="explicit") as one,
        opened(tmp_path / "b", join=[one.host.address]) as other,
    ):
        one.configure(copies=1)
        keys = [b"a", b"g", b"m", b"t"]
        for key in keys:
            one.create_range(key, key + b"z")

        def save(cluster):
            return run(["backup", str(folder), "--per-group", "--host", cluster.host.http_address])

        assert (save(one), run(["verify", str(folder)])) == (3, 1)
        with opened(tmp_path / "c") as stranger:
            assert save(stranger) == 1
        one.propose_many([(key, b"") for key in keys])
        with monkeypatch.context() as patch:
            patch.setattr(backup, "TURN_S", -1)
            assert save(other) == 1
        assert (save(one), save(other), run(["verify", str(folder)])) == (3, 0, 0)
    assert restored(tmp_path, ranges="explicit") == [(key, 1) for key in keys]
