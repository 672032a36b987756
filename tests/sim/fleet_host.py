"""A simulated host of a cluster: `Host` and `multiraft.cluster` as they are, on a simulated machine."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, cast

from multiraft.cluster.machine.machines import guarded, machines_of
from multiraft.engine.groups.members import Membership
from multiraft.engine.groups.meta import GroupMeta, Origin
from multiraft.engine.groups.proposals import Waiter
from multiraft.engine.scheduler.scheduler import Scheduler
from multiraft.interfaces import MachineFactory, StateMachine
from multiraft.testing.simulator.node import NodeProcess
from multiraft.types import GroupId
from tests.sim.host import SimHost
from tests.sim.machines import Chain, State

if TYPE_CHECKING:
    pass


class Answering(Chain):
    """Its answers go to other hosts."""

    estimate_size = StateMachine.estimate_size  # with one, the cluster would split and merge it by size

    def query(self, request: object) -> object:
        state = cast("State", super().query(request))
        return [state.index, state.count, state.digest]


class FleetHost(SimHost, NodeProcess):
    """As `SimHost`; its groups are made, joined and left by `multiraft.cluster` alone."""

    machine_type = Answering
    tells_sizes = False

    def _factory(self) -> MachineFactory:
        return machines_of(super()._factory(), guarded)

    def _create_groups(self, scheduler: Scheduler) -> None:
        self._watch_groups(scheduler)
        NodeProcess._started(self, scheduler)

    def _stopping(self):
        NodeProcess._stopping(self)
        self.fleet.went_down(self)
        SimHost._stopping(self)

    def _watch_groups(self, scheduler: Scheduler) -> None:
        """Tell the invariants of the members that are made and deleted here."""
        registry, invariants = self.registry, self.fleet.invariants
        create, remove = registry.create_groups, registry.remove_group

        def created(wanted: Mapping[GroupId, tuple[Membership | None, GroupMeta]], waiter: Waiter) -> None:
            create(wanted, waiter)
            for group, (membership, meta) in wanted.items():
                self.world.log(self.name, f"group {group} to be made with {meta.member_id}")
                if membership is not None:
                    self.fleet.begun(group, membership)
                elif not self._missed_the_split(group, meta):
                    invariants.it_is_somebody_new(self, group, meta.member_id)
                invariants.place(self, group, meta.member_id)

        def removed(group: GroupId, waiter: Waiter) -> None:
            copy = scheduler.groups.get(group)
            remove(group, waiter)
            self.world.log(self.name, f"group {group} to be deleted")
            if copy is not None and copy.membership.members and group not in self.fleet.merges.merged:
                invariants.nobody_needs_what_is_deleted(self, copy)
            if copy is not None and copy.meta.origin is Origin.SPLIT:
                self.departed.add((group, copy.member_id))  # the engine here does not read the file
            invariants.forget(self, group)

        vars(registry).update(create_groups=created, remove_group=removed)

    def _missed_the_split(self, group: GroupId, meta: GroupMeta) -> bool:
        """Whether it is a founder of a half that belongs here, and never was here."""
        return (
            meta.origin is Origin.SPLIT
            and self.fleet.invariants.groups[group].places.get(meta.member_id) is self
            and group not in self.journal.durable
            and (group, meta.member_id) not in self.departed
        )
