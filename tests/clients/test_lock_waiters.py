"""Of one client's waiters for a lock, two at a time call the cluster."""

from contextlib import suppress

import pytest
import trio

from multiraft import HostClosed, MultiraftError
from multiraft.ranges import LockLost
from multiraft.ranges.everyday.lock import Lock
from tests.clients.network import Network
from tests.ranges.hosts import FUNCTIONS
from tests.ranges.simulated_cluster import simulated

pytestmark = pytest.mark.slow


async def start(fleet, monkeypatch, way="connected"):
    """Returns the waiters' database, the first holder's, and the network."""
    hosts = await fleet.start(3, functions=FUNCTIONS)
    network = Network(fleet, monkeypatch)
    db = hosts[0].server if way == "embedded" else network.connect(hosts[:1], direct=False, timeout_s=5)
    await db.put(b"a", b"")
    return db, hosts[1].server, network


@simulated
@pytest.mark.parametrize("way", ["embedded", "connected"])
async def test_a_backlog_takes_a_few_requests_for_each_waiter(fleet, monkeypatch, way):
    async def wait(number):
        async with db.lock(b"lock", ttl=60):
            holders.append(number)

    db, other, _ = await start(fleet, monkeypatch, way)
    holders, requests, real = [], [], Lock._request
    monkeypatch.setattr(Lock, "_request", lambda *arguments: requests.append(1) or real(*arguments))
    async with trio.open_nursery() as nursery, other.lock(b"lock", ttl=60):
        for number in range(40):
            nursery.start_soon(wait, number)
            await trio.sleep(0.1)
    assert len(requests) <= 10 * 40
    assert sorted(holders) == [*range(40)]
    assert not db._backend.lock_waiters


@simulated
@pytest.mark.parametrize("leaving", [{0}, {2}, {0, 1}, {0, 1, 2}, {0, 1, 2, 3}], ids=str)
async def test_waiters_that_give_up_pass_their_turn_on(fleet, monkeypatch, leaving):
    async def wait(number):
        with trio.move_on_at(began + (1 if number in leaving else 20)):
            async with db.lock(b"lock", ttl=60):
                holders.add(number)

    db, other, _ = await start(fleet, monkeypatch)
    holders = set()
    async with trio.open_nursery() as nursery, other.lock(b"lock", ttl=60):
        began = trio.current_time()
        for number in range(4):
            nursery.start_soon(wait, number)
            await trio.sleep(0.1)
        await trio.sleep(2)
    assert holders == {0, 1, 2, 3} - leaving
    assert not db._backend.lock_waiters


@simulated
@pytest.mark.parametrize("abandoned", [0, 2])
async def test_a_stalled_waiter_does_not_hold_up_the_others(fleet, monkeypatch, abandoned):
    """As when its thread runs a signal handler. After an interrupt, a blocking client abandons the lock."""

    async def wait():
        async with db.lock(b"lock", ttl=60):
            taken.set()

    db, other, _ = await start(fleet, monkeypatch)
    taken, stalled = trio.Event(), [db.lock(b"lock", ttl=60) for _ in range(1 + abandoned)]
    async with trio.open_nursery() as nursery:
        async with other.lock(b"lock", ttl=60):
            for lock in stalled:
                nursery.start_soon(lock.__aenter__)
                await trio.sleep(0.1)
                lock._read = trio.sleep_forever
            nursery.start_soon(wait)
            await trio.sleep(0.1)
            for lock in stalled[:abandoned]:
                lock._abandon()
        with trio.fail_after(1):
            await taken.wait()
        nursery.cancel_scope.cancel()


@simulated
async def test_waiters_do_not_time_out_one_after_the_other(fleet, monkeypatch):
    async def wait():
        with pytest.raises(MultiraftError):
            await db.lock(b"lock", ttl=60).__aenter__()

    db, other, network = await start(fleet, monkeypatch)
    with trio.fail_after(20):
        async with other.lock(b"lock", ttl=60), trio.open_nursery() as nursery:
            for _ in range(20):
                nursery.start_soon(wait)
            await trio.sleep(1)
            for socket in [*network.sockets]:
                network.refusals[socket.process] = 503
                socket.cut()
    assert not db._backend.lock_waiters


@simulated
async def test_a_block_begins_with_half_of_its_lease_after_a_late_reply(fleet, monkeypatch):
    async def late():
        await trio.sleep(5.5)
        return await real()

    db, _, _ = await start(fleet, monkeypatch)
    lock = db.lock(b"lock", ttl=6)
    real, lock._read_fence = lock._read_fence, late
    async with lock:
        assert 3000 < lock._valid_until_ms - db._backend.now_ms() <= 6000


@simulated
@pytest.mark.parametrize("clients", [1, 12])
async def test_slow_attempts_do_not_use_up_every_lease(fleet, monkeypatch, clients):
    """Requests queue behind writes of 0.2 s each, as they do behind transactions on their keys."""

    async def request(lock, calls, seen):
        async with queue:
            await trio.sleep(0.2 if seen else 0)
            return await real(lock, calls, seen)

    async def wait(db):
        with suppress(LockLost):
            async with db.lock(b"lock", ttl=2):
                pass
            held.append(db)

    _, _, network = await start(fleet, monkeypatch)
    held, queue, real = [], trio.StrictFIFOLock(), Lock._request
    monkeypatch.setattr(Lock, "_request", request)
    with trio.fail_after(120):
        async with trio.open_nursery() as nursery:
            for db in [network.connect(fleet.hosts[:1]) for _ in range(clients)] * (24 // clients):
                nursery.start_soon(wait, db)
    assert len(held) >= 18


@simulated
async def test_closing_ends_a_backoff_and_the_waits_behind_it(fleet, monkeypatch):
    async def lose(_):
        await trio.sleep(1)
        return False

    async def wait():
        with pytest.raises(HostClosed):
            await db.lock(b"lock", ttl=2).__aenter__()

    db, _, _ = await start(fleet, monkeypatch)
    monkeypatch.setattr(Lock, "_take", lose)
    with trio.fail_after(1.5):
        async with trio.open_nursery() as nursery:
            for _ in range(5):
                nursery.start_soon(wait)
            await trio.sleep(1.1)
            db.links.close()
    assert not db._backend.lock_waiters
