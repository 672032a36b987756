"""The calls of a group that change its members, or divide it."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final, cast

import attrs
import trio

from multiraft.config import dialable
from multiraft.errors import (
    ConfigError,
    GroupMerged,
    MemberRemoved,
    MembershipRejected,
    NoLeader,
    outcome_unknown,
)
from multiraft.groups.halves import AWAITS_ITS_PART, NOT_AT_WORK, NOT_EVERYWHERE, Split
from multiraft.groups.members import (
    OTHER_VERSION,
    UNDER_WAY,
    Change,
    Step,
    Verb,
    check_group_id,
    is_member_id,
    pick_id,
    random_id,
)
from multiraft.groups.proposals import QueuedChange
from multiraft.groups.replica import Replica
from multiraft.groups.unions import (
    CHANGED,
    FROZEN,
    LEFT_IS_BEHIND,
    MANY_MERGES,
    NOT_DONE_WITH,
    NOT_TAKEN_IN,
    SILENT,
    TAKES_IN,
    Freeze,
)
from multiraft.groups.waiters import LastWords, TaskWaiter
from multiraft.protocols import FORGETS_PROTOCOL, KEYS_PROTOCOL
from multiraft.types import GroupId, Index, KeyRange, Member, MemberId, Role

if TYPE_CHECKING:
    from multiraft.groups.group import Group

STEPS_MAX = 64
"""Members in one change."""

SPLIT_AGAIN: Final = (UNDER_WAY, NOT_AT_WORK, NOT_EVERYWHERE, FROZEN)
MERGE_AGAIN: Final = (*SPLIT_AGAIN, NOT_DONE_WITH, LEFT_IS_BEHIND, MANY_MERGES)
CHANGE_AGAIN: Final = (AWAITS_ITS_PART, TAKES_IN, FROZEN)
"""Refusals of a split, a merge, and of other changes, that are over in a moment, if all goes well: an earlier
split takes as long. They are tried again for `leader_wait_s`."""


class MembershipCalls(Replica):
    """The membership methods of `Group`. `change_membership` documents what they have in common."""

    __slots__ = ()

    async def add_member(self, member: Member, *, expected: Index | None = None) -> Member:
        """Add a voter, learner or staging member. Hosts usually add themselves with `Host.join_group`.

        Args:
            member: The new member. Its id must be unused in this group, or None or 0 to pick one.
            expected: See `change_membership`, which also lists the errors.

        Returns:
            The member with its id.
        """
        member = self._checked(member)
        await self._change([_addition(member)], expected)
        return member

    async def remove_member(self, member: MemberId, *, expected: Index | None = None) -> None:
        """Remove a member, which may be dead, or this one. Its id is never used again."""
        await self._change([Step(Verb.REMOVE, _checked_id(member))], expected)

    async def update_member(self, member: MemberId, *, address: str, expected: Index | None = None) -> None:
        """Change a member's address. Repeating the current address is allowed."""
        step = Step(Verb.UPDATE, _checked_id(member), dialable(address, "address"))
        await self._change([step], expected)

    async def promote_member(self, member: MemberId, *, expected: Index | None = None) -> None:
        """Make a learner or staging member a voter, at once, caught up or not."""
        await self._change([Step(Verb.PROMOTE, _checked_id(member))], expected)

    async def demote_member(self, member: MemberId, *, expected: Index | None = None) -> None:
        """Make a voter or staging member a learner."""
        await self._change([Step(Verb.DEMOTE, _checked_id(member))], expected)

    async def change_membership(
        self,
        *,
        add: Iterable[Member] = (),
        remove: Iterable[MemberId] = (),
        promote: Iterable[MemberId] = (),
        demote: Iterable[MemberId] = (),
        expected: Index | None = None,
        forget_removed: bool = False,
    ) -> list[Member]:
        """Apply several membership changes atomically, using joint consensus (thesis §4.3).

        Like all membership methods, this works on any member and returns once the change is complete and
        applied locally. A leader that is removed or demoted transfers leadership first. Cancellation behaves
        as for `propose`.

        Args:
            expected: Apply the change only if `GroupStatus.version` still has this value.
            forget_removed: Drop previously removed members from the list, once all hosts support that. Use it
                only if multiraft picks all future member ids, because unused ids may then count as removed.

        Returns:
            The added members with their ids.

        Raises:
            MembershipRejected: Nothing changed. An id is unknown or already used, an address is taken, a role
                does not fit, no voter would remain, `expected` differs, another change is in progress, or a
                cluster manages the group.
            ConfigError: An id or address is invalid.
            ProposalDropped, OutcomeUnknown, NoLeader, NotLeader: As for `propose`.
            MultiraftError: The error that stopped the group, such as `MemberRemoved`.
        """
        added = [self._checked(member) for member in add]
        steps = [_addition(member) for member in added]
        for verb, ids in ((Verb.REMOVE, remove), (Verb.PROMOTE, promote), (Verb.DEMOTE, demote)):
            steps += [Step(verb, _checked_id(member)) for member in ids]
        forgets = forget_removed and self.older_host(FORGETS_PROTOCOL) is None
        await self._change(steps, expected, self.membership.forgettable if forgets else 0)
        return added

    async def set_key_range(self, keys: KeyRange, expected: Index | None = None) -> None:
        """Assign a key range to a group that was created without one.

        Machines see it as `StateMachine.key_range` from this log position on. Their state is not checked.

        Raises:
            MembershipRejected: The group already has a range, or a member's host is too old or has not been
                reached since startup.
        """
        if not isinstance(keys, KeyRange):
            raise TypeError(f"keys must be a KeyRange, not {type(keys).__name__}")
        _check_version(expected)
        if (objection := self.objection_to_keys()) is not None:  # an older leader would not know what it is
            raise MembershipRejected(objection)
        await self._carry_out(Change(expected=expected, keys=keys), SPLIT_AGAIN)

    async def seal(self) -> None:
        """For `Cluster.drop_range`; see `Membership.sealed`. Idempotent."""
        try:
            await self._carry_out(Change(seal=True), MERGE_AGAIN)
        except MembershipRejected:
            await cast("Group", self).read_barrier()
            if not self.membership.sealed:
                raise

    def objection_to_keys(self) -> str | None:
        """Why the group is not given its keys now. None: it may be.

        That is done while hosts are upgraded: one that was not met yet is likely to be an old one, and would
        stop the group at the entry.
        """
        for peer in self.routes.values():
            if not peer.protocol:
                return f"the host at {peer.address} has not said yet which version it runs"
            if peer.protocol < KEYS_PROTOCOL:
                return f"the host at {peer.address} runs a version that cannot give a group its keys"
        return None

    async def split(
        self,
        request: bytes,
        group_id: GroupId | None = None,
        expected: Index | None = None,
        *,
        at: bytes | None = None,
    ) -> Group:
        """Split part of the state into a new group with the same members.

        Each member calls `StateMachine.split`. This group continues immediately, and the new one once a
        majority has created it. Every acknowledged write is in one of the two.

        Args:
            request: Passed to the state machine.
            group_id: An id never used on any host. Default: random.
            expected: See `change_membership`.
            at: The first key of the new group. Required if the group has a `key_range`.

        Returns:
            The new group on this host.

        Raises:
            MembershipRejected: The machine refuses, `at` is invalid, a member needs a snapshot or is too old,
                or an earlier split is incomplete.
            StateMachineFailed: Either machine failed on this host.
        """
        if not isinstance(request, bytes):
            raise TypeError(f"a split request must be bytes, not {type(request).__name__}")
        if at is not None and not isinstance(at, bytes):
            raise TypeError(f"a key must be bytes, not {type(at).__name__}")
        new = random_id() if group_id is None else check_group_id(group_id)
        if new in self.host.groups:
            raise MembershipRejected(f"there is a group {new} already")
        if new in self.host.merged:  # the leader may have yet to come to that
            raise MembershipRejected(f"there was a group {new}: ids are never used twice")
        if self.host.keeper is not None and self.host.keeper.hosts_of(new):
            # Its hosts would take the half for a stray copy of that group, and delete it.
            raise MembershipRejected(f"the cluster has or had a group {new}: ids are never used twice")
        _check_version(expected)
        change = Change(expected=expected, split=Split(new, random_id(), request, at))
        self.check_running()
        await self._carry_out(change, SPLIT_AGAIN)
        while True:
            with trio.move_on_after(self._election_s):
                return await self.host.wait_group(new)
            if self.failed is not None:
                why = f"group {self.id} split, but stopped before group {new} started here: {self.failed}"
                raise outcome_unknown(self.failed, why)

    @property
    def _election_s(self) -> float:
        return self.host.config.election_ticks * self.host.config.tick_interval_s

    async def merge(self, right_id: GroupId, expected: Index | None = None) -> None:
        """Merge another group, with all its acknowledged writes, into this one.

        Both must have the same hosts and roles, and all hosts must be reachable. Calls on the other group
        wait for a few heartbeat intervals, then raise `GroupMerged` or proceed if the attempt aborts.
        Without `expected`, aborted attempts are repeated with backoff for up to `leader_wait_s`.

        Args:
            right_id: The other group. Its key range, if any, must start where this one ends.
            expected: See `change_membership`.

        Raises:
            MembershipRejected: The merge was refused or aborted. Both groups are unchanged.
            GroupNotFound, GroupMerged: The other group is not on this host, or was already merged.
            StateMachineFailed: Either machine failed on this host.
        """
        _check_version(expected)
        await self._merge(right_id, expected, repeat=expected is None)  # an abort changes the version

    async def _merge(self, right_id: GroupId, expected: Index | None = None, *, repeat: bool) -> None:
        self.check_running()
        if check_group_id(right_id) == self.id:
            raise MembershipRejected("a group cannot merge with itself")
        config = self.host.config
        tried_until = trio.current_time() + config.leader_wait_s
        pause_s = config.heartbeat_ticks * config.tick_interval_s
        try:
            right = self.host.group(right_id)
            await self._attempt(right, expected, tried_until)
            while repeat and trio.current_time() + (pause_s := 2 * pause_s) <= tried_until:
                await trio.sleep(pause_s)  # the other group serves its callers meanwhile
                self.check_running()
                try:
                    await self._attempt(right, expected, tried_until)
                except MembershipRejected as refused:
                    if not refused.reason.endswith(SILENT):  # the replica that lagged may come back
                        raise
        except GroupMerged as merged:
            if merged.into != self.id:
                raise
        else:
            raise MembershipRejected(NOT_TAKEN_IN)
        index = self.membership.version
        if self.applied < index:  # the machine here is about to take it over
            self.check_running()
            waiter = TaskWaiter()
            self.reads.wait_applied(index, waiter)
            await waiter.wait()

    async def _attempt(self, right: Group, expected: Index | None, tried_until: float) -> None:
        """Return if the merge aborts. Raises: GroupMerged if it succeeds."""
        await self._freeze(right, expected, tried_until)
        while right.membership.frozen is not None:
            self.check_running()
            with trio.move_on_after(self._election_s):  # nothing tells the other one if this one stops
                await right.watch_leader()
        right.check_running()

    async def _freeze(self, right: Group, expected: Index | None, tried_until: float) -> None:
        """Have the other group frozen for this one."""
        while True:
            version = self.membership.version if expected is None else expected
            freeze = Freeze(self.id, self.generation, version, self.membership.present)
            change = Change(expected=right.membership.version, merging=freeze)
            try:
                return await right._propose_change(change)
            except MembershipRejected as refused:
                # This host may have yet to hear of the last change of either group.
                late = refused.reason.startswith(OTHER_VERSION) or (
                    expected is None and refused.reason.endswith(CHANGED)
                )
                again = late or refused.reason in MERGE_AGAIN
                if not again and expected is None:
                    again = await self._has_changed(version)  # and so may the host that judged it
                if not again or trio.current_time() > tried_until:
                    raise
            await trio.sleep(self.host.config.tick_interval_s)

    async def _has_changed(self, version: Index) -> bool:
        """Whether the members have another version by now. The leader has an election timeout to tell."""
        with trio.move_on_after(self._election_s), suppress(NoLeader):
            await cast("Group", self).read_barrier()
        return self.membership.version != version

    async def leave(self) -> None:
        """Remove this host's member. The group stays in `Host.groups`, stopped, until `remove_group`."""
        await self.remove_member(self.member_id)

    async def _change(self, steps: list[Step], expected: Index | None, spent: MemberId = 0) -> None:
        _check_version(expected)
        if len(steps) > STEPS_MAX:
            raise MembershipRejected(f"{len(steps)} members in one change; allowed are {STEPS_MAX}")
        self.check_running()  # one that left long ago is told so
        self.host.check_kept(self.id)
        change = Change(tuple(steps), expected, spent=spent)
        try:
            await self._carry_out(change, CHANGE_AGAIN)
        except MemberRemoved:
            # We may be told of our own removal before we apply it, but it may also be another change's work.
            others = (step for step in steps if step.id != self.member_id)
            if not change.removes(self.member_id) or not all(map(self._is_done, others)):
                raise

    def _is_done(self, step: Step) -> bool:
        if step.verb is Verb.REMOVE:
            return self.membership.has_removed(step.id)
        role = {Verb.PROMOTE: Role.VOTER, Verb.DEMOTE: Role.LEARNER}.get(step.verb, step.role)
        return (member := self.membership.members.get(step.id)) is not None and member.role is role

    def _checked(self, member: Member) -> Member:
        if not isinstance(member, Member):
            raise ConfigError("member", f"{member!r} is not a Member")
        if not isinstance(member.role, Role):
            raise ConfigError("member", f"{member.role!r} is not a Role")
        id_ = member.id or pick_id(self.membership.spent)
        return attrs.evolve(member, id=_checked_id(id_), address=dialable(member.address, "member"))

    async def _carry_out(self, change: Change, again: Sequence[str]) -> None:
        """Have `change` carried out. While it is refused for a reason in `again`, it is tried again."""
        tried_until = trio.current_time() + self.host.config.leader_wait_s
        while True:
            try:
                return await self._propose_change(change)
            except MembershipRejected as refused:
                if refused.reason not in again or trio.current_time() > tried_until:
                    raise
            await trio.sleep(self.host.config.tick_interval_s)

    async def _propose_change(self, change: Change) -> None:
        """Queue `change`, as `Group.propose` does with data, and return when it is applied here."""
        self.check_running()
        waiter = LastWords(self.proposals) if change.removes(self.member_id) else TaskWaiter()
        self.proposals.changes.append(QueuedChange(change.conf_change().encode(), waiter))
        self.host.mark_dirty(cast("Group", self))  # nobody makes one that is no group
        try:
            await waiter.wait()
        except trio.Cancelled:
            self.proposals.withdraw_change(waiter)
            raise


def _check_version(expected: Index | None) -> None:
    if expected is not None and (isinstance(expected, bool) or not isinstance(expected, int)):
        raise ConfigError("expected", f"{expected!r} is not a version")


def _checked_id(member: MemberId) -> MemberId:
    if not is_member_id(member):
        raise ConfigError("member", f"member id {member!r} is not an integer in [1, 2**63)")
    return member


def _addition(member: Member) -> Step:
    return Step(Verb.ADD, member.id, member.address, member.role)
