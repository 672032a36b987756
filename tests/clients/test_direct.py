"""Clients call their keys' leaders, and a hint that is wrong costs a hop or a short wait."""

from collections import Counter

import pytest
import trio

from multiraft.cluster.machine.standing import hand_over
from multiraft.ranges import Abort
from multiraft.ranges.model.functions import VERSION
from multiraft.remote import hints, leaders, wire
from multiraft.remote.link import Link
from multiraft.served.connection import Connection
from tests.clients.network import Network, address_of
from tests.ranges.hosts import FUNCTIONS, add, until
from tests.ranges.simulated_cluster import simulated

pytestmark = pytest.mark.slow
KEYS = (b"a", b"h", b"q")


class Stage:
    """Three hosts, each with the only replica of one range. `served` counts their requests by method."""

    async def start(self, fleet, monkeypatch, **options):
        self.fleet, self.served = fleet, Counter()
        self.hosts = await fleet.start(3, (b"g", b"p"), functions=FUNCTIONS)
        for key, host in zip(KEYS, self.hosts, strict=True):
            await self.place(key, host)
        self.network = Network(fleet, monkeypatch)

        class Counting(Connection):
            def reply(self, request, *rest):
                method, *arguments = request.message.encode() or ["ping"]
                is_recheck = method == "read" and arguments[2] and arguments[0][0][0] == VERSION
                if method not in ("hello", "hints", "ping", "boundaries") and not is_recheck:
                    served[self._service.guide.host.address] += 1
                super().reply(request, *rest)

        served = self.served
        monkeypatch.setattr("tests.clients.network.Connection", Counting)  # the compiled class is immutable
        self.db = self.network.connect(self.hosts[:1], **options)
        await self.learn()
        return self.db

    async def place(self, key, *hosts):
        await self.fleet.place(self.hosts[0].node.router.table.find(key).id, *hosts)

    async def replicate(self):
        """Every host gets every range, and still leads its own."""
        for key, host in zip(KEYS, self.hosts, strict=True):
            await self.place(key, *self.hosts)
            group = host.node.host.group(host.node.router.table.find(key).id)
            await hand_over(group, group.member_id)
        await self.hosts[0].node.configure(copies=3)

    async def learn(self, keys=KEYS):
        for _ in range(3):
            for key in keys:
                await self.db.get(key)
            await trio.sleep(0.3)

    async def servers(self, call):
        """The positions of the hosts that a call's requests go to."""
        self.served.clear()
        await call
        return [at for at, host in enumerate(self.hosts) if self.served[host.address]]


async def increment(tx, key):
    tx.put(key, b"%d" % (int(await tx.get(key) or 0) + 1))


async def blind_increment(tx, key):
    tx.call(add, key, 1)


async def locked(db, key):
    async with db.lock(key, ttl=9):
        pass


async def waited(db, key):
    seen = await db.watch(key)
    await db.add(key, 1)
    await db.wait([seen])


@simulated
async def test_every_call_with_a_key_goes_to_its_leader(fleet, monkeypatch):
    async def scan(*span, **options):
        return [each async for each in db.scan(*span or (key, key + b"z"), **options)]

    db = await (stage := Stage()).start(fleet, monkeypatch)
    for at, key in enumerate(KEYS):
        for call in (
            db.put(key, b"1"),
            db.put(key, b"1", idempotency_key=key),
            db.get(key),
            db.get(key, stale=True),
            db.get_many([key, b"z"]),
            db.put_many([(key, b"1"), (key + b"2", b"2")]),
            db.call(add, key, 1),
            db.batch([(add, key, 1), (add, b"z%d" % at, 1)]),
            db.transact(increment, key),
            db.transact(blind_increment, key),
            scan(),
            scan(reverse=True),
            waited(db, key),
            locked(db, key + b"lock"),
        ):
            assert await stage.servers(call) == [at], call
    assert await stage.servers(scan(b"", b"p", reverse=True, limit=1)) == [1]
    # The stamp names the busier key as its anchor.
    assert await stage.servers(db.batch([(add, b"b", 1), (add, b"h", 1)])) == [1]


@simulated
async def test_a_stale_read_stays_with_a_listed_host_that_has_a_replica(fleet, monkeypatch):
    async def servers():
        reads = db.get(b"h"), db.get(b"h", stale=True), db.scan_page(b"h", b"i", stale=True)
        return [await stage.servers(read) for read in reads]

    db = await (stage := Stage()).start(fleet, monkeypatch)
    await stage.place(b"h", *stage.hosts)
    group = stage.hosts[0].node.router.table.find(b"h").id
    db.links._leaders.learn([b"", None, None])
    for at in (1, 2):  # the second hint comes from a hinted host
        replica = stage.hosts[at].node.host.group(group)
        await hand_over(replica, replica.member_id)
        await stage.learn([b"h"])
        assert await servers() == [[at], [0], [0]]
    await stage.place(b"h", stage.hosts[2])
    await servers()
    assert await servers() == [[2], [2], [2]]
    await stage.place(b"h", stage.hosts[2], stage.hosts[0], stage.hosts[1])
    await trio.sleep(hints.RECHECK_S)
    await servers()
    await trio.sleep(0.1)
    assert (await servers())[1:] == [[0], [0]]


