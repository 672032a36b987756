"""A server in the test's process, and an async face for the blocking API."""

import os
from contextlib import asynccontextmanager
from functools import partial, wraps

import anyio
import attrs

from multiraft import sync
from multiraft.admin.serve import open_door, serving
from multiraft.admin.web import HttpApp
from multiraft.ranges import function, open_database
from multiraft.ranges.remote.server.server import serve_clients
from tests.ranges import hosts


@function("echo", read_only=True)
def echo(_item, value):
    return value


@function("draw")
def draw(item):
    return [hosts.push(item, value := os.urandom(8)), value]


@function("ms_left", read_only=True)
def ms_left(item):
    return item.expires_ms - item.now_ms


FUNCTIONS = [*hosts.FUNCTIONS, echo, draw, ms_left]


def config(folder):
    return hosts.config(folder, boundaries=[b"g", b"p"])


@asynccontextmanager
async def server(folder, *, websocket=True):
    """Yields the address, the database and the service."""
    settings = config(folder)
    async with (
        open_door(attrs.evolve(settings.host, http="127.0.0.1:0")) as door,
        open_database(settings, FUNCTIONS, large_values=False) as db,
    ):
        app = HttpApp("test", body_bytes_max=1 << 20, body_timeout_s=30)
        named = {each.name: each for each in FUNCTIONS}
        service = serve_clients(app, db, named, refusal=lambda: None, not_ready=lambda: None)
        if not websocket:
            app.upgrades.clear()
        async with serving(db.cluster.host, app, door):
            yield door.address, db, service


class InThreads:
    """Makes each blocking call of an object of `multiraft.sync` in a worker thread."""

    def __init__(self, target):
        self.target = target

    def __getattr__(self, name):
        method = getattr(self.target, name)
        if isinstance(self.target, sync.Transaction) and name in ("put", "put_many", "delete", "call"):
            return method
        if isinstance(self.target, (sync.Database, sync.Snapshot)) and name in (
            "scan",
            "changes",
            "lock",
            "snapshot",
        ):
            return lambda *args, **options: InThreads(method(*args, **options))
        return partial(in_thread, method) if callable(method) else method

    async def __aenter__(self):
        return InThreads(await in_thread(self.target.__enter__))

    async def __aexit__(self, *error):
        await in_thread(self.target.__exit__, *error)

    async def transact(self, body, *args, **options):
        @wraps(body)
        def blocking(tx, *args):
            return anyio.from_thread.run(body, InThreads(tx), *args)

        return await in_thread(self.target.transact, blocking, *args, **options)

    def __aiter__(self):
        return self

    async def __anext__(self):
        if (item := await in_thread(next, self.target, None)) is None:
            raise StopAsyncIteration
        return item


async def in_thread(function, *args, **options):
    return await anyio.to_thread.run_sync(partial(function, *args, **options), abandon_on_cancel=True)
