"""Which evidence freezes, merges or thaws a group: never that of another attempt, member or generation."""

import attrs
import pytest

from multiraft.engine.environment import Merged
from multiraft.engine.groups.logged import changes_above
from multiraft.engine.groups.members import Change, Step, Verb
from multiraft.engine.groups.unions import Freeze, Gone, Thaw, Union, Unite
from multiraft.errors import GroupFailed, GroupMerged, GroupNotFound, MemberRemoved, OutcomeUnknown
from multiraft.messages import MessageType, Run
from multiraft.types import KeyRange
from tests.host.test_forced_merges import LEFT, RIGHT, TERM, frozen_pair, hear
from tests.host.test_recovery import data_of
from tests.membership.test_merges import Uniting, refusal
from tests.scheduler.bench_host import BenchHost
from tests.scheduler.test_apply_paths import forwarded, send

SAME = Change((Step(Verb.UPDATE, 3, "h3:1"),))
LEAVES = Change((Step(Verb.REMOVE, 1),))


class BlockingUniting(Uniting):
    blocking = True


def pair(machine=Uniting, **settings):
    """The left group is at version 3, and the right one has an entry."""
    host = BenchHost(machines=lambda _: machine(), **settings)
    left, right = host.create(LEFT, hosts=3), host.create(RIGHT, hosts=3)
    send(host, left, [b"left"], SAME)
    send(host, right, [b"right"])
    return host, left, right


def freeze(host, left, right, /, **fields):
    step = Freeze(LEFT, left.generation, left.membership.version, (1, 2, 3))
    index = hear(host, right, attrs.evolve(step, **fields))
    return Unite(RIGHT, right.generation, index, TERM, None)


def asked(host, right):
    """Lead the frozen group. Returns the thaws that it logs, and the merges that it asks the left one for."""
    before = right.raft.last_index
    host.elect(right)
    host.acknowledge(right, 2, 3)
    thaws = [change for change, _ in changes_above(right.log, before)]
    proposed = [Change.place_in(run.payloads[0]) for run in forwarded(host) if run.kind]
    return thaws, [each for each in proposed if isinstance(each, Unite)]


@pytest.mark.parametrize("witness", ["running", "removed", "stopped", "merged away"])
@pytest.mark.parametrize("attempt", [1, 2])
@pytest.mark.parametrize("flaw", [None, "behind", "later member", "generation"])
def test_only_a_later_version_seen_by_a_member_of_the_freeze_thaws(witness, attempt, flaw):
    host, left, right = pair()
    if attempt == 2:
        freeze(host, left, right, version=0)
        spared = attrs.evolve(right.meta, spared=right.membership.version)
        hear(host, right, Thaw())
        right.meta = spared  # as when the thaw came with a snapshot that has the next freeze
    flaws = {"behind": {"version": 9}, "later member": {"members": (2, 3)}, "generation": {"generation": 1}}
    freeze(host, left, right, **flaws.get(flaw, {}))
    send(host, left, LEAVES if witness == "removed" else SAME)
    if witness == "stopped":
        host.scheduler.stop_group(left, GroupFailed("injected"))
    elif witness == "merged away":
        del host.scheduler.groups[LEFT]
        member = 4 if flaw == "generation" else 1  # a new generation has new members
        host.scheduler.merged[LEFT] = Merged(6, left.generation, left.membership.version, member)
    version = right.membership.version
    assert asked(host, right) == ([] if flaw else [Change(expected=version, merging=Thaw())], [])


@pytest.mark.parametrize("witness", ["running", "removed", "stopped"])
@pytest.mark.parametrize("forced", [False, True])
def test_a_left_group_that_records_the_merge_never_thaws(witness, forced):
    host, left, right = pair()
    unite = freeze(host, left, right)
    generation = 77 if forced else right.generation
    if forced:
        right.meta = attrs.evolve(right.meta, former={generation: 1})
    union = Union(3, RIGHT, generation, unite.index, (1,))
    left.membership = attrs.evolve(left.membership, unions=(union,))
    send(host, left, LEAVES if witness == "removed" else SAME)  # a removal forgets the union
    if witness == "stopped":
        host.scheduler.stop_group(left, GroupFailed("injected"))
    assert asked(host, right) == ([], [])


@pytest.mark.parametrize(("forced_behind", "thaws"), [(1, False), (3, True)])
def test_without_its_left_group_only_a_recovery_since_the_freeze_thaws(forced_behind, thaws):
    host, left, right = pair()
    assert freeze(host, left, right, left=99).index == 3
    right.meta = attrs.evolve(right.meta, former={77: forced_behind})
    assert bool(asked(host, right)[0]) == thaws


def test_a_merge_that_is_committed_behind_another_change_takes_nothing():
    host, left, right = pair()
    freeze(host, left, right)
    host.elect(right)
    host.acknowledge(right, 2, 3)
    (late,) = forwarded(host)
    send(host, left, SAME, late)
    assert (data_of(left), right.failed, left.applied) == ([b"left"], None, left.raft.last_index)


@pytest.mark.parametrize(
    "change",
    [
        lambda left, _: setattr(left, "restoring", True),
        lambda left, _: setattr(left, "removed", MemberRemoved("injected")),
        lambda left, _: left.raft.apply_conf_change(
            Change((Step(Verb.DEMOTE, 2), Step(Verb.DEMOTE, 3))).conf_change()
        ),
    ],
    ids=["restoring", "removed", "joint"],
)
def test_no_group_is_frozen_for_one_in_transition(change):
    assert refusal(change) is not None


def test_no_group_is_frozen_for_another_generation():
    host, left, right = pair()
    host.elect(right)
    host.acknowledge(right, 2, 3)
    assert host.change(right, Change(merging=Freeze(LEFT, left.generation + 1, 3, (1, 2, 3)))).error


