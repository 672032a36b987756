"""Entries and RPC methods of protocol 7."""

from contextlib import closing
from functools import partial
from pathlib import Path

import pytest

from multiraft.kv.types import FUNCTIONS, hashes, strings
from multiraft.ranges import Seen, UpgradeInProgress, WatchConflict, open_database
from multiraft.ranges import open as wiring
from multiraft.ranges.machine.machine import RangeMachines
from multiraft.ranges.model import legacy as commands
from multiraft.ranges.model.functions import by_name
from multiraft.ranges.reads.scans import SCAN
from multiraft.ranges.requests import peers
from multiraft.ranges.requests.proposer import PROPOSE, QUEUE
from multiraft.ranges.requests.replica import READ, READ_ONE
from multiraft.ranges.state.rows import FORMAT, FORMAT_RECEIPTS, FORMAT_ROW, FORMAT_SHARED
from multiraft.ranges.state.shared import open_directory
from multiraft.types import KeyRange
from tests.ranges import old_log
from tests.ranges.hosts import config, pending, reshape, until
from tests.ranges.machines import open_machines
from tests.ranges.replay import facts
from tests.ranges.test_machine import apply, prepare
from tests.ranges.test_parts import merge
from tests.ranges.test_shares import split


@pytest.fixture
def machines(tmp_path):
    made = RangeMachines(partial(open_directory, str(tmp_path), 1 << 20, 1 << 20), by_name(FUNCTIONS))
    yield made
    made.close()


@pytest.mark.slow
def test_an_old_log_gives_the_results_items_and_snapshot_format_of_the_old_release(machines):
    recorded = Path(old_log.__file__).with_suffix(".txt").read_text().split()
    assert old_log.digests(machines, commands.dumps) == recorded


@pytest.mark.parametrize(
    "entry",
    [
        commands.encode_put(b"a", b"1"),
        commands.encode_multi([(b"b", b"1"), (b"a", None)]),
        commands.encode_clear(b"b"),
        commands.encode_operations(0, [["delete", b"b", b"a"]]),
        commands.encode_operations(0, [["add", b"b", 1]], [b"a", 0]),
    ],
)
def test_old_entries_respect_locks(machines, entry):
    machine = machines(1)
    assert apply(machine, prepare(b"1", ("add", b"a", 1)), entry) == commands.LOCKED
    assert not [*machine.keys.heads(b"", None)]


async def increment_field(tx):
    return await tx.preview(hashes.add_to_field, b"hash", b"n", 1)


async def replace(tx):
    total = await tx.preview(strings.add, b"b", 1)
    tx.put(b"b", b"1")
    tx.put(b"c", b"")
    tx.delete(b"c")
    return total


async def changes(db):
    return (await anext(db.changes(b"x", b"y", follow=False))).changes


async def use_old_features(a, b):
    await b.put(b"a", b"1")
    seen = await b.watch(b"a")
    await reshape(a.cluster.split, b"m")
    assert await b.call(strings.add, b"z", 5) == 5
    assert await b.batch([(strings.add, b"a", 1), (strings.add, b"b", 1)], watch=[seen]) == [2, 1]
    with pytest.raises(WatchConflict):
        await b.batch([(strings.add, b"a", 1)], watch=[seen])
    with pytest.raises(WatchConflict):
        await b.batch([(strings.get, b"a")], watch=[await b.watch(b"c"), seen])
    assert [await db.transact(increment_field) for db in (a, b)] == [1, 2]
    assert await b.get(b"hash") == b""
    for _ in range(2):
        assert await b.transact(replace) == 2
    for limits in ({"limit": 1}, {"max_bytes": 1}):
        assert (await b.scan_page(b"", None, **limits))[:2] == ([(b"a", b"2")], b"a\0")
    reads = [["exists", b"a", b"b", b"c"], ["get", b"z"]]  # as an old host sends them, unaware of the split
    assert commands.loads(await b.cluster.router.at_group(1, "kv-read", reads, again=True)) == [2, b"5"]
    await reshape(a.cluster.split, b"t")
    assert await b.batch([(strings.get, b"a"), (strings.get, b"z")]) == [b"2", b"5"]
    assert [each async for each in b.scan()] == [(b"a", b"2"), (b"b", b"1"), (b"z", b"5")]
    await reshape(a.cluster.merge, b"t")
    assert (await b.count(), await b.get(b"z", stale=True)) == (4, b"5")
    assert sorted((await b.list_keys())[1]) == [b"a", b"b", b"hash", b"z"]
    await b.clear()


