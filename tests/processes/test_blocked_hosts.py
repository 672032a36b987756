"""A function that blocks one host does not take the quorum, and a hung host slows no function."""

import importlib
import sys

import pytest
import trio

from multiraft.ranges import connect
from tests.processes.joined import processes, until, write

pytestmark = pytest.mark.slow

SOURCE = """
import os, threading
from multiraft.ranges import function

def is_on_loop(_item, gate=None):
    on_loop = threading.current_thread() is threading.main_thread()
    if gate is not None:
        with open(f"{gate}.log", "a") as file:
            file.write(f"{os.getpid()} {on_loop}\\n")
        while not os.path.exists(gate):
            pass
    return on_loop

call = function("call", timeout_s=None)(is_on_loop)
query = function("query", read_only=True, timeout_s=None)(is_on_loop)
"""


@pytest.fixture
def gated(tmp_path, monkeypatch):
    (tmp_path / "gated.py").write_text(SOURCE)
    monkeypatch.syspath_prepend(tmp_path)
    yield importlib.import_module("gated")
    del sys.modules["gated"]


async def start(hosts, client, folder):
    for host in hosts:
        peers = ",".join(each.address for each in hosts)
        host.start("--peers", peers, "--groups", "1", "--functions", "gated", cwd=folder)
    for host in hosts:
        await write(client, host, "first", "1")


async def test_functions_stay_on_the_event_loop_beside_a_hung_host(tmp_path, gated):
    async with processes(tmp_path, 3) as (hosts, client):
        await start(hosts, client, tmp_path)
        hosts[0].pause()
        await write(client, hosts[1], "second", "1")
        async with connect([hosts[1].http], direct=False) as db:
            await until(lambda: db.call(gated.call, b"k"), 30)
            await until(lambda: db.query(gated.query, b"k"), 30)
        hosts[0].go_on()


async def test_a_function_that_blocks_one_host_runs_in_a_worker_on_the_next(tmp_path, gated):
    """The second call is the application's own, so nothing marks it as a retry."""
    gate, log = str(tmp_path / "gate"), trio.Path(tmp_path / "gate.log")

    async def has_runs(count):
        return await log.exists() and len((await log.read_text()).splitlines()) >= count

    async def is_diverted():
        return not await second.query(gated.query, b"k")

    async with processes(tmp_path, 3) as (hosts, client):
        await start(hosts, client, tmp_path)
        async with (
            connect([hosts[0].http], direct=False, timeout_s=600) as first,
            connect([hosts[1].http], direct=False, timeout_s=600) as second,
            trio.open_nursery() as nursery,
        ):
            for db in (first, second):
                await until(lambda db=db: db.query(gated.query, b"k"))
            nursery.start_soon(first.query, gated.query, b"k", gate)
            await until(lambda: has_runs(1))
            await until(is_diverted)
            nursery.start_soon(second.query, gated.query, b"k", gate)
            await until(lambda: has_runs(2))
            await write(client, hosts[1], "second", "1")
            runs = (await log.read_text()).split()[1:4:2]
            await trio.Path(gate).touch()
    assert runs == ["True", "False"]
