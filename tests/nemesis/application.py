"""The program that each host runs. It serves the nemesis's requests with the public API."""

import os
import time
from contextlib import asynccontextmanager
from functools import cache, partial
from pathlib import Path

import attrs
import trio

from multiraft import HostConfig, MultiraftError, OutcomeUnknown
from multiraft.admin.serve import open_door, serving
from multiraft.admin.web import HttpApp
from multiraft.cluster import ClusterConfig, open_cluster
from multiraft.logs import log_to_stderr
from multiraft.ranges import open_database, serve_clients
from tests.nemesis.requests import FUNCTIONS, Requests
from tests.nemesis.tenants import Lists, TenantRequests
from tests.nemesis.wire import Wire
from tests.public_calls import CLUSTER, DATABASE, recording


def dial_through(proxies):
    """Give each pair of hosts its own proxy, so that single links can fail."""
    dial = trio.open_tcp_stream
    trio.open_tcp_stream = lambda host, port, **options: dial(host, proxies[port], **options)


@cache
def note_call(name):
    with Path("calls").open("a") as file:
        file.write(name + "\n")


class WallClock:
    """Replaces the process's wall clock by one that is ahead by the seconds in the file `skew`."""

    def __init__(self):
        self._skew_s, real_ns = 0.0, time.time_ns
        time.time_ns = lambda: real_ns() + int(self._skew_s * 1e9)
        time.time = lambda: time.time_ns() / 1e9

    def _read(self):
        try:
            self._skew_s = float(Path("skew").read_text() or self._skew_s)
        except FileNotFoundError:
            self._skew_s = 0.0

    async def follow(self):
        while True:
            self._read()
            await trio.sleep(0.1)


@asynccontextmanager
async def database(config, http):
    async with (
        open_database(config, FUNCTIONS.values()) as db,
        open_door(attrs.evolve(config.host, http=http)) as door,
    ):
        app = HttpApp("nemesis", body_bytes_max=1 << 20, body_timeout_s=30)
        serve_clients(app, db, FUNCTIONS, refusal=lambda: None, not_ready=db.node.not_ready)
        async with serving(db.cluster.host, app, door):
            yield Requests(db)


@asynccontextmanager
async def tenants(config, _http):
    async with open_cluster(config, lambda _: Lists()) as cluster:
        yield TenantRequests(cluster)


async def serve(config, http, connection):
    wire, clock = Wire(trio.socket.from_stdlib_socket(connection)), WallClock()

    async def answer(number, name, arguments):
        try:
            await wire.send(number, "DONE", await getattr(requests, name)(*arguments))
        except MultiraftError as error:
            await wire.send(number, "UNKNOWN" if isinstance(error, OutcomeUnknown) else "FAILED", repr(error))

    opening = tenants if config.ranges == "explicit" else database
    async with opening(config, http) as requests, trio.open_nursery() as nursery:
        nursery.start_soon(clock.follow)
        await wire.send(None, "DONE", None)
        await wire.receive_all(partial(nursery.start_soon, answer))
        nursery.cancel_scope.cancel()


def main(folder, connection, host_fields, cluster_fields, proxy_ports, http_address):
    """Runs in a fork. `connection` is its socket to the nemesis."""
    os.chdir(folder)
    with Path("log").open("ab") as log:
        os.dup2(log.fileno(), 1)
        os.dup2(log.fileno(), 2)
    log_to_stderr()
    dial_through(proxy_ports)
    with recording(CLUSTER + DATABASE, note_call):
        config = ClusterConfig(host=HostConfig(**host_fields), **cluster_fields)
        trio.run(serve, config, http_address, connection)
