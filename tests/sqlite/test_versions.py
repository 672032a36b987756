"""Nothing that is local to a host decides what a write does: neither its SQLite nor its limits."""

import json
import sqlite3
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress

import pytest

from multiraft import Abort, ClusterMismatch, ConfigError, HostConfig, StateMachineFailed, sync
from multiraft.cluster import ClusterConfig
from multiraft.label import FILE
from multiraft.runtime.library_version import library_of, writer_of
from multiraft.sqlite import Tenant, Tenants, transfer
from tests.kv.hosts import free_addresses
from tests.served.hosts import until
from tests.sqlite.machines import SERIES
from tests.sqlite.test_outdated_indexes import written

pytestmark = pytest.mark.slow
OWN = f"SQLite {sqlite3.sqlite_version}"
INDEXED = "CREATE TABLE t (p); CREATE INDEX i ON t (round(p))"
FOUND = "SELECT p FROM t WHERE round(p) = 3 ORDER BY p"


class Newer(Tenants):
    library_version, multiraft_hooks = "SQLite 9.9", ()


def newer(group_id, data_dir):
    return Newer(group_id, data_dir)


def opened(folder, machines=Tenants, listen="127.0.0.1:0", **options):
    host = HostConfig(data_dir=folder, listen=listen, drain_s=0, tick_interval_s=0.03)
    return sync.open_cluster(ClusterConfig(host=host, ranges="explicit", **options), machines)


def age(path):
    """As if a SQLite that rounds down had written it."""
    with closing(sqlite3.connect(path)) as db:
        db.create_function("round", 1, int, deterministic=True)
        db.execute("REINDEX i")
    with open(path, "r+b") as file:
        file.seek(96)
        file.write((3_008_001).to_bytes(4))


@pytest.fixture
def folder(tmp_path):
    with opened(tmp_path / "a") as cluster:
        (db := Tenant(cluster, "acme")).create()
        db.migrate([f"{INDEXED}; INSERT INTO t VALUES (2.5), (3.2)"])
    return tmp_path / "a"


@pytest.mark.parametrize("machines", [Newer, newer])
def test_another_version_starts_only_when_it_is_named_and_then_rebuilds_indexes(folder, machines):
    with pytest.raises(ConfigError, match=f"runs {OWN}.*has SQLite 9.9.*--library-version 'SQLite 9.9"):
        opened(folder, machines).__enter__()
    (file,) = folder.glob("sqlite/*.sqlite3")
    age(file)
    for option in ("SQLite 9.9", None):
        with opened(folder, machines, library_version=option) as cluster:
            assert Tenant(cluster, "acme").query(FOUND).rows == [(2.5,), (3.2,)]
            Tenant(cluster, "acme").execute("INSERT INTO t VALUES (9)")
    assert writer_of(file) == sqlite3.sqlite_version
    with pytest.raises(ConfigError, match=r"runs SQLite 9\.9"):
        opened(folder).__enter__()


def test_another_build_is_another_version():
    class Rebuilt(Tenants):
        _multiraft_library_build = "other"

    assert library_of(Tenants).startswith(f"{OWN} (build ")
    assert library_of(Rebuilt) != library_of(Tenants)


def test_a_host_with_another_version_neither_joins_nor_changes_alone(folder, tmp_path):
    with opened(folder) as first:
        join = [first.host.address]
        with pytest.raises(ClusterMismatch, match=f"runs {OWN}.*this one SQLite 9.9"):
            opened(tmp_path / "b", Newer, join=join).__enter__()
        with opened(tmp_path / "c", join=join):
            pass
        with pytest.raises(ClusterMismatch, match="while all hosts are stopped"):
            opened(tmp_path / "c", Newer, join=join, library_version="SQLite 9.9").__enter__()


@pytest.mark.parametrize("has_peers", [False, True])
def test_the_files_show_the_version_where_an_older_label_does_not(folder, has_peers):
    label = json.loads((folder / FILE).read_text())
    del label["library"]
    (folder / FILE).write_text(json.dumps(label))
    age(*folder.glob("sqlite/*.sqlite3"))
    if has_peers:
        (folder / "met.json").write_text("")
        with pytest.raises(ConfigError, match=r"runs SQLite 3\.8\.1"):
            opened(folder).__enter__()
    else:
        with opened(folder) as cluster:
            assert Tenant(cluster, "acme").query(FOUND).rows == [(2.5,), (3.2,)]


