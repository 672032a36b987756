"""What a replica tells the cluster about its generation and its members. Pure."""

from itertools import permutations, product
from types import SimpleNamespace

import pytest

from multiraft.cluster.machine.standing import is_outdated, stamp, stand
from multiraft.cluster.model.table import GroupRow, Table
from multiraft.cluster.routing.router import Router
from multiraft.engine.groups.members import Membership
from multiraft.engine.groups.meta import GroupMeta
from multiraft.messages import HardState, Snapshot
from multiraft.types import KeyRange, Member, Role


def replica(meta, version):
    membership = Membership({meta.member_id: Member(meta.member_id, "h:1")}, version)
    return SimpleNamespace(
        meta=meta, generation=meta.generation, member_id=meta.member_id, membership=membership
    )


def report(table, group):
    row = table.groups.get(1)
    table.report(GroupRow(1, KeyRange(), stamp(group, row), (*group.membership.members.values(),)))
    return table.groups[1]


def recovered(how, meta, generation, table):
    match how:
        case "forced":
            return meta.forced(meta.member_id, generation, 5)
        case "forced twice":
            return meta.forced(meta.member_id, generation + 1, 5).forced(meta.member_id, generation, 6)
        case "forced on a later member":
            return GroupMeta(generation, meta.generation).forced(generation, generation, 5)
        case _:
            return GroupMeta(
                generation, generation, former={Router._replaced(SimpleNamespace(table=table), 1): -1}
            )


@pytest.mark.parametrize("generations", [(20, 30, 40), (40, 30, 20)])
def test_each_recovery_outdates_all_earlier_generations_whatever_their_versions(generations):
    for history in product(["forced", "forced twice", "forced on a later member", "restored"], repeat=3):
        table, earlier, current = Table(), [], [replica(GroupMeta(1, 10), 100)]
        report(table, current[0])
        for how, generation in zip(history, generations, strict=True):
            meta = recovered(how, current[0].meta, generation, table)
            earlier += current
            version = current[0].membership.version - 10
            current = [replica(meta, version), replica(GroupMeta(7, generation), version)]
            assert not is_outdated(current[0], table.groups[1]), history
            row = report(table, current[0])
            assert (row.stamp[1], row.members[0].id) == (version, meta.member_id), history
            for each in current:
                assert (stamp(each, row), is_outdated(each, row)) == (row.stamp, False), history
            for each in earlier:
                assert (is_outdated(each, row), report(table, each)) == (True, row), history


@pytest.mark.parametrize("is_listed", [False, True])
@pytest.mark.parametrize("generations", [*permutations((20, 30, 40))])
def test_the_last_of_several_forced_recoveries_wins_in_any_order_of_their_reports(generations, is_listed):
    """All reports were made before the table had any of them."""
    original = replica(GroupMeta(1, 10), 100)
    before = report(Table(), original) if is_listed else None
    meta, rows = original.meta, []
    for version, generation in enumerate(generations, 101):
        meta = meta.forced(generation, generation, version - 1)
        group = replica(meta, version)
        rows.append(GroupRow(1, KeyRange(), stamp(group, before), (*group.membership.members.values(),)))
    later_member = replica(GroupMeta(7, meta.generation), 110)
    for order in permutations(rows):
        table = Table()
        for row in (before, *order) if is_listed else order:
            table.report(row)
        assert (table.groups[1], is_outdated(later_member, table.groups[1])) == (rows[-1], False), order


@pytest.mark.parametrize("is_joint", [False, True])
@pytest.mark.parametrize(("commit", "snapshot"), [(4, 4), (4, 5), (5, 4)])
def test_a_member_vouches_only_for_a_membership_that_is_complete_and_durable(commit, snapshot, is_joint):
    group = replica(GroupMeta(1), 5)
    vars(group).update(
        applied=9,
        leader=None,
        members={2: Member(2, "h2:1", Role.LEARNER), 3: Member(3, "h3:1", Role.REMOVED)},
        log=SimpleNamespace(hard_state=HardState(1, commit=commit), snapshot_point=Snapshot(snapshot, 1)),
        raft=SimpleNamespace(
            last_index=9, tracker=SimpleNamespace(config=SimpleNamespace(outgoing=(3,) * is_joint))
        ),
    )
    for asker, leaving, awaited in product((2, 3), (False, True), (False, True)):
        group.proposals = SimpleNamespace(awaited=awaited)
        said = stand(group, asker, leaving)
        assert said.version == (5 if 5 in (commit, snapshot) and not is_joint else -1)
        assert (said.lists_us, said.busy) == (asker == 2, awaited or not leaving)
