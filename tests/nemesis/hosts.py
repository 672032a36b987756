"""Host processes on loopback, with a TCP proxy for each ordered pair of them."""

import multiprocessing
import os
import shutil
import signal
import socket
import subprocess
import sys
from contextlib import AsyncExitStack, asynccontextmanager
from itertools import count, permutations
from multiprocessing import forkserver
from pathlib import Path
from unittest.mock import patch

import trio

from multiraft.cli.ports import free_ports
from multiraft.engine.groups.later import Later
from multiraft.secret import read_secrets
from multiraft.testing.simulator.world import Violation
from multiraft.transport.authority import token_of
from tests.field.syncs import HANGING_SYNC
from tests.nemesis import application
from tests.nemesis.wire import Wire
from tests.processes.forked import Forked
from tests.sim.linearizability import Outcome
from tests.transport.proxy import open_proxy

TIMEOUT_S = 150
SMALL_LOG = {"snapshot_interval_entries": 200, "snapshot_keep_entries": 50, "segment_bytes": 4 << 20}
"""So that a host that was away needs snapshots."""
TIGHT_BUDGET = {
    "snapshot_interval_entries": 10_000,
    "snapshot_keep_entries": 1000,
    "segment_bytes": 64 << 10,
    "max_log_bytes": 256 << 10,
}
"""The default intervals, and the smallest budget: that alone cuts the log."""
CAN_STALL = sys.platform == "linux" and shutil.which("cc") is not None
FORKS = multiprocessing.get_context("forkserver")
"""A new interpreter would spend a second of CPU on imports at each start."""


class Host:
    """`fields` are those of its `ClusterConfig`. While the file `stall` exists, its fdatasync hangs.

    Attributes:
        skew: While this file exists, the wall clock is ahead by the seconds in it.
        copy: While this is set, the host starts in that directory instead of its own, and may stop by itself.
    """

    is_embedded = True

    def __init__(self, cluster, name, **fields):
        self.cluster, self.name, self.fields = cluster, name, fields | {"machine": name}
        self.port, http_port = free_ports(2)
        self.http = f"127.0.0.1:{http_port}"
        self.address, self.folder = f"127.0.0.1:{self.port}", cluster.folder / name
        self.log, self.stall = self.folder / "log", self.folder / "hang"
        self.skew, self.copy = self.folder / "skew", None
        self.process, self.ready, self.proxies = None, False, {}
        self._numbers = count()
        self.folder.mkdir()

    def __repr__(self):
        return self.name

    def start(self):
        host = self.cluster.host_fields | {"data_dir": "data", "listen": self.address}
        ports = {other.port: int(proxy.address.split(":")[1]) for other, proxy in self.proxies.items()}
        folder = self.copy or self.folder
        (folder / "log").touch()
        ours, theirs = socket.socketpair()
        with theirs:
            arguments = (folder, theirs, host, self.fields, ports | {self.port: self.port}, self.http)
            fork = FORKS.Process(target=application.main, args=arguments, daemon=True)
            self.process = Forked(fork, folder / "log")
        self.cluster.nursery.start_soon(self._listen, self.process, trio.socket.from_stdlib_socket(ours))

    async def _listen(self, process, connection):
        wire, waiting = Wire(connection), {}

        def received(number, outcome, result):
            if number is not None:
                waiting.pop(number).resolve((Outcome[outcome], result))
            elif process is self.process:
                self.ready, self._wire, self._waiting = True, wire, waiting

        try:
            await wire.receive_all(received)
            if process is self.process and self.copy:
                self.process, self.ready = None, False
            elif process is self.process:
                raise Violation(f"{self} has crashed:\n{self.log.read_text()[-4000:]}")
        finally:
            process.kill()
            connection.close()
        for reply in waiting.values():
            reply.resolve((Outcome.UNKNOWN, "Killed()"))

    def kill(self):
        process, self.process, self.ready = self.process, None, False
        if process is not None:
            process.kill()

    def signal(self, number):
        if self.process is not None:
            self.process.signal(number)

    async def wait_ready(self):
        with trio.move_on_after(TIMEOUT_S):
            while not self.ready:  # noqa: ASYNC110 - it may be restarted meanwhile
                await trio.sleep(0.05)
            return
        raise Violation(f"{self} has not started within {TIMEOUT_S} s")

    async def ask(self, name, *arguments):
        """Run a method of `application.Requests`. Returns the outcome, and the result or the error's text."""
        if not self.ready:
            return Outcome.FAILED, "Down()"
        reply = self._waiting[number := next(self._numbers)] = Later()
        self.cluster.nursery.start_soon(self._wire.send, number, name, arguments)  # never cancelled halfway
        called = trio.current_time()
        outcome, result = await reply
        if (seconds := trio.current_time() - called) > TIMEOUT_S:
            self.cluster.overdue.append(f"{self} took {seconds:.0f} s for {name}{arguments}: {outcome.name}")
        return outcome, result

    async def require(self, name, *arguments):
        outcome, result = Outcome.UNKNOWN, f"no answer within {TIMEOUT_S} s"
        with trio.move_on_after(TIMEOUT_S):
            outcome, result = await self.ask(name, *arguments)
        if outcome is not Outcome.DONE:
            raise Violation(f"{name} failed on {self} in a healthy cluster: {result}")
        return result

    async def insist(self, name, *arguments):
        """For a step of a fault that can be repeated, and may meet an election."""
        result = "no answer"
        with trio.move_on_after(TIMEOUT_S):
            while True:
                outcome, result = await self.ask(name, *arguments)
                if outcome is Outcome.DONE:
                    return
                if outcome is Outcome.FAILED and not result.startswith(("NoLeader", "ProposalDropped")):
                    break
                await trio.sleep(0.1)
        raise Violation(f"{name} failed on {self}: {result}")


