"""A lone host whose log was damaged is brought back by `wal repair` and `recover force-new --all`.

Each kind of host fills a log until it is collected. Copies of its data directory then lose one batch each.
"""

from __future__ import annotations

import json
import random
import shutil
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest
import trio

from multiraft import GroupFailed, GroupNotFound, NoSuchRange, Role, open_host
from multiraft.cluster import ClusterConfig, open_cluster
from multiraft.engine.host import unions
from multiraft.ranges import open_database
from multiraft.sqlite import Tenant, Tenants
from multiraft.storage.files import OsFiles
from multiraft.storage.inspect import Item, inspect_log
from multiraft.storage.segment import segment_name
from multiraft.storage.store import repair_store
from multiraft.types import DIRECTORY, KeyRange
from tests.api.programs import PATIENCE_S, Accounts, Ledger, change, create_on, host_config, open_hosts, until
from tests.processes.fleet import command

pytestmark = pytest.mark.slow

SMALL_LOG = {"segment_bytes": 64 << 10, "max_log_bytes": 256 << 10}


def config(folder, name, **more):
    return host_config(folder, name, http="127.0.0.1:0", **SMALL_LOG | more)


def records(data_dir):
    return [each for each in inspect_log(OsFiles(), str(data_dir)) if isinstance(each, Item) and each.group]


def damage(data_dir, record, *, repair=True):
    with open(data_dir / "wal" / record.segment, "r+b") as file:
        file.seek(record.offset + record.bytes - 1)
        byte = file.read(1)[0]
        file.seek(-1, 1)
        file.write(bytes([byte ^ 1]))
    if repair:
        assert repair_store(OsFiles(), str(data_dir), random.Random(1).randrange).damages


def entry(data_dir, group, index):
    return next(
        each for each in records(data_dir) if each.group == group and each.first <= index <= each.last
    )


async def collect(data_dir, write):
    """Write until the log's first segment is deleted."""
    with trio.fail_after(PATIENCE_S):
        writes = 0
        while (data_dir / "wal" / segment_name(1)).exists():
            await write(writes)
            writes += 1
    return writes


async def force_all(host, capsys):
    capsys.readouterr()
    status = await command("recover", "force-new", "--all", "--yes", "--json", "--host", host.http_address)
    said = capsys.readouterr()
    assert status == 0, said
    return json.loads(said.out.splitlines()[-1])


class Sql:
    """Tenants that are busy, idle, dropped, and created just before the end."""

    @asynccontextmanager
    async def open(self, folder, name):
        settings = ClusterConfig(host=config(folder, name), ranges="explicit")
        async with open_cluster(settings, Tenants) as self.cluster:
            yield self.cluster.host

    async def add(self, name):
        await Tenant(self.cluster, name).create()
        await Tenant(self.cluster, name).execute("CREATE TABLE t (n, filling)")
        await self.insert(name, -1)

    async def insert(self, name, number):
        await Tenant(self.cluster, name).execute("INSERT INTO t VALUES (?, ?)", [number, bytes(8000)])

    async def fill(self, data_dir):
        for name in ("busy", "idle", "dropped"):
            await self.add(name)
        self.rows = 1 + await collect(data_dir, lambda number: self.insert("busy", number))
        await Tenant(self.cluster, "dropped").drop()
        await self.add("late")

    async def check(self):
        for name, rows in {"busy": self.rows, "idle": 1, "late": 1}.items():
            assert (await Tenant(self.cluster, name).query("SELECT count(*) FROM t")).rows == [(rows,)]

    async def go_on(self):
        await self.add("new")
        with suppress(NoSuchRange):  # the damage may have taken the drop
            await Tenant(self.cluster, "dropped").drop()
        await self.insert("busy", -2)
        self.rows += 1


