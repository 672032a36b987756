"""What must hold of a cluster that moves its groups, beside the rules for each group."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from multiraft.cluster.machine.machines import DIRECTORY, Directory
from multiraft.engine.groups.group import Group
from multiraft.engine.groups.members import Change, Verb
from multiraft.messages import ConfChange, Run
from multiraft.testing.simulator.world import Violation
from multiraft.types import Entry, GroupId, Index, MemberId, Role
from tests.sim.invariants import Invariants

if TYPE_CHECKING:
    from tests.sim.fleet import Fleet
    from tests.sim.host import SimHost

HEARD_S: Final = 2.0
"""A majority that was heard is one that was there so long ago at most; and so old may an order be."""

CAUGHT_UP_S: Final = 5.0
"""Who is given a vote has what was committed so long ago."""

Moment = tuple[float, Index]
"""A time, or a term, and an index."""


class FleetInvariants(Invariants):
    """The rules of docs/cluster.md."""

    def __init__(self, fleet: Fleet) -> None:
        super().__init__(fleet.world)
        self._fleet = fleet
        self._table_at: Index = 0
        """The newest entry of the directory that anybody applied."""
        self._targets: dict[GroupId, list[tuple[float, tuple[int, ...], frozenset[str]]]] = {}
        """What the table said, since when, and where that is."""
        self._commits: dict[GroupId, list[Moment]] = {}

    def nobody_waits(self, host: SimHost) -> None:
        """Those who wait are tasks here, and hear of it when they are next."""

    # --- what is seen ---------------------------------------------------------------------------------

    def look(self) -> None:
        """Now and then: how far each group is."""
        for group, history in self.groups.items():
            self._commits.setdefault(group, []).append((self._world.now, history.last_committed))

    def directory_applied(self, machine: Directory, entries: Sequence[Entry]) -> None:
        """A copy of the table has taken `entries`."""
        if entries[-1].index <= self._table_at:
            return
        self._table_at = entries[-1].index
        table = machine.table
        for row in table.groups.values():
            known = self._targets.setdefault(row.id, [])
            if not known or known[-1][1] != row.target:
                places = frozenset(table.hosts[number].address for number in row.target)
                known.append((self._world.now, row.target, places))

    # --- the rules ------------------------------------------------------------------------------------

    def appended(self, host: SimHost, group_id: GroupId, run: Run) -> None:
        super().appended(host, group_id, run)
        if not run.kind or not run.payloads[0] or host.scheduler is None:
            return
        group = host.scheduler.groups[group_id]
        if group.raft.leader == group.member_id and group.raft.term == run.term:
            change = Change.of(ConfChange.decode(run.payloads[0]))
            self.voters_are_there(host, group, change)
            self.who_is_given_a_vote_has_the_log(host, group, change)
            self.the_order_still_stands(host, group, change)

    def voters_are_there(self, host: SimHost, group: Group, change: Change) -> None:
        """The voters to be have a majority that answers: no change costs a group its quorum."""
        before = voters(group)
        after = set(before)
        for step in change.steps:
            if step.verb in (Verb.REMOVE, Verb.DEMOTE):
                after.discard(step.id)
            elif step.verb is Verb.PROMOTE or (step.verb is Verb.ADD and step.role is Role.VOTER):
                after.add(step.id)
        places = self.groups[group.id].places
        heard = {id_ for id_ in after if self._fleet.away_s(places[id_]) < HEARD_S}
        if after != before and 2 * len(heard) <= len(after):
            raise Violation(
                f"{host.name}: group {group.id} is to have the voters {sorted(after)} instead of "
                f"{sorted(before)}, of which only {sorted(heard)} were there in the last {HEARD_S} s"
            )

    def who_is_given_a_vote_has_the_log(self, host: SimHost, group: Group, change: Change) -> None:
        """A new copy votes once it has kept up: else one more loss stops the group."""
        moments = self._commits.get(group.id, [])
        place = bisect_right(moments, (self._world.now - CAUGHT_UP_S, 0))
        needed = moments[place - 1][1] if place else 0
        for step in change.steps:
            if step.verb is Verb.PROMOTE:
                member = self.groups[group.id].places[step.id]
                log = member.journal.durable.get(group.id)
                last = 0 if log is None else log.last
                if last < needed:
                    raise Violation(
                        f"{host.name}: group {group.id} gives a vote to {step.id}, which has {last} "
                        f"entries; {CAUGHT_UP_S} s ago {needed} were committed"
                    )

    def it_is_somebody_new(self, host: SimHost, group: GroupId, member: MemberId) -> None:
        """A copy that begins with nothing has an id that nobody had, who may have promised something."""
        before = self.groups[group].places.get(member)
        if before is not None:
            raise Violation(
                f"{host.name} is to make member {member} of group {group} anew, which {before.name} had"
            )

    def few_are_remembered(self) -> None:
        """Removed members are forgotten with the next removal: those that are left went together."""
        for group, history in self.groups.items():
            newest_first = [history.configurations[at] for at in sorted(history.configurations, reverse=True)]
            removed = newest_first[0].members.keys() - newest_first[0].present
            before = next((each for each in newest_first if removed & each.present), None)
            if before is not None and removed - before.present:
                earlier = sorted(removed - before.present)
                raise Violation(f"group {group} still lists {earlier}, which were removed before others")

    def the_order_still_stands(self, host: SimHost, group: Group, change: Change) -> None:
        """Nobody carries out a target that was taken back."""
        targets = self._targets.get(group.id)
        if group.id == DIRECTORY or not targets or not any(s.verb is Verb.PROMOTE for s in change.steps):
            return
        gone = {step.id for step in change.steps if step.verb is Verb.REMOVE}
        members = group.membership.members.values()
        left = {each.address for each in members if each.id not in gone and each.role is not Role.REMOVED}
        ends = [*(since for since, *_ in targets[1:]), self._world.now]
        standing = [
            places
            for (*_, places), end in zip(targets, ends, strict=True)
            if end >= self._world.now - HEARD_S
        ]
        if left not in standing:
            raise Violation(
                f"{host.name}: group {group.id} goes to {sorted(left)}, which the table has not said for "
                f"{HEARD_S} s: {targets[-3:]}"
            )

    def nobody_needs_what_is_deleted(self, host: SimHost, group: Group) -> None:
        """A copy goes once the group can do without its vote for ever, whatever is lost next.

        Who does not know of the removal may need it to be elected. So a majority of the voters has to know,
        whatever becomes of their hosts; and none of the others may have more in its log, as they would not
        vote for who knows.
        """
        history = self.groups[group.id]
        removals = [
            version
            for version, found in history.configurations.items()
            if (member := found.members.get(group.member_id)) is not None
            and member.role is Role.REMOVED
            and not found.outgoing
        ]
        newest = history.configurations[max(history.configurations)]
        knowing: dict[MemberId, Moment] = {}
        late: dict[MemberId, Moment] = {}
        for id_ in sorted(newest.voters | newest.outgoing):
            place = history.places[id_]
            log = (place.journal.durable if place.lost is None else place.lost).get(group.id)
            if log is not None:
                knows = removals and max(log.hard.commit, log.point[0]) >= min(removals)
                (knowing if knows else late)[id_] = log.terms[-1], log.last
        few = 2 * len(knowing) <= len(newest.voters)
        if few or max(late.values(), default=(0, 0)) > min(knowing.values()):
            raise Violation(
                f"{host.name} deletes member {group.member_id} of group {group.id}; only {sorted(knowing)} "
                f"know for good that it was removed, and it may be needed by {sorted(late)}"
            )


def voters(group: Group) -> set[MemberId]:
    return {id_ for id_, member in group.membership.members.items() if member.role is Role.VOTER}