@pytest.mark.slow
async def test_only_old_entries_are_proposed_until_every_host_is_upgraded(tmp_path, monkeypatch):
    running = wiring.running
    monkeypatch.setattr(wiring, "running", lambda *args, **kw: running(*args, **kw | {"may_be_older": True}))
    older = ["old:1"]
    monkeypatch.setattr(peers.Peers, "_older_peer", lambda _: older[0])
    async with open_database(config(tmp_path / "a"), FUNCTIONS) as a:
        await a.cluster.configure(copies=1, paused=True, ready_after_s=0)
        async with open_database(config(tmp_path / "b", join=[a.cluster.host.address]), FUNCTIONS) as b:
            served = a.cluster.router.verbs  # an old host has none of the new RPC methods
            hidden = {name: served.pop(name) for name in (PROPOSE, QUEUE, READ, READ_ONE, SCAN)}
            await use_old_features(a, b)
            served |= hidden
            new = [
                partial(b.batch, [(strings.add, b"a", 1), (strings.add, b"z", 1)]),
                partial(b.call, hashes.add_float, b"hash", b"n", b"1.5"),
                partial(b.put, b"once", b"", idempotency_key=b"1"),
                partial(b.wait, [Seen(b"a", 0)]),
                partial(b.retain_changes, b"a", None, 1),
                partial(changes, b),
                partial(b.transact, lambda tx: tx.scan(b"x", b"y")),
            ]
            for request in new:
                with pytest.raises(UpgradeInProgress, match="old:1"):
                    await request()
            assert (await b.count(), pending(a), b.upgraded) == (0, [], False)
            older[0] = None
            await until(lambda: b.upgraded)
            assert [await request() for request in new] == [[1, 1], b"1.5", None, None, None, [], []]


def test_a_snapshot_for_an_old_host_has_exactly_its_half_of_a_split(machines):
    left, right, keys = machines(1), machines(2), [b"a", b"l", b"m", b"m\0"]
    left.key_range = KeyRange()
    for key in keys:
        apply(left, commands.encode_operations(1, [["set_fields", key, b"f", key], ["expire", key, 9, ""]]))
    split(machines, left, right, b"m")
    for half, copy in ((left, machines(3)), (right, machines(4))):
        copy.restore(half.snapshot())
        assert [facts(copy, key)["records"] for key in keys] == [facts(half, key)["records"] for key in keys]
        assert (copy.keys.count, copy.keys.pending) == (2, None)


def test_the_stored_format_rises_with_the_first_rows_that_need_it(machines, tmp_path):
    def format_of(host):
        return host.state.database.get(FORMAT_ROW)

    left, right = machines(1), machines(2)
    left.key_range = KeyRange()
    apply(left, commands.encode_put(b"a", b""))
    assert format_of(machines) == FORMAT
    split(machines, left, right, b"m")
    assert format_of(machines) == FORMAT_SHARED
    apply(right, *[commands.encode_put(b"z", b"")] * 3)
    merge(machines, left, right)
    with closing(open_machines(tmp_path / "receiver")) as receiver:
        receiver(1).restore(left.snapshot())
        assert (format_of(receiver), receiver(1).mark) == (FORMAT_SHARED, left.mark)
        apply(left, prepare(b"1"))
        split(machines, left, None, b"m")
        receiver(1).restore(left.snapshot())
        assert format_of(machines) == format_of(receiver) == FORMAT_RECEIPTS


def test_the_limit_on_a_reply_skips_no_write(machines, monkeypatch):
    monkeypatch.setattr("multiraft.ranges.machine.legacy.RESULT_BYTES_MAX", 0)
    result = apply(machines(1), commands.encode_operations(0, [["add", b"a", 1]] * 3))
    assert (result.reason.split()[0], machines(1).keys.load(b"a").value) == ("UNKNOWN", b"3")
