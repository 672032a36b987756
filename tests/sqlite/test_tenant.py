"""`Tenant` on real hosts, with each kind of client."""

import asyncio
import datetime
import io
import sqlite3
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager

import cbor2
import pytest
import trio

from multiraft import Abort, ConfigError, HostConfig, NoSuchRange, aio, sync
from multiraft.cluster import ClusterConfig, connect_cluster
from multiraft.sqlite import Result, Tenant, Tenants
from multiraft.testing import check_cluster, check_machine
from tests.processes.launcher import serve_hosts
from tests.served.hosts import command, start_all, wait_ready
from tests.sqlite.machines import SERIES

pytestmark = pytest.mark.slow
SCRIPTS = [
    "CREATE TABLE notes (id INTEGER PRIMARY KEY, body UNIQUE, at DEFAULT CURRENT_TIMESTAMP)",
    "BEGIN; ALTER TABLE notes ADD token; CREATE INDEX by_time ON notes (at); COMMIT;",
]
INSERT = "INSERT INTO notes (body, token) VALUES (?, randomblob(8))"
BODIES = "SELECT body FROM notes ORDER BY id"


@contextmanager
def embedded(folder, machines=Tenants, ranges="explicit", **settings):
    host = HostConfig(data_dir=folder / "host", listen="127.0.0.1:0", drain_s=0, **settings)
    with sync.open_cluster(ClusterConfig(host=host, ranges=ranges), machines) as cluster:
        yield cluster


@pytest.fixture
def cluster(tmp_path):
    with embedded(tmp_path, max_proposal_bytes=100_000) as opened:
        yield opened


def shop(cluster, name="acme"):
    (db := Tenant(cluster, name)).create()
    assert db.migrate(SCRIPTS) == 2
    db.execute(INSERT, ["old"])
    return db


def write_file(path, options=""):
    with closing(sqlite3.connect(path)) as db:
        db.executescript(
            f"{options}; {SCRIPTS[0]}; PRAGMA user_version = 1;"
            "CREATE TABLE loose (v, note REFERENCES notes);"
            f"{SERIES} INSERT INTO notes (body) SELECT printf('<%d>%600d', n, n) FROM s LIMIT 500;"
            "INSERT INTO loose (rowid, v, note) VALUES (40, 'orphan', 999); ANALYZE;"
            "CREATE VIRTUAL TABLE f USING fts5(v, content=loose); INSERT INTO f (f) VALUES ('rebuild')"
        )
    return path


def test_statements(cluster):
    db = shop(cluster)
    db.create()
    first = db.execute(INSERT + " RETURNING body", [b"\0"], idempotency_key="k")
    assert first == db.execute(INSERT + " RETURNING body", [b"\0"], idempotency_key="k")
    assert first == Result(["body"], [(b"\0",)], 1, 2)
    with pytest.raises(Abort, match="UNIQUE"):
        db.batch([(INSERT, [1.5]), (INSERT, ["old"])])
    results = db.batch([(INSERT, [datetime.date(2030, 1, 2)]), ("SELECT last_insert_rowid() + :n", {"n": 1})])
    assert results[1].rows == [(4,)]
    assert db.query(BODIES, stale=True).rows == [("old",), (b"\0",), ("2030-01-02",)]
    for call, sql in ((db.query, "DELETE FROM notes"), (db.execute, "BEGIN"), (db.execute, "ROLLBACK")):
        with pytest.raises(Abort, match="instead"):
            call(sql)
    for parameters in ("text", [object()], 5):
        with pytest.raises(TypeError, match="parameter"):
            db.execute(INSERT, parameters)
    with pytest.raises(ValueError, match="only the calls"):
        cluster.propose(b"acme", cbor2.dumps(["other"]))
    assert [entry.key for entry, _ in zip(cluster.entries(b"acme"), range(4), strict=False)] == [b"acme"] * 4
    db.drop()
    with pytest.raises(NoSuchRange):
        db.query(BODIES)


