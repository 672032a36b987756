"""`delete_range` logs the ends of its span, and is still applied once and seen by everything else."""

from contextlib import closing
from pathlib import Path

import pytest
import trio

from multiraft.engine.host.access import EngineAccess
from multiraft.ranges import WatchConflict
from multiraft.ranges.machine.keyspace import DELETED_BYTES
from multiraft.ranges.machine.machine import RangeMachine
from multiraft.ranges.model import commands as c
from multiraft.ranges.remote import requests
from multiraft.ranges.remote.server.service import Service
from multiraft.ranges.requests import deletion
from multiraft.ranges.requests.proposer import Proposer
from multiraft.types import Entry
from multiraft.values import Refused, loads
from tests.clients.network import Network
from tests.ranges.hosts import FUNCTIONS, add, lease, push, until
from tests.ranges.machines import expiring, named, open_machines
from tests.ranges.simulated_cluster import outcome_of, simulated
from tests.ranges.test_glances import count_calls, replicated, scanned, start
from tests.sim.database_stage import Held

pytestmark = pytest.mark.slow
FIXTURE = Path(__file__).with_name("delete.cbor")
"""A log with entries of the kind DELETE, and their results. It must not change after a release."""
KEYS = [b"%c%05d" % (prefix, n) for prefix in b"dq" for n in range(5000)]


def logged(patch):
    """The entries that the replicas apply, call by call."""
    calls = count_calls(patch, RangeMachine, "apply")
    return lambda: [[entry.data for entry in entries] for _, entries in calls]


@pytest.mark.parametrize("is_connected", [False, True], ids=["embedded", "connected"])
@simulated
async def test_the_log_does_not_grow_with_the_keys(fleet, monkeypatch, is_connected):
    hosts = await fleet.start(1, (b"m",))
    db = Network(fleet, monkeypatch).connect(hosts) if is_connected else hosts[0].server
    await db.put_many(dict.fromkeys([b"a", *KEYS, b"z"], b"x"))
    entries = logged(monkeypatch)
    assert await db.delete_range(b"b", b"z") == len(KEYS)
    assert sum(len(data) for call in entries() for data in call) < len(KEYS) / 4
    assert (await scanned(db), await db.count()) == ([(b"a", b"x"), (b"z", b"x")], 2)
    entries = logged(monkeypatch)
    assert await db.delete_range(b"b", b"z") == 0
    assert not [data for call in entries() for data in call if data.startswith(c.DELETE_PREFIX)]


@simulated
async def test_feeds_watches_and_listings_see_it(fleet):
    db = (await fleet.start(1, functions=FUNCTIONS))[0].server
    await db.retain_changes(b"", None, 60)
    missing = await db.watch(b"came")
    await db.put(b"came", b"")
    await db.call(push, b"fields", b"1", b"2")
    await db.call(lease, b"lasts", b"", 10**6)
    await db.call(lease, b"expired", b"", 100)
    cursor = [page async for page in db.changes(follow=False)][-1].cursor
    woken = start(fleet, db.wait, [await db.watch(b"fields")])
    await trio.sleep(0.11)
    assert await db.delete_range(b"", None) == 3
    await woken
    changes = [each async for page in db.changes(after=cursor, follow=False) for each in page.changes]
    assert {each.key: each.value for each in changes} == dict.fromkeys(
        [b"came", b"expired", b"fields", b"lasts"]
    )
    assert isinstance(await outcome_of(db.put(b"other", b"", watch=[missing])), WatchConflict)
    assert (await db.list_keys(), await db.count(), await db.call(push, b"fields")) == ((0, []), 0, 0)


@pytest.mark.parametrize("older", [0, 1000])
@simulated
async def test_it_breaks_the_watches_of_only_its_own_keys(fleet, older):
    db = (await fleet.start(1))[0].server
    own_old = await db.watch(KEYS[0])
    await db.put_many(dict.fromkeys(KEYS[: 1 + older], b""))
    other, own = await db.watch(b"a"), await db.watch(b"session")
    await db.put(b"session", b"")
    assert await db.delete_range(b"b", None) == 2 + older
    await db.put(b"a", b"", watch=[other])
    for seen in (own, own_old):
        assert isinstance(await outcome_of(db.put(b"a", b"", watch=[seen])), WatchConflict)


@simulated
async def test_it_waits_for_a_transaction_in_its_span(fleet, monkeypatch):
    db = (await fleet.start(1, (b"m",), functions=FUNCTIONS))[0].server
    held = Held(monkeypatch, Proposer, "send", lambda *call: call[3][1][2:3] == bytes([c.RESOLVE]))
    start(fleet, db.batch, [(add, b"a", 1), (add, b"q", 1)])
    await held.reached.wait()
    deleted = start(fleet, db.delete_range, b"", None)
    await trio.sleep(0.05)
    held.release()
    assert (await deleted, await scanned(db)) == (2, [])


