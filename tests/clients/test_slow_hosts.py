"""A host that is slow or stopping leaves no proposal in doubt, and a client outlives its listed hosts."""

from contextlib import asynccontextmanager

import pytest
import trio

from multiraft import Abort, ClusterMismatch, HostUnreachable, NoSuchRange, OutcomeUnknown, ProposalDropped
from multiraft.cluster import Node, client, requests
from multiraft.failover import SPARES_MAX, Failover
from multiraft.remote import hosts
from multiraft.served.connection import Connection
from tests.clients.network import address_of
from tests.clients.test_direct import KEYS, Stage
from tests.clients.test_names import STORE, found
from tests.ranges.hosts import add, until
from tests.ranges.simulated_cluster import outcome_of, simulated
from tests.ranges.test_forwarding import JournalProcess
from tests.sim.tenant_connected import ServedNetwork

pytestmark = pytest.mark.slow
WAYS = pytest.mark.parametrize("is_hinted", [False, True])


class ServedProcess(JournalProcess):
    def _running(self, host, config):
        self.server = Node(host, config)
        return self.server.running()


@asynccontextmanager
async def journal(fleet, monkeypatch, is_hinted, **options):
    """Yields a client, its network, and the host that it calls, which has the only replica."""
    other, leader = await fleet.start(2, kind=ServedProcess)
    await fleet.place(1, leader)
    (network := ServedNetwork(fleet, monkeypatch)).serve()
    listed = [other] if is_hinted else [leader, other]
    async with client.connect_cluster([*map(address_of, listed)], direct=is_hinted, **options) as cluster:
        for _ in range(4):
            await cluster.query(b"k", 0)
            await trio.sleep(0.3)
        await cluster.propose(b"k", b"first")
        assert bool(cluster._hosts().remote.direct_requests) is is_hinted
        yield cluster, network, leader


def delay(service, monkeypatch, seconds_for):
    async def run(request):
        await trio.sleep(seconds_for(request))
        return await real(request)

    real = service._run
    monkeypatch.setattr(service, "_run", run)
    monkeypatch.setattr(service, "start", lambda *_: False)  # only a task can sleep


def work(service, monkeypatch, seconds_for):
    """As `delay`, and the host says that its machines are at work."""
    delay(service, monkeypatch, seconds_for)
    monkeypatch.setattr(service, "_at_work", lambda: [(b"", None, True)])


@WAYS
@simulated
async def test_a_proposal_outlasts_silence_that_new_calls_avoid(fleet, monkeypatch, is_hinted):
    async def meanwhile():
        await trio.sleep(1.5 if is_hinted else 6)
        with trio.fail_after(0.5):
            await cluster.propose(b"k", b"new")
        await trio.sleep(20)
        network.release(leader)

    async with journal(fleet, monkeypatch, is_hinted) as (cluster, network, leader):
        network.held[leader] = []
        async with trio.open_nursery() as nursery:
            nursery.start_soon(meanwhile)
            nursery.start_soon(cluster.propose_many, [(b"k", b"slow")])
            assert await cluster.propose(b"k", b"slow") == b"slow"
        assert await cluster.query(b"k", 1) == [b"new", b"slow", b"slow"]


@WAYS
@pytest.mark.parametrize(("fault", "seconds"), [("hangs", 20), ("breaks", 3)])
@simulated
async def test_a_proposal_waits_for_the_timeout_or_its_connection(
    fleet, monkeypatch, is_hinted, fault, seconds
):
    async with journal(fleet, monkeypatch, is_hinted, timeout_s=20) as (cluster, network, leader):
        network.held[leader], began = [], trio.current_time()
        if fault == "breaks":
            fleet.world.after(seconds, network.sockets[-1].cut)
        with pytest.raises(OutcomeUnknown):
            await cluster.propose(b"k", b"x")
        assert seconds - 0.1 < trio.current_time() - began < seconds + 1


@pytest.mark.parametrize(
    ("occupied", "seconds"), [(None, 30), ([], 0), ([(b"a", b"b")], 0), ([(b"a", None)], 30)]
)
@simulated
async def test_a_query_that_a_working_host_keeps_is_copied_to_another(fleet, monkeypatch, occupied, seconds):
    async with journal(fleet, monkeypatch, False) as (cluster, network, leader):
        monkeypatch.setattr(service := network.service(leader), "_occupied", lambda: occupied)
        work(service, monkeypatch, lambda each: 500 * isinstance(each, requests.Query))
        began = trio.current_time()
        assert await cluster.query(b"k", 0) == [b"first"]
        assert seconds < trio.current_time() - began < seconds + 6
        with trio.fail_after(1):
            await cluster.query(b"k", 0)