@pytest.mark.parametrize("flaw", ["stopped", "generation"])
def test_a_left_group_stops_rather_than_take_in_the_wrong_state(flaw):
    host, left, right, unite = frozen_pair()
    if flaw == "stopped":
        host.scheduler.stop_group(right, GroupNotFound(RIGHT))
    hear(host, left, attrs.evolve(unite, generation=unite.generation + (flaw == "generation")))
    assert isinstance(left.failed, GroupFailed)
    assert data_of(left) == [b"left"]


def test_a_merge_does_not_commit_what_an_earlier_leader_left_at_the_index_of_the_freeze():
    host, left, right = pair()
    index = hear(host, right, b"never committed", committed=False)
    hear(host, left, Unite(RIGHT, right.generation, index, TERM + 1, None))
    assert (data_of(left), data_of(right), right.failed) == ([b"left"], [b"right"], None)


def test_nor_does_a_forced_recovery_take_that_for_the_freeze():
    host, left, _, unite = frozen_pair()
    hear(host, left, attrs.evolve(unite, term=TERM + 1), committed=False)
    with pytest.raises(GroupFailed):
        host.scheduler.splits.merges.check_forced(left)


@pytest.mark.parametrize("same_generation", [True, False])
def test_a_snapshot_that_records_a_merge_ends_that_group_with_unknown_outcomes(same_generation):
    """The right group has not applied its log here, so its proposals may have taken effect."""
    host, left, right = pair()
    (answer,) = host.propose(right, b"a")
    host.settle()
    union = Union(8, RIGHT, right.generation + (not same_generation), 5, (1, 2, 3))
    host.receive_snapshot(left, 9, attrs.evolve(left.membership, version=8, unions=(union,)))
    host.settle()
    assert isinstance(right.failed, GroupMerged) == same_generation
    assert isinstance(answer.error, OutcomeUnknown) == same_generation


def test_a_merge_is_not_forgotten_before_the_right_group_is_deleted():
    host, left, _, unite = frozen_pair()
    hear(host, left, unite, committed=False)
    host.hear(left, 2, MessageType.HEARTBEAT, term=TERM, commit=left.raft.last_index)
    host.passes()
    host.scheduler.splits.merges.settle(left)
    host.passes()
    assert (data_of(left), RIGHT in host.store.groups(), forwarded(host)) == ([b"left", b"right"], True, [])
    for _ in range(3):
        host.tick()
        host.settle()
    gone = Change(merging=Gone(RIGHT, 1)).conf_change().encode()
    assert [run.payloads[0] for run in forwarded(host)] == [gone]


def test_a_member_that_has_yet_to_merge_is_not_removed():
    host, left, _, unite = frozen_pair()
    hear(host, left, unite)
    host.elect(left)
    for _ in range(2):
        host.acknowledge(left, 2, 3)
    assert "take in" in str(host.change(left, Change((Step(Verb.REMOVE, 3),))).error)


@pytest.mark.parametrize("source", ["own", "forwarded"])
@pytest.mark.parametrize("stage", ["logged", "applied"])
@pytest.mark.parametrize("elected", ["before", "after"])
def test_no_leader_appends_a_proposal_behind_a_freeze(elected, stage, source):
    host, left, right = pair()
    step = Freeze(LEFT, left.generation, left.membership.version, (1, 2, 3))
    if elected == "after":
        hear(host, right, step, committed=False)
    host.elect(right)
    if elected == "before":
        host.acknowledge(right, 2, 3)
        host.change(right, Change(merging=step))
    if stage == "applied":
        host.acknowledge(right, 2)
    last = right.raft.last_index
    if source == "own":
        host.propose(right, b"a")
    else:
        run = Run.of([b"a"], origin=2, sequence=9)
        host.hear(right, 2, MessageType.PROP, term=right.raft.term, runs=[run])
    host.settle()
    assert right.raft.last_index == last


@pytest.mark.parametrize(("machine", "threads"), [(Uniting, 1), (BlockingUniting, 1), (BlockingUniting, 2)])
@pytest.mark.parametrize("behind", [[], [[b"a"]], [[b"a"], SAME]])
@pytest.mark.parametrize("together", [False, True])
@pytest.mark.parametrize("snapshot", [False, True])
def test_nothing_overtakes_a_merge_that_waits_for_the_right_group(
    machine, threads, behind, together, snapshot
):
    host, left, right = pair(machine, machine_threads=threads)
    unite = Unite(RIGHT, right.generation, right.raft.last_index + 1, TERM, None)
    send(host, left, [b"before"], Change(merging=unite), *behind, together=together)
    if snapshot:
        host.receive_snapshot(left, 19, left.membership)
        host.settle()
    assert data_of(left) == [b"left", b"before"]
    assert freeze(host, left, right) == unite
    host.settle()
    expected = [b"left", b"before", b"right", *[b"a"] * bool(behind)]
    assert (data_of(left), left.applied) == ([b"x"] if snapshot else expected, left.raft.last_index)


def test_a_blocking_machine_gets_the_right_groups_keys_only_with_its_state():
    host, left, right = pair(BlockingUniting)
    send(host, left, Change(keys=KeyRange(b"", b"m")))
    unite = attrs.evolve(freeze(host, left, right), keys=KeyRange(b"m", None))
    index = hear(host, left, unite, committed=False)
    host.hear(left, 2, MessageType.HEARTBEAT, term=TERM, commit=index)
    host.passes()
    assert (left.membership.key_range.end, left.machine.key_range.end) == (None, b"m")
    host.settle()
    assert (data_of(left), left.machine.key_range.end) == ([b"left", b"right"], None)
