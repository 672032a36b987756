"""docs/examples/tenants.py on real processes, under `check_machine`, and through `aio` and `sync`."""

import asyncio
import json
import runpy
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path

import attrs
import pytest

from docs.examples.ordered import Range, Store
from multiraft import Abort, HostConfig, NoLeader, NoSuchRange, OutcomeUnknown, ProposalDropped, aio, sync
from multiraft.cli.ports import free_ports
from multiraft.cluster import ClusterConfig
from multiraft.testing import check_machine
from multiraft.types import DIRECTORY, Role

ROOT = Path(__file__).parents[2]
Tenant = runpy.run_path(str(ROOT / "docs" / "examples" / "tenants.py"))["Tenant"]
TABLE = b'["CREATE TABLE t (n)"]'
ROWS = ["SELECT n FROM t ORDER BY rowid"]


def insert(number):
    return json.dumps(["INSERT INTO t VALUES (?) RETURNING rowid", number]).encode()


def arguments_for(folder, listen="127.0.0.1:0", *join, **more):
    Path(folder).mkdir(exist_ok=True)
    host = HostConfig(
        data_dir=f"{folder}/raft", listen=listen, machine_threads=4, snapshot_interval_entries=50, **more
    )
    return ClusterConfig(host=host, join=join, ranges="explicit"), Tenant


def until(condition):
    deadline = time.monotonic() + 90
    while True:
        with suppress(NoLeader, OutcomeUnknown, ProposalDropped):
            if found := condition():
                return found
        assert time.monotonic() < deadline
        time.sleep(0.05)


@pytest.mark.slow
@pytest.mark.release
def test_a_tenant_is_killed_moved_and_dropped_under_retried_writes(tmp_path):
    addresses, processes, acknowledged = [f"127.0.0.1:{port}" for port in free_ports(3)], {}, []

    def start(*numbers):
        for number in numbers:
            arguments = [tmp_path / str(number), addresses[number], cluster.host.address]
            command = [sys.executable, "-m", "tests.examples.test_tenants_example", *arguments]
            processes[number] = stack.enter_context(
                subprocess.Popen(command, cwd=ROOT, stdin=subprocess.PIPE)
            )
            stack.callback(processes[number].kill)

    def kill(*numbers):
        for number in numbers:
            processes[number].kill()
            processes[number].wait()

    def write(number):
        return until(lambda: cluster.propose(b"acme", insert(number), idempotency_key=str(number)))

    def keep_writing():
        while not ended.wait(0.02):
            number = len(acknowledged) + 1
            assert (write(number), write(1 + number // 2)) == ([[number]], [[1 + number // 2]])
            acknowledged.append([number])

    def progress():
        count = len(acknowledged) + 10
        until(lambda: writer.result() if writer.done() else len(acknowledged) >= count)
        assert until(lambda: cluster.query(b"acme", ROWS))[:count] == acknowledged[:count]

    def voters(members):
        return {each.address for each in members if each.role is Role.VOTER}

    def move(to):
        until(lambda: cluster.move(group, to) is None)
        until(lambda: voters(cluster.status().groups[0].members) == {*to})
        progress()

    with sync.open_cluster(*arguments_for(tmp_path / "own")) as cluster, ExitStack() as stack:
        cluster.configure(paused=True)
        group, ended = cluster.create_range(b"acme", b"acme\0"), threading.Event()
        cluster.propose(b"acme", TABLE)
        assert next(cluster.entries(b"acme", after=0)).data == TABLE
        writer = stack.enter_context(ThreadPoolExecutor()).submit(keep_writing)
        stack.callback(ended.set)
        start(0, 1, 2)
        until(
            lambda: (
                len(cluster.hosts) == 4 and len(voters(cluster.host.group(DIRECTORY).members.values())) > 2
            )
        )
        move(addresses)
        kill(0, 1, 2)
        start(0, 1, 2)
        progress()
        kill(0)
        progress()
        until(lambda: cluster.drop_range(b"acme") is None)
        with pytest.raises(NoSuchRange):
            writer.result(90)
        assert (tmp_path / "0/raft/sqlite" / f"{group}.sqlite3").exists()
        until(lambda: cluster.create_range(b"acme", b"acme\0"))
        start(0)
        until(lambda: not [*tmp_path.glob(f"*/raft/sqlite/{group}.sqlite3*")])
        with pytest.raises(Abort, match="no such table: t"):
            write(1)


@pytest.mark.slow
def test_tenants_under_asyncio_survive_backup_and_restore(tmp_path):
    async def main():
        async with aio.open_cluster(*arguments_for(tmp_path / "old", http="127.0.0.1:0")) as cluster:
            group = await cluster.create_range(b"a", b"b")
            await cluster.propose(b"a", TABLE)
            await cluster.propose(b"a", insert(7), idempotency_key="x")
            first = await anext(cluster.host.group(group).entries(after=0))
            assert (await anext(cluster.entries(b"a", after=first.index))).data == insert(7)
            command = ["-m", "multiraft", "backup", tmp_path / "saved", "--host", cluster.host.http_address]
            assert await (await asyncio.create_subprocess_exec(sys.executable, *command)).wait() == 0
        config, machines = arguments_for(tmp_path / "new")
        async with aio.open_cluster(
            attrs.evolve(config, restore=str(tmp_path / "saved")), machines
        ) as cluster:
            assert await cluster.propose(b"a", insert(7), idempotency_key="x") == [[1]]
            await cluster.drop_range(b"a")
            await cluster.create_range(b"", None)

    asyncio.run(main())


class NeverStores(Range):
    def remember(self, receipt): ...


class NeverExpires(Range):
    def remember(self, receipt):
        self.put_receipt(receipt.key, receipt.id, receipt.expires_ms, receipt.data)


class RestoresWithout(Range):
    def restore(self, chunks):
        super().restore(chunks)
        self.sql("DELETE FROM receipts")


PROPOSALS = [(b"k", each) for each in (TABLE, b'["nonsense"]', b"{", *map(insert, range(12)))]


def test_it_passes_check_machine():
    check_machine(Tenant, PROPOSALS, queries=[ROWS], seeds=10)


@pytest.mark.parametrize(
    ("kind", "fault"), [(NeverStores, "lacks"), (NeverExpires, "expired"), (RestoresWithout, "lacks")]
)
def test_check_machine_tests_the_receipts(kind, fault):
    class Planted(Store):
        def __call__(self, group):
            return kind(self, group)

    with pytest.raises(AssertionError, match=fault):
        check_machine(Planted, PROPOSALS, seeds=10)


if __name__ == "__main__":
    with sync.open_cluster(*arguments_for(*sys.argv[1:])):
        sys.stdin.read()