def test_tenants_are_listed(cluster):
    async def in_trio(inner):
        return await Tenant.names(inner)

    assert Tenant.names(cluster) == []
    for name in ("é", "b", "gone", "a/b", "a"):
        Tenant(cluster, name).create()
    Tenant(cluster, "gone").drop()
    for start, end in ((b"x", b"y"), (b"\xff", b"\xff\0"), (b"", b"\0")):  # no `Tenant` reaches these
        cluster.create_range(start, end)
    assert Tenant.names(cluster) == cluster.run_in_trio(in_trio) == ["a", "a/b", "b", "é"]
    with pytest.raises(TypeError, match="connect_cluster"):
        Tenant.names("127.0.0.1:8001")


def test_a_batch_that_reads_a_table_before_making_it_again_hands_on_no_rows(cluster):
    (db := Tenant(cluster, "acme")).create()
    make, fill = ("CREATE TABLE p (id INTEGER PRIMARY KEY, v)", ()), "INSERT INTO p VALUES (1, ?)"
    db.batch([make, (fill, ["old"]), ("CREATE TABLE c (p REFERENCES p ON DELETE CASCADE)", ())])
    db.execute("INSERT INTO c VALUES (1)")
    db.batch([("SELECT * FROM p", ()), ("DROP TABLE p", ()), make, (fill, ["new"])])
    assert db.query("SELECT * FROM c").rows == []


def test_each_script_runs_once_and_whole(cluster):
    db = shop(cluster)
    long = "".join(f"INSERT INTO notes (body) VALUES ('é{number:0300}');\n" for number in range(1000))
    with pytest.raises(Abort, match="syntax"):
        db.migrate([*SCRIPTS, long + "nonsense"])
    with ThreadPoolExecutor(3) as pool:
        scripts = [*SCRIPTS, INSERT.replace("?", "random()"), long]
        assert [*pool.map(db.migrate, [scripts] * 3)] == [4] * 3
    assert (db.migrate(SCRIPTS), len(db.query(BODIES).rows)) == (4, 1002)
    assert db.query("SELECT name FROM sqlite_master WHERE name LIKE '%upload'").rows == []
    with pytest.raises(TypeError):
        db.migrate(SCRIPTS[0])


@pytest.mark.parametrize(
    "options",
    [
        "",
        "PRAGMA page_size = 512; PRAGMA auto_vacuum = FULL",
        "PRAGMA page_size = 65536; PRAGMA journal_mode = WAL",
    ],
)
def test_a_file_is_loaded_and_dumped(cluster, tmp_path, options):
    db, source = shop(cluster), write_file(tmp_path / "in.sqlite", options)
    db.execute(INSERT, ["once"], idempotency_key="k")
    db.load(source)
    with pytest.raises(Abort, match="load"):
        db.execute(INSERT, ["once"], idempotency_key="k")
    assert db.query("SELECT rowid, v FROM f('orphan')").rows == [(40, "orphan")]
    for _ in range(2):
        db.dump(tmp_path / "out.sqlite")
    with (
        closing(sqlite3.connect(source)) as before,
        closing(sqlite3.connect(tmp_path / "out.sqlite")) as after,
    ):
        for sql in (
            *(
                "SELECT * FROM notes",
                "SELECT rowid, * FROM loose",
                "PRAGMA user_version",
                "PRAGMA application_id",
            ),
            "SELECT sql FROM sqlite_master WHERE name NOT LIKE 'sqlite_stat%' ORDER BY name",
        ):
            assert after.execute(sql).fetchall() == before.execute(sql).fetchall()
    rebuild = f"{SCRIPTS[0].replace('notes', 'n')}; INSERT INTO n SELECT * FROM notes; DROP TABLE notes;"
    assert db.migrate([*SCRIPTS[:1], rebuild + "ALTER TABLE n RENAME TO notes"]) == 2  # despite the orphan
    assert not [
        *tmp_path.glob(".multiraft*"),
        *tmp_path.glob("in.sqlite-*"),
        *tmp_path.glob("host/sqlite/*incoming"),
    ]


