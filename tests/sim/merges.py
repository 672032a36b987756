"""Groups that are taken into others: programs that ask for it, and what must hold of what comes of it.

The machine of the left group keeps its own digest, and mixes that of the right one into it: two hosts that
agree afterwards have taken in the same state.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from multiraft.engine.groups.group import Group
from multiraft.engine.groups.members import Change
from multiraft.engine.groups.unions import Freeze
from multiraft.testing.simulator.world import Violation, between
from multiraft.types import Entry, GroupId, MemberId
from tests.sim.machines import Chain, State
from tests.sim.members import ChangeCall

if TYPE_CHECKING:
    from tests.sim.cluster import Cluster
    from tests.sim.host import SimHost


class Merges:
    """Programs that merge groups, and the rules for what comes of it."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._world = cluster.world
        self._random = cluster.world.random("merges")
        self.merged: dict[GroupId, GroupId] = {}
        """By the group that is no more: the one that took it in."""
        self._witnesses: dict[GroupId, set[MemberId]] = {}
        """Its members at the union."""

    def start(self) -> None:
        if self._cluster.plan.merge_every_s:
            self._world.after(self._pause_s(), self._act)

    def _pause_s(self) -> float:
        return self._cluster.plan.merge_every_s * between(self._random, 0.1, 1.9)

    def _act(self) -> None:
        cluster = self._cluster
        if cluster.calm:
            return
        host = self._random.choice(cluster.hosts)
        groups = [] if not host.serves or host.scheduler is None else list(host.scheduler.groups.values())
        running = [each for each in groups if each.failed is each.removed is None and each.membership.members]
        if len(running) > 1:
            left, right = self._random.sample(sorted(running, key=lambda each: each.id), 2)
            self.ask(host, left, right)
        self._world.after(self._pause_s(), self._act)

    def ask(self, host: SimHost, left: Group, right: Group) -> ChangeCall:
        """Have `right` taken into `left`, as `Group.merge` begins it."""
        before = left.membership
        freeze = Freeze(left.id, left.generation, before.version, before.present)
        change = Change(expected=right.membership.version, merging=freeze)
        self._world.log(host.name, f"group {left.id} asked to take in {right.id}")
        return self._cluster.members.submit(host, right, change)

    # --- rules -----------------------------------------------------------------------------------

    def united(self, host: SimHost, left: Chain, entry: Entry, right: Chain) -> State:
        """A machine takes over another: at a committed union, once, with all that anybody was told of it."""
        invariants = self._cluster.invariants
        history, gone = invariants.groups[left.group], invariants.groups[right.group]
        where = f"{host.name}: group {left.group}, with {right.group} at {entry.index},"
        if entry.index <= left.fed_to:
            raise Violation(f"{where} took it in after it was fed {left.fed_to}")
        if right.state.index < gone.vouched:
            raise Violation(f"{where} has {right.state.index} of it; {gone.vouched} was acknowledged")
        if gone.last_state is None:
            self._end(left.group, right.group, right.state)
        elif gone.last_state != right.state:
            raise Violation(f"{where} took in {right.state}, where others have {gone.last_state}")
        state = left.state.with_merged(entry, right.state)
        if history.states.setdefault(entry.index, state) != state:
            raise Violation(f"{where} is in another state than others were")
        history.unions.add(entry.index)
        return state

    def _end(self, left: GroupId, right: GroupId, state: State) -> None:
        """The first host has united them. From now on the right group does nothing."""
        cluster = self._cluster
        cluster.invariants.groups[right].last_state = state
        self.merged[right] = left
        self._witnesses[right] = cluster.present(left)
        cluster.group_ids.remove(right)
        cluster.members.outcomes["merged"] += 1

    def all_gone(self) -> bool:
        """No host of a group has anything of what that took in.

        One that was removed before it saw the merge keeps it, even if it joins again: people delete that,
        with the rest of the group.
        """
        return not any(
            group_id in host.journal.durable and host.lost is None
            for group_id in self.merged
            for host in self._stayed(group_id) | self._saw(group_id)
        )

    def _saw(self, right: GroupId) -> set[SimHost]:
        return {host for host in self._cluster.hosts if host.alive and right in host.scheduler.merged}

    def _stayed(self, right: GroupId) -> set[SimHost]:
        """The hosts that were members at the union, and have been ever since."""
        left = self.merged[right]
        places = self._cluster.invariants.groups[left].places
        hosts = {places[id_] for id_ in self._witnesses[right] & self._cluster.present(left)}
        return hosts & self._stayed(left) if left in self.merged else hosts
