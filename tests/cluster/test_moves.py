"""Groups move between simulated hosts, and requests find them."""

import pytest
import trio

from multiraft import MultiraftError, OutcomeUnknown, Role
from multiraft.cluster.control import reconciler
from multiraft.cluster.control.reconciler import AGAIN_S, ANSWER_S, Reconciler
from multiraft.cluster.machine.standing import stand
from multiraft.cluster.model.news import News
from multiraft.testing.simulator.process import DATA_DIR
from tests.cluster.tenant_fleet import revive
from tests.cluster.test_any_key import Words, place, until
from tests.cluster.word_fleet import (
    kill,
    move,
    placed,
    start,
)
from tests.ranges.simulated_cluster import simulated

pytestmark = pytest.mark.slow


@simulated
async def test_a_group_moves_while_it_is_written_to(fleet):
    hosts = await start(fleet, 5, paused=True)
    done, counts = trio.Event(), []

    async def write(through):
        while not done.is_set():
            counts.append(await through.propose(b"a", b"word"))
            await trio.sleep(0.1)

    async with trio.open_nursery() as nursery:
        for host in hosts:
            nursery.start_soon(write, host.node)
        for target in ([1, 2, 3], [3, 4, 5], [4], [1], [2, 5]):
            await move(fleet, *target)
        done.set()
    assert sorted(counts) == list(range(1, 1 + len(counts))), "each was applied once"
    assert await hosts[0].node.query(b"a", "word") == len(counts)
    roles = [each.role.value for each in hosts[0].node.router.table.groups[1].members]
    assert sorted(roles) == ["learner", "voter"]


@simulated
async def test_a_group_moves_although_hosts_answer_late(fleet, monkeypatch):
    stands = Reconciler._stands

    async def late(self, body):
        await trio.sleep(1.5 * ANSWER_S)
        return bytes(await stands(self, body))

    monkeypatch.setattr(Reconciler, "_stands", late)
    await start(fleet, 2, paused=True)
    await move(fleet, 2)


@simulated
async def test_a_member_that_says_it_is_busy_stays_for_longer_than_a_silent_one(fleet, monkeypatch):
    """A client that waits there would never learn the outcome of its write."""
    monkeypatch.setattr(reconciler, "stand", lambda *given: stand(*given)._replace(busy=True))
    first, _ = await start(fleet, 2, paused=True)
    await move(fleet, 1, 2)
    began = trio.current_time()
    await move(fleet, 1)
    assert trio.current_time() - began > reconciler.BUSY_TIMES * first.config.leader_wait_s


@simulated
async def test_a_move_does_not_wait_for_a_voter_that_its_host_lacks(fleet):
    """The host missed the split, and is back. Until that voter is replaced, another loss stops the group."""
    first, second, third, fourth = await start(fleet, 4, paused=True)
    await move(fleet, 1, 2, 3)
    kill(third)
    right = await first.node.split(b"m")
    await until(lambda: right in first.node.router.table.groups)
    await move(fleet, 1, 2, 4)
    kill(fourth)  # holds the second move back
    await first.node.move(right, [1, 2, 4])
    await revive(third, fourth)
    began = trio.current_time()
    await placed(fleet, 1, 2, 4, group=right)
    assert trio.current_time() - began < first.config.leader_wait_s / 2
    kill(second)
    await trio.sleep(2)
    assert await third.node.propose(b"word", b"word") == 1


@simulated
async def test_a_group_that_moves_all_day_weighs_no_more_than_before(fleet):
    hosts = await start(fleet, 4, paused=True)
    for target in ([1, 2], [3, 4], [1, 2], [3, 4], [1, 2]):
        await move(fleet, *target)
    for host in hosts[:2]:
        removed = [each for each in host.node.host.group(1).members.values() if each.role is Role.REMOVED]
        assert len(removed) <= 2, "those of the last move"
    noted = ["departed.json" in host.files.list(DATA_DIR) for host in hosts]
    assert noted == [True, False, False, False], "only the first replica was not made by joining"


@simulated
async def test_what_a_host_does_not_know_how_to_do_was_certainly_not_done(fleet):
    """A host of a later version may ask for it."""
    first, _ = await start(fleet, 2, paused=True)
    await move(fleet, 2)
    with pytest.raises(MultiraftError, match="KeyError: 'bake'") as raised:
        await first.node.router.at_group(1, "bake", [], again=False)
    assert not isinstance(raised.value, OutcomeUnknown)


class Secretive(Words):
    """Its answer to `None` cannot be encoded."""

    def query(self, request):
        return self if request is None else super().query(request)


@simulated
async def test_what_cannot_go_to_other_hosts_is_a_type_error_wherever_the_group_is(fleet):
    hosts = await start(fleet, 2, machine=Secretive, paused=True)
    await move(fleet, 2)
    for host in hosts:
        for request in (None, object()):
            with pytest.raises(TypeError, match="cannot be encoded for other hosts"):
                await host.node.query(b"a", request)


@simulated
async def test_a_group_that_has_left_all_hosts_of_its_row_is_found(fleet, monkeypatch):
    """The table never hears of the move. The removed member knows, and tells the third host too."""
    first, _, third = await start(fleet, 3, paused=True)
    await move(fleet, 1)
    monkeypatch.setattr(News, "first", lambda *_: ([], []))
    await first.node.move(1, [2])
    await until(lambda: first.node.host.groups[1].removed is not None)
    assert [each.address for each in third.node.router.table.groups[1].members] == [first.address]
    assert await first.node.propose(b"a", b"word") == 1
    assert await third.node.propose(b"a", b"word") == 2


@simulated
async def test_a_removed_copy_stays_while_a_voter_may_need_it(fleet):
    """A voter may not know of the removal yet, and need the removed member's vote to learn of it."""
    first, second, third, fourth = await start(fleet, 4, paused=True)
    await move(fleet, 1, 2, 4)
    group = first.node.host.group(1)
    await group.transfer_leadership(group.member_id)
    kill(fourth)
    looked_at = second.node.reconciler
    looked_at._busy.add(1)  # it does not look at the group before the third host is down
    await first.node.move(1, [1, 3, 4])
    await until(lambda: place(second.node, 1)[0] == (1, 3, 4))
    kill(third)
    looked_at._busy.discard(1)
    await until(lambda: "may not know yet" in str(looked_at.waits.get(1)))
    await trio.sleep(4 * AGAIN_S)
    assert 1 in second.node.host.groups, "of three voters only one says that it knows"
    await revive(fourth)
    await until(lambda: 1 not in second.node.host.groups)


@simulated
async def test_a_copy_that_is_wanted_back_waits_for_no_dead_voter(fleet):
    """The host of a removed member may be the only one that can replace the voter that does not answer."""
    first, second, _, fourth = await start(fleet, 4, paused=True)
    await move(fleet, 1, 2, 4)
    kill(fourth)
    await first.node.move(1, [1, 3, 4])
    await until(lambda: place(second.node, 1)[0] == (1, 3, 4))
    await move(fleet, 1, 2, 3)
