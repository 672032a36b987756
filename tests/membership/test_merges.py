"""What a leader looks at before its group is frozen, and what a union waits for."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import attrs
import pytest

from multiraft.engine.groups.group import Group
from multiraft.engine.groups.members import Change, Step, Verb
from multiraft.engine.groups.unions import LEFT_IS_BEHIND, MANY_MERGES, Freeze, Gone, Thaw, Unite
from multiraft.engine.membership import merges
from multiraft.engine.membership.merges import Merges
from multiraft.errors import GroupMerged, MembershipRejected
from multiraft.events import MergeAborted
from multiraft.interfaces import StateMachine
from multiraft.messages import MessageType
from multiraft.types import KeyRange, Member, Role
from tests.host.machines import Journal
from tests.host.test_forced_merges import LEFT, RIGHT, TERM, Taking, frozen_pair, go_on, hear
from tests.host.test_recovery import data_of
from tests.scheduler.bench_host import Answer, BenchHost
from tests.sim.merge_mutants import frozen_groups_are_captured
from tests.sim.mutants import replaced


class Willing(Journal):
    def check_merge(self, right: StateMachine) -> None:
        """Any."""


class Uniting(Willing, Taking):
    """Takes in any."""


def refusal(*change: Callable[[Group, Group], None], version: int = 0, answering: bool = True) -> str | None:
    """Why group 8, which is led here, is not frozen for group 7; None: it is."""
    host = BenchHost(machines=lambda _: Willing())
    left, right = host.create(7, hosts=3), host.create(8, hosts=3)
    host.elect(right)
    host.acknowledge(right, *((2, 3) if answering else (2,)))
    for each in change:
        each(left, right)
    answer = host.change(right, Change(merging=Freeze(7, left.generation, version, (1, 2, 3))))
    assert right.frozen is (answer.error is None)
    if answer.error is None:
        return None
    assert isinstance(answer.error, MembershipRejected)
    return answer.error.reason


def test_a_group_is_frozen_for_a_neighbour_on_hosts_that_answer() -> None:
    assert refusal() is None
    assert refusal(answering=False) == "member 3 of group 8 does not answer: a merge needs all replicas"


@pytest.mark.parametrize(
    ("version", "reason"), [(5, LEFT_IS_BEHIND), (-1, "the members of group 7 were changed meanwhile")]
)
def test_the_left_group_has_to_be_at_the_version_that_was_asked_for(version: int, reason: str) -> None:
    assert refusal(version=version) == reason


@pytest.mark.parametrize(
    "state",
    [
        {"sealed": True},
        {"frozen": Freeze(6, 1, 0, (1, 2, 3))},
        {"key_range": KeyRange(b"a", b"m")},
        {"members": {id_: Member(id_, f"h{id_}:1") for id_ in (1, 2)}},
        {
            "members": {
                id_: Member(id_, f"h{id_}:1", Role.VOTER if id_ < 3 else Role.LEARNER) for id_ in (1, 2, 3)
            }
        },
    ],
)
def test_no_group_is_frozen_for_one_that_cannot_take_it(state: dict[str, Any]) -> None:
    def change(left: Group, _: Group) -> None:
        left.membership = attrs.evolve(left.membership, **state)

    assert refusal(change) is not None


def led_pairs(count: int) -> tuple[BenchHost, list[tuple[Group, Change]]]:
    """Right groups that are led here, and what freezes each. Their left groups have no leader."""
    host = BenchHost(machines=lambda _: Willing())
    pairs = []
    for number in range(count):
        left, right = host.create(10 + number, hosts=3), host.create(20 + number, hosts=3)
        host.elect(right)
        host.acknowledge(right, 2, 3)
        pairs.append((right, Change(merging=Freeze(left.id, left.generation, 0, (1, 2, 3)))))
    return host, pairs


def test_a_host_has_four_frozen_groups_at_most() -> None:
    host, (*four, fifth) = led_pairs(5)
    for right, freeze in four:
        host.change(right, freeze)
        host.acknowledge(right, 2, 3)
        assert right.status().frozen is not None
    assert MANY_MERGES in str(host.change(*fifth).error)
    first, _ = four[0]
    host.change(first, Change(merging=Thaw()))
    host.acknowledge(first, 2, 3)
    assert host.change(*fifth).error is None
    assert fifth[0].frozen


def test_freezes_that_are_not_committed_yet_count_as_well() -> None:
    """Their callers wait already, and merges that are asked for at once would all pass."""
    host, (*four, fifth) = led_pairs(5)
    assert [host.change(*each).error for each in four] == [None] * 4
    assert MANY_MERGES in str(host.change(*fifth).error)


@pytest.mark.parametrize("united", [False, True])
def test_programs_are_told_of_a_merge_that_came_to_nothing(united: bool) -> None:
    host, left, right, unite = frozen_pair()
    events = host.scheduler.events.reader(100)
    index = hear(host, left, unite) if united else hear(host, right, Thaw())
    go_on(host)
    told = [(each.group, each.right, each.index) for each in events._queue if isinstance(each, MergeAborted)]
    assert told == ([] if united else [(LEFT, RIGHT, index)])


@pytest.mark.parametrize("answers", [True, False])
def test_a_member_that_had_no_time_to_answer_is_waited_for(answers: bool) -> None:
    """Just after an election, where its host is there; and not for long."""
    host = BenchHost(machines=lambda _: Willing())
    left, right = host.create(7, hosts=3), host.create(8, hosts=3)
    host.elect(right)
    host.acknowledge(right, 2)
    host.scheduler._attachments.session(right.routes[3]).is_open = True
    answer = host.change(right, Change(merging=Freeze(7, left.generation, 0, (1, 2, 3))))
    assert (answer.error, right.frozen) == (None, False)
    if answers:
        host.acknowledge(right, 3)
        assert (answer.error, right.frozen) == (None, True)
    else:
        host.tick(3)
        assert "member 3 of group 8 does not answer" in str(answer.error)


def test_a_snapshot_does_not_overtake_a_union_that_waits_for_the_right_group() -> None:
    """After a start both replay their logs. The union would be applied to the later state."""
    host = BenchHost(machines=lambda _: Taking(), max_apply_bytes=1024)
    left, right = host.create(LEFT, hosts=3), host.create(RIGHT, hosts=3)
    for _ in range(60):
        hear(host, right, bytes(1000))
    frozen_at = hear(host, right, Freeze(LEFT, left.generation, 0, (1, 2, 3)))
    unite = Unite(RIGHT, right.generation, frozen_at, TERM, None)
    hear(host, left, b"left")
    united_at = hear(host, left, unite, committed=False)
    behind: list[bytes | Gone] = [b"two", Gone(RIGHT, 2), b"pieces of work"]
    last = max(hear(host, left, each, commit=united_at - 1) for each in behind)
    members = left.membership.changed(Change(merging=unite), united_at)
    batch = host.store.batch()
    batch.hard_state(LEFT, attrs.evolve(left.log.hard_state, commit=last))
    host.scheduler.submit(batch, lambda: None)
    host.settle()

    host = BenchHost(host.power_cut(), machines=lambda _: Taking(), max_apply_bytes=1024)
    left, right = host.scheduler.groups[LEFT], host.scheduler.groups[RIGHT]
    host.scheduler.run_pass()
    host.scheduler.run_pass()
    assert left.restoring, "the union waits"
    assert right.applied < frozen_at
    host.receive_snapshot(left, 500, members)
    for _ in range(100):
        host.scheduler.run_pass()
        host.writer.sync()
        host.snapshot_executor.run()
    go_on(host)
    assert (left.applied, left.failed, data_of(left)) == (500, None, [b"x"])
    assert not left.applying, "or the next snapshot would wait for ever"


def test_a_union_waits_until_a_learner_has_the_freeze() -> None:
    """Its host would have to unite what it lacks, and nobody is left to ask."""
    host = BenchHost(machines=lambda _: Uniting())
    left, right = host.create(LEFT, hosts=3), host.create(RIGHT, hosts=3)
    for group in (left, right):
        host.elect(group)
        host.acknowledge(group, 2, 3)
        host.change(group, Change((Step(Verb.DEMOTE, 3),)))
        host.acknowledge(group, 2, 3)
        assert group.raft.progress[3].is_learner
        host.acknowledge(group, 3)
    last = left.raft.last_index
    host.change(right, Change(merging=Freeze(LEFT, left.generation, left.membership.version, (1, 2, 3))))
    host.acknowledge(right, 2)
    assert right.status().frozen == LEFT
    assert left.raft.last_index == last, "all voters have the freeze, and that is not enough"
    host.acknowledge(right, 3)
    assert left.raft.last_index == last + 1
    host.acknowledge(left, 2)
    assert [union.group for union in left.membership.unions] == [RIGHT]


@pytest.mark.parametrize("united", [False, True])
@pytest.mark.parametrize("stage", ["queued", "asked", "confirmed"])
def test_no_read_passes_a_freeze_however_far_it_has_got(stage: str, united: bool) -> None:
    """On a follower that lags: other hosts may have merged, and acknowledged writes in the left group."""
    host, read = BenchHost(machines=lambda _: Taking()), Answer()
    left, right = host.create(LEFT, hosts=3), host.create(RIGHT, hosts=3)
    index = hear(host, right, Freeze(LEFT, left.generation, 0, (1, 2, 3)), committed=False)

    def ask() -> None:
        right.reads.queued.append(read)
        host.scheduler.mark_dirty(right)
        host.settle()

    def confirm() -> None:
        for asked in host.wires.messages(MessageType.READ_INDEX):
            fields = {"runs": asked.runs, "context": asked.context}
            host.hear(right, 2, MessageType.READ_INDEX_RESP, term=TERM, index=index, **fields)
        host.settle()

    if stage != "queued":
        ask()
    if stage == "confirmed":
        confirm()
    host.hear(right, 2, MessageType.HEARTBEAT, term=TERM, commit=index)
    host.settle()
    if stage == "queued":
        ask()
    confirm()
    assert (right.status().frozen, read.told) == (LEFT, False)
    if united:
        hear(host, left, Unite(RIGHT, right.generation, index, TERM, None))
        assert isinstance(read.error, GroupMerged)
    else:
        index = hear(host, right, Thaw())
        confirm()
        assert (read.told, read.error) == (True, None)


def test_a_frozen_group_is_not_captured() -> None:
    """A snapshot would say that it has what is behind the freeze, and the log up to there would go."""
    host, _, right, unite = frozen_pair()
    hear(host, right, b"behind the freeze")
    right.host.want_snapshot(right, None)
    go_on(host)
    assert right.snapshot_index < unite.index, "no snapshot while it is frozen"
    thawed = hear(host, right, Thaw())
    go_on(host)
    assert right.snapshot_index >= thawed, "what was asked for is done afterwards"


# --- planted bugs --------------------------------------------------------------------------------


def test_voters_alone_are_missed() -> None:
    def is_everywhere(_: Merges, right: Group, index: int) -> bool:
        return all(each.match >= index for each in right.raft.progress.values() if not each.is_learner)

    with replaced(Merges, "_is_everywhere", is_everywhere), pytest.raises(AssertionError, match="not enough"):
        test_a_union_waits_until_a_learner_has_the_freeze()


def test_snapshots_of_frozen_groups_are_missed() -> None:
    with frozen_groups_are_captured(), pytest.raises(AssertionError, match="while it is frozen"):
        test_a_frozen_group_is_not_captured()


@pytest.mark.parametrize("bound", [3, 5])
def test_another_bound_of_frozen_groups_is_missed(bound: int) -> None:
    with replaced(merges, "FROZEN_MAX", bound), pytest.raises(AssertionError):
        test_a_host_has_four_frozen_groups_at_most()