class Ranges:
    """A database that splits and merges, before and after its log is collected."""

    completes_merge = True

    @asynccontextmanager
    async def open(self, folder, name):
        settings = ClusterConfig(host=config(folder, name), boundaries=[b"g", b"t"])
        async with open_database(settings) as self.db:
            yield self.db.cluster.host

    async def put(self, number):
        key = bytes([ord("a") + number % 19, number % 200])
        self.rows[key] = b"%d" % number * 2000
        await self.db.put(key, self.rows[key])

    async def fill(self, data_dir):
        self.rows = {b"z": b"idle"}
        await self.db.put(b"z", b"idle")
        await self.db.cluster.split(b"d")
        await collect(data_dir, self.put)
        await self.db.cluster.split(b"m")
        await self.db.cluster.merge(b"d")
        if self.completes_merge:
            await until(lambda: not self.db.cluster.host.group(1).membership.unions)
        for number in range(1000, 1019, 3):
            await self.put(number)

    async def check(self):
        assert {key: value async for key, value in self.db.scan()} == self.rows
        groups = self.db.cluster.host.groups.values()
        keys = sorted(
            (each.machine.key_range.start, each.machine.key_range.end)
            for each in groups
            if each.id != DIRECTORY
        )
        starts, ends = zip(*keys, strict=True)
        assert (*starts, None) == (b"", *ends), "each key belongs to one range"
        assert {*starts} - {b"d"} == {b"", b"g", b"m", b"t"}
        assert b"d" not in starts or not self.completes_merge

    async def go_on(self):
        await self.put(2000)


class Merging(Ranges):
    """It stops before the right group of the merge is deleted."""

    completes_merge = False


@pytest.mark.parametrize("kind", [Sql, Ranges, Merging])
async def test_a_lone_host_loses_no_write_whichever_batch_is_damaged(tmp_path, capsys, kind):
    lone = kind()
    with pytest.MonkeyPatch.context() as patch:
        if kind is Merging:
            patch.setattr(unions._Ending, "look", lambda _: None)
        async with lone.open(tmp_path, "whole"):
            await lone.fill(tmp_path / "whole")
    found = records(tmp_path / "whole")
    last = {each.kind: each for each in found}
    # Entries that create a tenant or merge a range are the last small ones.
    small = [each for each in found if each.kind == "ENTRIES" and each.bytes < 200]
    ours = [each for each in small if each.group == (DIRECTORY if kind is Sql else 1)]
    found = [last.get("META", found[0]), last["CREATE"], *ours[-2:]]
    rows = lone.rows
    for number, record in enumerate(found):
        name, lone.rows = f"{number}-{record.kind}", rows if kind is Sql else dict(rows)
        shutil.copytree(tmp_path / "whole", tmp_path / name)
        damage(tmp_path / name, record)
        with trio.fail_after(PATIENCE_S):
            async with lone.open(tmp_path, name) as host:
                done = await force_all(host, capsys)
                # A whole group may be forced too, as the host has another port each time.
                assert done["missing"]
                assert all("may be missing" in text for text in done["missing"].values())
                await lone.check()
                await lone.go_on()
            async with lone.open(tmp_path, name):
                await lone.check()
        shutil.rmtree(tmp_path / name)


class Saved(Accounts):
    """Durable: all that it has not synced is lost when it closes."""

    snapshot_on_demand = True

    def __init__(self, path):
        super().__init__()
        self.path = path
        self.index, self.balances = json.loads(path.read_text()) if path.exists() else (0, {})

    @property
    def applied_index(self):
        return self.index

    def apply(self, entries):
        self.index = entries[-1].index
        return super().apply(entries)

    def sync(self):
        self.path.write_text(json.dumps([self.index, self.balances]))

    def discard(self):
        self.path.unlink(missing_ok=True)


def lone_host(folder, machine):
    return open_host(config(folder, "a"), machines=machine)