def test_hosts_rebuild_the_indexes_of_a_load_whatever_the_client_finds(folder, tmp_path, monkeypatch):
    monkeypatch.setattr(transfer, "_check_intact", lambda *_: [])
    with opened(folder) as cluster:
        (db := Tenant(cluster, "acme")).load(written(tmp_path, INDEXED, int))
        assert db.query(FOUND).rows == [(2.5,), (3.2,)]


@pytest.mark.parametrize("limit", ["max_steps", "max_bytes"])
def test_replicas_with_other_limits_do_what_the_proposer_does(tmp_path, limit):
    job = f"{SERIES} INSERT INTO t SELECT zeroblob(100) FROM s LIMIT 20000"
    kinds = [Tenants, type("Low", (Tenants,), {limit: 100_000}), Tenants]
    addresses = free_addresses(3)
    with ExitStack() as stack:
        hosts = [
            stack.enter_context(opened(tmp_path / str(at), kind, addresses[at], join=addresses[: bool(at)]))
            for at, kind in enumerate(kinds)
        ]
        tenants = [Tenant(each, "acme") for each in hosts]
        tenants[0].create()
        tenants[0].execute("CREATE TABLE t (v)")
        until(lambda: all([*(tmp_path / str(at)).glob("upgraded-to-*")] for at in range(3)))
        tenants[0].execute(job)
        with pytest.raises(Abort, match=limit):
            tenants[1].execute(job)
        assert [each.query("SELECT max(rowid) FROM t").rows for each in tenants] == [[(20_000,)]] * 3


def test_a_function_s_host_with_another_sqlite_does_not_join(folder, tmp_path, monkeypatch):
    with opened(folder) as first:
        monkeypatch.setattr(sqlite3, "sqlite_version", "9.9")
        with pytest.raises(ClusterMismatch, match=r"this one SQLite 9\.9"):
            opened(tmp_path / "b", newer, join=[first.host.address]).__enter__()


def test_a_unique_index_that_no_longer_holds_stops_its_tenant_at_the_start(folder):
    (file,) = folder.glob("sqlite/*.sqlite3")
    with closing(sqlite3.connect(file)) as db:
        db.create_function("round", 1, int, deterministic=True)
        db.execute("CREATE UNIQUE INDEX u ON t (round(p))")
    age(file)
    with opened(folder) as cluster, pytest.raises(StateMachineFailed, match="does not fit SQLite"):
        Tenant(cluster, "acme").query(FOUND)


def test_a_host_that_lags_behind_the_change_in_all_tenants_is_rebuilt(tmp_path):
    addresses, names = free_addresses(3), ("one", "two")

    def start(at, machines=Tenants, **options):
        return opened(tmp_path / str(at), machines, addresses[at], join=addresses[: bool(at)], **options)

    with start(0) as first, start(1):
        with start(2) as last:
            until(lambda: all([*(tmp_path / str(at)).glob("upgraded-to-*")] for at in range(3)))
            for name in names:
                Tenant(first, name).create()
                Tenant(last, name).execute("CREATE TABLE t (v)")
        for name in names:
            Tenant(first, name).execute("INSERT INTO t VALUES (1)")
        until(lambda: count_in(tmp_path / "0") == count_in(tmp_path / "1") == 2)
    with ThreadPoolExecutor() as pool, ExitStack() as stack:
        list(
            pool.map(lambda at: stack.enter_context(start(at, Newer, library_version="SQLite 9.9")), range(3))
        )
        until(lambda: count_in(tmp_path / "2") == 2)


def count_in(folder):
    """The tenants' files that have the row."""
    found = 0
    for file in folder.glob("sqlite/*.sqlite3"):
        with suppress(sqlite3.Error), closing(sqlite3.connect(f"file:{file}?mode=ro", uri=True)) as db:
            found += len(db.execute("SELECT * FROM t").fetchall())
    return found