@simulated
@pytest.mark.parametrize("key", [b"a", b"p"])
async def test_each_range_of_stale_reads_has_a_turn_to_return(fleet, monkeypatch, key):
    async def read(rounds):
        for _ in range(rounds):
            await db.get(b"h", stale=True)
            await (db.scan_page(b"", b"b", stale=True) if key == b"a" else db.get(key, stale=True))
            await trio.sleep(0.2)

    db = await (stage := Stage()).start(fleet, monkeypatch)
    await stage.place(key, stage.hosts[1])
    await stage.learn()
    await read(10)
    await stage.place(key, stage.hosts[1], stage.hosts[0], stage.hosts[2])
    await read(40)
    assert await stage.servers(db.get(key, stale=True)) == [0]


@simulated
async def test_stale_reads_at_a_leader_do_not_need_the_listed_host(fleet, monkeypatch):
    db = await (stage := Stage()).start(fleet, monkeypatch)
    stage.network.held[stage.hosts[0]] = []
    for _ in range(20):
        with trio.fail_after(0.5):
            assert await db.get(b"h", stale=True) is None
        await trio.sleep(1)


@simulated
async def test_only_the_holder_of_a_lock_copies_its_slow_requests(fleet, monkeypatch):
    async def request(calls, seen, hedge_s):
        hedges.append(hedge_s)
        return await real(calls, seen, hedge_s)

    db, hedges = await (stage := Stage()).start(fleet, monkeypatch), []
    real = db._backend.urgent_request
    monkeypatch.setattr(db._backend, "urgent_request", request)
    async with trio.open_nursery() as nursery, stage.hosts[1].server.lock(b"h", ttl=9):
        nursery.start_soon(locked, db, b"h")
        await trio.sleep(1)
    # It looks, waits, looks again and takes the lock. Then it reads the fence, and releases.
    assert hedges == [1, 9, 9, 1, 1]


@simulated
async def test_hints_follow_moves_splits_and_merges(fleet, monkeypatch):
    db = await (stage := Stage()).start(fleet, monkeypatch)
    for at in (2, 0, 1):
        await stage.place(b"h", stage.hosts[at])
        await stage.learn()
        assert await stage.servers(db.call(add, b"h", 1)) == [at]
    node = stage.hosts[0].node
    await node.split(b"k")
    await trio.sleep(2)
    await stage.place(b"m", stage.hosts[2])
    await stage.learn([b"m"])
    assert [await stage.servers(db.get(key)) for key in (b"h", b"m")] == [[1], [2]]
    await node.merge(b"p")
    await stage.place(b"m", stage.hosts[0])
    await stage.learn([b"m", b"q"])
    assert [await stage.servers(db.get(key)) for key in (b"m", b"q")] == [[0], [0]]
    assert await db.get(b"h") == b"3"


@simulated
async def test_a_leader_that_has_been_slow_lately_may_be_silent_for_longer(fleet, monkeypatch):
    async def paused_for(seconds):
        stage.network.held[stage.hosts[1]] = []
        async with trio.open_nursery() as nursery:
            nursery.start_soon(db.call, add, b"h", 1)
            await trio.sleep(seconds)
            stage.network.release(stage.hosts[1])

    db = await (stage := Stage()).start(fleet, monkeypatch)
    for seconds in (0.9, 1.5):
        assert await stage.servers(paused_for(seconds)) == [1]
    await trio.sleep(leaders.BUSY_S + 1)
    assert 0 in await stage.servers(paused_for(1.5))
    assert await db.get(b"h") == b"3"


@pytest.mark.plain
@simulated
async def test_a_leader_that_returns_results_is_seldom_pinged(fleet, monkeypatch):
    db, pings = await Stage().start(fleet, monkeypatch), []
    real = leaders.HintedLink._pinged
    monkeypatch.setattr(leaders.HintedLink, "_pinged", lambda *each: pings.append(real(*each)))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(db.wait, [await db.watch(b"h")])
        for _ in range(50):
            await db.get(b"h")
            await trio.sleep(0.1)
        await db.put(b"h", b"")
    assert 1 <= len(pings) <= 3


