"""Hosts and clients of releases before the last one are refused, and the refusal says how to upgrade."""

import os
import subprocess
import sys

import pytest
import redis

from multiraft import ConfigError, __version__, sync
from multiraft.protocols import RELEASE
from tests.cli.helpers import multiraft
from tests.formats.test_rolling import eventually
from tests.formats.test_rolling import source as source
from tests.processes.launcher import serve_hosts
from tests.served.hosts import until, wait_ready

pytestmark = [pytest.mark.slow, pytest.mark.timing, pytest.mark.timeout(600)]


@pytest.fixture
def old(source):
    return {"MULTIRAFT_BUILD": "python", "PYTHONPATH": str(source)}


def test_refusals_name_the_installed_release():
    assert __version__.startswith(f"{RELEASE}.")


@pytest.mark.parametrize("release", ["880f6624"])
def test_a_refused_host_goes_back_and_all_hosts_upgrade_together(tmp_path, old):
    def start(host, env=None):
        host.start("--groups", 2, peers=hosts, **({"env": env, "cwd": tmp_path} if env else {}))

    def count(host):
        wait_ready(host)
        with redis.Redis.from_url(f"redis://{host.redis}") as client:
            eventually(lambda: client.sadd("hosts", os.urandom(8)))
            return client.scard("hosts")

    with serve_hosts(tmp_path, 3, settings=["leader_wait_s=120"], redis=True) as hosts:
        early, other, _ = hosts
        for host in hosts:
            start(host, old)
        assert count(early) == 1
        with (
            pytest.raises(ConfigError, match=r"before 0\.7, and this client runs 0\.8: upgrade the hosts"),
            sync.connect([other.http], timeout_s=90) as db,
        ):
            db.put(b"key", b"value")

        early.stop()
        start(early)
        refusal = f"{other.address} runs multiraft 0.6 and {early.address} runs 0.8"
        until(lambda: refusal in early.log and refusal in other.log)
        until(lambda: "upgrade every host to 0.7 first" in multiraft("status", "--host", early.http).out)
        assert count(other) == 2

        early.stop()
        start(early, old)
        assert count(early) == 3
        assert "group stopped" not in early.log

        for host in hosts:
            host.stop()
        for host in hosts:
            start(host)
        assert [*map(count, hosts)] == [4, 5, 6]
        with sync.connect([other.http], timeout_s=90) as db:
            assert db.get(b"key") is None


@pytest.mark.parametrize("release", ["0ee34067"])
def test_a_client_whose_request_no_longer_exists_is_told_to_upgrade(tmp_path, old):
    program = """
import sys
from multiraft import sync

with sync.connect(sys.argv[1:]) as db:
    db.transact(lambda tx: tx.get(b"key"))
"""
    with serve_hosts(tmp_path, 1) as (host,):
        host.start()
        wait_ready(host)
        command, env = [sys.executable, "-c", program, host.http], os.environ | old
        done = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, check=False)
    assert "runs multiraft 0.8: upgrade a client that runs a release before 0.7" in done.stderr
