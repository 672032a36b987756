"""The options of `multiraft serve --machines`, and mistakes with them."""

import re
import shutil

import cbor2
import httpx
import pytest
import trustme

from multiraft import ConfigError, sync
from multiraft.cli.ports import free_ports
from multiraft.ranges import AccessDenied
from multiraft.remote.wire import MEDIA_TYPE
from tests.processes.launcher import serve_hosts
from tests.served.hosts import ORDERED, TALLY, start_all, until, wait_ready
from tests.transport.certificates import make_files

pytestmark = pytest.mark.slow
UPGRADE = {
    "Connection": "Upgrade",
    "Upgrade": "websocket",
    "Sec-WebSocket-Version": "13",
    "Sec-WebSocket-Key": "dGhlIHNhbXBsZSBub25jZQ==",
}


@pytest.mark.smoke
def test_token_and_tls(tmp_path):
    tls, token = make_files(tmp_path / "tls", trustme.CA()), "sixteen-characters"
    (tmp_path / "host.toml").write_text(
        f'[kv]\nmachines = "{TALLY[1]}"\nhttp_token = "{token}"\n'
        f'[http_tls]\ncert = "{tls.cert}"\nkey = "{tls.key}"\nca = "{tls.ca}"'
    )
    with serve_hosts(tmp_path, 1) as (host,):
        host.start("--config", tmp_path / "host.toml")
        with sync.connect_cluster([host.http], tls=tls, token=token) as cluster:
            assert cluster.propose(b"a", bytes(100_000)) == 1
        with pytest.raises(AccessDenied, match="http_token"), sync.connect_cluster([host.http], tls=tls):
            pass


@pytest.mark.parametrize(
    ("right", "wrong", "connect", "advice"),
    [(TALLY, (), sync.connect, "connect_cluster"), ((), TALLY, sync.connect_cluster, "use connect")],
)
def test_the_wrong_client_and_the_wrong_kind_of_host(tmp_path, right, wrong, connect, advice):
    probes = f"127.0.0.1:{free_ports(1)[0]}"
    with serve_hosts(tmp_path, 1, settings=[f"probe_http={probes}"]) as (host,):
        with pytest.raises(ConfigError, match=advice), connect(start_all([host], *right)):
            pass
        for address in (host.http, probes, host.listen):
            for path in ("/", "/db/v1/", "/kv/a", "/ready", "/admin/events"):
                assert httpx.get(f"http://{address}{path}", headers=UPGRADE, verify=False).is_client_error
        assert host.stop() == 0
        assert host.start(*wrong).wait(60) == 2
        assert "--machines" in host.log
        start_all([host], *right)
        assert "Traceback" not in host.log


@pytest.mark.parametrize(
    ("flags", "text"),
    [
        (["--machines", "os"], "MODULE:NAME"),
        (["--machines", "missing.py:machines"], "without .py"),
        (["--machines", "os:missing"], "has no 'missing'"),
        (["--machines", "os:sep"], "not a class"),
        (["--machines", "multiraft:StateMachine"], "must take"),
        (["--machines", "os.path:basename"], "TypeError"),
        ([*TALLY, "--redis", "127.0.0.1:0"], "for the store"),
        ([*TALLY, "--join"], "needs the address"),
    ],
)
def test_a_mistake_gets_one_error(tmp_path, flags, text):
    with serve_hosts(tmp_path, 1) as (host,):
        assert host.start(*flags).wait(60) != 0
        assert text in host.log
        assert "Traceback" not in host.log


def test_a_peer_that_lost_its_data_bootstraps_nothing_and_can_join(tmp_path):
    with serve_hosts(tmp_path, 3) as hosts:
        with sync.connect_cluster(start_all(hosts, *TALLY, "--groups", 2)) as cluster:
            cluster.propose(b"a", b"", idempotency_key="a")
        hosts[0].kill()
        shutil.rmtree(hosts[0].data_dir)
        assert hosts[0].start(*TALLY, "--groups", 2, peers=hosts).wait(60) == 2
        assert "start with --join" in hosts[0].log
        shutil.rmtree(hosts[0].data_dir)
        hosts[0].start(*TALLY, "--join", hosts[1].address)
        wait_ready(hosts[0])
        with sync.connect_cluster([hosts[0].http], direct=False) as cluster:
            assert cluster.query(b"a", b"a") == 1


def test_another_application_is_kept_out_of_a_data_directory(tmp_path):
    with serve_hosts(tmp_path, 1) as (host,):
        assert host.start("--machines", "os.path:basename").wait(60) != 0  # this claims nothing
        with sync.connect_cluster(start_all([host], *TALLY)) as cluster:
            cluster.propose(b"a", b"")
        host.kill()
        assert host.start(*ORDERED).wait(60) == 2
        assert "machines from 'tests', not 'docs'" in host.log
        renamed = "--machines", "tests.served.machines:SlowWhenMany"
        assert host.start(*renamed).wait(60) == 2
        with sync.connect_cluster(start_all([host], *renamed, "--application", TALLY[1])) as cluster:
            assert cluster.query(b"a", b"a") == 1


def test_another_factory_joins_only_under_the_former_name(tmp_path):
    with serve_hosts(tmp_path, 2) as (first, second):
        start_all([first], *TALLY)
        flags = "--machines", "tests.served.machines:SlowWhenMany", "--join", first.address
        assert second.start(*flags[2:]).wait(60) != 0
        assert second.start(*flags).wait(60) != 0
        assert f"runs the application '{TALLY[1]}'" in second.log
        second.start(*flags, "--application", TALLY[1])
        wait_ready(second)


@pytest.mark.parametrize("flags", [TALLY, ()])
def test_a_peer_that_is_another_name_of_the_host_can_be_corrected(tmp_path, flags):
    with serve_hosts(tmp_path, 1) as (host,):
        assert host.start(*flags, "--peers", host.address.replace("127.0.0.1", "localhost")).wait(60) == 2
        assert "is this host itself" in host.log
        start_all([host], *flags)
        assert "Traceback" not in host.log


def test_creates_and_drops_are_logged_with_their_client(tmp_path):
    with serve_hosts(tmp_path, 1) as (host,):
        with sync.connect_cluster(start_all([host], *TALLY, "--groups", 0)) as cluster:
            cluster.create_range(b"a\x1b", b"b")
            cluster.drop_range(b"a\x1b", force=True)
        body, headers = cbor2.dumps(["drop_range", b"x" * 9999, False]), {"Content-Type": MEDIA_TYPE}
        httpx.post(f"{host.url}/cluster/v1", content=body, headers=headers, verify=False).raise_for_status()
        until(lambda: host.log.count("by=127.0.0.1") == 3)
        assert re.findall("client call call=(.*) by=127.0.0.1", host.log) == [
            "create_range start=a%1B end=b",
            "drop_range start=a%1B force=True",
            f"drop_range start={'x' * 200} force=False",
        ]
