"""What a group may do at each stage of a split: the first one, and the next."""

import attrs
import pytest

from multiraft.engine.environment import Merged
from multiraft.engine.groups.halves import Half, Split
from multiraft.engine.groups.members import Change, Step, Verb
from multiraft.engine.groups.unions import Freeze, Unite
from multiraft.errors import MembershipRejected
from multiraft.messages import EntryKind, MessageType, Run
from tests.host.test_recovery import data_of
from tests.scheduler.bench_host import Answer, BenchHost
from tests.scheduler.test_apply_paths import Durable, forwarded, send


class Dividing(Durable):
    def check_split(self, request):
        """Any."""


def start(*, on_demand=False):
    def make(_):
        machine = Dividing()
        machine.snapshot_on_demand = on_demand
        return machine

    host = BenchHost(machines=make)
    group = host.create(7, hosts=3)
    send(host, group, [b"a"])
    return host, group


def commit_split(host, group, new):
    """The split is applied, and the new group is not on disk yet. Returns its index."""
    last, payload = group.raft.last_index, Change(split=Split(new, 1, b"")).conf_change().encode()
    run = Run.of([payload], EntryKind.CONF_CHANGE_V2, first=last + 1, term=2, origin=2)
    host.hear(group, 2, MessageType.APP, term=2, index=last, log_term=2, runs=[run])
    host.settle()
    host.hear(group, 2, MessageType.HEARTBEAT, term=2, commit=last + 1)
    host.passes()
    return last + 1


@pytest.mark.parametrize("on_demand", [False, True])
@pytest.mark.parametrize("is_born", [False, True])
def test_no_snapshot_passes_any_split_before_its_new_group_commits(is_born, on_demand):
    host, group = start(on_demand=on_demand)
    for new in (8, 9):
        index = commit_split(host, group, new)
        if is_born:
            host.settle()
        host.scheduler.want_snapshot(group, answer := Answer())
        host.settle()
        host.tick()
        host.settle()
        assert (answer.told, group.snapshot_index < index) == (False, True)
        if on_demand:  # the others are not connected, and may need the state from before
            assert group.snapshot_file.snapshot.index == index - 1
        send(host, host.scheduler.groups[new], [b"first"])
        host.tick()
        host.settle()
        assert answer.value.snapshot.index == index
        send(host, group, [b"b"])


@pytest.mark.parametrize("is_founder", [False, True])
def test_each_snapshot_past_a_split_makes_the_missed_member_of_a_founder(is_founder):
    host, group = start()
    for index, new in ((10, 8), (20, 9)):
        half = Half(index, new, 1, (1, 2, 3) if is_founder else (2, 3))
        members = attrs.evolve(group.membership, version=index, halves=(*group.membership.halves, half))
        host.receive_snapshot(group, index + 1, members)
        host.settle()
        assert (new in host.scheduler.groups) == is_founder


@pytest.mark.parametrize("end", ["merged", "removed"])
def test_no_split_takes_the_id_of_a_group_that_was_here(end):
    """Each host that had it would drop its part of the state."""
    host, group = start()
    if end == "merged":
        host.scheduler.merged[8] = Merged(7, 1, 3, 1)
    else:
        host.registry._env.departed.add((8, group.member_id))
    host.elect(group)
    host.acknowledge(group, 2, 3)
    error = host.change(group, Change(split=Split(8, 2, b""))).error
    assert isinstance(error, MembershipRejected)
    assert "never used twice" in error.reason


@pytest.mark.parametrize(
    "change",
    [
        {"split": Split(9, 1, b"")},
        {"merging": Freeze(6, 1, 0, (1, 2, 3))},
        {"merging": Unite(6, 1, 3, 2, None)},
    ],
)
def test_a_group_is_not_reshaped_again_before_its_new_group_commits(change):
    host, group = start()
    commit_split(host, group, 8)
    host.elect(group)
    host.acknowledge(group, 2, 3)
    assert isinstance(host.change(group, Change(**change)).error, MembershipRejected)


@pytest.mark.parametrize("together", [False, True])
def test_a_change_right_before_a_split_is_done_and_counts_in_both_groups(together):
    host, group = start()
    answer = host.change(group, Change((Step(Verb.DEMOTE, 3),)))
    send(host, group, *forwarded(host), Change(split=Split(8, 1, b"")), [b"b"], together=together)
    assert (answer.told, answer.error, data_of(group)) == (True, None, [b"a", b"split", b"b"])
    assert host.scheduler.groups[8].raft.conf_state().learners == group.raft.conf_state().learners == (3,)


def test_a_split_is_not_forgotten_before_its_new_group_commits():
    """Forgetting it allows a snapshot past it."""
    host, group = start()
    index = commit_split(host, group, 8)
    host.settle()
    host.elect(new := host.scheduler.groups[8])
    for reached in (index, index + 1):
        for member in (2, 3):
            host.hear(new, member, MessageType.APP_RESP, term=new.raft.term, index=reached)
        host.settle()
        host.scheduler.splits._settle(group)
        host.settle()
        assert len(forwarded(host)) == (reached > index)
