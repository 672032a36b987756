"""SQL tenants, their labels and their backups, as recorded by record_sql.py, still work."""

import json
import os
import shutil
from contextlib import suppress
from pathlib import Path

import pytest

from multiraft import Abort, MembershipRejected, NoSuchRange, sync
from multiraft.label import MACHINES, read_label
from multiraft.sqlite import Tenant
from tests.formats.record_sql import DROPPED, PHASES, TENANTS, order, serving
from tests.formats.test_releases import WITH_SQL, extract
from tests.formats.test_rolling import source  # noqa: F401 - a fixture
from tests.processes.launcher import serve_hosts
from tests.served.hosts import command, until, wait_ready
from tests.tiers import variants

pytestmark = [pytest.mark.slow, pytest.mark.timing]
INSERTS = [f"INSERT INTO t {each}" for each in ("VALUES (1, 1)", "VALUES (random(), 1)", "(v) VALUES (1)")]


@pytest.fixture(params=WITH_SQL)
def folder(request, tmp_path):
    extract(request.param, tmp_path)
    return tmp_path / "sql"


def check(http, phases, computed):
    with sync.connect_cluster(http, timeout_s=90) as cluster:
        for tenant in TENANTS:
            items = [phases[0], *computed.get(tenant.decode(), ()), *phases[1:]]
            rows = cluster.query(tenant, ["SELECT item, note FROM orders JOIN audit USING (id) ORDER BY id"])
            assert rows == [[item, bytes(9000)] for item in items]
            assert cluster.query(tenant, ["PRAGMA user_version"]) == [[1]]
            assert cluster.query(tenant, ["PRAGMA integrity_check"]) == [["ok"]]
            assert order(cluster, tenant, "new") == [[len(items) + 1]]
        with pytest.raises(NoSuchRange):
            cluster.query(DROPPED, ["SELECT 1"])


def test_killed_hosts_keep_their_tenants(folder):
    computed = folder / "computed.json"
    with serving(folder) as http:
        check(http, PHASES, json.loads(computed.read_text()) if computed.exists() else {})


def test_a_backup_restores(folder):
    with serving(folder, "--restore=backup", directories=["new"]) as http:
        check(http, PHASES[:1], {})


@pytest.mark.parametrize("directory", ["0", "backup"])
def test_labels_name_the_application(folder, directory):
    label = read_label(folder / directory)
    assert (label.layer, label.chosen, label.factories) == (MACHINES, ["shop"], ["tenants:Tenant"])


@pytest.mark.parametrize("release", variants(WITH_SQL, in_ci=["eb2c5bd3"]))
def test_replicas_stay_equal_during_a_rolling_upgrade(tmp_path, source, release):  # noqa: F811
    def start(host, **env):
        host.start("--machines=tenants:Tenant", "--groups=0", peers=hosts, cwd=tmp_path, env=env)

    def write_through_each():
        for host in hosts:
            with sync.connect_cluster([host.http], direct=False, timeout_s=90) as cluster:
                cluster.create_range(b"a", b"b")
                for sql in ("CREATE TABLE t (v, n DEFAULT (changes()))", *INSERTS):
                    with suppress(Abort):
                        cluster.propose(b"a", f'["{sql}"]'.encode(), idempotency_key=os.urandom(8))
                [[count]] = cluster.query(b"a", ["SELECT count() FROM t"])
        return count

    shutil.copy(Path(__file__).parents[2] / "docs/examples/tenants.py", tmp_path)
    with serve_hosts(tmp_path, 3) as hosts:
        for host in hosts:
            start(host, MULTIRAFT_BUILD="python", PYTHONPATH=str(source))
        counts = []
        for host in hosts:
            wait_ready(*hosts)
            counts.append(write_through_each())
            host.stop()
            start(host)
        wait_ready(*hosts)
        allowed = 1 if release == "eb2c5bd3" else len(INSERTS)
        assert counts == [3 * allowed, 6 * allowed, 9 * allowed]
        until(lambda: counts.append(write_through_each()) or counts[-1] - counts[-2] == 3 * len(INSERTS))
        assert "1 consistent" in command("check", "--no-repair", "--host", hosts[0].http)


@pytest.mark.parametrize("release", ["880f6624"])
def test_the_rules_of_0_6_hold_until_its_last_host_is_upgraded(tmp_path, source, release):  # noqa: F811, ARG001
    def start(host, **env):
        host.start("--machines=multiraft.sqlite:Tenants", "--groups=0", peers=hosts, env=env, cwd=tmp_path)

    def members_left(host):
        teams = ["CREATE TABLE teams (id INTEGER PRIMARY KEY)", "INSERT INTO teams VALUES (1)"]
        members = ["CREATE TABLE m (t REFERENCES teams ON DELETE CASCADE)", "INSERT INTO m VALUES (1)"]
        with sync.connect_cluster([host.http], direct=False, timeout_s=90) as cluster:
            (db := Tenant(cluster, os.urandom(4).hex())).create()
            db.batch([*teams, *members, "DROP TABLE teams", *teams], idempotency_key="k")
            return len(db.query("SELECT * FROM m").rows)

    old = {"MULTIRAFT_BUILD": "python", "PYTHONPATH": str(source)}
    with serve_hosts(tmp_path, 3) as hosts:
        for host in hosts:
            start(host, **old)
        for host in hosts[:2]:
            wait_ready(*hosts)
            host.stop()
            start(host)
        wait_ready(*hosts)
        assert [*map(members_left, hosts)] == [1] * 3
        assert "3 consistent" in command("check", "--no-repair", "--host", hosts[0].http)
        with sync.connect_cluster([hosts[0].http], direct=False) as cluster:
            assert len(Tenant.names(cluster)) == 3
        with (
            sync.connect_cluster([hosts[2].http], direct=False) as cluster,
            pytest.raises(MembershipRejected, match="cannot list tenants"),
        ):
            Tenant.names(cluster)
        hosts[2].stop()
        start(hosts[2])
        wait_ready(*hosts)
        until(lambda: [*map(members_left, hosts)] == [0] * 3)
        command("check", "--no-repair", "--host", hosts[0].http)
