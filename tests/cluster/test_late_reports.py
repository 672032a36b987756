"""Reports of a range that reach the directory group after its keys were dropped and created again."""

from types import SimpleNamespace

import pytest
import trio

from multiraft import KeyRange, MembershipRejected, MultiraftError
from multiraft.cluster.control import provisioning, reconciler
from multiraft.cluster.machine.standing import key_range
from multiraft.cluster.model.news import News
from multiraft.cluster.model.table import GroupRow, Table
from multiraft.engine.membership.merges import Merges
from tests.cluster.tenant_fleet import Lists, isolate, restart, revive, start
from tests.ranges.hosts import reshape, until
from tests.ranges.simulated_cluster import simulated

pytestmark = pytest.mark.slow


def listed(host):
    return [each.id for each in host.node.status().groups]


def hold_reports(patch):
    patch.setattr(News, "first", lambda *_: ([], []))


async def split(host, key):
    """Returns the new range's first report."""
    await reshape(host.node.split, key)
    await host.node.query(key, key)
    await trio.sleep(2)
    (group,) = (each for each in host.node.host.groups.values() if key in (key_range(each) or ()))
    return host.node.router.row_of(group, key_range(group)).encoded()


@pytest.mark.parametrize("begins", [b"a", b"m"])
@pytest.mark.parametrize("is_older", [False, True])
@simulated
async def test_reports_of_merged_ranges_leave_no_row(fleet, monkeypatch, begins, is_older):
    a, *_ = hosts = await start(fleet, 3)
    await a.node.create_range(b"a", b"z")
    with monkeypatch.context() as patch:
        hold_reports(patch)
        if is_older:  # 0.4 reports no merge before the seal, so the row comes and has to be removed
            patch.setattr(provisioning, "merged_into", lambda _: [])
        in_flight = [await split(a, key) for key in (b"m", b"t")]
        for key in (b"t", b"m"):
            await reshape(a.node.merge, key)
        await reshape(a.node.drop_range, b"a")
        new = await a.node.create_range(begins, b"z")
        await provisioning.propose(a.node.router, "groups", in_flight)
        assert len(listed(a)) == (3 if is_older else 1)
        if is_older:
            await restart(*hosts)
    await trio.sleep(10)
    assert all(listed(host) == [new] and host.node.router.table.complete for host in hosts)
    assert await a.node.propose(b"u", b"u:1") == 1


@pytest.mark.parametrize("begins", [b"a", b"m"])
@pytest.mark.parametrize(("is_in_flight", "is_older"), [(False, False), (False, True), (True, False)])
@simulated
async def test_an_unreported_part_of_a_force_dropped_range_is_deleted(
    fleet, monkeypatch, begins, is_in_flight, is_older
):
    if is_older:  # 0.4 does not record the keys
        monkeypatch.setattr(Table, "announce_unsealed", lambda *_: None)
    a, _, c = await start(fleet, 3)
    await a.node.configure(copies=1)
    old = await a.node.create_range(b"a", b"z")
    await a.node.move(old, [c.address])
    await until(lambda: a.node.host.hosts_of(old) == [c.address])
    await c.node.propose(b"p", b"p:old")
    with monkeypatch.context() as patch:
        hold_reports(patch)
        report = await split(c, b"m")
        c.stop(power_lost=False)
    await trio.sleep(5)
    await a.node.drop_range(b"a", force=True)
    new = await a.node.create_range(begins, b"z")
    divisions = a.node.router.table.divisions + is_in_flight
    if is_in_flight:
        await provisioning.propose(a.node.router, "groups", [report])
    await revive(c)
    await until(lambda: ("discard", report[0]) in c.calls)
    await trio.sleep(3)
    assert listed(a) == [new]
    assert a.node.router.table.divisions == divisions + 1, "it was not listed meanwhile"
    assert await c.node.query(b"p", b"p") == []


@simulated
async def test_a_range_stays_whose_parent_is_elsewhere_and_has_not_reported_the_split(fleet, monkeypatch):
    async def without_parent(router, what, *told):
        told = [[row for row in told[0] if row[0] != parent]] if what == "groups" else told
        return await provisioning.propose(router, what, *told)

    hosts = await start(fleet, 3)
    node = hosts[0].node
    await node.configure(copies=1)
    await node.create_range(b"a", b"z")
    await node.drop_range(b"a")
    parent = await node.create_range(b"a", b"z")
    *_, other, home = sorted(hosts, key=lambda each: parent in each.node.host.groups)
    await node.propose(b"p", b"p:1")
    monkeypatch.setattr(reconciler, "propose", without_parent)
    right, *_ = await split(home, b"m")
    await until(lambda: right in listed(home))
    await node.move(right, [other.address])
    await until(lambda: "still listed" in other.node.reconciler.waits.get(right, ""))
    assert await node.propose(b"p", b"p:2") == 2


