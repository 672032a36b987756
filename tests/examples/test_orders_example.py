"""docs/examples/orders.py and a paused lock holder, on three real hosts."""

import asyncio
import json
import runpy
import signal
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from multiraft import aio, sync
from multiraft.cli.main import run
from tests.processes.launcher import serve_hosts

ROOT = Path(__file__).parents[2]
orders = SimpleNamespace(**runpy.run_path(str(ROOT / "docs/examples/orders.py")))
pytestmark = [pytest.mark.slow, pytest.mark.waits]

HOLDER = """
import sys
from multiraft import sync
with sync.connect(sys.argv[1:]) as db, db.lock(b"job", ttl=1) as lock:
    print(lock.token, flush=True)
    input()
    db.put(b"result", b"late", watch=[lock.seen])
"""


@pytest.fixture
def hosts(tmp_path):
    with serve_hosts(tmp_path, 3) as hosts:
        yield {host.http: host.start("--groups", 4, peers=hosts) for host in hosts}


def test_orders_and_locks_survive_a_killed_host(hosts, capsys):
    with sync.connect([*hosts], timeout_s=120) as db, sync.timeout(120):
        assert db.count() == 0
        assert run(["cluster", "status", "--groups", "--host", next(iter(hosts))]) == 0
        assert '[min, "' in capsys.readouterr().out
        pause_a_holder(db, hosts)
    asyncio.run(asyncio.wait_for(sell(hosts), 200))


def pause_a_holder(db, hosts):
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen([sys.executable, "-c", HOLDER, *hosts], cwd=ROOT, text=True, **pipes) as holder:
        try:
            token = int(holder.stdout.readline())
            holder.send_signal(signal.SIGSTOP)
            with db.lock(b"job") as lock:
                assert lock.token > token
                holder.send_signal(signal.SIGCONT)
                assert "LockLost" in holder.communicate("\n", 60)[1].splitlines()[-1]
                assert db.get(b"result") is None
        finally:
            holder.kill()


async def sell(hosts):
    async def shop(customer):
        bought = []
        for seat in range(45):
            if (customer, seat) == ("ann", 20):
                next(iter(hosts.values())).kill()
            if await orders.reserve(db, seat, customer):
                bought.append(await orders.buy(db, seat, customer, 100))
        return bought

    async def last_report():
        while True:
            seen = await db.watch(b"report")
            if report := json.loads(await db.get(b"report") or "{}"):
                assert sum(report["revenue"].values()) == 100 * report["sold"]
                if report["sold"] == 45:
                    return report
            await db.wait([seen])

    async with aio.connect([*hosts]) as db, asyncio.TaskGroup() as tasks:
        crons = [tasks.create_task(orders.cron([*hosts], 0.2)) for _ in range(2)]
        assert await orders.reserve(db, 0, "eve", ttl=0.05)
        await asyncio.sleep(0.1)
        with pytest.raises(LookupError):
            await orders.buy(db, 0, "eve", 100)
        *numbers, report = await asyncio.gather(shop("ann"), shop("bob"), last_report())
        assert sorted(numbers[0] + numbers[1]) == [*range(2, 47)]
        for customer, bought in zip(("ann", "bob"), numbers, strict=True):
            listed = []
            while page := await orders.orders_of(db, customer, *listed[-1:]):
                assert len(page) <= 20
                listed += page
            assert listed == bought[::-1]
            assert report["revenue"].get(customer, 0) == 100 * len(bought)
        for each in crons:
            each.cancel()
