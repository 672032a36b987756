"""A client's call outlasts its timeout only while a state machine is at work for its range."""

from contextlib import asynccontextmanager

import attrs
import pytest
import trio

from multiraft import MultiraftError, OutcomeUnknown, StateMachine
from multiraft.cluster import connect_cluster
from multiraft.cluster.machine.machines import guarded, machines_of
from multiraft.engine.groups.guard import Call
from multiraft.engine.groups.machine_pool import SlowTurns
from multiraft.runtime.asker import ASKER, Interrupted
from multiraft.served import service
from multiraft.testing.simulator import process
from tests.clients.network import address_of
from tests.ranges.hosts import until
from tests.ranges.simulated_cluster import outcome_of, simulated
from tests.sim.surges import MachineHost, Worker
from tests.sim.tenant_connected import ServedNetwork

pytestmark = pytest.mark.slow
PATHS = pytest.mark.parametrize("path", ["local", "forwarded", "hinted"])
TIMEOUT_S = 5
ENDS_S = 12
"""The timeout, one `attempt_s`, and the ticks around them."""


class Toil(StateMachine):
    """A proposal or a query is the seconds that it takes."""

    blocking = True

    def __init__(self, host, group):
        self._host, self._group = host, group

    def apply(self, entries):
        return [self._work("apply", float(entry.data)) for entry in entries]

    def query(self, seconds):
        if seconds > 1 and not ASKER.get().may_be_slow():
            raise Interrupted
        return self._work("query", seconds)

    def _work(self, hook, seconds):
        host, call = self._host, Call(self._group, hook)
        host.spend(seconds)
        if seconds > 1:  # the guard lists only the calls of real threads
            host.long_calls.append(hook)
            (running := host.scheduler.guard.running)[call] = None
            host.world.after(host.job_s, lambda: running.pop(call))
        return seconds

    def snapshot(self):
        return []

    def restore(self, chunks):
        pass


class ToilingHost(MachineHost):
    threads = 4

    def start(self):
        self.config, self.long_calls = attrs.evolve(self.config, machine_threads=self.threads), []
        super().start()

    def _factory(self):
        return machines_of(lambda group: Toil(self, group), guarded)


@pytest.fixture(autouse=True)
def jobs_take_their_time(monkeypatch):
    monkeypatch.setattr(process, "SimExecutor", Worker)


@asynccontextmanager
async def connected(fleet, monkeypatch, listed, keys=(b"a", b"z"), *, direct=False):
    """Yields a client, and its network."""
    (network := ServedNetwork(fleet, monkeypatch)).serve()
    async with connect_cluster([*map(address_of, listed)], timeout_s=TIMEOUT_S, direct=direct) as cluster:
        for key in keys * 3:
            await cluster.propose(key, b"0")
            await trio.sleep(0.3 * direct)
        assert bool(cluster._hosts().remote.direct_requests) is direct
        yield cluster, network


@asynccontextmanager
async def on_one_host(fleet, monkeypatch, path, keys=(b"a", b"z"), **attributes):
    """Yields a client, its network, and the host that has the only replica of each key's range."""
    holder, other = await fleet.start(2, keys[1:], kind=ToilingHost, **attributes)
    listed = [holder if path == "local" else other]
    async with connected(fleet, monkeypatch, listed, keys, direct=path == "hinted") as (cluster, network):
        yield cluster, network, holder


@asynccontextmanager
async def without_a_majority(fleet, monkeypatch, path):
    """Yields a client. The range of b"a" keeps its leader, which can commit nothing. That of b"z" works."""
    *replicas, other = await fleet.start(4, [b"z"], kind=ToilingHost)
    await fleet.place(1, *replicas)
    leader = next(each for each in replicas if each.node.host.group(1) in each.scheduler.leading)
    await fleet.place(2, leader)
    listed = [leader if path == "local" else other]
    async with connected(fleet, monkeypatch, listed, direct=path == "hinted") as (cluster, network):
        for each in replicas:
            if each is not leader:
                each.sync_s = 3000
        yield cluster
        assert await network.service(listed[0])._is_ready(), "or its pings would extend no deadline anyway"


