"""Where rocksdict cannot be installed, only hosts of the database and the store are refused."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

WITHOUT = "import sys; sys.modules['rocksdict'] = None\n"
COMMAND = "from multiraft.cli.main import main; main()"
ADDRESSES = "--listen 127.0.0.1:0 --http 127.0.0.1:0 --data-dir data"
DATABASE = """
from multiraft import HostConfig, sync
from multiraft.cluster import ClusterConfig
with sync.open_database(ClusterConfig(host=HostConfig(data_dir="data", listen="127.0.0.1:0"))):
    pass
"""
TENANT = """
import multiraft.aio, multiraft.kv, multiraft.ranges, multiraft.testing.plugin
from multiraft import HostConfig, sync
from multiraft.cluster import ClusterConfig
from multiraft.ranges import connect
from multiraft.sqlite import Tenant, Tenants
config = ClusterConfig(host=HostConfig(data_dir="data", listen="127.0.0.1:0"), ranges="explicit")
with sync.open_cluster(config, Tenants) as cluster:
    (db := Tenant(cluster, "acme")).create()
    print(db.query("SELECT 6 * 7").rows)
"""


def run(folder, code, words=""):
    command = [sys.executable, "-c", WITHOUT + code, *words.split()]
    return subprocess.run(command, capture_output=True, text=True, check=False, cwd=folder, timeout=100)


@pytest.mark.parametrize(
    ("code", "words"),
    [(DATABASE, ""), (COMMAND, f"serve {ADDRESSES}"), (COMMAND, "demo"), (COMMAND, "bench --mode transfer")],
    ids=["database", "store", "demo", "bench"],
)
def test_what_needs_it_fails_at_once_and_says_what_to_do(tmp_path, code, words):
    done = run(tmp_path, code, words)
    assert done.returncode
    assert "pip install rocksdict" in done.stderr
    assert "Python 3.14" in done.stderr
    assert not words or "Traceback" not in done.stderr
    assert not [*tmp_path.iterdir()]


def test_tenants_and_clients_do_without_it(tmp_path):
    done = run(tmp_path, TENANT)
    assert done.stdout == "[(42,)]\n", done.stderr