@pytest.mark.parametrize(("reply_s", "servers"), [(0.4, [1]), (0.05, [0, 1])])
@simulated
async def test_a_leader_with_a_queue_may_be_silent_for_longer(fleet, monkeypatch, reply_s, servers):
    async def pause_under_load():
        async with trio.open_nursery() as nursery:
            for _ in range(200):
                nursery.start_soon(db.call, add, b"h", 1)
                await trio.sleep(0.005)
            for _ in range(5):
                await trio.sleep(0.3)
                stage.network.held.setdefault(stage.hosts[1], [])
                nursery.start_soon(db.call, add, b"h", 1)
            await trio.sleep(0.4)
            stage.network.release(stage.hosts[1])

    def start_late(connection, request, real=Connection.start_admitted):
        if request.message.is_write:
            fleet.world.after(reply_s, lambda: real(connection, request))
        else:
            real(connection, request)

    db = await (stage := Stage()).start(fleet, monkeypatch)
    monkeypatch.setattr(Connection, "start_admitted", start_late)
    assert await stage.servers(pause_under_load()) == servers
    assert await db.get(b"h") == b"205"


@simulated
async def test_a_ping_behind_a_few_calls_is_no_sign_of_a_queue(fleet, monkeypatch):
    db = await (stage := Stage()).start(fleet, monkeypatch)
    link = db.links._leaders.links[address_of(stage.hosts[1])]
    await db.get(b"h")
    stage.network.held[stage.hosts[1]] = []
    async with trio.open_nursery() as nursery:
        for _ in range(leaders.QUEUE_MIN - 1):
            nursery.start_soon(db.get, b"h")
        await trio.sleep(0.001)
        Link._send_ping(link)
        await trio.sleep(0.2)
        assert link._remote.attempt_s == leaders.PATIENCE_S_MIN
        stage.network.release(stage.hosts[1])


@simulated
async def test_a_hung_leader_costs_one_short_wait_and_nothing_is_applied_twice(fleet, monkeypatch):
    async def refused(**options):
        with pytest.raises(Abort):
            await db.call(add, b"h1", -1, **options)

    async def hangs_in_the_body(tx):
        await increment(tx, b"h")
        network.held.setdefault(hung, [])

    db = await (stage := Stage()).start(fleet, monkeypatch, timeout_s=0.01)
    network, hung = stage.network, stage.hosts[1]
    for total, call in [
        (1, lambda: db.call(add, b"h", 1)),
        (2, lambda: db.transact(increment, b"h")),
        (3, lambda: db.transact(blind_increment, b"h")),
        (4, in_body := lambda: db.transact(hangs_in_the_body)),
        (4, refused),
        (4, lambda: refused(idempotency_key="mine")),
        (4, lambda: locked(db, b"hlock")),
        (5, lambda: waited(db, b"h")),
    ]:
        assert await stage.servers(db.get(b"h")) == [1]
        if call is not in_body:
            network.held[hung] = []
        with trio.fail_after(1.5):
            await call()
            await db.get(b"h")
        for _ in range(20):
            with trio.fail_after(0.1):
                await db.get(b"h")
            await trio.sleep(0.2)
        await db.put(b"h1", b"1")  # a late copy would now succeed
        network.release(hung)
        await trio.sleep(40)
        assert await db.get_many([b"h", b"h1"]) == [b"%d" % total, b"1"]
        await db.delete(b"h1")
        await stage.learn()
    assert db.links.remote.failover.hosts == (address_of(stage.hosts[0]),)


@pytest.mark.parametrize("status", [401, 421])
@simulated
async def test_an_address_that_refuses_the_client_is_rarely_tried(fleet, monkeypatch, status):
    db = await (stage := Stage()).start(fleet, monkeypatch, timeout_s=0.01)
    network, other = stage.network, stage.hosts[1]
    network.refusals[other] = status
    next(each for each in network.sockets if each.process is other).cut()
    for total in range(1, 40):
        assert await db.call(add, b"h", 1) == total
        await trio.sleep(0.5)
    assert network.dialled[other] < 14
    network.refusals.clear()
    await trio.sleep(30)
    await stage.learn()
    assert await stage.servers(db.get(b"h")) == [1]


@simulated
async def test_a_hinted_host_that_lacks_a_function_causes_no_error(fleet, monkeypatch):
    async def preview(tx):
        return await tx.preview(add, b"h", 1)

    db = await (stage := Stage()).start(fleet, monkeypatch)
    service = stage.network.service(stage.hosts[1])
    service._arguments.__init__(service._backend, {})
    for total, call in enumerate([lambda: db.call(add, b"h", 1), lambda: db.transact(preview)], 1):
        assert await stage.servers(db.get(b"h")) == [1]
        assert await call() == total
        await trio.sleep(5)
        await stage.learn()