@pytest.mark.parametrize(("answer", "raised"), [(NoSuchRange, OutcomeUnknown), (Abort, Abort)])
@simulated
async def test_the_refusal_of_a_copy_leaves_the_first_proposal_in_doubt(fleet, monkeypatch, answer, raised):
    def refuse(request):
        if isinstance(request, requests.Propose):
            raise answer("no")
        return 0

    async with journal(fleet, monkeypatch, False) as (cluster, network, leader):
        (other,) = (each for each in fleet.hosts if each is not leader)
        work(network.service(leader), monkeypatch, lambda each: 500 * isinstance(each, requests.Propose))
        delay(network.service(other), monkeypatch, refuse)
        with pytest.raises(raised):
            await cluster.propose(b"k", b"long", idempotency_key="once")


@simulated
async def test_a_host_that_freezes_during_a_long_call_is_given_up_as_any_other(fleet, monkeypatch):
    async with journal(fleet, monkeypatch, False) as (cluster, network, leader):
        work(network.service(leader), monkeypatch, lambda each: 500 * isinstance(each, requests.Propose))
        fleet.world.after(60, lambda: network.held.setdefault(leader, []))
        began = trio.current_time()
        with pytest.raises(OutcomeUnknown):
            await cluster.propose(b"k", b"long")
        assert 85 < trio.current_time() - began < 91


@simulated
async def test_a_host_that_keeps_stalling_keeps_its_calls(fleet, monkeypatch):
    async with journal(fleet, monkeypatch, True) as (cluster, network, leader):
        remote = cluster._hosts().remote
        for stall_s, call in [(1.3, cluster.query), (3, cluster.query), (3, cluster.propose)] * 3:
            before, network.held[leader] = remote.direct_requests, []
            fleet.world.after(stall_s, lambda: network.release(leader))
            await call(b"k", 0 if call == cluster.query else b"x")
            assert remote.direct_requests > before
            for _ in range(12):
                await cluster.query(b"k", 0)
                await trio.sleep(0.25)


@WAYS
@simulated
async def test_results_of_other_requests_keep_a_queued_one_on_its_host(fleet, monkeypatch, is_hinted):
    def seconds_for(request):
        if isinstance(request, requests.Query):
            queries.append(request)
        return 0.2 if isinstance(request, requests.Propose) else 12  # pings wait too

    async def others():
        while True:
            await cluster.propose(b"k", b"x")

    async with journal(fleet, monkeypatch, is_hinted) as (cluster, network, leader):
        queries, dialled = [], network.dialled.total()
        delay(network.service(leader), monkeypatch, seconds_for)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(others)
            assert len(await cluster.query(b"k", 0)) > 40
            nursery.cancel_scope.cancel()
        assert (len(queries), network.dialled.total()) == (1, dialled)


@simulated
async def test_stale_reads_do_not_keep_a_call_on_a_host_that_is_not_ready(fleet, monkeypatch):
    async def others():
        while True:
            await cluster.query(b"k", 0, stale=True)

    async def is_ready():
        return False

    async with journal(fleet, monkeypatch, True) as (cluster, network, leader):
        monkeypatch.setattr(service := network.service(leader), "_is_ready", is_ready)
        delay(service, monkeypatch, lambda each: 60 * (type(each) is requests.Query and not each.stale))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(others)
            with trio.fail_after(1.5):
                assert await cluster.query(b"k", 0) == [b"first"]
            nursery.cancel_scope.cancel()


@simulated
async def test_a_busy_host_keeps_its_link_after_a_refusal_or_a_slow_check(fleet, monkeypatch):
    def seconds_for(request):
        if isinstance(request, requests.Propose) and request.data == b"refused":
            raise ProposalDropped("busy")
        return 3 * isinstance(request, requests.Query)

    async with journal(fleet, monkeypatch, True) as (cluster, network, leader):
        (link,) = cluster._hosts()._leaders.links.values()
        monkeypatch.setattr(service := network.service(leader), "_is_ready", trio.sleep_forever)
        delay(service, monkeypatch, seconds_for)
        await cluster.propose(b"k", b"refused")
        assert await cluster.query(b"k", 1) == [b"refused"]
        assert not link.is_retired


@pytest.mark.parametrize(("pause_s", "is_known"), [(12, True), (60, False)])
@simulated
async def test_a_forwarded_proposal_waits_for_a_silent_host(fleet, pause_s, is_known):
    other, leader = await fleet.start(2, kind=JournalProcess)
    await fleet.place(1, leader)
    for call in (lambda: other.node.propose(b"k", b"x"), lambda: other.node.propose_many([(b"k", b"x")] * 2)):
        await other.node.query(b"k", 0)
        leader.pause(pause_s)
        with trio.fail_after(35):
            assert isinstance(await outcome_of(call()), OutcomeUnknown) is not is_known
        await trio.sleep(pause_s)


# --- closing --------------------------------------------------------------------------------------


@pytest.fixture
def connections(monkeypatch):
    def make(*arguments):
        made.append(Connection(*arguments))
        return made[-1]

    made = []
    monkeypatch.setattr("tests.clients.network.Connection", make)
    return made