def test_a_bad_file_leaves_the_old_database(cluster, tmp_path):
    db, data = shop(cluster), write_file(tmp_path / "good").read_bytes()
    bad = [b"", b"SELECT 1;" * 99, data[:-5000], data[:-1], data[:40_000] + bytes(9000) + data[49_000:]]
    bad.append(data.replace(b"<77>", b"<00>", 1))  # a row no longer matches its index
    for script in (
        "PRAGMA encoding = 'UTF-16'",
        "CREATE TABLE multiraft_state (v)",
        "CREATE VIRTUAL TABLE r USING rtree(a, b, c)",
    ):
        bad.append(write_file(tmp_path / f"{len(bad)}", script).read_bytes())
    for each in bad:
        (tmp_path / "bad").write_bytes(each)
        with pytest.raises(Abort, match="cannot be loaded"):
            db.load(tmp_path / "bad")
    with pytest.raises(Abort, match="its text is UTF-16"):
        db.load(write_file(tmp_path / "wide", "PRAGMA encoding = 'UTF-16'"))
    (odd := tmp_path / "file:a?b %41\udcff").mkdir()
    db.dump(odd / "out")
    db.load(odd / "out")
    with pytest.raises(FileNotFoundError):
        db.load(tmp_path / "missing")
    for each in bad[1:3] + bad[4:5] + bad[6:]:  # from a client that has checked nothing
        with pytest.raises(Abort, match="cannot be loaded"):
            db._upload(io.BytesIO(each), "load").send(None)
    assert db.query(BODIES).rows == [("old",)]


def test_an_interrupted_load_leaves_the_old_database(cluster, tmp_path, monkeypatch):
    def propose(key, data, **options):
        if (request := cbor2.loads(data))[0] == "part" and request[2] and interruptions:
            interruptions.pop()()
        return original(key, data, **options)

    def interrupt():
        raise KeyboardInterrupt

    db, source, original = shop(cluster), write_file(tmp_path / "in"), cluster.propose
    interruptions = [lambda: db.load(write_file(tmp_path / "other")), interrupt]
    monkeypatch.setattr(cluster, "propose", propose)
    with pytest.raises(KeyboardInterrupt):
        db.load(source)
    assert db.query(BODIES).rows == [("old",)]
    with pytest.raises(Abort, match="came in between"):
        db.load(source)
    assert len(db.query(BODIES).rows) == 500


def test_another_machine_is_not_sent_proposals_or_asked_for_snapshots(tmp_path):
    class Other(Tenants):
        _multiraft_shows_all = False

        def read(self, _db, request):
            return request["key"]

    with embedded(tmp_path, Other) as cluster:
        (db := Tenant(cluster, "acme")).create()
        with pytest.raises(ConfigError, match="must run"):
            db.execute("SELECT 1")
        with pytest.raises(TypeError, match="only the snapshots"):
            cluster._open_export(b"acme")


def test_tenants_never_share_a_range(tmp_path):
    with embedded(tmp_path, ranges="auto") as cluster, pytest.raises(Abort, match="--groups 0"):
        Tenant(cluster, "acme").migrate(SCRIPTS)