# --- no machine is at work for the call -------------------------------------------------------------


@PATHS
@pytest.mark.parametrize("key", [None, "once"])
@simulated
async def test_a_proposal_ends_when_no_majority_can_write(fleet, monkeypatch, path, key):
    async with without_a_majority(fleet, monkeypatch, path) as cluster:
        with trio.fail_after(45 if key else ENDS_S), pytest.raises(OutcomeUnknown):
            await cluster.propose(b"a", b"0", idempotency_key=key)


@PATHS
@simulated
async def test_a_long_call_keeps_no_call_of_another_range_waiting_and_survives_its_timeout(
    fleet, monkeypatch, path
):
    async def stuck():
        with trio.fail_after(ENDS_S), pytest.raises(OutcomeUnknown):
            await cluster.propose(b"a", b"0")

    async with without_a_majority(fleet, monkeypatch, path) as cluster, trio.open_nursery() as nursery:
        nursery.start_soon(stuck)
        assert await cluster.propose(b"z", b"40") == 40


@pytest.mark.parametrize("blocking", [False, True])
@pytest.mark.parametrize(
    ("readers", "seconds", "stale"), [(1, 0.15, True), (8, 0.005, True), (4, 0.02, False)]
)
@simulated
async def test_quick_queries_keep_no_proposal_of_their_range_waiting(
    fleet, monkeypatch, blocking, readers, seconds, stale
):
    async def read():
        while True:
            await outcome_of(cluster.query(b"a", seconds, stale=stale))

    monkeypatch.setattr(Toil, "blocking", blocking)
    async with without_a_majority(fleet, monkeypatch, "local") as cluster, trio.open_nursery() as nursery:
        for _ in range(readers):
            nursery.start_soon(read)
        with trio.fail_after(ENDS_S), pytest.raises(OutcomeUnknown):
            await cluster.propose(b"a", b"0")
        nursery.cancel_scope.cancel()


@simulated
async def test_a_machine_that_hangs_on_one_host_is_not_at_work(fleet, monkeypatch):
    hosts = await fleet.start(3, [b"z"], kind=ToilingHost)
    await fleet.place(1, *hosts)
    async with connected(fleet, monkeypatch, hosts[:1]) as (cluster, _):
        spend = hosts[0].spend
        hosts[0].spend = lambda seconds: spend(1000 * seconds)
        with trio.fail_after(10 + ENDS_S):  # by then it has taken five times as long as elsewhere
            assert isinstance(await outcome_of(cluster.propose(b"a", b"1.01")), MultiraftError)


# --- one is -----------------------------------------------------------------------------------------


@PATHS
@pytest.mark.parametrize("threads", [1, 4])
@simulated
async def test_a_long_call_returns_its_result(fleet, monkeypatch, path, threads):
    async with on_one_host(fleet, monkeypatch, path, threads=threads) as (cluster, network, holder):
        assert await cluster.propose(b"a", b"95") == 95
        assert await cluster.propose(b"a", b"20", idempotency_key="once") == 20
        assert await cluster.propose_many([(b"a", b"0"), (b"z", b"20")]) == [0, 20]
        assert await cluster.query(b"a", 20) == 20
        assert holder.long_calls.count("apply") == 3
        await trio.sleep(21)  # for a copy of the query
        assert not any(network.service(each)._at_work() for each in fleet.hosts)