async def force_drop_with_a_part(fleet, monkeypatch):
    """Returns the range that has the keys now, and the part's report. The third host has it, and is down."""
    a, _, c, _ = await start(fleet, 4, running=3)
    await a.node.configure(copies=1)
    old = await a.node.create_range(b"a", b"z")
    await a.node.move(old, [c.address])
    await until(lambda: a.node.host.hosts_of(old) == [c.address])
    with monkeypatch.context() as patch:
        hold_reports(patch)
        report = await split(c, b"m")
        c.stop(power_lost=False)
    await trio.sleep(5)
    await a.node.drop_range(b"a", force=True)
    new = await a.node.create_range(b"a", b"z")
    await a.node.propose(b"u", b"u:new")
    return new, report


@simulated
async def test_hosts_join_and_keys_are_served_though_a_late_part_never_returns(fleet, monkeypatch):
    new, report = await force_drop_with_a_part(fleet, monkeypatch)
    a, *_, d = fleet.hosts
    second = [report[0] + 1, b"t", *report[2:]]
    await provisioning.propose(a.node.router, "groups", [report, second])
    await revive(d)
    assert listed(d) == [new]
    assert await d.node.propose(b"u", b"u:2") == 2


@pytest.mark.parametrize("key", [b"m", b"p"])
@simulated
async def test_a_late_part_deletes_no_part_of_the_new_range(fleet, monkeypatch, key):
    new, report = await force_drop_with_a_part(fleet, monkeypatch)
    a, b, c, _ = fleet.hosts
    home = a if new in a.node.host.groups else b
    with monkeypatch.context() as patch:
        hold_reports(patch)
        right, *_ = await split(home, key)
        await provisioning.propose(a.node.router, "groups", [report])
    await revive(c)
    await trio.sleep(10)
    assert ("discard", right) not in home.calls
    if key == b"p":
        assert listed(a) == [new, right]
        assert await c.node.propose(b"u", b"u:2") == 2


@simulated
async def test_a_replica_that_missed_a_split_unlists_nothing(fleet):
    a, _, c = await start(fleet, 3)
    await a.node.create_range(b"a", b"z")
    await a.node.drop_range(b"a")
    parent = await a.node.create_range(b"a", b"z")
    lagging = await c.node.host.wait_group(parent)
    isolate(fleet, c)
    await trio.sleep(5)
    right = GroupRow.decoded(await split(a, b"m"))
    fleet.network.heal()
    assert "still listed" in await c.node.reconciler.provisioning.unlist_if_stray(right, lagging, list)


@pytest.mark.parametrize("key", [b"f", b"m"])
@simulated
async def test_a_report_in_flight_is_refused_after_its_keys_were_created_and_split(fleet, monkeypatch, key):
    in_flight = []

    async def delay(_, *command):
        in_flight.append(command)
        await trio.sleep_forever()

    a, b, c = await start(fleet, 3)
    await a.node.configure(copies=1)
    old = await a.node.create_range(b"a", b"z")
    await a.node.move(old, [c.address])
    await until(lambda: a.node.host.hosts_of(old) == [c.address])
    await trio.sleep(10)
    with monkeypatch.context() as patch:
        with monkeypatch.context() as held:
            hold_reports(held)
            await split(c, b"m")
        patch.setattr(reconciler, "propose", delay)
        await until(lambda: in_flight)
        c.stop(power_lost=False)
    await trio.sleep(5)
    await a.node.drop_range(b"a", force=True)
    new = await a.node.create_range(b"a", b"z")
    await a.node.propose(b"u", b"u:new")
    right, *_ = await split(a if new in a.node.host.groups else b, key)
    with pytest.raises(MembershipRejected, match="since its report"):
        await provisioning.propose(a.node.router, *in_flight[0])
    assert listed(a) == [new, right]


@simulated
async def test_a_part_that_returns_after_a_split_of_the_new_range_never_takes_its_keys(fleet, monkeypatch):
    new, report = await force_drop_with_a_part(fleet, monkeypatch)
    a, b, c, _ = fleet.hosts
    right, *_ = await split(a if new in a.node.host.groups else b, b"f")
    await revive(c)
    await a.node.move(right, [c.address])
    await trio.sleep(20)
    for count, key in enumerate([b"g", b"h", b"i", b"j", b"k"], 2):
        await reshape(a.node.split, key)
        await trio.sleep(10.13)
        assert await a.node.propose(b"u", b"u:more") == count
    assert ("discard", report[0]) in c.calls


