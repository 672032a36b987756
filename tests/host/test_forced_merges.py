"""Groups that lost their majority while one was taken into the other, and are forced to go on alone.

On a scheduler moved by hand: member 2, elsewhere, led both groups, and is gone with member 3.
"""

from __future__ import annotations

from contextlib import nullcontext

import pytest

from multiraft.engine.groups.group import Group
from multiraft.engine.groups.logged import freezes_of, may_merge
from multiraft.engine.groups.members import Change, Step, Verb
from multiraft.engine.groups.unions import Freeze, Merging, Thaw, Unite
from multiraft.errors import GroupFailed, GroupMerged, MembershipRejected, SnapshotUnavailable
from multiraft.interfaces import StateMachine
from multiraft.messages import EntryKind, MessageType, Run
from multiraft.types import Entry
from tests.host.machines import Journal
from tests.host.test_recovery import data_of, force
from tests.scheduler.bench_host import BenchHost

LEFT, RIGHT, TERM = 7, 8, 2


class Taking(Journal):
    def merge(self, entry: Entry, right: StateMachine) -> None:
        assert isinstance(right, Journal)
        self.entries += [(entry.index, data) for _, data in right.entries]


def hear(
    host: BenchHost, group: Group, what: bytes | Merging | Change, *, committed: bool = True, commit: int = 0
) -> int:
    """Member 2 sends an entry, a proposal or a step of the merge; its index. `commit`: only up to there."""
    last = group.raft.last_index
    kind, payload = EntryKind.NORMAL, what
    if not isinstance(what, bytes):
        change = what if isinstance(what, Change) else Change(merging=what)
        kind, payload = EntryKind.CONF_CHANGE_V2, change.conf_change().encode()
    assert isinstance(payload, bytes)
    run = Run.of([payload], kind, first=last + 1, term=TERM, origin=2, sequence=last)
    fields = {"index": last, "log_term": group.log.term(last), "commit": commit or last + committed}
    host.hear(group, 2, MessageType.APP, term=TERM, runs=[run], **fields)
    host.settle()
    return last + 1


def frozen_pair() -> tuple[BenchHost, Group, Group, Unite]:
    """Both have an entry, and the right one is frozen for the left one."""
    host = BenchHost(machines=lambda _: Taking())
    left, right = host.create(LEFT, hosts=3), host.create(RIGHT, hosts=3)
    hear(host, left, b"left")
    hear(host, right, b"right")
    index = hear(host, right, Freeze(LEFT, left.generation, 0, (1, 2, 3)))
    assert right.status().frozen == LEFT
    return host, left, right, Unite(RIGHT, right.generation, index, TERM, None)


def go_on(host: BenchHost) -> None:
    for _ in range(5 * host.config.election_ticks):
        host.tick()
        host.settle()


def test_an_undecided_union_is_committed_with_the_left_group() -> None:
    host, left, right, unite = frozen_pair()
    hear(host, left, unite, committed=False)
    host.scheduler.splits.merges.check_forced(left)
    new = force(host, left)
    go_on(host)
    assert data_of(new) == [b"left", b"right"]
    assert isinstance(right.failed, GroupMerged)
    assert RIGHT not in host.store.groups()


def test_a_group_that_is_forced_after_a_union_waits_for_no_other_host_to_be_done_with_it() -> None:
    host, left, _, unite = frozen_pair()
    hear(host, left, unite)
    go_on(host)
    assert left.membership.unions
    new = force(host, left)
    go_on(host)
    assert not new.membership.unions, "or it would never be taken in itself"


def test_a_union_whose_right_group_went_on_is_not_taken_for_committed() -> None:
    host, left, right, unite = frozen_pair()
    hear(host, left, unite, committed=False)
    hear(host, right, Thaw())
    hear(host, right, b"more")
    with pytest.raises(GroupFailed, match="has since continued separately"):
        host.scheduler.splits.merges.check_forced(left)


def test_a_forced_right_group_waits_for_the_left_one() -> None:
    host, left, right, _ = frozen_pair()
    new = force(host, right)
    go_on(host)
    assert new.status().frozen == LEFT
    again = force(host, left)  # it had no union in its log, and has a later version now
    go_on(host)
    assert new.status().frozen is None
    (answer,) = host.propose(new, b"more")
    host.settle()
    assert answer.error is None
    assert data_of(new) == [b"right", b"more"]
    assert data_of(again) == [b"left"]


def test_a_forced_right_group_does_not_thaw_while_the_left_one_is_being_forced() -> None:
    host, left, right, _ = frozen_pair()
    new = force(host, right)
    host.scheduler.drop_group(left, GroupFailed("it is being forced"))
    host.registry.keep(left)
    go_on(host)
    assert new.status().frozen == LEFT


def test_a_forced_right_group_goes_on_where_the_left_one_is_not() -> None:
    host, left, right, _ = frozen_pair()
    with pytest.raises(MembershipRejected, match="needs this replica"):
        host.scheduler.splits.merges.check_may_go(right)
    host.registry.remove_group(left.id, _Nobody())
    host.settle()
    host.scheduler.splits.merges.check_may_go(right)
    new = force(host, right)
    go_on(host)
    assert new.status().frozen is None


def test_a_replica_that_missed_its_thaw_may_go_once_the_left_group_has_given_up_the_merge():
    host, left, right, _ = frozen_pair()
    merges, own = host.scheduler.splits.merges, left.membership.members[left.member_id]
    hear(host, left, Change((Step(Verb.UPDATE, own.id, own.address),), 0))
    assert right.status().frozen == LEFT
    merges.check_may_go(right)
    hear(host, right, Thaw(), commit=right.applied)
    hear(host, right, Freeze(LEFT, left.generation, left.membership.version, (1, 2, 3)), commit=right.applied)
    with pytest.raises(MembershipRejected, match="needs this replica"):
        merges.check_may_go(right)


def test_a_left_member_that_joined_after_the_freeze_does_not_need_the_right_replica():
    host = BenchHost(machines=lambda _: Taking())
    left, right = host.create(LEFT, hosts=3), host.create(RIGHT, hosts=3)
    hear(host, right, Freeze(LEFT, left.generation, 0, (2, 3, 4)))
    assert not may_merge(left, freezes_of(right))
    host.scheduler.splits.merges.check_may_go(right)
    hear(host, right, Thaw())
    hear(host, right, Freeze(LEFT, left.generation, 0, (1, 2, 3)), committed=False)
    assert may_merge(left, freezes_of(right))


@pytest.mark.parametrize("is_merged", [False, True])
def test_a_replaying_group_is_neither_captured_nor_read_once_the_left_machine_has_merged_it(is_merged):
    host = BenchHost(machines=lambda _: Taking())
    left, right = host.create(LEFT, hosts=3), host.create(RIGHT, hosts=3)
    index = hear(host, right, Freeze(LEFT, left.generation, 0, (1, 2, 3)), committed=False)
    merged_at = hear(host, left, Unite(RIGHT, right.generation, index, TERM, None), committed=False)
    left.machine_at = merged_at - (not is_merged)  # as a durable machine reports after a restart
    assert host.scheduler.splits.holds(right) is is_merged
    with pytest.raises(SnapshotUnavailable) if is_merged else nullcontext():
        right.stale_query(lambda _: None)


class _Nobody:
    def resolve(self, value: object) -> None:
        """It is gone."""

    def fail(self, error: Exception) -> None:
        raise error
