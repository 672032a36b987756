"""`--served`: a temporary cluster of `multiraft serve` processes."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

import httpx
import trio

from multiraft.cli.children import Child, start_child, stop_all
from multiraft.cli.lab.bench_config import WORKLOAD
from multiraft.cli.lab.keyspace import Keyspace
from multiraft.cli.lab.plan import Plan
from multiraft.cli.lab.scrape import open_scraper
from multiraft.cli.lab.target import Target
from multiraft.cli.many import as_toml
from multiraft.cli.ports import free_ports
from multiraft.cli.scratch import scratch_folder
from multiraft.cluster import Ranges
from multiraft.ranges import Function
from multiraft.runtime.application import load_module
from multiraft.secret import read_secrets

COUNTERS: Final = "multiraft.cli.lab.bench_host:counters"
LOOK_S: Final = 0.2


class ServedHosts:
    """The processes, with their data and logs in `folder`."""

    def __init__(self, plan: Plan, folder: str) -> None:
        self.children: list[Child] = []
        self._plan, self._folder = plan, folder
        addresses = [f"127.0.0.1:{port}" for port in sorted(free_ports(2 * plan.hosts))]
        self._listen, self._http = addresses[: plan.hosts], addresses[plan.hosts :]
        is_database = plan.is_on_store or (plan.mode == WORKLOAD and not plan.machines)
        self._options = ["--peers", ",".join(self._listen), "--groups", str(plan.groups)]
        self._options += _functions(plan) if is_database else ["--machines", plan.machines or COUNTERS]
        settings = {"drain_s": 1.0, **({"read_mode": "lease"} if plan.mode == "lease-read" else {})}
        self._options += [
            f"--set={name}={as_toml(each)}" for name, each in (settings | plan.settings).items()
        ]
        self.target = Target(
            # A fault hits the last host. One that no client has dialled may lead nothing by then.
            addresses=self._http[::-1],
            is_database=is_database,
            token=_token(plan.settings.get("secret_file", os.environ.get("MULTIRAFT_SECRET_FILE"))),
            metrics={f"host {number}": [each] for number, each in enumerate(self._http, 1)},
            boundaries=self._divide(),
        )

    def _divide(self) -> tuple[bytes, ...]:
        """The boundaries. The records of a built-in load are spread evenly, as they are from inside."""
        plan = self._plan
        if plan.groups <= 1:
            return ()
        if not plan.is_on_store:
            return Ranges.even(plan.groups).boundaries
        boundaries = Ranges.sampled(map(Keyspace().key, range(plan.records)), plan.groups).boundaries
        (sample := Path(self._folder, "sample")).write_bytes(b"\n".join([b"a", *boundaries]))
        self._options += ["--sample", str(sample)]
        return boundaries

    def data_dir(self, number: int) -> str:
        """Hosts are numbered from 1."""
        return os.path.join(self._folder, f"host{number}")

    async def start(self) -> None:
        """Return once all hosts are ready, and all ranges have leaders."""
        for number in range(1, self._plan.hosts + 1):
            self.children.append(await self._spawn(number))
        for address in self._http:
            await self._wait_for(address, "ready")
        async with open_scraper(self.target.metrics, None, self.target.token) as scraper:
            for host in self.target.metrics:
                while (reading := await scraper.read(host)) is None or reading.without_leader:
                    await self._pause()

    async def restart_last(self) -> None:
        """Replace the last host, which was killed. Returns once it answers."""
        assert self.children[-1].was_killed, "two processes on one data directory"
        self.children[-1] = await self._spawn(len(self.children))
        await self._wait_for(self._http[-1], "metrics")

    def check_running(self) -> None:
        """Raises: ChildFailed."""
        for child in self.children:
            child.check_running()

    async def _spawn(self, number: int) -> Child:
        data_dir = self.data_dir(number)
        own = "--listen", self._listen[number - 1], "--http", self._http[number - 1], "--data-dir", data_dir
        arguments = "serve", "--watch-stdin", "--log-level=warning", *own, *self._options
        return await start_child(f"host {number}", "multiraft", arguments, f"{data_dir}.log")

    async def _wait_for(self, address: str, path: str) -> None:
        token = self.target.token  # on loopback it counts in cleartext
        headers = {} if token is None else {"Authorization": f"Bearer {token}"}
        async with httpx.AsyncClient(trust_env=False, verify=False, headers=headers) as http:
            while True:
                try:
                    if (await http.get(f"http://{address}/{path}")).is_success:
                        return
                except httpx.TransportError:
                    pass  # it does not listen yet, or is busy
                await self._pause()

    async def _pause(self) -> None:
        self.check_running()
        await trio.sleep(LOOK_S)


def _token(secret_file: str | None) -> str | None:
    if secret_file is None:
        return None
    from multiraft.transport.authority import token_of  # only such runs pay for the import

    return token_of(read_secrets(os.path.expanduser(secret_file))[-1], "data")


def _functions(plan: Plan) -> list[str]:
    """Serve the functions at the top level of a workload's module, which it would call in vain otherwise."""
    name = plan.workload.partition(":")[0]
    found = vars(load_module(name, "--workload")).values() if name else ()
    return ["--functions", name] if any(isinstance(each, Function) for each in found) else []


@asynccontextmanager
async def open_served(plan: Plan, data_dir: str | None) -> AsyncIterator[ServedHosts]:
    """Hosts that are not started yet. They and their data end with the block."""
    with scratch_folder("bench", data_dir) as folder:
        hosts = ServedHosts(plan, folder)
        try:
            yield hosts
        finally:
            await stop_all(hosts.children)
