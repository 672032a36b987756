"""What the members and the logs of two groups say while one is taken into the other."""

from __future__ import annotations

import attrs
import pytest

from multiraft.engine.groups.halves import Half
from multiraft.engine.groups.members import Change, Membership, Step, Verb, predefined
from multiraft.engine.groups.unions import (
    FROZEN,
    NOT_DONE_WITH,
    UNIONS_MAX,
    Freeze,
    Gone,
    Merging,
    Thaw,
    Union,
    Unite,
)
from multiraft.errors import MembershipRejected
from multiraft.messages import ConfChange
from multiraft.types import KeyRange, Member, Role

THREE = predefined([Member(1, "h:1"), Member(2, "h:2"), Member(3, "h:3", Role.LEARNER)])
FREEZE = Freeze(7, 5, 30, (11, 12, 13))
UNITE = Unite(8, 6, 40, 2, None)


def after(before: Membership, step: Merging, index: int = 9, expected: int | None = None) -> Membership:
    """Each change and each outcome as a log and a snapshot have them."""
    change = Change(expected=expected, merging=step)
    assert Change.of(ConfChange.decode(change.conf_change().encode())) == change
    found = before.after(change.conf_change(), index)
    assert Membership.decode(found.encode()) == found
    return found


def test_a_frozen_group_takes_no_change_but_its_thaw() -> None:
    frozen = after(THREE, FREEZE)
    assert (frozen.members, frozen.version) == (THREE.members, 9)
    assert frozen.frozen == attrs.evolve(FREEZE, index=9)
    for change in (Change((Step(Verb.REMOVE, 1),)), Change(merging=FREEZE), Change(merging=UNITE)):
        with pytest.raises(MembershipRejected, match=FROZEN):
            frozen.changed(change)
    thawed = after(frozen, Thaw(), 12)
    assert (thawed.version, thawed.frozen) == (12, None)
    with pytest.raises(MembershipRejected, match="not frozen"):
        after(thawed, Thaw())


def test_a_union_expects_the_version_that_the_freeze_names() -> None:
    changed = THREE.changed(Change((Step(Verb.REMOVE, 2),)), 31)
    with pytest.raises(MembershipRejected, match="at version 31, not 30"):
        after(changed, UNITE, 35, expected=30)
    united = after(changed, UNITE, 35, expected=31)
    assert united.version == 35
    assert united.unions == (Union(35, 8, 6, 40, (1, 3)),)


def test_what_was_taken_in_is_forgotten_when_each_host_has_deleted_it_or_left() -> None:
    united = after(after(THREE, UNITE), attrs.evolve(UNITE, group=18), 10)
    some = after(after(united, Gone(8, 1), 11), Gone(8, 2), 12)
    assert [(each.group, each.members) for each in some.unions] == [(18, (1, 2, 3)), (8, (3,))]
    assert some.version == 10, "nobody who waits for a version is sent away"
    assert [each.group for each in after(some, Gone(8, 3), 13).unions] == [18]
    assert [each.group for each in some.changed(Change((Step(Verb.REMOVE, 3),)), 14).unions] == [18]


def test_the_keys_of_neighbours_are_joined() -> None:
    keyed = attrs.evolve(THREE, key_range=KeyRange(b"b", b"m"))
    united = after(keyed, attrs.evolve(UNITE, keys=KeyRange(b"m", None)))
    assert united.key_range == KeyRange(b"b", None)
    for keys in (None, KeyRange(b"a", b"b"), KeyRange(b"n", b"z")):
        with pytest.raises(MembershipRejected, match="do not begin where"):
            keyed.changed(Change(merging=attrs.evolve(UNITE, keys=keys)))


def test_a_group_that_is_not_done_with_its_own_is_not_frozen() -> None:
    """Its log ends with a merge, so nothing in it may be left to do."""
    for busy in (after(THREE, UNITE), attrs.evolve(THREE, halves=(Half(5, 70, 1, (1,)),))):
        with pytest.raises(MembershipRejected, match=NOT_DONE_WITH):
            busy.changed(Change(merging=FREEZE))


def test_a_half_that_is_taken_back_is_remembered_no_more() -> None:
    divided = attrs.evolve(THREE, halves=(Half(5, 8, 6, (1, 2)), Half(6, 70, 1, (1,))))
    assert [half.group for half in after(divided, UNITE).halves] == [70]


def test_a_group_that_remembers_many_takes_in_no_more() -> None:
    found = THREE
    for number in range(UNIONS_MAX):
        found = found.changed(Change(merging=attrs.evolve(UNITE, group=100 + number)), 9 + number)
    with pytest.raises(MembershipRejected, match=NOT_DONE_WITH):
        found.changed(Change(merging=UNITE))


def test_earlier_versions_refuse_what_they_do_not_know_and_read_the_rest() -> None:
    """A change with format 3 stops a group on hosts that would pass it over."""
    assert Change(merging=FREEZE).encode()[1] == 3
    assert after(THREE, FREEZE).encode()[1] == after(THREE, UNITE).encode()[1] == 3
    assert THREE.encode()[1] == after(after(THREE, FREEZE), Thaw()).encode()[1] == 1
