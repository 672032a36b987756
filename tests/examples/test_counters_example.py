"""The programs of docs/ranges.md, as real processes."""

import os
import re
import subprocess
import sys
from contextlib import suppress
from itertools import cycle
from pathlib import Path
from uuid import uuid4

import httpx
import pytest
import trio

from multiraft.cli.ports import free_ports

ROOT = Path(__file__).parents[2]
EXAMPLE = ROOT / "docs" / "examples" / "counters.py"
ENV = {**os.environ, "PYTHONPATH": str(ROOT)}


class Host:
    def __init__(self, directory, *join):
        port, raft, admin = free_ports(3)
        self.url, self.address = f"http://127.0.0.1:{port}", f"127.0.0.1:{raft}"
        self.admin = f"http://127.0.0.1:{admin}/admin/cluster"
        self.arguments = [directory, str(port), self.address, f"127.0.0.1:{admin}", *join]
        self.start()

    def start(self):
        self.process = subprocess.Popen([sys.executable, EXAMPLE, *self.arguments], env=ENV)

    def kill(self):
        self.process.kill()
        self.process.wait()


@pytest.fixture
def hosts(tmp_path):
    first = Host(tmp_path / "a")
    hosts = [first, *(Host(tmp_path / name, first.address) for name in "bcd")]
    yield hosts
    for host in hosts:
        host.kill()


class Clients:
    def __init__(self, http, hosts):
        self.http, self.hosts = http, hosts
        self.totals = {"apples": [], "pears": []}
        self.running = True

    async def send(self, method, urls, **options):
        """Try the URLs in turn until one succeeds."""
        urls = cycle(urls)
        while True:
            with suppress(httpx.HTTPError):
                return (await self.http.request(method, next(urls), **options)).raise_for_status().json()
            await trio.sleep(0.1)

    async def count(self, name, first):
        """Add 1 through host `first`, and repeat each request through another host."""
        urls = [f"{host.url}/{name}/1" for host in self.hosts[first:] + self.hosts[:first]]
        while self.running:
            params = {"id": uuid4().hex}
            total = await self.send("POST", urls, params=params)
            assert await self.send("POST", urls[::-1], params=params) == total
            self.totals[name].append(total)

    async def wait_for_progress(self):
        for totals in self.totals.values():
            wanted = len(totals) + 10
            while len(totals) < wanted:  # noqa: ASYNC110 - several clients append
                await trio.sleep(0.05)

    async def admin(self, path="", **body):
        urls = [host.admin + path for host in self.hosts]
        return await self.send("POST" if body else "GET", urls, json=body or None)

    async def split(self, at):
        while len(groups := (await self.admin())["groups"]) == 1:
            with trio.move_on_after(5):  # a repeat is refused if the first request took effect
                await self.admin("/split", group=groups[0]["id"], at=at)

    async def move(self, index, hosts):
        status, addresses = await self.admin(), [host.address for host in hosts]
        await self.admin("/move", group=status["groups"][index]["id"], to=addresses)
        while True:
            status = await self.admin()
            group = status["groups"][index]
            found = {host["address"] for host in status["hosts"] if host["number"] in group["hosts"]}
            if found == set(addresses) and group["waits"] is None:
                return
            await trio.sleep(0.1)


@pytest.mark.slow
@pytest.mark.waits
@pytest.mark.release
async def test_counts_are_exact_through_a_split_a_move_and_kills(hosts):
    async with httpx.AsyncClient(trust_env=False, timeout=30) as http:
        clients = Clients(http, hosts)
        with trio.fail_after(200):
            for host in hosts:
                assert await clients.send("POST", [f"{host.url}/apples/0"]) == 0
            await clients.admin("/settings", paused=True)
            await clients.move(0, hosts[:3])
            assert await clients.send("POST", [f"{hosts[0].url}/plums/7?id=early"]) == 7
            async with trio.open_nursery() as nursery:
                for first, name in enumerate([*clients.totals] * 2):
                    nursery.start_soon(clients.count, name, first)
                await clients.wait_for_progress()
                await clients.split("m")
                await clients.move(1, hosts[1:])
                await clients.wait_for_progress()
                hosts[0].kill()  # the initial leader
                await clients.wait_for_progress()
                clients.running = False

            for host in hosts:
                host.kill()
            for host in hosts:
                host.start()
            for name, totals in clients.totals.items():
                assert sorted(totals) == list(range(1, len(totals) + 1))
                for host in hosts:
                    assert await clients.send("POST", [f"{host.url}/{name}/0"]) == len(totals)
            assert await clients.send("POST", [f"{hosts[3].url}/plums/7?id=early"]) == 7
            assert await clients.send("POST", [f"{hosts[3].url}/plums/1?id=late"]) == 8


@pytest.mark.slow
@pytest.mark.parametrize("page", ["ranges.md", "feeds.md"])
def test_the_guides_program_prints_what_its_comments_say(tmp_path, page):
    guide = (ROOT / "docs" / page).read_text(encoding="utf-8")
    program = re.search(r"```python\n(.*?)```", guide, re.DOTALL)[1].replace(":7001", ":0")
    command = [sys.executable, "-W", "error", "-c", program]
    printed = subprocess.check_output(command, cwd=tmp_path, env=ENV, text=True, timeout=100)
    assert printed.splitlines() == re.findall(r"  # (.*)", program)