@simulated
async def test_links_are_bounded_and_idle_ones_close(fleet, monkeypatch):
    monkeypatch.setattr(leaders, "LINKS_MAX", 1)
    db = await (stage := Stage()).start(fleet, monkeypatch)
    assert [await stage.servers(db.get(key)) for key in KEYS] == [[0], [1], [0]]
    await trio.sleep(wire.HINTED_IDLE_S + 3)
    assert [each.process for each in stage.network.sockets] == stage.hosts[:1]
    await stage.learn([b"q"])
    assert await stage.servers(db.get(b"q")) == [2]
    db.links.close()
    await until(lambda: not stage.network.sockets)


@simulated
async def test_failures_beside_slow_transactions_open_few_links(fleet, monkeypatch):
    async def slow(tx, key):
        await tx.get(key)
        await done.wait()
        tx.put(key, b"1")

    db, done = await Stage().start(fleet, monkeypatch, direct=False), trio.Event()
    keys = [b"a%d" % number for number in range(10)]
    async with trio.open_nursery() as nursery:
        for key in keys:
            nursery.start_soon(db.transact, slow, key)
            await trio.sleep(1.2)
            db.links.link().failed()
        assert sum(link.closed is None for link in db.links._links) == 5
        assert db.links._spare([db.links.link()], []), "a lock's request gets a new connection"
        done.set()
    assert [await db.get(key) for key in keys] == [b"1"] * 10
    await trio.sleep(2)
    (link := db.links.link()).failed()
    assert link.is_retired, "a load balancer may choose again"


@simulated
async def test_direct_writes_do_not_make_a_leader_the_only_writer(fleet, monkeypatch):
    db = await (stage := Stage()).start(fleet, monkeypatch)
    router = stage.hosts[1].node.router
    for writer, counts in ((db, False), (stage.hosts[1].server, True)):
        router.take_written()
        await writer.put(b"h", b"1")
        await writer.transact(increment, b"h")
        assert bool(router.take_written()) is counts


async def load(db):
    while True:
        for key in KEYS:
            await db.get(key)


@simulated
async def test_hints_work_during_a_failover_and_after_it(fleet, monkeypatch):
    await (stage := Stage()).start(fleet, monkeypatch)
    db = stage.db = stage.network.connect(stage.hosts)
    await stage.learn()
    stage.network.held[stage.hosts[1]] = []
    db.links.link().failed()
    with trio.fail_after(0.5):
        assert await stage.servers(db.transact(increment, b"q")) == [2]
    fleet.world.after(0.5, lambda: stage.network.release(stage.hosts[1]))
    assert await stage.servers(db.transact(increment, b"a")) == [1]
    assert await stage.servers(db.get(b"q")) == [2]
    direct = db.links.remote.direct_requests
    assert await stage.servers(db.get(b"h")) == [1]
    assert db.links.remote.direct_requests == direct


@simulated
async def test_a_stopping_host_sends_its_clients_to_the_new_leaders(fleet, monkeypatch):
    db = await (stage := Stage()).start(fleet, monkeypatch)
    await stage.replicate()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(load, db)
        await trio.sleep(2.5)
        with trio.fail_after(1):
            await stage.network.service(stage.hosts[0]).guide.send_on()
        assert not stage.hosts[0].scheduler.leading
        assert await stage.servers(stage.learn()) == [1, 2]
        nursery.cancel_scope.cancel()


@simulated
async def test_one_that_forwards_no_proposals_keeps_its_leaders_while_it_serves(fleet, monkeypatch):
    await (stage := Stage()).start(fleet, monkeypatch)
    await stage.replicate()
    await stage.learn()
    guide, leading = stage.network.service(stage.hosts[0]).guide, {*stage.hosts[0].scheduler.leading}
    object.__setattr__(guide.host.config, "forward_proposals", False)
    await guide.send_on()
    assert {*stage.hosts[0].scheduler.leading} == leading != set()


@simulated
async def test_a_throttled_host_keeps_no_client(fleet, monkeypatch):
    db = await (stage := Stage()).start(fleet, monkeypatch)
    await stage.replicate()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(load, db)
        for _ in range(30):
            stage.hosts[0].scheduler.slowness.woken(0.03)
            await trio.sleep(0.1)
        assert await stage.servers(stage.learn()) == [0, 1, 2]
        nursery.cancel_scope.cancel()


@simulated
async def test_a_host_with_every_range_keeps_the_only_busy_client(fleet, monkeypatch):
    db = await (stage := Stage()).start(fleet, monkeypatch)
    await stage.replicate()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(load, db)
        await trio.sleep(2.5)
        assert await stage.servers(stage.learn()) == [0]
        nursery.start_soon(load, other := stage.network.connect(stage.hosts[1:]))
        await trio.sleep(2.5)
        before = [each.links.remote.direct_requests for each in (db, other)]
        await trio.sleep(0.2)
        assert db.links.remote.direct_requests > before[0]
        assert other.links.remote.direct_requests > before[1]
        nursery.cancel_scope.cancel()
