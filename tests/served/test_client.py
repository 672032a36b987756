"""`connect_cluster` against real hosts."""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import count

import httpx
import pytest
import trio

from multiraft import (
    IdempotencyError,
    MembershipRejected,
    MultiraftError,
    NoSuchRange,
    OutcomeUnknown,
    ProposalTooLarge,
    RangeChanged,
    aio,
    sync,
)
from multiraft.cluster import connect_cluster
from multiraft.remote import link
from multiraft.remote.failures import broken
from tests.processes.launcher import serve_hosts
from tests.served.hosts import TALLY, command, start_all, until, wait_ready

pytestmark = pytest.mark.slow
NUMBERS = count(1000)
CBOR = {"Content-Type": "application/vnd.multiraft.db+cbor"}


@pytest.fixture(scope="module")
def addresses(tmp_path_factory):
    with serve_hosts(tmp_path_factory.mktemp("hosts"), 3) as hosts:
        yield start_all(hosts, *TALLY, "--groups", 0)
        assert not any("Traceback" in host.log for host in hosts)


@pytest.fixture
def key(addresses):
    key = b"%d" % next(NUMBERS)
    with sync.connect_cluster(addresses) as cluster:
        cluster.create_range(key, key + b"z")
    return key


@pytest.fixture(params=["websocket", "post"])
def cluster(request, addresses, monkeypatch):
    if request.param == "post":
        monkeypatch.setattr(link, "SUBPROTOCOL", "refused")
    with sync.connect_cluster(addresses) as cluster:
        yield cluster


@pytest.mark.parametrize("loop", ["trio", "asyncio"])
def test_every_call(addresses, key, loop):
    async def main(connect):
        async with connect(addresses) as cluster:
            group = await cluster.create_range(key, key + b"z")
            assert [await cluster.propose(key, b"x", idempotency_key="a") for _ in range(2)] == [1, 1]
            assert await cluster.propose_many([(key, b"y")] * 1200) == [*range(2, 1202)]
            assert await cluster.propose_many([]) == []
            assert await cluster.query(key, key) == 1201
            assert await cluster.query(key, key, stale=True) <= 1201
            assert [each.answer async for each in cluster.scan(key, None, lambda *span: span)] == [1201]
            entry = await anext(cluster.entries(key))
            assert (entry.key, entry.data, entry.group) == (key, b"x", group)
            await cluster.drop_range(key)
            with pytest.raises(NoSuchRange):
                await cluster.propose(key, b"")

    trio.run(main, connect_cluster) if loop == "trio" else asyncio.run(main(aio.connect_cluster))


def test_mistakes_fail_at_once_and_apply_nothing(cluster, key):
    assert cluster.propose(key, b"", idempotency_key="a") == 1
    for kind, text, call in [
        (TypeError, "bytes", lambda: cluster.propose("a", b"")),
        (TypeError, "bytes", lambda: cluster.propose_many([(key, b"")] * 600 + [(key, 1)])),
        (TypeError, "CBOR", lambda: cluster.query(key, object())),
        (ValueError, "256", lambda: cluster.propose(key, b"", idempotency_key="")),
        (IdempotencyError, "different", lambda: cluster.propose(key, b"x", idempotency_key="a")),
        (MultiraftError, "not a proposal", lambda: cluster.propose(key, b"malformed")),
        (MultiraftError, "ValueError", lambda: cluster.query(key, [])),
        (ProposalTooLarge, "limit", lambda: cluster.propose(key, bytes(5 << 20))),
        (ProposalTooLarge, "limit", lambda: cluster.propose(key, bytes(50 << 20))),
        (MembershipRejected, "overlap", lambda: cluster.create_range(key, None)),
    ]:
        with sync.timeout(20), pytest.raises(kind, match=text):
            call()
    assert cluster.query(key, key) == 1


@pytest.mark.parametrize("cluster", ["websocket"], indirect=True)
@pytest.mark.plain
def test_a_lost_reply_never_applies_a_proposal_twice(cluster, key, monkeypatch):
    def lose_first(self, request, body):
        if b"propose" in request.body and request.body not in lost:
            lost.add(request.body)
            self._finish(request, broken(self.host, "lost", is_unknown=True))
        else:
            answer(self, request, body)

    answer, lost = link.Link._answer, set()
    monkeypatch.setattr(link.Link, "_answer", lose_first)
    assert cluster.propose(key, b"", idempotency_key="a") == 1
    with pytest.raises(OutcomeUnknown):
        cluster.propose(key, b"")
    with pytest.raises(OutcomeUnknown):
        cluster.propose_many([(key, b"")])
    assert cluster.query(key, key) == 3