@pytest.mark.parametrize(("synced", "balance"), [(2, 4), (5, 9), (9, 9)])
async def test_writes_behind_a_lost_entry_are_dropped_unless_the_state_has_it(tmp_path, synced, balance):
    def machine(group):
        return Saved(tmp_path / f"{group}.json")

    async with lone_host(tmp_path, machine) as host:
        group, indexes = await host.create_group(1), []
        for number in range(1, 10):
            await group.propose(change(ann=1))
            indexes.append(group.machine.index)
            if number == synced:
                state = json.dumps([group.machine.index, group.machine.balances])
    (tmp_path / "1.json").write_text(state)  # as after a power cut
    damage(tmp_path / "a", entry(tmp_path / "a", 1, indexes[4]))
    async with lone_host(tmp_path, machine) as host:
        group = await host.force_new_group(1)
        assert await group.query("ann") == balance
        lost = f"the writes at indexes {indexes[4]} to {indexes[-1]} are missing"
        assert (lost if balance < 9 else f"all writes up to index {indexes[-1]}") in group.status().warnings[
            0
        ]
    async with lone_host(tmp_path, machine) as host:
        assert await host.group(1).propose(change(ann=1)) == {"ann": balance + 1}


async def test_the_state_is_synced_before_the_log_forgets_its_entries(tmp_path):
    class Unsynced(Saved):
        def sync(self):
            raise OSError("bad sector")

    async with lone_host(tmp_path, lambda _: Saved(tmp_path / "1.json")) as host:
        group = await host.create_group(1)
        await group.propose(change(ann=1))
        group.machine.sync()
    damage(tmp_path / "a", records(tmp_path / "a")[-1])
    async with lone_host(tmp_path, lambda _: Unsynced(tmp_path / "1.json")) as host:
        with pytest.raises(Exception, match="bad sector"):
            await host.force_new_group(1)
        assert host.group(1).log.damage
    async with lone_host(tmp_path, lambda _: Saved(tmp_path / "1.json")) as host:
        assert await (await host.force_new_group(1)).query("ann") == 1


async def test_a_group_of_which_the_log_has_lost_everything_is_found_by_its_state(tmp_path):
    def machine(group):
        return Saved(tmp_path / f"{group}.json")

    async with lone_host(tmp_path, machine) as host:
        group = await host.create_group(1)
        await group.propose(change(ann=7))
        group.machine.sync()
        await host.create_group(2)
    for record in [each for each in records(tmp_path / "a") if each.group == 1]:
        damage(tmp_path / "a", record, repair=False)
    async with open_host(config(tmp_path, "a", recovery="salvage"), machines=machine) as host:
        assert 1 not in host.groups
        with pytest.raises(GroupNotFound):
            await host.force_new_group(3)
        assert await (await host.force_new_group(1)).propose(change(ann=1)) == {"ann": 8}


async def test_a_split_behind_a_lost_entry_still_takes_place(tmp_path):
    async with lone_host(tmp_path, lambda _: Accounts()) as host:
        members = {1: [*(await host.create_group(9)).members.values()]}
        left = (await host.create_groups(members, key_ranges={1: KeyRange()}))[1]
        await left.propose(change(ann=1, zoe=2))
        await left.propose(change(ann=10))
        lost = left.status().applied
        right = await left.split(b"m", at=b"m")
        await right.propose(change(zoe=1))
    damage(tmp_path / "a", entry(tmp_path / "a", 1, lost))
    async with lone_host(tmp_path, lambda _: Accounts()) as host:
        left = await host.force_new_group(1)
        assert (await left.query(None), left.machine.key_range) == ({"ann": 1}, KeyRange(b"", b"m"))
        assert await host.group(right.id).query(None) == {"zoe": 3}


async def test_a_damaged_replica_is_not_forced_beside_a_running_one(tmp_path):
    """Although its log has lost the list of members."""
    async with open_hosts(tmp_path, "ab") as hosts:
        async with open_host(host_config(tmp_path, "c"), machines=lambda _: Ledger()) as host:
            address, groups = host.address, await create_on([*hosts, host], 7)
            await groups[2].propose(change(ann=1))
        damage(tmp_path / "c", records(tmp_path / "c")[0])
        async with open_host(host_config(tmp_path, "c", listen=address), machines=lambda _: Ledger()) as host:
            await until(host.upper.engine.other_hosts)
            with pytest.raises(GroupFailed, match="runs the group"):
                await host.force_new_group(7)


