"""The changes that `members.py`, `splits.py` and `merges.py` draw, made through the public methods.

A change that was acknowledged is in the group's history. One in the history has a call that was not refused.
"""

from collections import Counter
from contextlib import suppress
from itertools import pairwise

import trio

from multiraft.engine.groups.members import Step, Verb
from multiraft.errors import GroupExists, MembershipRejected, MultiraftError, OutcomeUnknown
from multiraft.testing.simulator.world import Violation
from multiraft.types import Member, Role
from tests.sim.clients import CERTAIN, LEFT
from tests.sim.members import JOIN_ROLES, ChangeCall, Members

ROLES = {Verb.REMOVE: Role.REMOVED, Verb.PROMOTE: Role.VOTER, Verb.DEMOTE: Role.LEARNER}


class CallMembers(Members):
    def __init__(self, cluster):
        super().__init__(cluster)
        self._possible = Counter()
        """Effects, by the number of calls that may have had them."""

    def submit(self, host, group, change):
        host.spawn(self._submit, host, group, change)

    async def _submit(self, host, group, change):
        self.pending.add(call := ChangeCall(self, host, group, change))
        effects = [(group.id, step.id, ROLES.get(step.verb)) for step in change.steps]
        if change.split or change.merging:
            effects = [("split", change.split.group) if change.split else (change.merging.left, group.id)]
        self._possible.update(effects)
        version = group.membership.version
        try:
            await self._call(host.node, group, change)
        except MultiraftError as error:
            await trio.lowlevel.checkpoint_if_cancelled()
            if isinstance(error, (MembershipRejected, *CERTAIN)) and not isinstance(error, OutcomeUnknown):
                self._possible.subtract(effects)
            call.fail(error)
        else:
            await trio.lowlevel.checkpoint_if_cancelled()
            self.ended(call, "changed")
            self._check_done(host, group, change, version)

    async def _call(self, node, group, change):
        steps, expected = change.steps, change.expected
        if change.split:
            right = await group.split(change.split.request, change.split.group)
            if right.id != change.split.group or right.id not in self.cluster.invariants.groups:
                raise Violation(f"{change.split} returned group {right.id}")
        elif change.merging:
            await node.group(change.merging.left).merge(group.id)
            if (
                node.taken_into(group.id) is None
                or self.cluster.merges.merged.get(group.id) != change.merging.left
            ):
                raise Violation(f"{change.merging} was acknowledged for group {group.id}, and is not done")
        elif len(steps) > 1 or not steps or (change.spent and steps[0].verb is not Verb.UPDATE):
            ids = {verb: [step.id for step in steps if step.verb is verb] for verb in ROLES}
            await group.change_membership(
                add=[Member(step.id, step.address, step.role) for step in steps if step.verb is Verb.ADD],
                remove=ids[Verb.REMOVE],
                promote=ids[Verb.PROMOTE],
                demote=ids[Verb.DEMOTE],
                expected=expected,
                forget_removed=bool(change.spent),
            )
        elif (step := steps[0]).verb is Verb.ADD:
            await group.add_member(Member(step.id, step.address, step.role), expected=expected)
        elif step.verb is Verb.UPDATE:
            await group.update_member(step.id, address=step.address, expected=expected)
        elif step.verb is Verb.REMOVE and step.id == group.member_id:
            await group.leave()
        else:
            await getattr(group, f"{step.verb.name.lower()}_member")(step.id, expected=expected)

    def _check_done(self, host, group, change, version):
        def has(configuration, step):
            member = configuration.members.get(step.id)
            role = Role.REMOVED if member is None else member.role
            return role is ROLES[step.verb] if step.verb in ROLES else role is not Role.REMOVED

        self.cluster.invariants.hear(host)
        configurations = self.cluster.invariants.groups[group.id].configurations
        later = [each for at, each in configurations.items() if at > version]
        if change.steps and not any(all(has(each, step) for step in change.steps) for each in later):
            raise Violation(f"group {group.id}: {change} was acknowledged, and is not done")

    def check(self):
        cluster = self.cluster
        effects = [("split", new) for new in cluster.splits._parents]
        effects += [(left, right) for right, left in cluster.merges.merged.items()]
        for group, history in cluster.invariants.groups.items():
            for (_, before), (_, after) in pairwise(sorted(history.configurations.items())):
                for id_ in before.present & after.members.keys():
                    roles = before.members[id_].role, after.members[id_].role
                    if roles[0] is not roles[1] and roles != (Role.STAGING, Role.VOTER):
                        effects.append((group, id_, roles[1]))
        if unasked := Counter(effects) - +self._possible:
            raise Violation(f"these changes were made more often than calls allow: {dict(unasked)}")

    def _join(self):
        host, via = self._random.sample(self.cluster.hosts, 2)
        group_id = self._random.choice(self.cluster.group_ids)
        if not host.ready or self.cluster.splits.is_founder(host, group_id):
            return False
        group = host.scheduler.groups.get(group_id)
        if group is not None and group.membership.members:
            return False
        if group is None and host in self.cluster.founders and group_id not in host.founded:
            return False
        there = self.cluster.clients._group(via, group_id)
        if group is not None and there is not None:  # an interrupted join has left a blank member
            self._change(via, there, [Step(Verb.ADD, group.member_id, host.address, Role.LEARNER)])
        host.spawn(self._join_group, host, group_id, via.address)
        return True

    async def _join_group(self, host, group_id, via):
        node, role = host.node, self._random.choice(JOIN_ROLES)
        self.world.log(host.name, f"group {group_id} to be joined, {role.value}")
        with trio.move_on_after(self._random.choice((0.05, 0.15, 1.0, 1.0))):
            with suppress(MembershipRejected, GroupExists, *LEFT):
                if self._random.random() < 0.5:
                    group = await node.join_group(group_id, via, role=role)
                else:
                    group = await node.start_group(group_id, via=via, role=role)
                await trio.lowlevel.checkpoint_if_cancelled()
                self.cluster.invariants.hear(host)
                configurations = self.cluster.invariants.groups[group_id].configurations
                if not any(group.member_id in each.members for each in configurations.values()):
                    raise Violation(f"{host.name} has joined group {group_id}, which does not list it")
                self.outcomes["joined"] += 1

    def _delete(self, host, group):
        host.spawn(self._remove_group, host, group)

    async def _remove_group(self, host, group):
        node = host.node
        if node.groups.get(group.id) is not group or host.registry.is_changing(group.id):
            return
        with suppress(MembershipRejected, *LEFT):
            await node.remove_group(group.id)
            if node.groups.get(group.id) is group:
                raise Violation(f"{host.name} still has group {group.id}, which it removed")