@pytest.mark.parametrize("cluster", ["post"], indirect=True)
@pytest.mark.plain
def test_a_post_that_a_proxy_repeats_applies_once(cluster, key, addresses, monkeypatch):
    def repeating(self, request, body):
        if b"propose" in request.body:
            urls = [f"http://{address}/cluster/v1" for address in addresses]
            repeated.extend(httpx.post(url, content=request.body, headers=CBOR) for url in urls)
        answer(self, request, body)

    answer, repeated = link.Link._answer, []
    monkeypatch.setattr(link.Link, "_answer", repeating)
    assert cluster.propose(key, b"") == 1
    assert cluster.propose_many([(key, b""), (key + b"a", b""), (key, b"")]) == [2, 1, 3]
    assert cluster.query(key, key) == 3
    assert [each.status_code for each in repeated] == [200] * 6


@pytest.mark.parametrize("cluster", ["post"], indirect=True)
def test_an_error_of_one_of_several_proposals_is_not_retried_over_post(cluster, key):
    with pytest.raises(ProposalTooLarge), sync.timeout(10):
        cluster.propose_many([(key, b""), (key + b"a", bytes(1_100_000))])


def test_entries_wait_and_end_at_a_split(cluster, key, addresses):
    entries = cluster.entries(key)
    with pytest.raises(TimeoutError), sync.timeout(0.3):
        next(entries)
    cluster.propose(key, b"late")
    entry = next(entries)
    assert entry.data == b"late"
    command("split", entry.group, "--at", f"{key.decode()}m", "--host", addresses[0])
    with pytest.raises(RangeChanged) as caught:
        next(entries)
    assert caught.value.group == entry.group


def test_calls_go_to_the_leader_and_survive_it(tmp_path):
    with serve_hosts(tmp_path, 3) as hosts:
        with sync.connect_cluster(start_all(hosts, *TALLY)) as cluster:
            assert cluster.propose(b"a", b"") == 1
            leader, *others = sorted(hosts, key=lambda host: host.address != cluster.leader_of(b"b"))
        with sync.connect_cluster([each.http for each in others]) as cluster:
            until(lambda: cluster.query(b"a", b"a") and cluster._portal.remote.direct_requests)
            leader.kill()
            assert cluster.propose(b"a", b"", idempotency_key="a") == 2
            assert cluster.leader_of(b"a") in [each.address for each in others]


def test_a_restart_while_the_client_is_idle_leaves_no_doubt(tmp_path):
    with serve_hosts(tmp_path, 1) as (host,), sync.connect_cluster(start_all([host], *TALLY)) as cluster:
        assert cluster.propose(b"a", b"") == 1
        host.kill()
        host.start(*TALLY)
        wait_ready(host)
        time.sleep(1)
        assert cluster.propose(b"a", b"") == 2


@pytest.mark.parametrize("way", ["websocket", "post"])
def test_a_pause_and_a_stop_fail_no_proposal(tmp_path, monkeypatch, way):
    def propose():
        while not is_done:
            results.append(cluster.propose(b"a", b""))

    def progress():
        before = len(results)
        until(lambda: len(results) > before + 50 or any(each.done() for each in callers))

    if way == "post":
        monkeypatch.setattr(link, "SUBPROTOCOL", "refused")
    results, is_done = [], False
    with (
        serve_hosts(tmp_path, 3) as hosts,
        sync.connect_cluster(start_all(hosts, *TALLY), attempt_s=0.4, timeout_s=90) as cluster,
        ThreadPoolExecutor(4) as pool,
    ):
        callers = [pool.submit(propose) for _ in range(4)]
        try:
            progress()
            hosts[0].pause()
            time.sleep(1)
            hosts[0].go_on()
            progress()
            first = cluster._portal.remote.failover.hosts[0]
            next(each for each in hosts if each.http == first).stop()
            progress()
        finally:
            is_done = True
        assert [each.exception() for each in callers] == [None] * 4
        assert sorted(results) == [*range(1, cluster.query(b"a", b"a") + 1)]
