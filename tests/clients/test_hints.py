"""The table of hints, the addresses that hosts name, and which clients get them, on real sockets."""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager
from unittest.mock import patch

import attrs
import pytest
import trio
import trustme

from multiraft import ConfigError, HostConfig, aio, sync
from multiraft.admin import serve
from multiraft.kv.config import HttpAccess, members_of
from multiraft.kv.serve import open_kv
from multiraft.ranges import connect
from multiraft.ranges.remote.client.client import connected
from multiraft.ranges.remote.server.service import Service
from multiraft.remote import hints
from multiraft.remote.messages import AskForHints, ListHosts
from multiraft.remote.settings import configure
from multiraft.served import connection
from multiraft.served.hints import Guide
from tests.clients.forms import server
from tests.clients.test_failover import mutations
from tests.kv.hosts import RANGES, three_hosts
from tests.ranges.simulated_cluster import outcome_of, simulated
from tests.transport.certificates import make_files
from tests.transport.proxy import open_proxy

TOKEN = "sixteen-characters"
KEYS = (b"a", b"h", b"q")


def test_the_table_is_bounded(monkeypatch):
    monkeypatch.setattr(hints, "BYTES_MAX", 10_000)
    table = hints.Hints()
    for number in range(2000):
        table.learn(b"%04d" % number, b"%04d!" % number, "a:1")
        table.failed(f"a:{number}", 0)
    assert table.leaders.get(b"1999") == "a:1"
    assert len(table.leaders.pieces()) < 2 * 10_000 / hints.SPAN_BYTES
    assert [table.may_connect(each, 0) for each in ("a:0", "a:1999")] == [True, False]


def test_lookups_are_skipped_only_while_no_key_has_a_hint():
    table = hints.Hints()
    for start, end, address, has_leaders in [
        (b"", None, "a:1", True),
        (b"b", b"a", None, True),
        (b"", b"m", None, True),
        (b"m", None, None, False),
        (b"c", b"d", "a:1", True),
        (b"", None, None, False),
    ]:
        table.learn(start, end, address)
        assert table.has_leaders is has_leaders


def without_replicas(count):
    table, keys = hints.Hints(), [b"%03d" % number for number in range(count)]
    for key in keys:
        table.learn(key, key + b"~", "a:1", has_replica=False)
    return table, keys


def test_each_range_in_a_burst_of_stale_reads_is_rechecked():
    table, keys = without_replicas(3)
    asked = [table.next_recheck(key, 6.0 * burst) for burst in range(6) for key in keys]
    assert [*filter(None, asked)] == 2 * keys


