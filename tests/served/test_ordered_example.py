"""docs/examples/ordered.py on real processes. test_check_cluster.py has it in the simulator."""

import os
import sqlite3
from contextlib import closing

import httpx
import pytest

from multiraft import sync
from tests.processes.launcher import serve_hosts
from tests.served.hosts import ORDERED, command, start_all, until, wait_ready

pytestmark = pytest.mark.slow


def parts_of(cluster):
    return [part.answer for part in cluster.scan(b"", None, lambda start, end: ["items", start, end, -1])]


def items_of(cluster):
    return [tuple(item) for part in parts_of(cluster) for item in part]


def test_it_is_served_grows_survives_a_kill_and_is_restored(tmp_path):
    data = {b"%04d" % n: os.urandom(2000) for n in range(1500)}
    with serve_hosts(tmp_path, 5) as (*first, added, restored):
        with sync.connect_cluster(start_all(first, *ORDERED)) as cluster:
            assert cluster.propose_many(data.items()) == [None] * len(data)
            command("cluster", "set", "split_bytes=1MiB", "--host", first[0].http)
            added.start(*ORDERED, "--join", first[0].address)
            wait_ready(added)
            until(lambda: len(parts_of(cluster)) >= 4)
            until(lambda: len(httpx.get(f"{added.url}/admin/groups", verify=False).json()["groups"]) > 1)
            previous, data[b"0001"] = data[b"0001"], b"new"
            for _ in range(2):
                assert cluster.propose(b"0001", b"new", idempotency_key="once") == previous
                first[0].kill()
            assert items_of(cluster) == [*data.items()]
            assert "saved" in command("backup", tmp_path / "backup", "--host", added.http)
        assert "is complete" in command("verify", tmp_path / "backup")
        first[0].start(*ORDERED, peers=first)
        restored.start(*ORDERED, "--restore", tmp_path / "backup")
        for host in (first[0], restored):
            wait_ready(host)
            with sync.connect_cluster([host.http], direct=False) as cluster:
                assert items_of(cluster) == [*data.items()]
                assert cluster.propose(b"0001", b"new", idempotency_key="once") == previous
        assert restored.stop() == 0
        assert not any("Traceback" in host.log for host in (*first, added, restored))


def test_it_is_backed_up_and_checked_while_its_files_are_read(tmp_path):
    with serve_hosts(tmp_path, 3) as hosts, sync.connect_cluster(start_all(hosts, *ORDERED)) as cluster:
        cluster.propose(b"a", b"1")
        leader = next(each for each in hosts if cluster.leader_of(b"a") in (each.address, None))
        with closing(sqlite3.connect(f"file:{leader.data_dir}/ordered.sqlite3?mode=ro", uri=True)) as reader:
            reader.executescript("BEGIN; SELECT * FROM items")
            assert cluster.propose(b"a", b"2") == b"1"
            command("backup", tmp_path / "backup", "--host", leader.http)
            command("check", "--host", leader.http)
        assert "group stopped" not in leader.log
