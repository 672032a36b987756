"""The changes of members that bring a group to its target. Pure."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence, Set
from typing import Final

import attrs

from multiraft.counts import count
from multiraft.types import Member, MemberId, Role

VOTERS_MAX: Final = 5
"""Of the directory."""


@attrs.frozen
class Step:
    """One change of members, all of it or nothing."""

    promote: tuple[MemberId, ...] = ()
    demote: tuple[MemberId, ...] = ()
    remove: tuple[MemberId, ...] = ()


def voters_for(hosts: int) -> int:
    """How many of `hosts` copies vote: an odd number. One more would have to be waited for, and allow no
    further loss."""
    return hosts - 1 + hosts % 2


def next_step(
    members: Sequence[Member],
    places: Mapping[MemberId, int],
    target: Sequence[int],
    ready: Set[MemberId],
    gone: Set[int] = frozenset(),
    crowding: Callable[[Sequence[int]], int] = lambda _: 0,
) -> Step | str | None:
    """The change that brings the group to its target; a text: what that waits for; None: it is there.

    No voter goes unless those that stay have a majority that is heard now, and has all there is: the hosts of
    the others may be down, and nobody but the leader could know that.

    Args:
        members: Of the group, as its leader has them, without those removed.
        places: The host's number for each, where that is known.
        target: Numbers of hosts.
        ready: Members that answered just now, and have caught up. The leader is one of them.
        gone: Numbers of hosts that are given up. Not those that are only silent: votes would go to and fro.
        crowding: How close together some hosts are. Where one copy has no vote, the others are far apart.
    """
    staying: dict[int, Member] = {}
    for member in sorted(members, key=lambda each: (each.role is not Role.VOTER, each.id not in ready)):
        number = places.get(member.id, 0)
        if number in target:
            staying.setdefault(number, member)
    missing = [number for number in target if number not in staying]
    if missing:
        return f"host {missing[0]} has no replica yet"
    # Present voters keep their votes, unless their hosts are gone. Of the others the first named get one.
    order = sorted(target, key=lambda number: (number in gone, staying[number].role is not Role.VOTER))
    if voters_for(len(order)) < len(order):
        apart = min(reversed(order), key=lambda out: crowding([*{*target} - {out}]))
        order.remove(order[-1] if order[-1] in gone else apart)
    voters = {staying[number].id for number in order}
    step = Step(
        promote=tuple(
            each.id for each in staying.values() if each.id in voters and each.role is not Role.VOTER
        ),
        demote=tuple(
            each.id for each in staying.values() if each.id not in voters and each.role is not Role.LEARNER
        ),
        remove=tuple(each.id for each in members if each.id not in {kept.id for kept in staying.values()}),
    )
    if step == Step():
        return None
    late = [
        number for number in target if staying[number].id in step.promote and staying[number].id not in ready
    ]
    if late:
        voting = {each.id for each in staying.values() if each.role is Role.VOTER}
        is_whole = len(voting) == len(voters) and gone.isdisjoint(target)
        if step.remove and is_whole and 2 * len(voting & ready) > len(voting):
            # Those that stay have enough votes. The planner takes such a group for complete, and would not
            # replace a copy that never catches up: so nobody who is to go waits for a better choice of them.
            return Step(remove=step.remove)
        return f"the replica on host {late[0]} has not caught up"
    if 2 * len(voters & ready) <= len(voters):
        return f"no majority of {count(len(voters), 'voter')} is reachable"
    return step


def directory_step(
    members: Sequence[Member],
    ready: Set[MemberId],
    silent: Set[MemberId],
    leaving: Set[MemberId] = frozenset(),
    leader: MemberId = 0,
    most: int = VOTERS_MAX,
) -> Step | None:
    """The directory is on every host; a few of them vote: 3 from three hosts on, 5 from five.

    Args:
        members: As `next_step`. Earlier ones are preferred.
        ready: As `next_step`.
        silent: Members that have not answered for long. Another one takes the vote of such a voter.
        leaving: Members on hosts that are drained, or gone. They lose their votes in any case.
        leader: Who keeps its vote, unless it is leaving.
        most: How many may vote.
    """
    voters = [each.id for each in members if each.role is Role.VOTER]
    staying = [each for each in members if each.id not in leaving]
    kept = [each for each in voters if each not in silent and each not in leaving]
    kept.sort(key=lambda each: (each != leader, each not in ready))
    able = [*kept, *(each.id for each in staying if each.role is not Role.VOTER and each.id in ready)]
    # A silent voter stays until another member can take its place.
    absent = [each for each in voters if each in silent and each not in leaving]
    candidates = [*able, *absent][: min(most, max(len(able), len(voters)))]
    after = candidates if len(candidates) == len(voters) == 2 else candidates[: voters_for(len(candidates))]
    if len(after) == 1 and sum(each.id not in silent for each in staying) > 2:
        return None  # a learner only lags, and the group need not depend on one host meanwhile
    demoted = sorted((each for each in voters if each not in after), key=lambda each: each not in leaving)
    step = Step(promote=tuple(each for each in after if each not in voters), demote=tuple(demoted))
    return step if step != Step() and 2 * len(ready & {*after}) > len(after) else None
