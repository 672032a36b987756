"""What programs ask of a group whose keys go elsewhere just then. On a scheduler moved by hand."""

from __future__ import annotations

from itertools import product

import pytest
import trio
import trio.testing

from multiraft.cluster.machine.machines import NOT_MINE, guarded, pack
from multiraft.cluster.routing.verbs import PROGRAM_VERBS
from multiraft.engine.groups.proposals import RUN_BYTES_MAX
from multiraft.errors import GroupMerged, GroupNotFound, MultiraftError, OutcomeUnknown, SnapshotUnavailable
from multiraft.messages import MessageType
from tests.host.machines import BlockingJournal, Journal
from tests.ranges.simulated_cluster import outcome_of
from tests.scheduler.bench_host import Answer, BenchHost


@pytest.mark.parametrize("applied", [0, 1, 2])
@pytest.mark.parametrize("is_merged", [True, False])
async def test_proposals_that_were_applied_before_their_group_ended_are_not_sent_again(
    applied: int, is_merged: bool
) -> None:
    """The router sends all of them elsewhere after an error that says that none was done."""
    host = BenchHost()
    group = host.create(hosts=3)
    host.elect(group)
    before, found = group.raft.last_index, list[object]()

    async def propose() -> None:
        try:
            found.append(await PROGRAM_VERBS["propose_many"](group, [b"k", 3 * [bytes(RUN_BYTES_MAX)]]))
        except MultiraftError as error:
            found.append(type(error))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(propose)
        await trio.testing.wait_all_tasks_blocked()
        host.settle()
        host.hear(group, 2, MessageType.APP_RESP, term=group.raft.term, index=before + applied)
        host.settle()
        assert group.applied == before + applied
        if is_merged:
            group.proposals.put_back_all()
            group.stop(GroupMerged(group.id, 99))
        else:
            group.proposals.put_back(
                max(group.proposals.to_resend(group.raft.term), key=lambda r: r.sequence)
            )
            group.stop(GroupNotFound(group.id))
    (outcome,) = found
    if not is_merged and applied < 2:
        assert outcome is OutcomeUnknown
    elif applied:
        assert isinstance(outcome, list)
        assert len(outcome) == applied
    else:
        assert outcome is GroupMerged


@pytest.mark.parametrize("owned", [*product([True, False], repeat=3)])
async def test_only_the_proposals_behind_the_last_applied_one_are_sent_elsewhere(owned):
    class Reshaped(Journal):
        def apply(self, entries):
            return [1 if next(answers) else NOT_MINE for _ in entries]

    async def propose():
        found.append(await outcome_of(PROGRAM_VERBS["propose_many"](group, [b"k", 3 * [b""]])))

    host, answers, found = BenchHost(machines=lambda _: Reshaped()), iter(owned), []
    host.elect(group := host.create(hosts=3))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(propose)
        await trio.testing.wait_all_tasks_blocked()
        host.settle()
        host.hear(group, 2, MessageType.APP_RESP, term=group.raft.term, index=group.raft.last_index)
        host.settle()
    if [*owned] == sorted(owned, reverse=True):
        assert found == [[1] * sum(owned) or NOT_MINE]
    else:
        assert type(found[0]) is OutcomeUnknown


async def test_a_stale_query_goes_elsewhere_while_the_state_is_replaced() -> None:
    host = BenchHost()
    group = host.create(hosts=3)
    host.receive_snapshot(group, 9)
    while not group.restoring:
        host.passes()
        host.writer.sync()
    assert await PROGRAM_VERBS["query"](group, [b"k", None, True]) is NOT_MINE
    with pytest.raises(SnapshotUnavailable):
        group.stale_query(None)
    with pytest.raises(SnapshotUnavailable):
        await group.local_query(None)


def test_no_query_runs_between_a_restore_and_the_news_of_its_keys() -> None:
    """A key that the snapshot has given away would be reported absent. Nor does one follow a `discard`."""
    host = BenchHost(machines=lambda _: BlockingJournal())
    group = host.create(hosts=3)
    host.receive_snapshot(group, 9)
    while not group.restoring:
        host.passes()
        host.writer.sync()
    answer = Answer()
    host.scheduler.run_query(group, None, answer)
    host.passes()
    assert len(host.apply_executor.jobs) == 1, "the restore"
    host.settle()
    assert answer.told

    answer = Answer()
    host.scheduler.run_query(group, None, answer)
    host.registry.remove_group(group.id, Answer())
    host.settle()
    assert isinstance(answer.error, GroupNotFound)


def test_the_guard_hides_nothing_that_keeps_a_programs_group_safe() -> None:
    class Checked(Journal):
        def check_proposal(self, data: bytes) -> None:
            data.decode()

    class Async(Journal):
        async def sync(self) -> None:  # type: ignore[override]  # the mistake
            """It would never run, and the log be cut all the same."""

    check = guarded(Checked()).check_proposal
    assert check is not None
    check(pack(b"key", b"text"))
    with pytest.raises(UnicodeDecodeError):
        check(pack(b"key", b"\xff"))
    assert "sync is async" in str(BenchHost(machines=lambda _: guarded(Async())).create().failed)