@PATHS
@pytest.mark.parametrize("threads", [1, 4])
@pytest.mark.parametrize("call", ["propose", "keyed", "query"])
@simulated
async def test_calls_wait_for_the_threads_that_other_ranges_have(fleet, monkeypatch, path, threads, call):
    async def one(key):
        if call == "query":
            results.append(await cluster.query(key, 8))
        else:
            results.append(await cluster.propose(key, b"8", idempotency_key=key if call == "keyed" else None))

    keys, results = tuple(b"%02d" % number for number in range(4 * threads)), []
    async with (
        on_one_host(fleet, monkeypatch, path, keys, threads=threads) as (cluster, *_),
        trio.open_nursery() as nursery,
    ):
        for key in keys:
            nursery.start_soon(one, key)
    assert results == [8] * len(keys)


@simulated
async def test_a_query_waits_for_its_turn_among_the_slow_ones(fleet, monkeypatch):
    async with on_one_host(fleet, monkeypatch, "local") as (cluster, _, holder):
        turns = holder.scheduler.pool.slow_turns = SlowTurns(1)
        assert turns.try_take("another")
        fleet.world.after(60, lambda: turns.leave("another"))
        assert await cluster.query(b"a", 2) == 2


@PATHS
@simulated
async def test_calls_wait_for_a_backlog_of_short_ones(fleet, monkeypatch, path):
    async with on_one_host(fleet, monkeypatch, path) as (cluster, *_), trio.open_nursery() as nursery:
        for _ in range(200):
            nursery.start_soon(cluster.propose, b"a", b"0.2")


@simulated
async def test_a_drop_waits_for_the_work_of_its_range(fleet, monkeypatch):
    async with (
        on_one_host(fleet, monkeypatch, "local") as (cluster, _, holder),
        trio.open_nursery() as nursery,
    ):
        nursery.start_soon(outcome_of, cluster.propose(b"z", b"40"))
        await until(lambda: holder.long_calls)
        await cluster.drop_range(b"z")


@simulated
async def test_a_long_query_leaves_one_replica_free(fleet, monkeypatch):
    hosts = await fleet.start(3, [b"z"], kind=ToilingHost)
    await fleet.place(1, *hosts)
    async with connected(fleet, monkeypatch, hosts) as (cluster, _):
        assert await cluster.query(b"a", 40) == 40
        assert sorted(len(each.long_calls) for each in hosts) == [0, 1, 1]


@pytest.mark.parametrize("forwarders", [1, 2])
@simulated
async def test_a_query_gets_past_a_hung_replica_that_other_hosts_forward_it_to(
    fleet, monkeypatch, forwarders
):
    hosts = await fleet.start(5, [b"z"], kind=ToilingHost)
    await fleet.place(1, *hosts[:3])
    leader = next(each for each in hosts[:3] if each.node.host.group(1) in each.scheduler.leading)
    listed = [leader, *hosts[3:]][forwarders - 1 :][:2] + [each for each in hosts[:3] if each is not leader]
    async with connected(fleet, monkeypatch, listed) as (cluster, _):
        for each in hosts[3:]:  # so that they know the leader
            await each.server.cluster.propose(b"a", b"0")
        spend = leader.spend
        leader.spend = lambda seconds: spend(1000 * seconds)
        with trio.fail_after(2 * ENDS_S):
            assert await cluster.query(b"a", 1.01) == 1.01


# --- hosts that do not say which ranges are at work -------------------------------------------------


@simulated
async def test_all_calls_wait_if_the_host_names_no_ranges(fleet, monkeypatch):
    """A host of 0.7 never does."""
    monkeypatch.setattr(service, "SPANS_MAX", 0)
    async with on_one_host(fleet, monkeypatch, "local") as (cluster, *_):
        assert await cluster.propose(b"a", b"40") == 40


@simulated
async def test_a_call_waits_for_a_host_that_says_nothing_of_its_machines(fleet, monkeypatch):
    """As one of 0.7, to which it was forwarded."""
    async with on_one_host(fleet, monkeypatch, "forwarded") as (cluster, _, holder):
        holder.receiver.calls.groups_of.clear()
        assert await cluster.propose(b"a", b"40") == 40
