"""Reasons that one host sends and another compares. Rewording one breaks clusters of mixed releases."""

import pytest

from multiraft.cluster.bootstrap import join
from multiraft.cluster.planning import presence
from multiraft.engine.groups import halves, members, proposals, unions
from multiraft.error_kinds import Kind
from multiraft.transport import handshake

RELEASED = [
    (join.TOLD, "it was told to begin a cluster, and is about to"),
    (presence.STARTING, "it is starting"),
    (presence.CLOSING, "it is closing"),
    (presence.BEHIND, "its table is not that of now"),
    (presence.STOPPED, "its copy of the directory is stopped: "),
    (halves.NOT_AT_WORK, "the group that was split off last is not at work yet"),
    (halves.NOT_EVERYWHERE, "groups that were split off are not on all hosts yet"),
    (halves.AWAITS_ITS_PART, "a member that is to go is about to get its part of a group that was split off"),
    (members.UNDER_WAY, "another change is under way"),
    (Kind.OTHER_VERSION.text("3, not 2"), "the membership is at version 3, not 2"),
    (Kind.WAS_REMOVED.text(7), "member 7 was removed; ids are never used twice"),
    (proposals.LEADERSHIP_CHANGED, "leadership changed first"),
    (unions.FROZEN, "the group is about to be taken into another"),
    (unions.NOT_DONE_WITH, "groups that were split off, or taken in, are not settled on all hosts yet"),
    (unions.TAKES_IN, "a member that is to go has still to take in a group"),
    (unions.LEFT_IS_BEHIND, "the other group has not caught up at the leader"),
    (unions.MANY_MERGES, "too many groups of this host are being merged"),
    (Kind.MEMBERS_CHANGED.text("they"), "they were changed meanwhile"),
    (handshake.REPLACED, "a newer session took its place"),
]


@pytest.mark.parametrize(("current", "released"), RELEASED, ids=range(len(RELEASED)))
def test_text_is_unchanged_since_56a5f20c(current, released):
    assert current == released
