"""What a forced or restored group keeps of its former generation. Pure."""

from itertools import product

import attrs
import pytest

from multiraft import KeyRange, Member, MembershipRejected, Role, SnapshotInvalid
from multiraft.engine.groups.forced import Forced, point_of
from multiraft.engine.groups.members import Membership
from multiraft.engine.groups.meta import GroupMeta
from multiraft.engine.groups.unions import Freeze, Union
from multiraft.messages import Snapshot

BEFORE = Membership(
    {id_: Member(id_, f"h{id_}:1", role) for id_, role in enumerate(Role, 11)},
    version=5,
    key_range=KeyRange(b"c", b"e"),
    added=4,
    frozen=Freeze(3, 33, 2, (11, 12), 5),
    unions=(Union(2, 8, 88, 1, (11, 12)), Union(3, 9, 99, 1, (12,))),
    spent=10,
    sealed=True,
)
SOURCE = Snapshot(9, 2, BEFORE.conf_state(), BEFORE.encode())


@pytest.mark.parametrize("member", [11, 50])
def test_forcing_and_restoring_change_nothing_but_the_members(member):
    removed = {id_: attrs.evolve(each, role=Role.REMOVED) for id_, each in BEFORE.members.items()}
    if member == 11:
        index, after, unions = 9, Forced(11, "new:1").after(BEFORE, 9), (Union(2, 8, 88, 1, (11,)),)
    else:
        point = point_of(SOURCE, "file", 50, "new:1")
        assert (point.index > 1 << 36, point.term, point.conf_state.voters) == (True, 2, (50,))
        index, after, unions = point.index, Membership.decode(point.data), ()
    members = removed | {member: Member(member, "new:1")}
    assert after == attrs.evolve(BEFORE, members=members, version=index, unions=unions)
    assert after.added == index


@pytest.mark.parametrize("member", BEFORE.members)
def test_a_restored_group_reuses_no_member_id(member):
    with pytest.raises(SnapshotInvalid, match="was in that group"):
        point_of(SOURCE, "file", member, "new:1")


def test_a_restored_group_shares_no_key_with_another():
    for start, end in product([b"b", b"c", b"d", b"e"], [b"c", b"d", b"e", b"f", None]):
        if end is None or start < end:
            taken = {1: KeyRange(b"", b"a"), 2: KeyRange(start, end)}
            if start == b"e" or end == b"c":
                point_of(SOURCE, "file", 50, "new:1", taken)
            else:
                with pytest.raises(MembershipRejected, match="group 2"):
                    point_of(SOURCE, "file", 50, "new:1", taken)


def test_each_former_generation_counts_up_to_its_own_last_entry():
    meta, ends = GroupMeta(1, 10, {"snapshot_entries": 5}), {10: 4, 20: 7, 30: 9}
    for generation, last in ends.items():
        stopped = attrs.evolve(meta, removed=True, hosts={2: 22}, forgotten="proof", spared=3)
        meta = GroupMeta.decode(stopped.forced(1, generation + 10, last).encode())
        assert meta == GroupMeta(1, generation + 10, {"snapshot_entries": 5}, former=meta.former)
        assert meta.forced_at == last + 1
    for generation, index in product([*ends, 40, 50], range(12)):
        assert meta.counts(generation, index) == (generation == 40 or index <= ends.get(generation, -1))