def test_reads_of_ever_new_ranges_do_not_postpone_a_recheck():
    table, (hot, *cold) = without_replicas(30)
    asked = [table.next_recheck(key, now) for now in range(60) for key in (cold[now // 4], hot)]
    assert 10 <= asked.count(hot) <= 60 / hints.RECHECK_S


def test_keys_that_wait_for_a_recheck_are_bounded(monkeypatch):
    monkeypatch.setattr(hints, "BYTES_MAX", 100_000)
    table, keys = without_replicas(100)
    for key in keys:
        table.next_recheck(key + bytes(4000), 0)
        assert sum(map(len, table._due.values())) <= 100_000


def test_any_request_has_a_key_or_none():
    def key_of(array):
        try:
            request = Service.decoder.decode(array)
        except TypeError:
            return None
        return request.routing_key()

    for request in (
        ["write", [[".put", b"a", b""]], [[b"a", 0]], [b"", 1, b"a"]],
        ["tx", "host", b"", b"", "end", "commit", [[".put", b"a", b""]], None, None],
        ["scan", b"a", b"a\0", 1, 1, None, False, True],
        ["wait", [[b"a", 0]]],
    ):
        assert key_of(request) == b"a"
        assert all(isinstance(key_of(each), bytes | None) for each in mutations(request))
    assert key_of({0: "tx", 3: [None, b"a"]}) is None


@pytest.mark.parametrize("wrong", ["host", "0.0.0.0:1", "[::]:1", "::1:1", "10.0.0.256:1", 1])
def test_an_address_that_no_client_can_dial_is_refused(wrong):
    with pytest.raises(ConfigError, match="http_advertise"):
        HostConfig(data_dir="data", listen="a:1", http="a:2", http_advertise=wrong)


@simulated
async def test_the_address_of_a_host_and_who_has_dialled_it(fleet):
    (process,) = await fleet.start(1)
    guide, host = (
        Guide(process.node.router, process.server._local.tasks.try_soon, process.server.peers),
        process.node.host,
    )
    for http, bound, advertised, expected in [
        ("0.0.0.0:80", "0.0.0.0:80", None, "h1:80"),
        ("[::]:0", "[::]:81", None, "h1:81"),
        ("http://Name.example:0", "10.0.0.1:82", None, "name.example:82"),
        (None, "[fd00::1]:83", None, "[fd00::1]:83"),
        ("0.0.0.0:0", "0.0.0.0:84", "outside:0", "outside:84"),
        ("0.0.0.0:81", "0.0.0.0:81", "outside:91", "outside:91"),
    ]:
        host.config = attrs.evolve(host.config, http=http, http_advertise=advertised)
        host.upper.http_address = bound
        assert guide.own_address() == expected
    own, shared, loop = ("10.0.0.1", 81), ("10.0.0.1", 80), ("127.0.0.1", 81)
    client, nat = ("10.1.0.1", 1), ("10.1.0.2", 2)
    for name, seen, here, peer, expected in [
        ("any:81", [own, client], own, nat, True),
        ("balancer:81", [("10.2.0.1", 81), client], own, client, False),
        ("outside:91", [("10.2.0.1", 91), client], own, nat, True),
        ("outside:90", [("10.2.0.1", 90), client], shared, nat, True),
        ("outside:443", [("10.2.0.1", 443), client], own, nat, False),
        ("tunnel:81", [loop, ("127.0.0.1", 1)], loop, ("127.0.0.1", 2), False),
    ]:
        assert guide.is_dialled_directly(name, seen, here, peer) is expected, name
    # A load balancer that keeps the destination address, or an interface that other hosts do not name.
    host.config, floating = attrs.evolve(host.config, http_advertise=None), ("10.2.0.1", 81)
    guide.own_address = lambda: "10.0.0.1:81"
    for here, peer, expected in [(own, client, True), (floating, client, False), (loop, loop, True)]:
        assert guide.is_dialled_directly("any:81", [here, peer], here, peer) is expected, here
    # A loopback address means another host to a client elsewhere, or if its host is elsewhere.
    guide._addresses = dict.fromkeys(["h1:2", "h2:1"], ("127.0.0.1:80", trio.current_time()))
    host.is_silent = lambda _: False
    assert guide.address_of("h1:2", is_near=True) == "127.0.0.1:80"
    assert guide.address_of("h1:2", is_near=False) is guide.address_of("h2:1", is_near=True) is None


@asynccontextmanager
async def cluster(folder, *changes, tokens=(TOKEN,) * 3):
    """Three hosts, each the leader of one key. Yields the first one's address."""
    configs = three_hosts(folder, balance_leaders=False, election_ticks=30)
    configs = [attrs.evolve(config, **own) for config, own in zip(configs, changes, strict=True)]
    members, hosts = members_of([each.listen for each in configs]), {}

    async with AsyncExitStack() as stack:
        for at, config in enumerate(configs):
            opening = open_kv(config, members=members, ranges=RANGES, access=HttpAccess(token=tokens[at]))
            hosts[at] = await stack.enter_async_context(opening)
        for at, key in enumerate(KEYS):
            async with connect([hosts[at].http], token=tokens[at], tls=configs[at].http_tls) as db:
                await db.put(key, b"0")
            group = hosts[at].host.group(hosts[at].db.cluster.router.ranges.find(key).group)
            await group.transfer_leadership(group.member_id)
        yield hosts[0].http


async def until_direct(call, remote):
    with trio.fail_after(60):
        while not remote.direct_requests:
            await call()


async def increment(tx):
    tx.put(b"h", b"%d" % (int(await tx.get(b"h")) + 1))


@pytest.mark.slow
async def test_a_client_behind_a_proxy_calls_leaders_only_if_told_to(tmp_path):
    def blocking():
        with sync.connect([address], token=TOKEN) as db:
            while not db._portal.remote.direct_requests:
                db.add(b"h", 1)

    async def under_asyncio():
        async with aio.connect([address], token=TOKEN) as db:
            while not db._portal.remote.direct_requests:
                await db.transact(increment)

    async with cluster(tmp_path, {}, {}, {}) as address, open_proxy(address) as proxy:
        await trio.to_thread.run_sync(blocking)
        await trio.to_thread.run_sync(asyncio.run, under_asyncio())
        async with connected(remote := configure([proxy.address], token=TOKEN, direct=True)) as db:
            await until_direct(lambda: db.get(b"h"), remote)
        for dialled, direct in ((proxy.address, None), (address, False)):
            async with connected(remote := configure([dialled], token=TOKEN, direct=direct)) as db:
                for _ in range(10):
                    await db.add(b"h", 1)
                assert not db._backend._hosts()._leaders.links


@pytest.mark.slow
async def test_a_proxy_on_the_hosts_machine_does_not_make_a_client_local(tmp_path):
    async with server(tmp_path) as (address, _, _), connect([address]) as db:
        for ends, expected in ((["10.0.0.1", "10.1.0.1"], False), (["10.0.0.1"] * 2, True)):
            with patch.object(connection, "Guided", wraps=connection.Guided) as guided:
                await db._backend._hosts().repeat(AskForHints("always", address, [[ip, 1] for ip in ends]))
            assert guided.call_args.kwargs["is_near"] is expected


@pytest.mark.slow
async def test_a_client_behind_a_tunnel_is_told_no_loopback_address(tmp_path):
    """On its own machine, another cluster may listen there."""
    async with server(tmp_path) as (address, _, _), open_proxy(address) as tunnel:
        for dialled, expected in ((address, address), (tunnel.address, None)):
            async with connect([dialled]) as db:
                assert [*(await db._backend._hosts().repeat(ListHosts())).values()] == [expected]


@pytest.mark.slow
async def test_hinted_connections_leave_room_for_others(tmp_path, monkeypatch):
    monkeypatch.setattr(serve, "CONNECTIONS_MAX", 8)
    async with server(tmp_path) as (address, _, _), AsyncExitStack() as stack:
        for number in range(4):
            links = (await stack.enter_async_context(connect([address], timeout_s=0.01)))._backend._hosts()
            request = AskForHints("hinted", address, [["", 0], ["", 0]])
            assert (await outcome_of(links.repeat(request)) is True) == (number < 3)


@pytest.mark.slow
async def test_a_hinted_host_must_pass_the_tls_checks_and_take_the_token(tmp_path):
    tls = make_files(tmp_path / "tls", trustme.CA())
    misnamed = {"http_advertise": "localhost:0", "http_tls": tls}
    changes, tokens = ({"http_tls": tls}, misnamed, {"http_tls": tls}), (TOKEN, TOKEN, TOKEN.upper())
    async with (
        cluster(tmp_path, *changes, tokens=tokens) as address,
        connected(remote := configure([address], token=TOKEN, tls=tls)) as db,
    ):
        links, errors = db._backend._hosts()._leaders.links, set()
        with trio.fail_after(60):
            while not errors >= {"ConfigError", "AccessDenied"}:
                await db.add(b"h", 1)
                await db.add(b"q", 1)
                errors |= {type(each.closed.error).__name__ for each in links.values() if each.closed}
        assert not remote.direct_requests
