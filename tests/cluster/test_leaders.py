"""Members that are dead, paused or cut off do not disturb their leader. On simulated hosts."""

import attrs
import pytest
import trio

from multiraft import Group, TransferFailed
from multiraft.cluster.machine.standing import leads
from multiraft.types import DIRECTORY
from tests.cluster.tenant_fleet import revive
from tests.cluster.test_any_key import until
from tests.cluster.word_fleet import kill, move, start
from tests.ranges.simulated_cluster import simulated

pytestmark = pytest.mark.slow

ELECTION_S = 0.5


def group_of(host):
    return host.node.host.group(1)


async def leader_first(fleet):
    hosts = await start(fleet, 3, paused=True)
    await move(fleet, 1, 2, 3)
    return sorted(hosts, key=lambda each: not leads(group_of(each)))


@simulated
async def test_nobody_waits_while_leadership_is_to_go_to_a_host_that_died(fleet):
    """The leader does not begin the transfer, and the caller is told why it failed."""

    async def transfer():
        with pytest.raises(TransferFailed, match=f"its host, {dead.address}, does not answer"):
            await group_of(leader).transfer_leadership(member)
        nursery.cancel_scope.cancel()

    leader, _, dead = await leader_first(fleet)
    member = group_of(dead).member_id
    kill(dead)
    await until(lambda: not group_of(leader).status().progress[member].active)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(transfer)
        while True:
            with trio.fail_after(ELECTION_S / 4):
                await leader.node.propose(b"a", b"word")


@simulated
async def test_a_member_that_was_stopped_for_long_does_not_disturb_its_leader(fleet):
    """Nor does a killed leader that comes back disturb its successor."""
    leader, other, still = await leader_first(fleet)
    term = group_of(leader).status().term
    for times in (1, 2):
        still.pause(6 * ELECTION_S)
        assert await other.node.propose(b"a", b"word") == times
        await trio.sleep(10 * ELECTION_S)
        assert await still.node.query(b"a", "word") == times
        assert leads(group_of(leader))
        assert group_of(leader).status().term == term
    kill(leader)
    await until(lambda: leads(group_of(other)) or leads(group_of(still)))
    assert await still.node.propose(b"a", b"word") == 3
    term = group_of(still).status().term
    await revive(leader)
    await trio.sleep(4 * ELECTION_S)
    assert await leader.node.query(b"a", "word") == 3
    assert {group_of(each).status().term for each in fleet.hosts} == {term}


@simulated
async def test_a_member_that_hears_nobody_asks_first_and_raises_no_term(fleet):
    """Pre-vote: its messages get through, and none reach it."""
    leader, other, deaf = await leader_first(fleet)
    term = group_of(leader).status().term
    fleet.network.block([(leader, deaf), (other, deaf)])
    for _ in range(3):
        await other.node.propose(b"a", b"word")
        await trio.sleep(2 * ELECTION_S)
        await until(lambda: "candidate" in group_of(deaf).status().role)
        assert (group_of(deaf).leader, group_of(deaf).status().term) == (None, term)
    fleet.network.heal()
    assert await deaf.node.query(b"a", "word") == 3
    assert {group_of(each).status().term for each in fleet.hosts} == {term}
    assert leads(group_of(leader))


@pytest.mark.parametrize(
    ("end", "down_s"),
    [("stuck", 6 * ELECTION_S), *(("caught up", each * ELECTION_S) for each in (3, 4, 5, 6))],
)
@simulated
async def test_the_planner_gives_no_leaders_to_a_restarted_host_with_a_backlog(
    fleet, monkeypatch, end, down_s
):
    """Applying takes no simulated time, so a replica only seems to be behind, and to advance."""

    def led():
        return sum(leads(each) for each in host.node.host.groups.values() if each.id != DIRECTORY)

    def has_caught_up(group):
        is_held = is_behind and group.host.config.listen == listen and group.id != DIRECTORY
        return not is_held and real.__get__(group)

    is_behind, real = False, Group.caught_up
    other, _, host = await start(fleet, 3, boundaries=[bytes([each]) for each in b"bcdefghijkl"])
    for each in fleet.hosts:
        kill(each)
        each.config = attrs.evolve(each.config, balance_leaders=True)
        await revive(each)
    await until(lambda: led() >= 3)
    listen = host.node.host.config.listen
    kill(host)
    await trio.sleep(down_s)
    is_behind = True
    monkeypatch.setattr(Group, "caught_up", property(has_caught_up))
    await revive(host)
    for _ in range(30):
        await other.node.propose(b"a", b"word")
        await trio.sleep(1)
        assert led() == 0
    is_behind = end == "stuck"
    await until(lambda: led() > 0)
