"""Locks and transactions outlast a hung host, a slow network and a proxy's idle timeout."""

from contextlib import asynccontextmanager, nullcontext, suppress
from itertools import chain, product, repeat
from uuid import uuid4

import pytest
import trio

from multiraft import sync
from multiraft.ranges import Abort, connect
from multiraft.ranges.model.functions import GET
from multiraft.ranges.model.limits import LEASE
from multiraft.ranges.remote.client import hosts, transaction
from multiraft.remote import link
from tests.clients.forms import InThreads
from tests.clients.test_forms import start
from tests.clients.test_health import Address, dial, listening, store
from tests.clients.test_names import refusing
from tests.ranges.hosts import add, until
from tests.ranges.simulated_cluster import simulated

pytestmark = [pytest.mark.slow, pytest.mark.full, pytest.mark.timing]


class Served:
    def __init__(self, http):
        self.http = http


@pytest.fixture
def server(tmp_path, monkeypatch):
    """Yields a host's address and its database. Clients replace even new links."""

    @asynccontextmanager
    async def run(*, websocket=True):
        if not websocket:
            monkeypatch.setattr(link, "SUBPROTOCOL", "unknown")
        async with store(tmp_path) as served:
            yield served.http, served.db

    monkeypatch.setattr(link, "RECONNECT_S", 0)
    return run


async def renewals(local, count):
    for _ in range(count):
        await local.wait([await local.watch(b"lock" + LEASE)])


@pytest.mark.parametrize("way", ["websocket", "post", "blocking", "load balancer"])
async def test_a_lock_is_renewed_and_released_past_a_hung_host(server, monkeypatch, way):
    """No timeout ends within the test, and stuck writes take all of the client's places for writes."""

    async def balance(client):
        await next(backends).relay(client)

    async def stuck():
        with suppress(Exception):
            await db.put(b"a", b"1")

    monkeypatch.setattr(hosts, "WRITES_MAX", 1)
    async with server(websocket=way != "post") as (address, local), listening(balance) as front:
        first = Address(Served(address))
        backends = chain([first], repeat(Address(Served(address)) if way == "load balancer" else first))
        given = [front] if way == "load balancer" else [front, address]
        client = (
            InThreads(sync.connect(given, attempt_s=600))
            if way == "blocking"
            else connect(given, attempt_s=600)
        )
        async with client as db, trio.open_nursery() as nursery:
            with trio.fail_after(30):
                async with db.lock(b"lock", ttl=1):
                    first.served = None
                    nursery.start_soon(stuck)
                    await renewals(local, 2)
            assert await local.get(b"lock") is None
            nursery.cancel_scope.cancel()


@pytest.mark.parametrize("other", ["refuses", "hangs", "hangs and is first"])
async def test_a_renewal_reconnects_to_a_load_balancer_beside_another_host(server, other):
    """The load balancer's first backend hangs. That does not count as its failure."""

    async def balance(client):
        await next(backends).relay(client)

    async with server() as (address, _):
        hung, failed = Address(Served(address)), []
        backends = chain([hung], repeat(Address(Served(address))))
        async with listening(balance) as front, listening(hung.relay) as second:
            given = [front, refusing() if other == "refuses" else second]
            async with connect(given[::-1] if "first" in other else given, attempt_s=600) as db:
                failover, hung.served = db._backend._hosts().remote.failover, None
                fail = failover.failed
                failover.failed = lambda host: (failed.append(host), fail(host))
                with trio.fail_after(30):
                    await db._backend.urgent_request([(GET, b"a")], [], 0)
                assert failover.hosts[0] == front
                assert front not in failed


@pytest.mark.parametrize("way", ["websocket", "post", "blocking"])
async def test_a_body_is_not_repeated_if_its_idle_connection_ends_before_its_first_step(
    server, monkeypatch, way
):
    """The client learns that a connection has ended only when it sends on it."""

    async def body(tx, reads, fails):
        assert next(runs, None), "the body was repeated"
        proxy.served = Served(address)
        async with trio.open_nursery() as nursery:
            for key in reads:
                nursery.start_soon(tx.get, key)
        tx.call(add, b"n", 1)
        if fails:
            raise Abort

    monkeypatch.setattr(transaction, "QUIET_S", 0)
    async with (
        server(websocket=way != "post") as (address, local),
        listening((proxy := Address(Served(address))).relay) as front,
        InThreads(sync.connect([front])) if way == "blocking" else connect([front]) as db,
    ):
        for reads, fails, has_key in product([[], [b"a"], [b"a", b"z"]], [False, True], [False, True]):
            runs = iter([True])
            with pytest.raises(Abort) if fails else nullcontext():
                await db.transact(body, reads, fails, idempotency_key=uuid4() if has_key else None)
        assert await local.call(add, b"n", 0) == 6


async def test_a_proxy_does_not_close_the_connection_of_a_slow_transaction(server):
    async def relay(client):
        async def copy(source, target):
            with suppress(trio.BrokenResourceError):
                async for data in source:
                    heard.append(source is host)
                    await target.send_all(data)
            nursery.cancel_scope.cancel()

        async with await dial(Served(address)) as host, trio.open_nursery() as nursery:
            nursery.start_soon(copy, client, host)
            nursery.start_soon(copy, host, client)

    async def body(tx):
        await tx.get(b"a")
        heard.clear()
        await until(lambda: heard.count(True) >= 2)  # the host's pings; a blocking client is silent
        tx.put(b"a", b"1")

    heard = []
    async with (
        server() as (address, local),
        listening(relay) as proxy,
        InThreads(sync.connect([proxy], attempt_s=600)) as db,
    ):
        await db.transact(body)
        assert await local.get(b"a") == b"1"


@pytest.mark.parametrize(
    "delays_s", [[0, 15], [0, 0, 0, 8], [4] * 10], ids=["late take", "late renewal", "slow network"]
)
@simulated
async def test_late_replies_do_not_give_a_lock_two_holders(fleet, delays_s):
    async def relay(send):
        reply = await send()
        await trio.sleep(next(delays))
        return reply

    async def wait():
        async with own.lock(b"lock"):
            taken.append(True)

    db, own, simulated_link = await start(fleet, "websocket")
    simulated_link.relay, db._backend.now_ms = relay, own.now_ms
    delays, taken = chain(delays_s, repeat(0)), []
    async with trio.open_nursery() as nursery, db.lock(b"lock", ttl=10):
        assert await own.get(b"lock" + LEASE) is not None
        nursery.start_soon(wait)
        await trio.sleep(30)
        assert not taken
    assert taken
