"""SQL tenants, their labels and their backups, as recorded by record_sql.py, still work."""

import pytest

from multiraft import NoSuchRange, sync
from multiraft.label import MACHINES, read_label
from tests.formats.record_sql import DROPPED, PHASES, TENANTS, order, serving
from tests.formats.test_releases import WITH_SQL, extract

pytestmark = [pytest.mark.slow, pytest.mark.timing]


@pytest.fixture(params=WITH_SQL)
def folder(request, tmp_path):
    extract(request.param, tmp_path)
    return tmp_path / "sql"


def check(http, phases):
    with sync.connect_cluster(http, timeout_s=90) as cluster:
        for tenant in TENANTS:
            rows = cluster.query(tenant, ["SELECT item, note FROM orders JOIN audit USING (id) ORDER BY id"])
            assert rows == [[phase, bytes(9000)] for phase in phases]
            assert cluster.query(tenant, ["PRAGMA user_version"]) == [[1]]
            assert cluster.query(tenant, ["PRAGMA integrity_check"]) == [["ok"]]
            assert order(cluster, tenant, "new") == [[len(phases) + 1]]
        with pytest.raises(NoSuchRange):
            cluster.query(DROPPED, ["SELECT 1"])


def test_killed_hosts_keep_their_tenants(folder):
    with serving(folder) as http:
        check(http, PHASES)


def test_a_backup_restores(folder):
    with serving(folder, "--restore=backup", directories=["new"]) as http:
        check(http, PHASES[:1])


@pytest.mark.parametrize("directory", ["0", "backup"])
def test_labels_name_the_application(folder, directory):
    label = read_label(folder / directory)
    assert (label.layer, label.chosen, label.factories) == (MACHINES, ["shop"], ["tenants:Tenant"])
