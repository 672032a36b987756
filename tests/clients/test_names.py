"""Each address of a DNS name is a host. The names resolve only to servers of the test."""

import socket
from contextlib import AsyncExitStack, asynccontextmanager

import pytest
import trio
import trustme

from multiraft import ClusterMismatch, StorageFull, sync
from multiraft.cli import admin
from multiraft.cli.ports import free_ports
from multiraft.client import Client
from multiraft.failover import LOOKUP_S, Failover, address_of, split
from multiraft.kv.serve import open_kv
from multiraft.ranges import connect
from tests.clients.forms import InThreads
from tests.clients.test_health import Address, listening, store
from tests.clients.test_lost_replies import Proxy, reply, told
from tests.kv.hosts import config
from tests.transport.certificates import make_files

NAME = "store.localhost"
STORE = f"{NAME}:1"


def found(*addresses):
    return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", split(each)) for each in addresses]


@pytest.fixture
def addresses(monkeypatch):
    """What `NAME` resolves to. They differ in their ports, because not all systems have 127.0.0.2."""

    def resolve(name, port, family=0, type=0, proto=0, flags=0):  # noqa: A002
        if name not in (NAME, NAME.encode()):
            return real(name, port, family, type, proto, flags)
        if not current or flags & socket.AI_NUMERICHOST:
            raise socket.gaierror(socket.EAI_NONAME, "unknown name")
        return found(*current)

    real, current = socket.getaddrinfo, []
    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    return current


def refusing():
    return f"127.0.0.1:{free_ports(1)[0]}"


@asynccontextmanager
async def blocking(*args, **options):
    async with InThreads(sync.connect(*args, **options)) as db:
        yield db


def test_lookups_keep_the_order_of_failures():
    failover = Failover([STORE, "[::1]:2"], 5)
    assert not failover.take_lookup("[::1]:2", 0)
    assert failover.take_lookup(STORE, 0)
    first = failover.resolved(STORE, found("127.0.0.1:1", "[::1]:1"))
    assert not failover.take_lookup(first, LOOKUP_S / 2)
    failover.failed(first)
    assert failover.take_lookup(second := failover.hosts[0], LOOKUP_S / 2)
    assert (
        failover.resolved(second, found("127.0.0.1:1", "[::1]:1")) == failover.resolved(second, []) == second
    )
    assert [*map(address_of, failover.hosts)] == ["[::1]:1", "[::1]:2", "127.0.0.1:1"]
    assert failover.connect_s(second) < failover.connect_s(first), "a slow network gets a longer second try"
    assert address_of(failover.resolved(second, found("127.0.0.1:1", "127.0.0.3:1"))) == "127.0.0.3:1"
    assert [*map(address_of, failover.hosts)] == ["127.0.0.3:1", "[::1]:2", "127.0.0.1:1"]


@pytest.mark.slow
@pytest.mark.parametrize("client", [connect, blocking, Client])
async def test_a_client_follows_a_name_past_hosts_that_refuse_hang_or_move(tmp_path, addresses, client):
    async with store(tmp_path) as served, AsyncExitStack() as stack:
        first, second = Address(served), Address(served)
        addresses.append(refusing())
        for each in (first, second):
            addresses.append(await stack.enter_async_context(listening(each.relay)))
        async with client([STORE], attempt_s=0.4) as db:
            await db.put(b"a", b"1")
            first.served = None
            addresses.clear()  # the resolver fails too
            assert await db.get(b"a") == b"1"
            second.served, addresses[:] = None, [served.http]
            await db.put(b"a", b"2")
        assert await served.db.get(b"a") == b"2"


@pytest.mark.slow
async def test_an_address_without_a_host_does_not_hide_the_error_of_another(tmp_path, addresses):
    async with store(tmp_path) as served, (proxy := Proxy(served, "never")).running() as faulty:
        for error, answer in ((StorageFull, told(StorageFull("injected"))), (ClusterMismatch, reply(421))):
            addresses[:] = refusing(), faulty, refusing()
            proxy.rest = answer
            async with connect([STORE, f"{NAME}:2"], timeout_s=3600) as db:
                with pytest.raises(error), trio.fail_after(30):
                    await db.put(b"a", b"1")
        proxy.rest = told(StorageFull("injected"))
        addresses.append(served.http)
        async with connect([STORE]) as db:
            await db.put(b"a", b"1")


@pytest.mark.slow
async def test_tls_checks_the_name_and_commands_skip_a_hung_address(tmp_path, addresses, monkeypatch):
    tls = make_files(tmp_path / "tls", trustme.CA(), name=NAME)
    async with (
        open_kv(config(tmp_path / "host", http_tls=tls)) as served,
        listening(Address(None).relay) as hung,
    ):
        addresses += hung, served.http
        for client in (connect, Client):
            async with client([STORE], tls=tls, attempt_s=0.5) as db:
                await db.put(b"a", b"1")
        monkeypatch.setattr(admin, "PROBE_S", 1)
        api = admin.open_api(STORE, cert=tls.cert, key=tls.key, ca=tls.ca)
        assert (await trio.to_thread.run_sync(api.status))["address"] == served.host.address
