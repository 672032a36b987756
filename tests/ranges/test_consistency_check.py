"""The consistency check of a database, on simulated hosts whose rows the tests damage."""

import attrs
import pytest
import trio

from multiraft import MembershipRejected, Role
from multiraft.cluster.control.checks import is_due
from multiraft.cluster.machine.standing import present
from multiraft.ranges import function
from multiraft.ranges.state.rows import NUMBER, pending_rows
from multiraft.storage.snapshots import read_chunks
from tests.ranges.simulated_cluster import simulated


@function("fill")
def fill(item):
    item.value = b""
    item.fields.put(b"name", b"field")


async def start(fleet, count=3):
    hosts = await fleet.start(count, (b"m",), functions=[fill])
    await hosts[0].node.configure(copies=3)
    for group in (1, 2):
        await fleet.place(group, *hosts[:3])
    for key in (b"a", b"b", b"c"):
        await hosts[0].server.put(key, b"right")
    await trio.sleep(1)
    return hosts


def group_of(host):
    return host.node.host.group(1)


def damage(host, key, value=b"wrong"):
    group_of(host).machine.sync()
    row = group_of(host).machine.keys.parts.of(key).keys + key
    host.drive.rows.write({row: host.drive.rows.get(row).replace(b"right", value)})
    host.drive.rows.flush()


async def check(host, **options):
    return await host.node.host.check_group(1, **options)


async def restart(hosts):
    for host in hosts:
        host.stop(power_lost=True)
        host.start()
    await trio.sleep(10)


async def assert_repaired(hosts, value):
    await trio.sleep(20)
    assert (await check(hosts[0], repair=False)).verdict == "consistent"
    assert [each.role for each in present(group_of(hosts[0]))] == [Role.VOTER] * 3
    for host in hosts:
        assert await host.server.get(b"b", stale=True) == value
        assert (await host.node.host._health.look()).verdict == "healthy"
        assert not group_of(host).meta.suspects
        assert not host.scheduler.captures


@pytest.mark.slow
@pytest.mark.parametrize("leads", [False, True])
@simulated
async def test_the_minority_is_exported_and_replaced(fleet, leads):
    *hosts, outsider = await start(fleet, 4)
    victim = next(each for each in hosts if (group_of(each).leader.address == each.address) == leads)
    member = group_of(victim).member_id
    damage(victim, b"b")
    result = await check(victim if leads else outsider)
    assert (result.verdict, result.keys, result.removed) == ("mismatch", (b"b",), (victim.address,))
    await restart(hosts)
    await assert_repaired(hosts, b"right")
    assert group_of(victim).member_id != member
    (path,) = [each.export for each in result.replicas if each.export]
    machine = victim._machines(99)
    machine.restore(read_chunks(victim.files, path))
    assert machine.keys.head(b"b").value == b"wrong"


@pytest.mark.slow
@simulated
async def test_without_a_majority_the_range_stays_as_it_is_until_a_state_is_chosen(fleet):
    *hosts, spare = a, b, c, _ = await start(fleet, 4)
    damage(b, b"b", b"b's")
    damage(c, b"b", b"c's")
    members = present(group_of(a))
    assert "no majority" in (await check(a)).reason
    assert "no checked replica" in (await check(a, keep=spare.address)).reason
    await restart(hosts)
    for host in hosts:
        health = await host.node.host._health.look()
        assert (health.verdict, health.inconsistent) == ("degraded", (1,))
    with pytest.raises(MembershipRejected, match="differ"):
        await a.node.split(b"c")
    with pytest.raises(MembershipRejected, match="differ"):
        await a.node.merge(b"m")
    for target in ([a, b, spare], [a], hosts):
        await a.node.move(1, [each.address for each in target])
        await trio.sleep(10)
        assert present(group_of(a)) == members
    await a.server.put(b"z", b"the neighbour is not left frozen")
    assert (await check(a, keep=c.address)).removed == (a.address, b.address)
    await assert_repaired(hosts, b"c's")
    await a.node.split(b"c")


@pytest.mark.slow
@simulated
async def test_nothing_is_removed_without_an_export(fleet):
    a, b, _ = hosts = await start(fleet)
    damage(b, b"b")
    room = b.files.room
    b.files.room = lambda path: (0, 1) if "diverged" in path else room(path)
    result = await check(a)
    assert "the export failed" in result.reason
    assert len(present(group_of(a))) == 3
    await a.server.put(b"b", b"overwritten")
    await assert_repaired(hosts, b"overwritten")


@pytest.mark.slow
@simulated
async def test_a_host_that_is_down_is_not_checked_and_is_dropped_only_when_dead(fleet):
    a, b, c = hosts = await start(fleet)
    c.stop(power_lost=True)
    await trio.sleep(5)
    assert (await check(a)).verdict == "incomplete"
    damage(b, b"b")
    assert "no majority" in (await check(a)).reason
    assert "was not checked" in (await check(a, keep=a.address)).reason
    await trio.sleep(70)
    assert (await check(a, keep=a.address)).removed == (b.address, c.address)
    c.start()
    await assert_repaired(hosts, b"right")


@simulated
async def test_every_part_of_the_state_is_compared(fleet):
    a, b, _ = await start(fleet)
    await a.server.retain_changes(b"", None, 3600)
    await a.server.call(fill, b"h", idempotency_key="once")
    await a.server.delete(b"c")
    await trio.sleep(2)
    group_of(b).machine.sync()
    keys, rows = group_of(b).machine.keys, b.drive.rows
    for part, prefix in {
        b"h": keys.parts.of(b"h").fields,
        b"a": keys.parts.of(b"a").keys + b"a",
        "change history": keys.history.segments[0].space.start,
        "idempotency keys": keys.side.of(b"h").start,
        "deleted versions": pending_rows(1) + NUMBER.pack(1 << 32),
        "receipts and locks": pending_rows(1),
    }.items():
        row, value = next(rows.iterate(prefix, b"\xff"))
        rows.write({row: None})
        assert (await check(a, repair=False)).keys == (part,)
        rows.write({row: value})
    keys.time += 10**9
    assert (await check(a, repair=False)).keys == ("time",)


@pytest.mark.slow
@simulated
async def test_a_cluster_checks_itself_and_repairs_unless_paused(fleet):
    a, b, _ = hosts = await start(fleet)
    for host in hosts:
        host.config = attrs.evolve(host.config, check_interval_s=20)
    damage(b, b"b")
    await restart(hosts)
    await trio.sleep(25)
    assert (await a.node.host._health.look()).inconsistent == (1,)
    await a.node.configure(paused=False)
    await trio.sleep(20)
    await assert_repaired(hosts, b"right")


def test_each_group_is_due_once_per_interval_and_they_are_spread():
    hours = [[group for group in range(480) if is_due(group, 24, hour, hour + 1)] for hour in range(7, 31)]
    assert sorted(group for each in hours for group in each) == [*range(480)]
    assert max(map(len, hours)) < 40