@pytest.mark.parametrize("fault", ["late copy", "lost reply", "late copy after a refusal"])
@simulated
async def test_a_clients_request_is_applied_once(fleet, monkeypatch, fault):
    hosts, network = await fleet.start(1), Network(fleet, monkeypatch)
    db = network.connect(hosts)
    await db.put(b"a", b"old")
    real, sent = Service.run, []

    async def run(service, request, *rest):
        result = await real(service, request, *rest)
        if isinstance(request, requests.DeleteFirst):
            sent.append(request)
            if fault == "lost reply":
                await hosts[0].server.put(b"b", b"meanwhile")
                network.sockets[0].cut()
                await trio.sleep(1)
        return result

    with monkeypatch.context() as patch:
        patch.setattr(Service, "run", run)
        if "refusal" in fault:
            patch.setattr(EngineAccess, "are_all_upgraded", lambda _: False)
        assert await db.delete_range(b"", None) == 1
    await hosts[0].server.put(b"a", b"new")
    await outcome_of(network.service(hosts[0]).run(*sent))
    assert await scanned(db) == [(b"a", b"new"), *[(b"b", b"meanwhile")] * (fault == "lost reply")]


@pytest.mark.parametrize("why", ["an older host", "a long end"])
@simulated
async def test_keys_are_named_where_an_entry_cannot_have_the_span(fleet, monkeypatch, why):
    hosts = await fleet.start(1)
    if why == "an older host":
        monkeypatch.setattr(EngineAccess, "are_all_upgraded", lambda _: False)
    for db in (hosts[0].server, Network(fleet, monkeypatch).connect(hosts)):
        await db.put_many({b"a": b"", b"b": b""})
        entries = logged(monkeypatch)
        assert await db.delete_range(b"", b"z" * (1 if why == "an older host" else 2 << 20)) == 2
        assert not [data for call in entries() for data in call if data.startswith(c.DELETE_PREFIX)]


@simulated
async def test_a_host_that_catches_up_applies_one_such_entry_at_a_time(fleet, monkeypatch):
    """Cheap entries before them let the engine's pieces grow."""
    first, second, away = await replicated(fleet)
    monkeypatch.setattr(deletion, "DELETED_KEYS", 2)
    fleet.network.block([(first, away), (second, away)])
    for key in KEYS[:60]:
        await first.server.put(key, b"")
    assert await first.server.delete_range(b"", b"m") == 60
    entries = logged(monkeypatch)
    fleet.network.unblock_all()
    group = first.server.range_of(b"d")
    await until(lambda: away.node.host.group(group).applied == first.node.host.group(group).applied)
    counts = [sum(data.startswith(c.DELETE_PREFIX) for data in call) for call in entries()]
    assert max(counts) == 1 < 30 <= sum(counts)
    assert max(map(len, entries())) > 5


def apply(machine, data):
    (result,) = machine.apply([Entry(machine.seen + 1, 1, data)])
    return result


def write(number, request, now=0):
    key = request.calls[0][1] if type(request) is c.Body else request[0]
    return c.encode(c.Write(key, now, number.to_bytes(16), [], [request]), c.FORMAT_EFFECTS)


def test_an_entry_reads_a_bounded_number_of_bytes(tmp_path):
    with closing(open_machines(tmp_path)) as machines:
        machine = machines(1)
        for number, key in enumerate((b"a", b"b", b"c"), 1):
            apply(machine, write(number, (key, bytes(DELETED_BYTES // 2))))
        (outcome,) = apply(machine, write(4, c.DeleteSpan(b"a", None, 100, None)))
        assert (loads(outcome), named(machine)) == ([2, b"c"], [b"c"])


@pytest.mark.parametrize(
    "requests_",
    [
        [],
        [[b"a", None, 1]],
        [[b"b", None, 1, None]],
        [[b"a", b"a", 1, None]],
        [[b"a", None, -1, None]],
        [[b"a", None, 1, 7]],
    ],
)
def test_a_malformed_entry_is_refused(tmp_path, requests_):
    with closing(open_machines(tmp_path)) as machines:
        data = c.dumps([c.FORMAT_EFFECTS, c.DELETE, b"a", 0, b"id", [], requests_, None, None])
        assert isinstance(apply(machines(1), data), Refused)


def test_the_recorded_log_has_its_recorded_results(tmp_path):
    log, results, left = loads(FIXTURE.read_bytes())
    with closing(open_machines(tmp_path)) as machines:
        machine = machines(1)
        assert [apply(machine, data) for data in log] == results
        assert (named(machine), expiring(machine)) == (left, [])
