"""Groups whose hosts pick the ids of members forget who was removed, and never take an id twice."""

from __future__ import annotations

import pytest

from multiraft.engine.groups.forced import Forced
from multiraft.engine.groups.formats import FORMAT
from multiraft.engine.groups.halves import Split
from multiraft.engine.groups.members import (
    FORGETS_SINCE,
    MEMBER_ID_MAX,
    PICK_SPAN,
    SPENT_MAX,
    Change,
    Membership,
    Step,
    Verb,
    pick_id,
    predefined,
)
from multiraft.errors import MembershipRejected
from multiraft.messages import ConfChange
from multiraft.types import Member, MemberId, Role

THREE = predefined([Member(1, "h:1"), Member(2, "h:2"), Member(3, "h:3", Role.LEARNER)])


def move(before: Membership, gone: MemberId, index: int) -> tuple[Membership, MemberId]:
    """Another member takes the place of `gone`, as `Host.join_group` and the cluster have it."""
    new = pick_id(before.spent)
    there = before.changed(Change((Step(Verb.ADD, new, f"h:{index}"),)), index)
    change = Change((Step(Verb.REMOVE, gone),), spent=there.forgettable)
    assert Change.of(ConfChange.decode(change.conf_change().encode())) == change
    return there.changed(change, index + 1), new


def test_members_come_and_go_and_the_list_stays_short() -> None:
    membership, last = THREE, 2
    size = len(THREE.encode())
    gone = []
    for index in range(10, 2010, 2):
        gone.append(last)
        membership, last = move(membership, last, index)
        assert len(membership.members) <= 4  # three, and who was removed last
    assert len(membership.encode()) < 3 * size
    assert Membership.decode(membership.encode()) == membership
    assert membership.encode()[1] == FORGETS_SINCE <= FORMAT
    for id_ in gone:
        assert membership.has_removed(id_)
        for verb in Verb:
            with pytest.raises(MembershipRejected, match=f"member {id_} was removed"):
                membership.changed(Change((Step(verb, id_, "h:9"),)))


def test_who_joins_meanwhile_picks_again() -> None:
    """Its id was free when it asked; since then a higher one has come and gone."""
    late = pick_id(THREE.spent)
    membership = THREE.changed(Change((Step(Verb.ADD, late + 1, "h:4"),)), 8)
    membership = membership.changed(Change((Step(Verb.REMOVE, late + 1),)), 9)
    assert not membership.has_removed(late)
    membership = membership.changed(Change((Step(Verb.PROMOTE, 3),), spent=membership.forgettable), 10)
    assert membership.spent == late + 1
    with pytest.raises(MembershipRejected, match="was removed"):
        membership.changed(Change((Step(Verb.ADD, late, "h:5"),)))
    new = pick_id(membership.spent)
    assert membership.changed(Change((Step(Verb.ADD, new, "h:5"),))).members[new].address == "h:5"


def test_ids_that_people_give_are_not_mistaken_for_picked_ones() -> None:
    """If a high one counted, hardly any would be left to pick."""
    high = MEMBER_ID_MAX - 5
    membership = THREE.changed(Change((Step(Verb.ADD, high, "h:4"),)), 8)
    membership = membership.changed(Change((Step(Verb.REMOVE, high), Step(Verb.REMOVE, 1))), 9)
    assert membership.forgettable == 1
    after = membership.changed(Change((Step(Verb.PROMOTE, 3),), spent=1), 10)
    assert {id_ for id_, each in after.members.items() if each.role is Role.REMOVED} == {high}


def test_nothing_is_forgotten_unless_that_is_asked_for() -> None:
    membership = THREE.changed(Change((Step(Verb.REMOVE, 1),)), 8)
    for index in (9, 10):
        membership = membership.changed(Change((Step(Verb.UPDATE, 2, "h:2"),)), index)
    assert membership.members[1].role is Role.REMOVED
    assert not membership.has_removed(4)
    assert not membership.has_removed(0)


def test_the_last_ids_stay_listed() -> None:
    """After millions of moves: then the list grows again, and there is always an id to pick."""
    membership = Membership(THREE.members, 8, spent=SPENT_MAX - 3)
    for id_ in (SPENT_MAX - 1, SPENT_MAX + 1):
        membership = membership.changed(Change((Step(Verb.ADD, id_, "h:4"),)), 9)
        membership = membership.changed(Change((Step(Verb.REMOVE, id_),)), 10)
    assert membership.forgettable == SPENT_MAX - 1
    assert SPENT_MAX + PICK_SPAN == MEMBER_ID_MAX


def test_a_new_half_and_a_group_that_goes_on_alone_know_what_is_spent() -> None:
    membership, last = move(THREE, 1, 8)
    membership, last = move(membership, last, 10)
    assert membership.spent
    right = membership.founding(Split(70, 5, b""))
    assert right.spent == membership.spent
    assert right.changed(Change((Step(Verb.REMOVE, last),)), 4).forgettable == last
    assert Forced(2, "h:2").after(membership, 20).spent == membership.spent