@pytest.mark.parametrize("tick_steps", [100_000, 1 << 30], ids=["quick steps", "slow steps"])
def test_slow_queries_leave_a_thread_and_end_with_their_callers(tmp_path, monkeypatch, tick_steps):
    class Watched(Tenants):
        max_steps = 1 << 60

        def read(self, db, request):
            running.add(threading.get_ident())
            try:
                return super().read(db, request)
            finally:
                running.discard(threading.get_ident())

    async def main(cluster):
        names = [f"t{number}" for number in range(7)]
        *slow, quick = [Tenant(cluster, name) for name in names]
        async with trio.open_nursery() as nursery:
            for db in slow:
                nursery.start_soon(db.query, SERIES + "SELECT count() FROM s")
            while len(cluster.host._scheduler.pool.slow_turns._waiting) < 3:  # noqa: ASYNC110
                await trio.sleep(0.01)
            await quick.execute(INSERT, ["new"])
            assert len((await quick.query(BODIES)).rows) == 2
            nursery.cancel_scope.cancel()
        for db in slow:
            assert (await db.query(SERIES + "SELECT count() FROM (SELECT n FROM s LIMIT 900000)")).rows == [
                (900_000,)
            ]

    running = set()
    monkeypatch.setattr("multiraft.sqlite.connection.TICK_STEPS", tick_steps)
    monkeypatch.setattr("multiraft.sqlite.call.READ_S", 1e9)
    with embedded(tmp_path, Watched) as cluster:
        for number in range(7):
            shop(cluster, f"t{number}")
        cluster.run_in_trio(main)
    assert not running


def test_all_clients_a_failover_and_a_backup(tmp_path):
    async def use(connect, name):
        async with connect(addresses) as cluster:
            await (db := Tenant(cluster, name)).create()
            assert name in await Tenant.names(cluster)
            await db.load(source)
            await db.migrate(SCRIPTS)
            await db.batch([("DELETE FROM notes", ()), (INSERT, [name])])
            await db.dump(tmp_path / name)
            assert (await db.query(BODIES)).rows == [(name,)]

    def dump_while_its_host_dies(cluster):
        def read_export(address, *rest):
            if not killed:
                killed.extend(host for host in hosts if host.address == address)
                killed[0].kill()
            return original(address, *rest)

        killed, original, cluster._read_export = [], cluster._read_export, read_export
        (db := Tenant(cluster, "trio")).dump(tmp_path / "trio")
        db.execute("UPDATE notes SET token = 1", idempotency_key="before")
        killed[0].start("--machines=multiraft.sqlite:Tenants", "--groups=0", peers=hosts)
        wait_ready(*hosts)

    source = write_file(tmp_path / "in")
    with serve_hosts(tmp_path, 3) as hosts:
        addresses = start_all(hosts, "--machines=multiraft.sqlite:Tenants", "--groups=0")
        trio.run(use, connect_cluster, "trio")
        asyncio.run(use(aio.connect_cluster, "asyncio"))
        with sync.connect_cluster(addresses) as cluster:
            dump_while_its_host_dies(cluster)
        command("check", "--no-repair", "--host", addresses[0])
        command("backup", tmp_path / "monday", "--host", addresses[0])
        for host in hosts:
            host.kill()
        for host in hosts[:2]:  # they never meet the third
            host.start("--machines=multiraft.sqlite:Tenants", "--groups=0", peers=hosts)
        with sync.connect_cluster(addresses[:2]) as cluster:
            (db := Tenant(cluster, "trio")).execute(INSERT, ["later"], idempotency_key="k")
            for lose in (int, db.drop):
                lose()
                db.load(tmp_path / "monday")
                assert db.query(BODIES).rows == [("trio",)]
                db.execute(INSERT, ["later"], idempotency_key="k")
                db.execute("UPDATE notes SET token = 1", idempotency_key="before")
                assert db.query("SELECT token = 1 FROM notes").rows == [(1,), (0,)]
            db.load(tmp_path / "asyncio")
            assert db.query(BODIES).rows == [("asyncio",)]
            with pytest.raises(ConfigError, match="no tenant 'other'"):
                Tenant(cluster, "other").load(tmp_path / "monday")


def test_many_names_come_in_pages(tmp_path):
    names = [f"{number}" + "é" * 50_000 for number in range(7)]
    with serve_hosts(tmp_path, 1) as hosts:
        addresses = start_all(hosts, "--machines=multiraft.sqlite:Tenants", "--groups=0")
        with sync.connect_cluster(addresses) as cluster:
            assert Tenant.names(cluster) == []
            for name in names:
                Tenant(cluster, name).create()
            assert Tenant.names(cluster) == names