@WAYS
@pytest.mark.parametrize("was_read", [False, True])
@simulated
async def test_only_what_a_closing_host_has_not_read_is_sent_again(
    fleet, monkeypatch, connections, is_hinted, was_read
):
    def reply(connection, request, *rest):
        if type(request.message) is requests.Propose and request.message.data == b"x":
            connection._requests.pop(request.id)
            connection.close()
        else:
            real(connection, request, *rest)

    real = Connection.reply
    async with journal(fleet, monkeypatch, is_hinted) as (cluster, network, leader):
        if was_read:
            monkeypatch.setattr(Connection, "reply", reply)
        else:
            network.held[leader] = []
            fleet.world.after(0.01, connections[-1].close)
            fleet.world.after(0.02, lambda: network.release(leader))
        assert isinstance(await outcome_of(cluster.propose(b"k", b"x")), OutcomeUnknown) is was_read
        await trio.sleep(1)
        assert await cluster.query(b"k", 1) == [b"x"]


@simulated
async def test_a_closed_connection_reads_on_so_that_no_reset_overtakes_its_replies(
    fleet, monkeypatch, connections
):
    async with journal(fleet, monkeypatch, False) as (_, network, _):
        (socket,) = network.sockets
        connections[0].close()
        socket.on_data = lambda _: closed.set()  # a client that reads late
        closed = trio.Event()
        await closed.wait()
        await trio.sleep(0.5)
        assert socket in network.sockets
        await until(lambda: not network.sockets)


@simulated
async def test_a_stopping_host_waits_for_proposals_and_for_those_that_may_follow(fleet, monkeypatch):
    async def stop():
        await trio.sleep(0.1)
        await until(lambda: not service.send_away())
        for socket in network.sockets:
            if socket.process is leader:
                socket.cut()
        stopped.append(trio.current_time())

    async with journal(fleet, monkeypatch, False) as (cluster, network, leader):
        service, stopped = network.service(leader), []
        delay(service, monkeypatch, lambda request: 7 * isinstance(request, requests.Propose))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(stop)
            await cluster.propose(b"k", b"slow")
            answered_at = trio.current_time()
        assert stopped[0] > answered_at + client.QUIET_S
        assert await cluster.query(b"k", 1) == [b"slow"]


# --- learnt hosts ---------------------------------------------------------------------------------


@pytest.mark.parametrize("fault", ["hangs", "is foreign", "is down"])
@simulated
async def test_learnt_hosts_stand_in_until_a_listed_one_returns(fleet, monkeypatch, fault):
    db = await (stage := Stage()).start(fleet, monkeypatch)
    network, listed = stage.network, stage.hosts[0]
    await trio.sleep(60)  # the hinted connections have closed
    if fault == "hangs":
        network.held[listed] = []
    else:
        network.refusals[listed] = 421 if fault == "is foreign" else 503
        network.sockets[0].cut()
    with trio.fail_after(6.5 if fault == "hangs" else 0.5):
        assert [await db.call(add, key, 1) for key in KEYS] == [1, 1, 1]
        assert await db.count() == 3
    network.release(listed) if fault == "hangs" else network.refusals.clear()
    for _ in range(2):
        await trio.sleep(hosts.RECHECK_S)
        await db.count()
    await trio.sleep(0.1)
    assert db.links.remote.failover.hosts == (address_of(listed),)
    assert await stage.servers(db.count()) == [0]


@pytest.mark.parametrize(
    ("direct", "listed", "learnt", "error"),
    [
        (False, 503, None, HostUnreachable),
        (None, 503, 421, HostUnreachable),
        (None, 503, 401, HostUnreachable),
        (None, 421, 503, ClusterMismatch),
    ],
)
@simulated
async def test_the_error_is_that_of_the_listed_host(fleet, monkeypatch, direct, listed, learnt, error):
    db = await (stage := Stage()).start(fleet, monkeypatch, direct=direct)
    network, began = stage.network, trio.current_time()
    network.refusals.update(zip(stage.hosts, (listed, learnt, learnt), strict=True))
    for socket in network.sockets:
        socket.cut()
    with pytest.raises(error, match=address_of(stage.hosts[0])):
        await db.count()
    assert (trio.current_time() > began + 30) is (error is HostUnreachable)
    if learnt != 503:
        assert network.dialled[stage.hosts[1]] <= 3, "a stranger is forgotten"


def test_spares_are_bounded_and_leave_when_a_listed_name_has_a_ready_address():
    failover = Failover([STORE, "127.0.0.1:2"], 5)
    for port in range(10, 30):
        failover.learn(f"spare.localhost:{port}")
    failover.lost(STORE)
    assert len(failover.hosts) == 2
    failover.lost("127.0.0.1:2")
    assert (len(failover.hosts), spare := failover.hosts[0]) == (2 + SPARES_MAX, "spare.localhost:29")
    assert failover.take_lookup(spare)
    failover.lost(moved := failover.resolved(STORE, found("127.0.0.1:1")), is_lost=False)
    assert failover.resolved(spare, found("127.0.0.1:29")) == spare
    assert failover.hosts == (moved, "127.0.0.1:2")
