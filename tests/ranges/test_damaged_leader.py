"""What a damaged leader logs never stops the healthy replicas."""

import struct
from contextlib import closing
from zlib import crc32

import pytest
import trio

from multiraft import MultiraftError
from multiraft.ranges.model import commands as c
from multiraft.ranges.state.rows import EXPIRES, Space
from multiraft.ranges.state.shares import others
from multiraft.types import Entry
from multiraft.values import dumps
from tests.ranges.hosts import push
from tests.ranges.replay import open_machines
from tests.ranges.simulated_cluster import outcome_of, simulated
from tests.ranges.test_functions import append

VALUE = b"." * 2000
HEAD_BYTES = {"kind": 0, "version": 8, "tag": 9, "birth": 17, "field count": 25, "value": 100}


def leader_of(hosts):
    return next(each for each in hosts if each.node.host.group(1).leader.address == each.address)


def stored_row(host):
    """Writes out the state. Returns the row of key "k", and its value."""
    machine = host.node.host.group(1).machine
    machine.sync()
    row = machine.keys.parts.of(b"k").keys + b"k"
    return row, host.drive.rows.get(row)


def damage(host, at, bits):
    """Flips `bits` in the row of key "k". With None, the row ends there."""
    row, value = stored_row(host)
    stored = bytearray(value)
    if bits is None:
        del stored[at:]
    else:
        stored[at] ^= bits
    host.drive.rows.write({row: bytes(stored)})


@pytest.mark.slow
@pytest.mark.parametrize("part", HEAD_BYTES)
@simulated
async def test_a_wrong_byte_on_the_leader_leaves_the_others_running_and_equal(fleet, part):
    hosts = await fleet.start(3, functions=[append, push])
    await fleet.place(1, *hosts)
    await hosts[0].server.batch([(append, b"k", VALUE), (push, b"k", b"field")])
    await trio.sleep(1)
    leader = leader_of(hosts)
    healthy = [each for each in hosts if each is not leader]
    damage(leader, HEAD_BYTES[part], 2)
    for host in hosts:
        for call in (append, push):
            outcome = await outcome_of(host.server.call(call, b"k", b"more"))
            assert not isinstance(outcome, Exception) or isinstance(outcome, MultiraftError)
    leader.stop(power_lost=True)
    await trio.sleep(5)
    await healthy[0].server.put(b"other", b"1")
    await trio.sleep(1)
    one, other = ([*each.node.host.group(1).machine.canonical_state()] for each in healthy)
    assert one == other
    assert await healthy[1].server.get(b"other") == b"1"


@pytest.mark.slow
@pytest.mark.parametrize("at", [1, 8])
@simulated
async def test_an_impossible_version_does_not_keep_an_acknowledged_call_from_any_replica(fleet, at):
    hosts = await fleet.start(3, functions=[append])
    await fleet.place(1, *hosts)
    await hosts[0].server.put(b"k", b"1")
    await trio.sleep(1)
    damage(leader_of(hosts), at, 128)
    await leader_of(hosts).server.batch([(append, b"k", b"2"), (append, b"paid", b"yes")])
    await trio.sleep(1)
    for host in hosts:
        assert [await host.server.get(key, stale=True) for key in (b"k", b"paid")] == [b"12", b"yes"]


@pytest.mark.slow
@simulated
async def test_a_leader_that_has_lost_a_write_does_not_undo_it_on_the_others(fleet):
    hosts = await fleet.start(3, functions=[append])
    await fleet.place(1, *hosts)
    await hosts[0].server.put(b"k", b"old")
    await trio.sleep(1)
    leader = leader_of(hosts)
    row, old = stored_row(leader)
    await leader.server.put(b"k", b"new")
    stored_row(leader)
    leader.drive.rows.write({row: old})
    await outcome_of(leader.server.call(append, b"k", b"!"))
    await trio.sleep(1)
    assert [await each.server.get(b"k", stale=True) for each in hosts if each is not leader] == [b"new"] * 2


@pytest.mark.slow
@pytest.mark.parametrize(("at", "bits"), [(18, 128), (12, None)])
@simulated
async def test_a_range_with_a_damaged_row_still_has_a_size(fleet, at, bits):
    (host,) = await fleet.start(1, functions=[push])
    await host.server.batch([(push, b"k", b"field")])
    damage(host, at, bits)
    size, _ = host.node.host.group(1).machine.measure()()
    assert 0 < size < 1 << 63


@pytest.mark.slow
@pytest.mark.parametrize(("at", "bits"), [(0, EXPIRES), (4, None)])
@simulated
async def test_a_row_that_cannot_be_read_stops_its_own_replica_and_is_not_sent(fleet, at, bits):
    *hosts, new = await fleet.start(4)
    await fleet.place(1, *hosts)
    await hosts[0].server.put(b"k", b"1")
    await trio.sleep(1)
    leader = leader_of(hosts)
    damage(leader, at, bits)
    with pytest.raises(struct.error):  # so it is not checked, and cannot outvote a healthy replica
        [*leader.node.host.group(1).machine.canonical_state()]
    await hosts[0].node.move(1, [each.address for each in (*hosts, new)])
    await trio.sleep(30)
    assert "damaged" in str(leader.node.host.groups[1].failed)
    assert new.node.host.group(1).machine.keys.load(b"k").value == b"1"


@pytest.mark.parametrize("value", [b"", bytes(4), bytes([EXPIRES]) + bytes(9)])
def test_a_row_that_cannot_be_read_can_be_cleaned_up(value):
    space = Space.of(1)
    assert others(space, space.keys + b"k", value) == [space.order_row(b"k")]


@pytest.mark.parametrize("own", [b"right", b"wrong"])
@pytest.mark.parametrize("leaders", [b"right", b"wrong"])
def test_a_splice_of_release_0_3_changes_each_replicas_own_value(tmp_path, own, leaders):
    effect = [b"k", [5, len(VALUE), b"!", crc32(leaders + b"!" + VALUE)], 0, 0, 0, False, [], []]
    body = c.evaluated_body(c.body_of([]), [[b"k", 1, True, 0]], dumps([None]), [effect], 2006)
    log = [
        c.Write(b"k", 0, b"1", [], [(b"k", own + VALUE)]),
        c.Write(b"k", 0, b"2", [], [body], expected=c.Expected(2, 0, 1)),
    ]
    with closing(open_machines(tmp_path)) as machines:
        machine = machines(1)
        machine.apply([Entry(at, 1, c.encode(each, c.FORMAT_EFFECTS)) for at, each in enumerate(log, 1)])
        assert machine.keys.load(b"k").value == own + b"!" + VALUE
