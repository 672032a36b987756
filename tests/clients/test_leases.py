"""Locks and transactions outlast a hung host, a slow network and a proxy's idle timeout."""

from contextlib import suppress
from itertools import chain, repeat

import pytest
import trio

from multiraft import sync
from multiraft.ranges import connect
from multiraft.ranges.everyday.lock import LEASE
from multiraft.ranges.remote.client import hosts
from tests.clients.forms import InThreads, server
from tests.clients.test_forms import start
from tests.clients.test_health import Address, dial, listening
from tests.ranges.hosts import until
from tests.ranges.simulated_cluster import simulated

pytestmark = [pytest.mark.slow, pytest.mark.full, pytest.mark.timing]


class Served:
    def __init__(self, http):
        self.http = http


async def renewals(local, count):
    for _ in range(count):
        await local.wait([await local.watch(b"lock" + LEASE)])


@pytest.mark.parametrize("way", ["websocket", "post", "blocking", "load balancer"])
async def test_a_lock_is_renewed_and_released_past_a_hung_host(tmp_path, monkeypatch, way):
    """No timeout ends within the test, and stuck writes take all of the client's places for writes."""

    async def balance(client):
        await next(backends).relay(client)

    async def stuck():
        with suppress(Exception):
            await db.put(b"a", b"1")

    monkeypatch.setattr(hosts, "WRITES_MAX", 1)
    async with server(tmp_path, websocket=way != "post") as (address, local, _), listening(balance) as front:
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


async def test_a_proxy_does_not_close_the_connection_of_a_slow_transaction(tmp_path):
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
        server(tmp_path) as (address, local, _),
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

    db, own, link = await start(fleet, "websocket")
    link.relay, db._backend.now_ms, delays, taken = relay, own.now_ms, chain(delays_s, repeat(0)), []
    async with trio.open_nursery() as nursery, db.lock(b"lock", ttl=10):
        assert await own.get(b"lock" + LEASE) is not None
        nursery.start_soon(wait)
        await trio.sleep(30)
        assert not taken
    assert taken