@pytest.mark.parametrize("caller", [0, 2])
@simulated
async def test_a_part_that_stays_takes_no_write_while_the_new_range_splits(fleet, monkeypatch, caller):
    new, _ = await force_drop_with_a_part(fleet, monkeypatch)
    a, b, c, _ = fleet.hosts
    right, *_ = await split(a if new in a.node.host.groups else b, b"m")
    await revive(c)
    await a.node.move(right, [c.address])
    await trio.sleep(20)
    async with trio.open_nursery() as nursery:
        for count in range(2, 80):
            if key := {5: b"p", 45: b"r"}.get(count):
                nursery.start_soon(reshape, c.node.split, key)
            assert await fleet.hosts[caller].node.propose(b"u", b"u:more") == count
            await trio.sleep(0.1)


@pytest.mark.parametrize("key", [b"f", b"m", b"p"])
@pytest.mark.parametrize("restarts", [False, True])
@simulated
async def test_a_part_that_returns_during_a_half_reported_split_takes_nothing(
    fleet, monkeypatch, key, restarts
):
    """The table has a gap then, which the part may fit exactly."""
    new, report = await force_drop_with_a_part(fleet, monkeypatch)
    a, b, c, _ = fleet.hosts
    home = a if new in a.node.host.groups else b

    async def without_the_new_half(router, what, *told):
        if what == "groups" and router.host.address == home.address:
            told = [[row for row in told[0] if row[0] == new]]
        return await provisioning.propose(router, what, *told)

    with monkeypatch.context() as patch:
        patch.setattr(reconciler, "propose", without_the_new_half)
        right, *_ = await split(home, key)
        await until(lambda: not a.node.router.table.complete)
        if restarts:
            await restart(a, b)
        c.start()
        await trio.sleep(10)
        assert listed(a) == [new]
    await trio.sleep(10)
    assert listed(a) == [new, right]
    assert ("discard", report[0]) in c.calls
    assert await c.node.propose(b"u", b"u:2") == 2


@pytest.mark.parametrize("is_merging", [False, True])
@simulated
async def test_all_parts_are_discarded_before_a_new_range_with_their_keys_is_made(
    fleet, monkeypatch, is_merging
):
    a, *_ = hosts = await start(fleet, 5)
    await a.node.configure(copies=2)
    old = await a.node.create_range(b"a", b"z")
    lost = hosts[3:]
    await a.node.move(old, [each.address for each in lost])
    await until(lambda: {*a.node.host.hosts_of(old)} == {each.address for each in lost})
    with monkeypatch.context() as patch:
        hold_reports(patch)
        parts = [(await split(lost[0], key))[0] for key in (b"f", b"m")]
        if is_merging:  # the frozen part cannot be deleted before the range that may need it
            monkeypatch.setattr(Merges, "_drive", lambda *_: None)
            with trio.move_on_after(5):
                await reshape(lost[0].node.merge, b"f")
            assert lost[0].node.host.group(parts[0]).frozen
        for host in lost:
            host.stop(power_lost=False)
    await trio.sleep(5)
    await a.node.drop_range(b"a", force=True)
    new = await a.node.create_range(b"g", b"z")
    await a.node.configure(copies=1)
    await a.node.move(new, [lost[0].address])
    delete = provisioning.Provisioning._delete

    async def delete_a_part_late(self, group):
        await trio.sleep(10 * (group.id == parts[0]))
        return await delete(self, group)

    monkeypatch.setattr(provisioning.Provisioning, "_delete", delete_a_part_late)
    await revive(lost[0])  # its parts have no quorum
    await until(lambda: ("make", new) in lost[0].calls)
    before = lost[0].calls[: lost[0].calls.index(("make", new))]
    assert {("discard", each) for each in parts} <= {*before}
    await until(lambda: ("discard", old) in lost[0].calls)


