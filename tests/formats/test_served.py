"""Hosts of `serve --machines` and their backups, as recorded by record_served.py, still work."""

import json

import pytest

from multiraft import NoSuchRange, open_host, sync
from multiraft.storage.reached import LostEnd
from tests.formats.record import machines
from tests.formats.record_served import HOSTS, KEYS, PHASES, ranges, serving
from tests.formats.test_releases import WITH_SERVED, extract, library_config

pytestmark = pytest.mark.slow
STARTS = {"explicit": [*KEYS], "auto": [b"", b"e"]}


@pytest.fixture(params=WITH_SERVED)
def folder(request, tmp_path):
    extract(request.param, tmp_path)
    return tmp_path / "served"


def check(http, kind, phases):
    with sync.connect_cluster(http, timeout_s=90) as cluster:
        assert [cluster.query(key, ["get", key]) for key in KEYS] == [phases[-1]] * len(KEYS)
        assert [part.start for part in cluster.scan(b"", None, ["count", b"", None])] == STARTS[kind]
        assert cluster.propose(b"bm", b"new") == phases[-1]
        if kind == "explicit":
            with pytest.raises(NoSuchRange):
                cluster.query(b"c", ["get", b"c"])


@pytest.mark.parametrize("kind", HOSTS)
def test_killed_hosts_keep_their_data_and_copysets(folder, kind):
    placed = json.loads((folder / kind / "ranges.json").read_text())
    assert len({*map(tuple, placed.values())}) == {"explicit": 2, "auto": 1}[kind]
    with serving(folder, kind) as http:
        check(http, kind, PHASES)
        assert ranges(http[0]) == placed


@pytest.mark.parametrize("kind", HOSTS)
def test_a_backup_restores(folder, kind):
    with serving(folder, kind, f"--restore={kind}/backup", directories=["new"]) as http:
        check(http, kind, PHASES[:1])


async def test_log_end_shows_that_a_log_is_cut_short(folder):
    last = max((folder / "auto/0/wal").glob("*.wal"))
    data = last.read_bytes()
    last.write_bytes(data[: len(data.rstrip(b"\0")) // 2].ljust(len(data), b"\0"))
    with pytest.raises(LostEnd):
        async with open_host(library_config(folder / "auto/0"), machines):
            pass
