"""A running cluster gets a secret, and then another one, host by host."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from multiraft import sync
from multiraft.database_errors import AccessDenied
from tests.cli.helpers import multiraft
from tests.formats.test_releases import LATEST
from tests.formats.test_rolling import source  # noqa: F401 - a fixture
from tests.kv.redis.servers import Client, until
from tests.processes.launcher import serve_hosts
from tests.security.credentials import Secret
from tests.security.test_ports import is_ready

pytestmark = pytest.mark.slow


@contextmanager
def counting(hosts, key, token=None):
    """A client that must not see a single failure."""
    stop = threading.Event()

    def count():
        with sync.connect([each.http for each in hosts], token=token, timeout_s=300) as db:
            total = db.add(key, 1)
            while not stop.wait(0.02):
                total += 1
                assert db.add(key, 1) == total
            assert db.add(key, 1) == total + 1

    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(count)
        try:
            yield
        finally:
            stop.set()
        running.result()


@pytest.mark.waits
@pytest.mark.timeout(900)
@pytest.mark.parametrize("release", [LATEST])
def test_the_release_before_is_secured_and_then_gets_another_secret_with_no_failed_call(tmp_path, source):  # noqa: F811
    old, new, file = Secret(tmp_path, "old"), Secret(tmp_path, "new"), tmp_path / "secret"
    before = {"cwd": tmp_path, "env": {"MULTIRAFT_BUILD": "python", "PYTHONPATH": str(source)}}
    with serve_hosts(tmp_path, 3, redis=True, settings=["leader_wait_s=120"]) as hosts:

        def restart(some, *flags, **popen):
            for host in some:
                assert host.stop() == 0
                host.start(*flags, peers=hosts, **popen)
                until(lambda: all(map(is_ready, hosts)))

        def warnings():
            said = multiraft("status", "--host", hosts[0].http, "--token-file", old.token_file("admin")).out
            return sorted(line for line in said.splitlines() if "`insecure`" in line)

        for host in hosts:
            host.start(peers=hosts, **before)
        until(lambda: all(map(is_ready, hosts)))
        file.write_text(old.path.read_text())
        with counting(hosts, b"without a token"):
            restart(hosts[:2], "--secret-file", file, "--insecure")
            until(lambda: [("hosts at 127.0.0.1" in each) for each in warnings()] == [True, True])
            restart(hosts[1:2], **before)
            restart(hosts[1:], "--secret-file", file, "--insecure")
        assert Client(hosts[2].redis_port)("PING") == b"PONG"
        until(lambda: any(hosts[2].listen in each and "clients at 127.0.0.1" in each for each in warnings()))
        assert len(warnings()) == 3

        with counting(hosts, b"with the old token", old.tokens["data"]):
            restart(hosts, "--secret-file", file)
            assert warnings() == []
            file.write_text(old.path.read_text() + new.path.read_text())
            restart(hosts, "--secret-file", file)
        with counting(hosts, b"with the new token", new.tokens["data"]):
            file.write_text(new.path.read_text())
            restart(hosts, "--secret-file", file)
        for token in (None, old.tokens["data"]):
            with pytest.raises(AccessDenied), sync.connect([hosts[0].http], token=token) as db:
                db.get(b"with the new token")