@simulated
async def test_a_part_outside_the_dropped_keys_survives_a_forced_drop(fleet, monkeypatch):
    a, _, c = await start(fleet, 3)
    await a.node.configure(copies=1)
    old = await a.node.create_range(b"a", b"z")
    await a.node.move(old, [c.address])
    await until(lambda: a.node.host.hosts_of(old) == [c.address])
    await c.node.propose(b"u", b"u:1")
    with monkeypatch.context() as patch:
        hold_reports(patch)
        right, *_ = await split(c, b"m")
        left = c.node.router.row_of(c.node.host.group(old), KeyRange(b"a", b"m"))
        await provisioning.propose(a.node.router, "groups", [left.encoded()])
        c.stop(power_lost=False)
    await trio.sleep(5)
    await a.node.drop_range(b"a", force=True)
    new = await a.node.create_range(b"a", b"m")
    await revive(c)
    await until(lambda: listed(a) == [new, right])
    assert await a.node.propose(b"u", b"u:2") == 2


@simulated
async def test_a_replica_whose_discard_fails_condemns_no_later_range(fleet, monkeypatch):
    def discard(machine):
        if machine.group == old:
            raise OSError("busy")

    a, _, c = await start(fleet, 3)
    await a.node.configure(copies=1)
    old = await a.node.create_range(b"a", b"z")
    await a.node.move(old, [c.address])
    await until(lambda: a.node.host.hosts_of(old) == [c.address])
    with monkeypatch.context() as patch:
        hold_reports(patch)
        await split(c, b"m")
        c.stop(power_lost=False)
    await trio.sleep(5)
    await a.node.drop_range(b"a", force=True)
    monkeypatch.setattr(Lists, "discard", discard)
    await revive(c)
    monkeypatch.setattr(provisioning, "choose_hosts", lambda *_: [c.number])
    new = await a.node.create_range(b"m", b"z")
    await a.node.propose(b"u", b"u:1")
    with monkeypatch.context() as patch:
        hold_reports(patch)
        right, *_ = await split(c, b"p")
        await restart(c)
        await trio.sleep(10)
    await until(lambda: listed(a) == [new, right])
    assert await a.node.propose(b"u", b"u:2") == 2


@simulated
async def test_a_range_that_has_stopped_everywhere_is_dropped_without_its_listed_half(fleet, monkeypatch):
    async def without_parent(router, what, *told):
        told = [[row for row in told[0] if row[0] != parent]] if what == "groups" else told
        return await provisioning.propose(router, what, *told)

    a, *_ = hosts = await start(fleet, 3)
    parent = await a.node.create_range(b"a", b"z")
    await a.node.propose(b"u", b"u:1")
    monkeypatch.setattr(reconciler, "propose", without_parent)
    right, *_ = await split(a, b"m")
    await until(lambda: right in listed(a))
    with pytest.raises(MultiraftError):
        await a.node.propose(b"b", b"no colon")
    # The last replica may never hear of the commit.
    await until(lambda: sum(bool(each.node.host.group(parent).failed) for each in hosts) >= 2)
    await a.node.drop_range(b"a")
    assert listed(a) == [right]
    assert await a.node.propose(b"u", b"u:2") == 2


@pytest.mark.parametrize("is_older", [False, True])
@simulated
async def test_a_part_condemns_nothing_in_the_keys_of_another_forced_drop(fleet, monkeypatch, is_older):
    """The directory is told that the part ended in the other dropped range."""

    async def create(begins, ends, *hosts):
        await a.node.configure(copies=len(hosts))
        monkeypatch.setattr(provisioning, "choose_hosts", lambda *_: [each.number for each in hosts])
        return await a.node.create_range(begins, ends)

    a, _, _, d, e = await start(fleet, 5)
    ids = iter(range(1000, 2000))  # the first range has the lowest
    chance = SimpleNamespace(randint=lambda *_: next(ids))
    monkeypatch.setattr(provisioning, "random", SimpleNamespace(SystemRandom=lambda: chance))
    await create(b"a", b"k", d)
    await create(b"k", b"z", *([e] if is_older else [d, e]))
    with monkeypatch.context() as patch:
        hold_reports(patch)
        part, *_ = await split(e, b"p")
        d.stop(power_lost=False)
        await trio.sleep(5)
        await a.node.drop_range(b"a", force=True)
        new = await create(b"a", b"k", e)
        await a.node.propose(b"g", b"g:1")
        right, *_ = await split(e, b"f")
        e.stop(power_lost=False)
        await trio.sleep(5)
        if is_older:
            patch.setattr(Table, "announce_unsealed", lambda *_: None)
        await a.node.drop_range(b"k", force=True)
        other = await create(b"k", b"z", a)
        for host in (d, e):
            host.start()
            await trio.sleep(10)
    await trio.sleep(10)
    assert listed(a) == [new, right, other]
    assert ("discard", part) in e.calls
    assert await a.node.propose(b"g", b"g:2") == 2
