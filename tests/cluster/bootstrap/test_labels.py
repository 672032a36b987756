"""Hosts of different applications form no cluster, and nothing is saved or restored by an old table."""

import attrs
import pytest
import trio

from multiraft import ClusterMismatch, MembershipRejected, NoLeader
from multiraft.cluster.bootstrap.identity import PROGRAM, check_alike
from multiraft.label import MACHINES, NAMES_MAX, Label
from multiraft.types import DIRECTORY
from tests.cluster.tenant_fleet import isolate, revive, start
from tests.cluster.test_operators import export
from tests.ranges.simulated_cluster import simulated


def named(names):
    return Label(MACHINES, tuple(names.split()))


@pytest.mark.parametrize(
    ("one", "other", "matches"),
    [
        ("", "shop a:B", True),
        ("shop", "a:B", True),
        ("a:B", "a:C", False),
        ("a:B", "a:C a:B", True),
        ("shop a:B", "a:C", False),
        ("shop a:B", "shop a:C", True),
        ("shop a:B", "bank a:B", False),
        ("shop", "mall shop", True),
    ],
)
def test_which_names_match(one, other, matches):
    assert (named(one).other_application(named(other)) is None) == matches
    assert (named(other).other_application(named(one)) is None) == matches


def test_many_factories_displace_no_chosen_name():
    label = named("shop")
    for number in range(2 * NAMES_MAX):
        label = named(f"a:V{number}").with_names_of(label)
    assert (label.chosen, len(label.factories)) == (["shop"], NAMES_MAX)


def test_format_1():
    text = '{"format": 1, "layer": "machines", "application": ["a:B"], "ranges": "auto", '
    text += '"created": [7], "sparse": true}'
    assert Label.decode(text, "") == attrs.evolve(named("a:B"), created=(7,), sparse=True)


@simulated
async def test_a_new_name_is_accepted_once_any_host_has_both(fleet):
    old, other, new = (each.node.host for each in await start(fleet, 3))
    old.upper.label, new.upper.label = named("a:Old"), named("a:New")
    with pytest.raises(ClusterMismatch, match="'a:Old', not 'a:New'"):
        await check_alike(new, PROGRAM, old.address)
    other.upper.label = named("a:New a:Old")
    assert await check_alike(new, PROGRAM, old.address) == named("a:Old")


@simulated
async def test_a_host_that_is_cut_off_lists_no_ranges_for_a_backup(fleet):
    a, _, lagging = await start(fleet, 3)
    isolate(fleet, lagging)
    await trio.sleep(4)
    group = await a.node.create_range(b"a", b"m")
    with pytest.raises(NoLeader, match="--per-group"):
        await lagging.node.exports.layout()
    fleet.network.heal()
    assert (await lagging.node.exports.layout())["starts"] == {b"a": group}


@pytest.mark.slow
@simulated
async def test_a_restored_range_takes_no_dropped_keys(fleet):
    a, _, lagging, lost = await start(fleet, 4)
    group = await a.node.create_range(b"a", b"z")
    await fleet.place(group, lost)
    export(lost, (await lost.node.host.group(group).snapshot()).path, lagging)
    isolate(fleet, lagging)
    await trio.sleep(4)
    await a.node.split(b"m")
    await trio.sleep(4)
    await a.node.drop_range(b"m")
    lost.stop(power_lost=True)
    with pytest.raises(NoLeader, match="does not confirm"):
        await lagging.node.host.restore_group(group, snapshot="/export/saved")
    fleet.network.heal()
    with pytest.raises(MembershipRejected, match="has no range for the keys"):
        await lagging.node.host.restore_group(group, snapshot="/export/saved")


@pytest.mark.slow
@pytest.mark.parametrize("ranges", ["auto", "explicit"])
@simulated
async def test_a_range_is_recovered_after_the_directory_has_lost_its_quorum(fleet, ranges):
    a, b, survivor = await start(fleet, 3, ranges)
    group = await a.node.create_range(b"", None)
    await fleet.place(group, a)
    await a.node.propose(b"a", b"a:1")
    export(a, (await a.node.host.group(group).snapshot()).path, survivor)
    for host in (a, b):
        host.stop(power_lost=True)
    if ranges == "explicit":
        with pytest.raises(NoLeader, match="force-new"):
            await survivor.node.host.restore_group(group, snapshot="/export/saved")
        await survivor.node.host.force_new_group(DIRECTORY)
    await survivor.node.host.restore_group(group, snapshot="/export/saved")
    assert await survivor.node.propose(b"a", b"a:2") == 2


@pytest.mark.slow
@simulated
async def test_a_forced_range_takes_no_dropped_keys(fleet):
    a, _, lagging, *others = await start(fleet, 5)
    group = await a.node.create_range(b"a", b"z")
    await fleet.place(group, lagging, *others)
    await a.node.propose(b"a", b"a:1")
    lagging.stop(power_lost=False)
    await trio.sleep(4)
    await a.node.split(b"m")
    await trio.sleep(4)
    await a.node.drop_range(b"m")
    for host in others:
        host.stop(power_lost=True)
    await revive(lagging)
    await trio.sleep(8)
    for _ in ("vacant", "created again"):
        with pytest.raises(MembershipRejected, match="were dropped"):
            await lagging.node.host.force_new_group(group)
        await a.node.create_range(b"m", b"z")
    await lagging.node.host.group(group).snapshot()
    lagging.stop(power_lost=True)
    await revive(others[0])
    await others[0].node.host.force_new_group(group)
    assert await others[0].node.propose(b"a", b"a:2") == 2
