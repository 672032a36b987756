"""What a group's members and its log say of groups that were split off it."""

from __future__ import annotations

from typing import Any

import attrs
import pytest

from multiraft.engine.groups.halves import HALVES_MAX, Half, Split
from multiraft.engine.groups.members import Change, Membership, Step, Verb, predefined
from multiraft.errors import MembershipRejected
from multiraft.messages import ConfChange
from multiraft.types import KeyRange, Member, Role

THREE = predefined([Member(1, "h:1"), Member(2, "h:2"), Member(3, "h:3", Role.LEARNER)])
KEYED = attrs.evolve(THREE, key_range=KeyRange(b"b", b"y"))


def split(before: Membership, index: int = 9, **changes: Any) -> Membership:
    asked = attrs.evolve(Split(70, 5, b"how"), **changes)
    change = Change(split=asked)
    assert Change.of(ConfChange.decode(change.conf_change().encode())) == change
    assert Change.place_in(change.conf_change().encode()) == asked
    return before.after(change.conf_change(), index)


def test_a_split_changes_no_member_and_moves_the_version() -> None:
    after = split(THREE)
    assert (after.members, after.version) == (THREE.members, 9)
    assert after.halves == (Half(9, 70, 5, (1, 2, 3)),)
    assert Membership.decode(after.encode()) == after


def test_the_keys_are_divided_between_the_two() -> None:
    asked = Split(70, 5, b"", b"m")
    assert split(KEYED, at=b"m").key_range == KeyRange(b"b", b"m")
    assert KEYED.founding(asked).key_range == KeyRange(b"m", b"y")
    assert KEYED.founding(asked).members == KEYED.members


def test_who_was_removed_founds_nothing() -> None:
    gone = THREE.changed(Change((Step(Verb.REMOVE, 2),)), 7)
    assert sorted(gone.founding(Split(70, 5, b"")).members) == [1, 3]
    assert split(gone).halves[0].founders == (1, 3)


@pytest.mark.parametrize("at", [None, b"b", b"y", b"a", b"z"])
def test_a_key_that_divides_nothing_is_refused(at: bytes | None) -> None:
    with pytest.raises(MembershipRejected, match="key"):
        split(KEYED, at=at)


def test_a_group_without_keys_has_none_to_divide() -> None:
    with pytest.raises(MembershipRejected, match="has no key range"):
        split(THREE, at=b"m")


def test_halves_are_forgotten_when_they_are_everywhere_or_their_founders_are_gone() -> None:
    after = split(split(THREE), 12, group=71)
    assert [half.group for half in after.halves] == [70, 71]
    settled = after.after(Change(settled=(70,)).conf_change(), 13)
    assert [half.group for half in settled.halves] == [71]
    assert settled.version == 12, "nobody who waits for a version is sent away"
    left = settled.changed(Change((Step(Verb.REMOVE, 2), Step(Verb.REMOVE, 3))), 14)
    assert left.halves[0].founders == (1,)


def test_a_group_that_remembers_many_halves_divides_no_more() -> None:
    after = THREE
    for number in range(HALVES_MAX):
        after = split(after, 9 + number, group=70 + number)
    with pytest.raises(MembershipRejected, match="not on all their hosts"):
        split(after, 100, group=1000)
    with pytest.raises(MembershipRejected, match="split off already"):
        split(split(THREE))


def test_earlier_versions_refuse_what_they_do_not_know_and_read_the_rest() -> None:
    """A change with format 2 stops a group on hosts that would pass it over."""
    assert split(THREE).encode()[1] == 2
    assert Change(split=Split(70, 5, b"")).encode()[1] == 2
    assert THREE.encode()[1] == KEYED.encode()[1] == Change((Step(Verb.REMOVE, 1),)).encode()[1] == 1
