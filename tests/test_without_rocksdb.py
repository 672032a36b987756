"""Where rocksdict cannot be installed, only hosts of the database and the store are refused."""

import subprocess
import sys
from pathlib import Path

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


def test_the_store_s_demo_names_the_one_that_runs(tmp_path):
    assert "multiraft demo --engine" in run(tmp_path, COMMAND, "demo").stderr


TESTS = """
from multiraft.errors import ConfigError
def refusal(): return ConfigError("rocksdict", "missing")
def test_passes(): pass
def test_is_refused(): raise refusal()
def test_is_refused_in_a_task(): raise RuntimeError from ExceptionGroup("", [refusal()])
def test_fails(): raise ConfigError("listen", "rocksdict")
def test_fails_beside_a_refusal(): raise ExceptionGroup("", [refusal(), KeyError()])
"""


def run_pytest(folder, first):
    """Returns its output. The folder has a package rocksdict that is broken, unless `first` hides it."""
    (folder / "rocksdict.py").write_text("raise ModuleNotFoundError(name='rocksdict')")
    (folder / "test_calls.py").write_text(TESTS)
    (folder / "test_import.py").write_text("import rocksdict")
    code = f"{first}import sys, pytest; sys.path.append({str(Path(__file__).parents[1])!r}); pytest.main()"
    command = [sys.executable, "-c", code, "-q", "-p", "tests.rocksdb", "--continue-on-collection-errors"]
    done = subprocess.run(command, capture_output=True, text=True, check=False, cwd=folder, timeout=100)
    return done.stdout


def test_only_tests_that_need_it_are_skipped_and_the_run_says_so(tmp_path):
    said = run_pytest(tmp_path, WITHOUT)
    assert "2 failed, 1 passed, 3 skipped in" in said
    assert "Skipped 2 tests and 1 whole file, because RocksDB" in said


def test_nothing_is_skipped_where_it_is_installed(tmp_path):
    assert "4 failed, 1 passed, 1 error in" in run_pytest(tmp_path, "")