async def test_the_manual_reads_a_snapshot_of_a_cluster_with_own_machines(tmp_path, monkeypatch):
    settings = ClusterConfig(host=config(tmp_path, "a"))
    async with open_cluster(settings, lambda _: Ledger()) as cluster:
        writes = await collect(tmp_path / "a", lambda _: cluster.propose(b"k", change(ann=1) + b" " * 8000))
        file = shutil.copy((await cluster.host.group(1).snapshot()).path, tmp_path)
    manual, names = (Path(__file__).parents[2] / "docs" / "recovery.md").read_text(), {}
    exec(manual.partition("```python")[2].partition("```")[0], names)
    monkeypatch.chdir(tmp_path)
    assert await names["read"](file, lambda _: Ledger(), "ann") == writes


async def test_a_gap_that_the_state_covers_in_part_still_counts(tmp_path):
    def machine(_):
        return Saved(tmp_path / "1.json")

    async with lone_host(tmp_path, machine) as host:
        group = await host.create_group(1)
        for _ in range(9):
            await group.propose(change(ann=1))
        first = group.machine.index - 8
    (tmp_path / "1.json").write_text(json.dumps([first + 2, {"ann": 3}]))
    for record in [entry(tmp_path / "a", 1, first + each) for each in range(1, 5)]:
        damage(tmp_path / "a", record, repair=False)
    async with open_host(config(tmp_path, "a", recovery="salvage"), machines=machine) as host:
        group = await host.force_new_group(1)
        assert await group.query("ann") == 3
        assert f"indexes {first + 3} to {first + 8} are missing" in group.status().warnings[0]


async def test_a_second_repair_keeps_the_writes_since_the_first(tmp_path):
    async with lone_host(tmp_path, lambda _: Ledger()) as host:
        group = await host.create_group(1)
        for _ in range(3):
            await group.propose(change(ann=1))
        lost = group.status().applied - 1
    for balance in (1, 2):
        damage(tmp_path / "a", entry(tmp_path / "a", 1, lost))
        async with lone_host(tmp_path, lambda _: Ledger()) as host:
            group = await host.force_new_group(1)
            assert await group.query("ann") == balance
            for _ in range(3):
                await group.propose(change(ann=1))
            lost = group.status().applied - 1


async def test_damaged_replicas_on_running_hosts_count_as_lost(tmp_path, capsys):
    """Two hosts of three are damaged, and the third is forced."""
    hosts, clusters = {}, {}

    async def run(name, stop, task_status):
        more = {"listen": hosts[name].address} if name in hosts else {}
        join = [] if name == "a" else [hosts["a"].address]
        settings = ClusterConfig(host=config(tmp_path, name, **more), join=join)
        async with open_cluster(settings, lambda _: Ledger()) as cluster:
            hosts[name], clusters[name] = cluster.host, cluster
            task_status.started()
            await stop.wait()

    @asynccontextmanager
    async def running(names):
        async with trio.open_nursery() as nursery:
            stop = trio.Event()
            for name in names:
                await nursery.start(run, name, stop)
            yield hosts["a"]
            stop.set()

    def voters(group):
        return sum(each.role is Role.VOTER for each in group.members.values())

    async with running("abc"):
        await until(
            lambda: [voters(each) for one in hosts.values() for each in one.groups.values()] == [3] * 6
        )
        await clusters["a"].propose(b"k", change(ann=1))
    for name in "bc":
        damage(tmp_path / name, records(tmp_path / name)[-1])
    async with running("bca") as host:
        await until(lambda: len(host.upper.damaged_at(1)) == 2)
        assert (await force_all(host, capsys))["changed"] == [1, DIRECTORY]
        assert await clusters["a"].query(b"k", "ann") == 1
