"""docs/examples/tenants.py in the simulator and behind `serve`."""

import json
import os
import resource
import subprocess
import sys
from contextlib import suppress
from threading import Barrier

import pytest

from docs.examples.tenants import MIGRATIONS, Tenant, migrate
from multiraft import Abort, HostConfig, MultiraftError, StateMachineFailed, sync
from multiraft.cluster import ClusterConfig
from multiraft.testing import check_cluster
from tests.processes.launcher import serve_hosts
from tests.served.hosts import command, until, wait_ready

pytestmark = pytest.mark.slow
COUNT = ["SELECT count() FROM orders"]


def order(item):
    return json.dumps(["INSERT INTO orders (item) VALUES (?) RETURNING id", item]).encode()


def simulate():
    async def setup(cluster):
        written.clear()
        await cluster.propose(b"a", json.dumps([MIGRATIONS[0]]).encode())

    async def workload(cluster, random):
        item = random.choice([None, random.randbytes(8).hex()])
        [[id_]] = await cluster.propose(b"a", order(item), idempotency_key=item)
        written.add((id_, item))

    async def verify(cluster):
        assert written <= {*map(tuple, await cluster.query(b"a", ["SELECT * FROM orders"]))}

    written = set()
    report = check_cluster(Tenant, workload, setup=setup, verify=verify, seeds=2)
    assert min(report.outcomes["Abort"], report.calls["restore"], report.faults["crash"]) > 0


def test_check_cluster_passes_and_prints_nothing():
    program = "from tests.sqlite.test_cluster import simulate; simulate()"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout, done.stderr) == (0, "", "")


@pytest.mark.parametrize("count", [1, 3])
def test_a_query_that_finds_damage_stops_a_replica_that_can_be_rebuilt(tmp_path, count):
    def start(host):
        host.start("--machines", "docs.examples.tenants:Tenant", "--groups=0", peers=hosts)

    def is_rebuilt():
        with suppress(FileNotFoundError):
            return b"\xff" * 4096 not in (data := file.read_bytes()) and len(data) > 200_000

    with serve_hosts(tmp_path, count) as hosts:
        for host in hosts:
            start(host)
        wait_ready(*hosts)
        with sync.connect_cluster([host.http], direct=False) as cluster:
            group = cluster.create_range(b"a", b"b")
            migrate(cluster, b"a")
            cluster.propose_many([(b"a", order(f"{number:01000}")) for number in range(200)])
        host.stop()
        file = host.data_dir / f"sqlite/{group}.sqlite3"
        file.write_bytes(file.read_bytes()[:-40_960] + b"\xff" * 40_960)
        start(host)
        wait_ready(host)
        with sync.connect_cluster([host.http], direct=False) as cluster:
            with pytest.raises(MultiraftError, match="malformed"):
                cluster.query(b"a", ["SELECT * FROM orders"], stale=True)
            if count == 1:
                assert cluster.query(b"a", ["SELECT min(id) FROM orders"]) == [[1]]
                cluster.drop_range(b"a")
            else:
                cluster.create_range(b"b", b"c")  # the host must show that it can run a replica
                migrate(cluster, b"b")
                until(is_rebuilt)


def test_a_host_without_a_cluster_refuses_the_machine(tmp_path):
    with (
        sync.open_host(HostConfig(data_dir=tmp_path, listen="127.0.0.1:0"), Tenant) as host,
        pytest.raises(StateMachineFailed, match="Tenant needs open_cluster"),
    ):
        host.create_group(1)


def test_a_slow_tenant_delays_no_other(tmp_path):
    class Waiting(Tenant):
        def write(self, _db, _entry):
            return both.wait(60)

    both, host = Barrier(2), HostConfig(data_dir=tmp_path, listen="127.0.0.1:0", drain_s=0)
    with sync.open_cluster(ClusterConfig(host=host, boundaries=[b"b"]), Waiting) as cluster:
        assert sorted(cluster.propose_many([(b"a", b""), (b"b", b"")])) == [0, 1]


def test_the_names_of_new_hooks_mean_nothing_without_an_opt_in(tmp_path):
    class Earlier(Tenant):
        multiraft_hooks = ()

        def find_keyed_receipt(self):
            raise AssertionError("a method with a purpose of its own")

    host = HostConfig(data_dir=tmp_path, listen="127.0.0.1:0", drain_s=0)
    with sync.open_cluster(ClusterConfig(host=host), Earlier) as cluster:
        migrate(cluster, b"a")
        assert [cluster.propose(b"a", order(1), idempotency_key="k")[0][0] for _ in range(2)] == [1, 1]
        assert cluster.host.config.machine_threads == 1


def test_a_load_test_of_nothing_but_aborts_fails():
    options = ("--hosts=1", "--groups=1", "--inflight=1", "--warmup=0", "--seconds=1")
    assert "must be JSON" in command("bench", "--machines=docs.examples.tenants:Tenant", *options, status=1)


class Odd(Tenant):
    def __init__(self, group_id, data_dir):
        super().__init__(group_id, data_dir)
        resource.setrlimit(resource.RLIMIT_NOFILE, (500, 500))
        while os.dup(0) < 410:
            pass


def test_aborts_reach_clients_status_warns_and_a_damaged_replica_is_rebuilt(tmp_path):
    def start(host, machines="docs.examples.tenants:Tenant"):
        host.start("--machines", machines, "--application=shop", "--groups=0", peers=hosts)

    with serve_hosts(tmp_path, 3) as hosts:
        start(hosts[0]), start(hosts[1]), start(hosts[2], "tests.sqlite.test_cluster:Odd")
        wait_ready(*hosts)
        for host in hosts:
            with sync.connect_cluster([host.http], direct=False) as cluster:
                group = cluster.create_range(b"a", b"b")
                migrate(cluster, b"a")
                for key in (None, "once"):
                    with pytest.raises(Abort, match="too large"):
                        cluster.propose(b"a", order(2**63), idempotency_key=key)
                with pytest.raises(Abort, match="NOT NULL"):
                    cluster.propose_many([(b"a", order(item)) for item in [None, *range(600)]])
                with pytest.raises(Abort, match="syntax"):
                    cluster.query(b"a", ["nonsense"])
                with pytest.raises(Abort, match="syntax"):
                    next(cluster.scan(b"", None, ["nonsense"]))
        status = until(lambda: healthy(hosts[0]))
        assert f"{hosts[2].address} uses over 80 % of its 500 open files" in status
        hosts[2].stop()
        (file := hosts[2].data_dir / f"sqlite/{group}.sqlite3").write_bytes(b"x" * 5000)
        start(hosts[2])
        with sync.connect_cluster([hosts[2].http]) as cluster:  # the host must show that it can run a replica
            cluster.create_range(b"b", b"c")
            migrate(cluster, b"b")
        until(lambda: healthy(hosts[2]) and file.stat().st_size != 5000)
        until(lambda: healthy(hosts[0]))
        command("check", "--no-repair", "--host", hosts[0].http)
        with sync.connect_cluster([hosts[2].http], direct=False) as cluster:
            assert cluster.query(b"a", COUNT, stale=True) == [[1800]]


def healthy(host):
    words = [sys.executable, "-m", "multiraft", "status", "--cluster", "--host", host.http]
    done = subprocess.run(words, capture_output=True, text=True, check=False)
    return done.returncode == 0 and done.stdout
