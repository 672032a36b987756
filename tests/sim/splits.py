"""Groups that divide: programs that ask for it, and what must hold of both halves.

The machines of the simulator know only digests. So the left half keeps its own, and the right half begins
with one that is made of the left half's digest at the split: two hosts whose new groups begin with the same
have carried out the same split, of the same state.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from multiraft.engine.groups.group import Group
from multiraft.engine.groups.halves import Split
from multiraft.engine.groups.members import Change
from multiraft.testing.simulator.world import Violation, between
from multiraft.types import Entry, GroupId, MemberId, Role
from tests.sim.invariants import Configuration, GroupHistory
from tests.sim.machines import Chain, State

if TYPE_CHECKING:
    from tests.sim.cluster import Cluster
    from tests.sim.host import SimHost

GROUPS_MAX = 10
"""Groups that a run comes to have."""

FIRST_NEW: GroupId = 51
"""Ids of groups that were split off. Members of a group are numbered by its id."""


class Splits:
    """Programs that divide groups, and the rules for what comes of it."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._world = cluster.world
        self._random = cluster.world.random("splits")
        self._asked = 0
        self._generations: dict[GroupId, int] = {}
        self._parents: dict[GroupId, GroupId] = {}
        """By a group that was split off: the one that it was a part of."""

    def start(self) -> None:
        if self._cluster.plan.split_every_s:
            self._world.after(self._pause_s(), self._act)

    def _pause_s(self) -> float:
        return self._cluster.plan.split_every_s * between(self._random, 0.1, 1.9)

    def _act(self) -> None:
        cluster = self._cluster
        if cluster.calm:
            return
        host = self._random.choice(cluster.hosts)
        group_id = self._random.choice(cluster.group_ids)
        group = host.scheduler.groups.get(group_id) if host.serves and host.scheduler is not None else None
        may = len(cluster.group_ids) < GROUPS_MAX and group is not None and group.membership.members
        if may and group is not None and group.failed is None and group.removed is None:
            self.ask(host, group)
        self._world.after(self._pause_s(), self._act)

    def ask(self, host: SimHost, group: Group, at: bytes | None = None) -> GroupId:
        """Have `group` divided there; the new group's id."""
        new = FIRST_NEW + self._asked
        self._asked += 1
        self._generations[new] = 1 + self._random.randrange(1 << 60)
        change = Change(split=Split(new, self._generations[new], b"half", at))
        self._world.log(host.name, f"group {group.id} asked to split off {new}")
        self._cluster.members.submit(host, group, change)
        return new

    def root(self, group_id: GroupId) -> GroupId:
        """The group that all of this one was in at first."""
        while group_id in self._parents:
            group_id = self._parents[group_id]
        return group_id

    def is_founder(self, host: SimHost, group_id: GroupId) -> bool:
        """Whether the group was split off another one, and the host had a member of that."""
        history = self._cluster.invariants.groups[group_id]
        first = history.configurations[0].members
        return group_id in self._parents and any(history.places[id_] is host for id_ in first)

    def is_awaited(self, group_id: GroupId, member: MemberId) -> bool:
        """Whether the member is to be one of a group that was split off, and is not yet."""
        for new, parent in self._parents.items():
            history = self._cluster.invariants.groups[new]
            if parent == group_id and member in history.configurations[0].members:
                host = history.places[member]
                if not (host.replaced or new in host.journal.durable or (new, member) in host.departed):
                    return True
        return False

    def never_came(self, host: SimHost, group_id: GroupId) -> bool:
        """Whether the host's member of the old group was removed before it came to the split.

        It has no member of the new one, and never will; people remove that one too.
        """
        parent = self._parents.get(group_id)
        if parent is None or host.scheduler is None or group_id in host.scheduler.groups:
            return False
        if parent in self._cluster.merges.merged:
            return False  # before that, nothing of it was to be done on any host
        old = host.scheduler.groups.get(parent)
        history = self._cluster.invariants.groups[group_id]
        if old is None or old.removed is not None:
            return True
        return history.places.get(old.member_id) is not host  # it has joined the old group anew

    # --- rules -----------------------------------------------------------------------------------

    def divided(self, host: SimHost, machine: Chain, entry: Entry, right: Chain | None) -> State:
        """A machine divides: at a committed split, once, and with the state that all others had there."""
        invariants = self._cluster.invariants
        history = invariants.groups[machine.group]
        where = f"{host.name}: group {machine.group}"
        if entry.index <= machine.fed_to:
            raise Violation(f"{where} divided at {entry.index} after it was fed {machine.fed_to}")
        given = machine.state.split_off(entry)
        known = history.divisions.setdefault(entry.index, given)
        if known != given:
            raise Violation(f"{where} divided at {entry.index} in another state than others did")
        if right is not None and right.group not in invariants.groups:
            self._begin(host, machine.group, right.group, entry, given)
        return given

    def _begin(self, host: SimHost, parent: GroupId, new: GroupId, entry: Entry, given: State) -> None:
        """The first host has the new group, or is about to."""
        cluster, invariants = self._cluster, self._cluster.invariants
        invariants.hear(host)
        before = invariants.groups[parent]
        version = max(version for version in before.configurations if version < entry.index)
        members = {
            id_: member
            for id_, member in before.configurations[version].members.items()
            if member.role is not Role.REMOVED
        }
        history = GroupHistory(committed={entry.index: (1, 0)}, states={entry.index: given})
        history.configurations[0] = Configuration(members)
        invariants.groups[new] = history
        for id_ in members:
            invariants.place(before.places[id_], new, id_)
        if new in self._generations:  # otherwise the cluster chose it
            cluster.generations[new] = self._generations[new]
        self._parents[new] = parent
        cluster.group_ids.append(new)
        cluster.members.outcomes["split"] += 1
