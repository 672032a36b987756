"""`multiraft backup --per-group` in a cluster where some keys have no range."""

import pytest

from multiraft.cli import backup
from multiraft.cli.main import run
from tests.served.test_backup import opened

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
