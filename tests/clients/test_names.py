"""Each address of a DNS name is a host. The names resolve only to servers of the test."""

import math
import socket
import threading
from contextlib import AsyncExitStack, asynccontextmanager
from types import SimpleNamespace

import pytest
import trio
import trustme

from multiraft import ClusterMismatch, NoLeader, StorageFull, sync
from multiraft.cli import admin
from multiraft.cli.ports import free_ports
from multiraft.client import Client
from multiraft.failover import Failover, address_of, split
from multiraft.kv.serve import open_kv
from multiraft.ranges import connect
from multiraft.remote.driver import TrioDriver
from multiraft.remote.failures import broken, foreign
from multiraft.remote.hosts import Hosts, Retry
from multiraft.remote.settings import configure
from tests.clients.forms import InThreads
from tests.clients.test_health import Address, listening, store
from tests.clients.test_lost_replies import Proxy, problem, read_message, reply, told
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
    assert not failover.take_lookup("[::1]:2")
    assert failover.take_lookup(STORE)
    first = failover.resolved(STORE, found("127.0.0.1:1", "[::1]:1"))
    assert not failover.take_lookup(first)
    failover.failed(first)
    assert failover.take_lookup(second := failover.hosts[0])
    assert (
        failover.resolved(second, found("127.0.0.1:1", "[::1]:1")) == failover.resolved(second, []) == second
    )
    assert [*map(address_of, failover.hosts)] == ["[::1]:1", "[::1]:2", "127.0.0.1:1"]
    assert failover.connect_s(second) < failover.connect_s(first), "a slow network gets a longer second try"
    assert address_of(failover.resolved(second, found("127.0.0.1:1", "127.0.0.3:1"))) == "127.0.0.3:1"
    assert [*map(address_of, failover.hosts)] == ["127.0.0.3:1", "[::1]:2", "127.0.0.1:1"]


def test_a_host_that_works_stays_first_and_has_no_limit_for_connecting():
    failover = Failover([STORE], 5)
    first = failover.resolved(STORE, found("127.0.0.1:1", "127.0.0.2:1"))
    failover.answered(first, None)
    assert failover.connect_s(first) == math.inf
    for answer in (["127.0.0.3:1", "127.0.0.1:1"], ["127.0.0.4:1"]):
        assert failover.resolved(first, found(*answer)) == first
        assert [*map(address_of, failover.hosts)] == ["127.0.0.1:1", answer[0]]
    failover.failed(first)
    assert (failover.resolved(first, found("127.0.0.4:1")),) == failover.hosts


async def test_a_foreign_address_does_not_speak_for_a_host_that_restarts():
    remote = configure([STORE])
    remote.failover.resolved(STORE, found("127.0.0.1:1", "127.0.0.2:1"))
    (own, stale), retry = remote.failover.hosts, Retry(Hosts(remote, TrioDriver(), None))
    remote.failover.answered(own, None)
    for failure in [broken(own, "refused"), foreign(stale)] * 2:
        await retry.after(failure)


async def test_a_name_is_tried_again_before_its_refusal_is_final():
    remote = configure([STORE])
    remote.failover.resolved(STORE, found("127.0.0.1:1"))
    (stale,), retry = remote.failover.hosts, Retry(Hosts(remote, TrioDriver(), None))
    await retry.after(foreign(stale))
    with pytest.raises(ClusterMismatch):
        await retry.after(foreign(stale))


async def test_a_command_leaves_an_address_that_has_begun_to_refuse(addresses):
    async with answering(reply(200, b'{"a": 2}')) as second:
        async with answering(reply(200, b'{"a": 1}')) as first:
            addresses += first, second
            api = admin.open_api(STORE)
            assert await trio.to_thread.run_sync(api.get, "one") == {"a": 1}
        assert await trio.to_thread.run_sync(api.get, "two") == {"a": 2}


def answering(answer):
    async def handle(stream):
        if await read_message(stream):
            await stream.send_all(answer)

    return listening(handle)


async def test_a_name_whose_lookup_hangs_is_passed_over(monkeypatch):
    def resolve(name, port, family=0, type=0, proto=0, flags=0):  # noqa: A002
        if name not in (NAME, NAME.encode()):
            return real(name, port, family, type, proto, flags)
        if not flags & socket.AI_NUMERICHOST:
            ended.wait()
        raise socket.gaierror(socket.EAI_NONAME, "unknown name")

    real, ended = socket.getaddrinfo, threading.Event()
    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    try:
        async with Client([STORE], attempt_s=0.1, patience_s=0.15, retry_writes=False) as client:
            with pytest.raises(NoLeader):
                await client.put(b"a", b"1")
        async with (
            answering(reply(204, b"")) as working,
            Client([STORE, working], attempt_s=0.1, patience_s=30) as client,
        ):
            await client.get(b"a")
    finally:
        ended.set()


async def test_a_client_without_failures_looks_its_name_up_once(addresses, monkeypatch):
    async with answering(reply(204, b"")) as working, answering(problem(400, "bad_request", "no")) as new:
        addresses.append(working)
        async with Client([STORE]) as client:
            await client.get(b"a")
            addresses[:] = [new]
            monkeypatch.setattr("multiraft.client.time", SimpleNamespace(monotonic=lambda: 1e12))
            await client.get(b"a")
            assert [*map(address_of, client._failover.hosts)] == [working]


@pytest.mark.slow
@pytest.mark.timing
async def test_an_address_that_refuses_does_not_hide_the_reason_of_a_host(addresses):
    async with answering(problem(503, "no_leader", "no")) as host, Client([STORE], patience_s=0.5) as client:
        addresses += host, refusing()
        with pytest.raises(NoLeader, match=f"({host}).*({addresses[1]})"):
            await client.get(b"a")


async def test_a_command_stays_with_the_address_that_it_chose(addresses):
    async def chosen(stream):
        asked.append((await read_message(stream)).split()[1])
        if len(asked) <= 2:
            await stream.send_all(reply(200, b'{"a": 1}'))

    asked = []
    async with listening(chosen) as first, answering(reply(200, b'{"a": 2}')) as second:
        addresses += first, second
        api = admin.open_api(STORE)
        assert await trio.to_thread.run_sync(api.get, "one") == {"a": 1}
        del addresses[0]
        with pytest.raises(admin.HostUnreachable):
            await trio.to_thread.run_sync(api.get, "two")
    assert asked == [b"/health", b"/admin/one", b"/admin/two"]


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