def test_check_machine_and_check_cluster_give_entries_moments():
    class Strict(Tenants):
        def write(self, db, _entry):
            db.execute("CREATE TABLE IF NOT EXISTS t (at DEFAULT CURRENT_TIMESTAMP, v DEFAULT (random()))")
            seen.append(db.execute("INSERT INTO t DEFAULT VALUES RETURNING *").fetchone())

        def read(self, db, _request):
            return db.execute("SELECT * FROM t").fetchall()

    async def workload(cluster, _random):
        await cluster.propose(b"a", proposal)

    seen, proposal = [], cbor2.dumps(["batch", []])
    check_machine(Strict, [proposal] * 6, queries=[None])
    assert len({*seen}) == 6
    runs = []
    for _ in range(2):
        seen.clear()
        check_cluster(Strict, workload, seeds=1)
        runs.append([*seen])
    assert runs[0] == runs[1] != []


def test_a_changed_list_of_scripts_is_refused(cluster):
    db, third = shop(cluster), "CREATE TABLE third (v)"
    for changed in ([SCRIPTS[0], third, SCRIPTS[1]], [third], [SCRIPTS[0], f"{SCRIPTS[1]} -- why"]):
        with pytest.raises(Abort, match="is not the one that the tenant 'acme' has run"):
            db.migrate(changed)
    assert db.migrate([f"\ufeff{each}\r\n".replace(" (", "\r\n (") for each in SCRIPTS]) == 2
    assert (db.migrate(SCRIPTS[:1]), db.migrate(changed, accept_edits=True)) == (2, 2)
    assert db.migrate([*changed, third]) == 3


def test_a_load_of_its_dump_keeps_the_digests(cluster, tmp_path):
    (db := shop(cluster)).dump(tmp_path / "dump")
    db.migrate([*SCRIPTS, "CREATE TABLE third (v)"])
    db.load(tmp_path / "dump")
    with pytest.raises(Abort, match="script 2"):
        db.migrate([SCRIPTS[0], "CREATE TABLE other (v)", SCRIPTS[1]])
    assert db.migrate([*SCRIPTS, "CREATE TABLE other (v)"]) == 3


def test_a_tenant_without_digests_gets_them_from_its_next_migration(cluster, tmp_path):
    (db := Tenant(cluster, "acme")).create()
    db.load(write_file(tmp_path / "file"))
    assert db.migrate([f"{SCRIPTS[0]} -- as the file had it"]) == 1
    with pytest.raises(Abort, match="script 1"):
        db.migrate(SCRIPTS)


def test_a_load_keeps_the_application_id_and_voids_earlier_keys(cluster, tmp_path):
    (db := shop(cluster)).execute(INSERT, ["lost"], idempotency_key="k")
    db.load(write_file(tmp_path / "file", "PRAGMA application_id = -77"))
    with pytest.raises(Abort, match="before a load"):
        db.execute(INSERT, ["lost"], idempotency_key="k")
    db.dump(tmp_path / "dump")
    with closing(sqlite3.connect(tmp_path / "dump")) as dumped:
        assert dumped.execute("PRAGMA application_id").fetchall() == [(-77,)]


@pytest.mark.parametrize(
    "pragma",
    [
        "PRAGMA foreign_keys=OFF;",
        "pragma legacy_alter_table(1);",
        "\ufeff-- why\r\nPRAGMA main.\"foreign_keys\" = 'no'; /* for now */",
    ],
)
def test_a_pragma_that_would_end_with_its_call_is_refused(cluster, pragma):
    db, other = shop(cluster), "PRAGMA defer_foreign_keys = ON;"
    for call, argument in (
        (db.execute, pragma),
        (db.batch, [other, pragma]),
        (db.migrate, [*SCRIPTS, pragma]),
    ):
        with pytest.raises(Abort, match="only within its call"):
            call(argument)
    assert db.batch([pragma, "SELECT 1"])[1].rows == [(1,)]
    assert db.migrate([*SCRIPTS, f"{pragma} CREATE TABLE third (v);", other]) == 4