class Cluster:
    def __init__(self, folder, size, fields, host_fields, nursery):
        self.folder, self.host_fields, self.nursery = folder, SMALL_LOG | host_fields, nursery
        secret_file = host_fields.get("secret_file")
        self.token = secret_file and token_of(read_secrets(secret_file)[0], "data")
        environment = {"PYTHONPATH": str(Path(__file__).parents[2])}
        first = Host(self, "h1", **fields)
        self.hosts = [
            first,
            *(Host(self, f"h{n}", join=[first.address], **fields) for n in range(2, size + 1)),
        ]
        self.overdue = []
        """Slow requests fail a run only at its end, so that its history is still checked."""
        self._paused = set()
        if CAN_STALL:
            library = folder / "hang.so"
            command = ["cc", "-shared", "-fPIC", "-o", library, "-xc", "-"]
            subprocess.run(command, input=HANGING_SYNC.encode(), check=True)
            environment |= {"LD_PRELOAD": str(library), "HANG_FILES": "/", "HANG_CENTISECONDS": "360000"}
        FORKS.set_forkserver_preload([application.__name__])
        with patch.dict(os.environ, environment):
            forkserver.ensure_running()

    def block(self, sources, targets):
        """The connections that `sources` open to `targets` carry nothing, and report no error."""
        for proxy in {source.proxies[target] for source in sources for target in targets} - self._paused:
            proxy.pause()
            self._paused.add(proxy)

    def partition(self, some, others):
        self.block(some, others)
        self.block(others, some)

    def heal(self):
        while self._paused:
            self._paused.pop().go_on()
        for host in self.hosts:
            host.stall.unlink(missing_ok=True)
            host.skew.unlink(missing_ok=True)
            host.signal(signal.SIGCONT)
            if host.process is None:
                host.start()

    async def wait_ready(self):
        for host in self.hosts:
            await host.wait_ready()

    async def wait_replaced(self, number, asked):
        """No range depends on the host of that number, as far as `asked` knows. Ranges may keep moving."""
        with trio.move_on_after(TIMEOUT_S):
            while True:
                outcome, lacking = await asked.ask("lacking", number)
                if outcome is Outcome.DONE and not lacking:
                    return
                await trio.sleep(0.3)
        raise Violation(f"ranges {lacking} lack replicas after {TIMEOUT_S} s")

    async def wait_healthy(self):
        """All hosts know the same ranges, each has three replicas, and no lock is left."""
        await self.wait_ready()
        deadline = trio.current_time() + TIMEOUT_S
        while True:
            seen = [await host.require("status") for host in self.hosts]
            if all(ranges == seen[0][0] and not waits for ranges, waits in seen):
                return
            if trio.current_time() > deadline:
                raise Violation(f"not healthy after {TIMEOUT_S} s without faults: {seen}")
            await trio.sleep(0.3)


@asynccontextmanager
async def open_hosts(folder, size, fields, **host_fields):
    async with AsyncExitStack() as stack:
        nursery = await stack.enter_async_context(trio.open_nursery())
        cluster = Cluster(folder, size, fields, host_fields, nursery)
        for source, target in permutations(cluster.hosts, 2):
            source.proxies[target] = await stack.enter_async_context(open_proxy(target.address))
        cluster.heal()
        await cluster.wait_ready()
        yield cluster
        for host in cluster.hosts:
            host.kill()
            assert any(proxy.bytes_in for proxy in host.proxies.values()), "the partitions had no effect"
    forkserver._forkserver._stop()  # only a child that was waited for counts in this process's CPU time
