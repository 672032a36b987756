"""Work on three ranges runs in a nursery, from which a cancellation arrives as an exception group."""

import trio

from multiraft import MultiraftError
from multiraft.ranges.transactions.attempt import Attempt
from tests.clients.network import Network
from tests.ranges.hosts import FUNCTIONS, add
from tests.ranges.simulated_cluster import outcome_of, simulated

KEYS = (b"a", b"h", b"q")


async def start(fleet):
    (host,) = await fleet.start(1, (b"g", b"p"), functions=FUNCTIONS)
    await host.server.batch([(add, key, 1) for key in KEYS])
    await trio.sleep(1)
    return host


async def interrupted(patch, call, interrupt):
    async def prepare(*arguments):
        patch.setattr(Attempt, "_send_prepare", real)
        interrupt()
        await trio.sleep(10)
        return await real(*arguments)

    real = Attempt._send_prepare
    patch.setattr(Attempt, "_send_prepare", prepare)
    with trio.fail_after(30):
        return await outcome_of(call)


@simulated
async def test_closing_a_database_ends_a_batch(fleet, monkeypatch):
    host = await start(fleet)
    batch = host.server.batch([(add, key, 1) for key in KEYS])
    assert isinstance(await interrupted(monkeypatch, batch, host.tasks.cancel_scope.cancel), MultiraftError)


@simulated
async def test_an_interrupted_commit_is_not_reported_as_done(fleet, monkeypatch):
    async def body(tx):
        for key in KEYS:
            tx.put(key, await tx.get(key) + b"0")

    def interrupt():
        (session,) = network.service(host).sessions.open.values()
        session.scope.cancel()

    host = await start(fleet)
    db = (network := Network(fleet, monkeypatch)).connect([host])
    await db.get(b"a")
    assert await interrupted(monkeypatch, db.transact(body, idempotency_key="mine"), interrupt) is None
    assert [await db.get(key) for key in KEYS] == [b"10"] * 3
