"""Every kind of change against every state of a membership that forbids it, or that it has to keep."""

from itertools import compress, product

import attrs
import pytest

from multiraft import KeyRange, Member, MembershipRejected
from multiraft.engine.groups.forced import Forced
from multiraft.engine.groups.halves import Half, Split
from multiraft.engine.groups.members import SEALED, Change, Membership, Step, Verb
from multiraft.engine.groups.meta import GroupMeta, Origin
from multiraft.engine.groups.unions import FROZEN, NOT_DONE_WITH, Freeze, Gone, Thaw, Union, Unite
from multiraft.messages import ConfChange
from multiraft.types import Role

MEMBERS = {1: Member(1, "h1:1"), 2: Member(2, "h2:1"), 3: Member(3, "h3:1", Role.LEARNER)}
PLAIN = Membership(MEMBERS, 5, KeyRange(b"a", b"m"), added=4)
STATES = {
    "halves": (Half(3, 20, 1, (1, 2)),),
    "unions": (Union(4, 21, 1, 9, (1, 2)),),
    "spent": 50,
    "frozen": Freeze(6, 1, 0, (1, 2, 3), 5),
    "sealed": True,
}
CHANGES = {
    "add": Change((Step(Verb.ADD, 99, "h4:1"),)),
    "remove": Change((Step(Verb.REMOVE, 3),)),
    "forget": Change((Step(Verb.REMOVE, 3),), spent=40),
    "update": Change((Step(Verb.UPDATE, 3, "h4:1"),)),
    "promote": Change((Step(Verb.PROMOTE, 3),)),
    "joint": Change((Step(Verb.PROMOTE, 3), Step(Verb.DEMOTE, 2))),
    "split": Change(split=Split(8, 1, b"", b"g")),
    "settled": Change(settled=(30,)),
    "keys": Change(keys=KeyRange()),
    "seal": Change(seal=True),
    "freeze": Change(merging=Freeze(6, 1, 0, (1, 2, 3))),
    "thaw": Change(merging=Thaw()),
    "unite": Change(merging=Unite(8, 1, 9, 2, KeyRange(b"m", None))),
    "gone": Change(merging=Gone(30, 1)),
}


def subsets(fields):
    return [dict(compress(fields.items(), chosen)) for chosen in product([0, 1], repeat=len(fields))]


def after(change, **state):
    """By way of the log's encoding."""
    return attrs.evolve(PLAIN, **state).after(ConfChange.decode(change.conf_change().encode()), 9)


@pytest.mark.parametrize("kind", CHANGES)
def test_no_change_passes_a_seal_a_freeze_or_another_version(kind):
    change = CHANGES[kind]
    for expected in (0, 4, 6):
        with pytest.raises(MembershipRejected, match="the membership is at version"):
            after(attrs.evolve(change, expected=expected))
    with pytest.raises(MembershipRejected, match=SEALED):
        after(change, sealed=True)
    if kind != "thaw":
        with pytest.raises(MembershipRejected, match=FROZEN):
            after(change, frozen=STATES["frozen"])


@pytest.mark.parametrize("state", ["halves", "unions", "spent"])
@pytest.mark.parametrize("kind", CHANGES)
def test_a_change_keeps_what_the_group_has_to_remember(kind, state):
    before = {"keys": {"key_range": None}, "thaw": {"frozen": STATES["frozen"]}}.get(kind, {})
    if kind in ("seal", "freeze") and state != "spent":
        with pytest.raises(MembershipRejected, match=NOT_DONE_WITH):
            after(CHANGES[kind], **{state: STATES[state]})
        return
    found = after(CHANGES[kind], **before, **{state: STATES[state]})
    kept = getattr(found, state)
    assert (kept if state == "spent" else kept[:1]) == STATES[state]
    assert found.added == (9 if kind == "add" else 4)
    assert found.version == (5 if kind in ("settled", "gone") else 9)
    assert found.key_range == PLAIN.key_range or kind in ("split", "keys", "unite")


def test_every_combination_of_states_survives_a_snapshot_a_joint_change_and_a_forced_recovery():
    for state in subsets(STATES):
        before = attrs.evolve(PLAIN, **state)
        assert Membership.decode(before.encode()) == before
        assert before.after(ConfChange(), 9) == attrs.evolve(before, version=9)
        forced = Forced(1, "h1:1").after(before, 9)
        for name in ("key_range", "frozen", "spent", "sealed"):
            assert getattr(forced, name) == getattr(before, name)
        assert forced.has_taken(21, [1]) == ("unions" in state)


def test_every_format_of_the_metadata_has_all_that_a_restart_needs():
    fields = {"removed": True, "former": {1: 5}, "hosts": {2: 9}, "forgotten": "wiped"}
    fields |= {"origin": Origin.JOINED, "spared": 4, "suspects": (MEMBERS[3],)}
    for state in subsets(fields):
        assert GroupMeta.decode(GroupMeta(1, 2, **state).encode()) == GroupMeta(1, 2, **state)
