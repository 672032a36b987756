"""A connection that lasts is frozen with the host's other objects. Its memory still returns when it ends."""

import gc
import ssl
import weakref
from contextlib import asynccontextmanager

import httpx
import pytest
import redis
import trio
import trustme
from h2.connection import H2Connection
from hypercorn.protocol.h11 import H11Protocol

from multiraft import ranges
from multiraft.kv.config import RedisPort
from multiraft.kv.serve import open_kv
from multiraft.served.connection import Connection
from multiraft.transport.tls import load_tls
from tests.api.programs import create_on, open_hosts, until
from tests.kv.hosts import config
from tests.transport.certificates import make_files


@pytest.fixture
def tls(tmp_path):
    gc.collect()
    gc.freeze()  # hides what earlier tests have left, and keeps hosts from unfreezing
    return make_files(tmp_path / "tls", trustme.CA())


@asynccontextmanager
async def store(path, tls):
    async with open_kv(config(path / "a", http_tls=tls), redis=RedisPort(address="127.0.0.1:0")) as served:
        await served.db.retain_changes(b"", None, 60)
        await served.db.put(b"k", b"v")
        yield served


def is_connection(found, clients_too):
    if issubclass(type(found), ssl.SSLObject):
        return clients_too or found.server_side
    if type(found) is H2Connection:
        return clients_too or not found.config.client_side
    return type(found) in (H11Protocol, Connection)


def freeze_connections(*, clients_too=False):
    """Returns weak references to the objects that have their buffers."""
    gc.collect()
    found = [weakref.ref(each) for each in gc.get_objects() if is_connection(each, clients_too)]
    gc.freeze()
    assert found
    return found


async def wait_freed(references):
    def are_freed():
        gc.collect()
        return not any(each() for each in references)

    await until(are_freed)


@pytest.mark.parametrize("http2", [False, True])
@pytest.mark.parametrize("path", ["/kv/k", "/changes"])
async def test_http(tmp_path, tls, http2, path):
    async with store(tmp_path, tls) as served:
        async with (
            httpx.AsyncClient(
                verify=load_tls(tls, "tls").client, http2=http2, trust_env=False, timeout=60
            ) as client,
            client.stream("GET", f"https://{served.http}{path}") as response,
        ):
            assert response.status_code == 200
            frozen = freeze_connections()
        await wait_freed(frozen)


@pytest.mark.parametrize("rest", [b"", b"\x03\x01\x00\x04\x63\x00\x00\x00"], ids=["cut off", "malformed"])
async def test_a_handshake_that_fails(tmp_path, tls, rest):
    async with store(tmp_path, tls) as served:
        async with await trio.open_tcp_stream("127.0.0.1", int(served.http.rpartition(":")[2])) as stream:
            await stream.send_all(b"\x16")
            await until(lambda: any(issubclass(type(each), ssl.SSLObject) for each in gc.get_objects()))
            frozen = freeze_connections()
            await stream.send_all(rest)
        await wait_freed(frozen)


async def test_both_ends_of_a_websocket(tmp_path, tls):
    async with store(tmp_path, tls) as served:
        async with ranges.connect([served.http], tls=tls) as client:
            assert await client.get(b"k") == b"v"
            frozen = freeze_connections(clients_too=True)
        await wait_freed(frozen)


async def test_redis(tmp_path, tls):
    files = {"ssl_certfile": tls.cert, "ssl_keyfile": tls.key, "ssl_ca_certs": tls.ca}
    async with store(tmp_path, tls) as served:
        with redis.Redis.from_url(f"rediss://{served.redis}", socket_timeout=60, **files) as client:
            assert await trio.to_thread.run_sync(client.get, "k") == b"v"
            frozen = freeze_connections()
        await wait_freed(frozen)


async def test_both_ends_of_the_links_between_hosts(tmp_path, tls):
    async with open_hosts(tmp_path, "a", tls=tls) as (a,):
        async with open_hosts(tmp_path, "b", tls=tls) as (b,):
            await create_on([a, b], 1)
            await until(lambda: all(lane.up for each in (a, b) for lane in each.statistics().transport))
            frozen = freeze_connections(clients_too=True)
        await wait_freed(frozen)
