"""The calls of a host that begin groups together with others, find them again, or recover them after a
loss."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from types import MappingProxyType
from typing import TYPE_CHECKING, Final, cast

import trio

from multiraft.backup import RECEIPTS_MARK
from multiraft.config import HostConfig
from multiraft.errors import (
    ConfigError,
    GroupFailed,
    GroupNotFound,
    MembershipRejected,
    NotMember,
    StateMachineFailed,
)
from multiraft.groups.forced import point_of
from multiraft.groups.group import Group
from multiraft.groups.host_state import as_keeper
from multiraft.groups.logged import changes_above
from multiraft.groups.members import check_group_id, pick_id, predefined, random_id
from multiraft.groups.meta import GroupMeta
from multiraft.groups.waiters import TaskWaiter
from multiraft.host.folder import Leftovers
from multiraft.host.founder import Founder
from multiraft.host.founding import ALL_KEYS, GROUPS_ASKED_MAX, Plan, Verdict, with_keys
from multiraft.host.group_calls import GroupCalls
from multiraft.host.recovery import Recovery
from multiraft.host.registry import Registry
from multiraft.host.tombstones import Tombstones
from multiraft.host.upper import KeysTaken, Replaced, UpperField, UpperLayers
from multiraft.logs import get_logger
from multiraft.scheduler.scheduler import Scheduler
from multiraft.storage.importer import Importer
from multiraft.transport.http import HttpTransport
from multiraft.types import GroupId, KeyRange, Member, MemberId, Role
from multiraft.units import with_sizes

if TYPE_CHECKING:
    from multiraft.host.host import Host

log = get_logger("multiraft")

PAUSE_S: Final = 0.25
"""Pause between two rounds of questions while other hosts are not ready."""

NO_NOTES: Final[Mapping[str, str]] = MappingProxyType({})


class RecoveryCalls(GroupCalls):
    """Groups begin together, are found again, or are recovered; see `Host`."""

    keys_taken = UpperField[KeysTaken | None]()
    """In a cluster: the keys of all groups but that one, unless that is at work elsewhere. What is restored
    must not have any of them."""
    replaced = UpperField[Replaced | None]()
    """In a cluster: a name for the generation whose place a restored group takes. None: there was none."""

    def __init__(
        self,
        config: HostConfig,
        scheduler: Scheduler,
        registry: Registry,
        transport: HttpTransport,
        tombstones: Tombstones,
        leftovers: Leftovers,
        recovery: Recovery,
        importer: Importer,
    ) -> None:
        super().__init__(config, scheduler, registry, transport, tombstones, leftovers)
        self.upper = UpperLayers()
        """Where the HTTP server, the cluster and the database attach themselves. Not for programs."""
        self._recovery = recovery
        self._importer = importer
        self._founder = Founder(
            scheduler.groups, scheduler.merged, tombstones, scheduler.questions, transport
        )

    async def found_groups(
        self,
        groups: Iterable[GroupId],
        members: Sequence[Member],
        *,
        notes: Mapping[str, str] = NO_NOTES,
        key_ranges: Mapping[GroupId, KeyRange] = ALL_KEYS,
        tell: Callable[[str], None] = lambda _: None,
    ) -> None:
        """Bootstrap groups after checking with every listed host that this is safe.

        Prefer this to `create_groups` when operators write the member lists. It has no timeout, can be
        repeated, and leaves existing groups unchanged.

        The groups are created once every other host either has the same configuration, or already has them
        and has never heard from this member. If one knows the member from another data directory, the group
        starts stopped with `MemberForgotten`. In all other cases the call waits.

        Args:
            groups: The group ids.
            members: The members of every group, as for `create_group`.
            notes: Further named values that must match on all hosts.
            key_ranges: As for `create_groups`. Include them in `notes` to have them compared.
            tell: Called with the reason for waiting whenever it changes, and finally with "".

        Raises:
            NotMember: A group is missing here, and this host is not in the list.
            ConfigError: The list is invalid, or the existing groups have different notes.
            GroupFailed, StateMachineFailed, StorageFailed, HostClosed: As for `create_group`.
        """
        wanted = [check_group_id(group_id) for group_id in groups]
        plan = Plan(predefined(members), notes)
        for member in plan.membership.members.values():
            if member.address != self.address:
                self._scheduler.look_at(member.address)
        try:
            own = self.own_member(plan.membership.members.values())
        except NotMember as error:
            if any(group_id not in self.groups for group_id in wanted):
                raise
            log.warning("this host is not in the list of members it was given", reason=str(error))
            return
        several = len(plan.membership.members) > 1
        left = {
            group_id
            for group_id in wanted
            if several and group_id not in self.groups and (group_id, own) in self._tombstones
        }
        for group in left:
            log.warning("a group was removed here, and can only be joined", group=group, member=own)
        if not several:
            self._registry.check_may_be_new(wanted)  # else the others know
        left |= self._scheduler.merged.keys()
        _report_others(self.groups, wanted, plan)
        await self._begin([group for group in wanted if group not in left], plan, own, tell, key_ranges)

    async def _begin(
        self,
        wanted: Sequence[GroupId],
        plan: Plan,
        own: MemberId,
        tell: Callable[[str], None],
        key_ranges: Mapping[GroupId, KeyRange],
    ) -> None:
        """Make what the other hosts allow, round by round, until all of `wanted` are here."""
        said = ""
        while missing := [group for group in wanted if group not in self.groups][:GROUPS_ASKED_MAX]:
            verdict = await self._founder.ask(plan, own, cast("Host", self).id, missing)
            would_run = any(not meta.forgotten for _, meta in verdict.begin.values())
            if would_run and self.upper.why_not_bootstrap and (why := await self.upper.why_not_bootstrap()):
                verdict = Verdict({}, [why])
            waits = "; ".join(verdict.waits)
            if waits != said:
                said = waits
                tell(waits)
                if waits:
                    log.warning("waiting to bootstrap groups", groups=len(missing), reason=waits)
            if verdict.begin:
                log.info("creating groups", count=len(verdict.begin))
                created = await self._create(
                    {group: with_keys(each, key_ranges.get(group)) for group, each in verdict.begin.items()}
                )
                for group in created.values():
                    if not group.membership.members:
                        self._scheduler.joining.introduce(group, plan)
            else:
                await trio.sleep(PAUSE_S)
        tell("")

    async def start_group(
        self,
        group_id: GroupId,
        members: Sequence[Member] | None = None,
        *,
        via: str | None = None,
        role: Role = Role.VOTER,
        **limits: int,
    ) -> Group:
        """Return a group, creating or joining it if it is not on this host. Safe to call at every start.

        An existing group is returned as it is, except that `via` resumes an interrupted join.

        Args:
            group_id: The group's id.
            members: Create the group with these members, as `create_group` does.
            via: Join the group through this address, as `join_group` does.
            role: With `via`, `Role.VOTER` or `Role.LEARNER`.
            **limits: With `members`, as for `create_group`.

        Raises:
            GroupNotFound: The group is not here, and neither `members` nor `via` is given.
            ConfigError: Both are given.
            MemberRemoved, GroupFailed, StateMachineFailed: The group is here but stopped.
            MultiraftError: Any error of `create_group` or `join_group`.
        """
        if members is not None and via is not None:
            raise ConfigError(
                "members", "a group is made from a list of members or joined via a host, not both"
            )
        await self._settled([check_group_id(group_id)])
        self._scheduler.check_call()
        group = self.groups.get(group_id)
        if group is not None:
            group.check_running()
            if group.membership.members or via is None:
                await trio.lowlevel.checkpoint()
                return group
        if via is not None:
            return await self.join_group(group_id, via, role=role)
        if members is None:
            raise GroupNotFound(group_id)
        return await self.create_group(group_id, members, **limits)

    async def restore_group(
        self, group_id: GroupId, *, snapshot: str | os.PathLike[str], **limits: int
    ) -> Group:
        """Create a group from a snapshot file, with this host as its only member.

        The file may come from any group or cluster and is not modified. The group gets a new generation and a
        random member id. The snapshot's members are marked as removed.

        Args:
            group_id: An id unused on this host. A group with that id on other hosts stays separate.
            snapshot: The file's path.
            **limits: As for `create_group`.

        Returns:
            The group, already leading.

        Raises:
            GroupExists: The id is in use here.
            MembershipRejected: The file's keys overlap a range of this host's cluster, or are vacant there.
            NoLeader: The cluster's directory group cannot confirm who owns those keys.
            SnapshotInvalid: The file is missing, damaged or not a snapshot.
            StateMachineFailed: The machine raised, or has leftover state. No group was created.
            ConfigError: The id, path or a limit is invalid.
            StorageFailed, HostClosed: The host has stopped.
        """
        path = _path_of(snapshot)
        await self._settled([check_group_id(group_id)])
        self._scheduler.check_call()
        self._check_limits(limits)
        own, generation = pick_id(), random_id()
        # First, as it brings the cluster's table up to date.
        vacant = () if self.upper.vacant is None else await self.upper.vacant(group_id)
        replaced = None if self.replaced is None else self.replaced(group_id)
        # No entry of that one counts. But the cluster has to know which of the two is the later.
        meta = GroupMeta(
            own, generation, with_sizes(limits), former={} if replaced is None else {replaced: -1}
        )
        taken = {} if self.keys_taken is None else await self.keys_taken(group_id)
        point = partial(point_of, path=path, member=own, address=self.address, taken=taken, vacant=vacant)
        # Only a cluster keeps a range's receipts from its machine, which would take them for its state.
        skip = b"" if getattr(self._recovery.env.machines, "of_cluster", False) else RECEIPTS_MARK
        write = partial(self._importer.write, path, group_id, generation, point, skip)
        self._scheduler.check_call()  # again after the waits: a stopped scheduler wakes no waiter
        waiter = TaskWaiter()
        self._recovery.restore(group_id, meta, write, waiter)
        try:
            group = cast("Group", await waiter.wait())
        except StateMachineFailed:
            if group_id in self.groups:
                with as_keeper():  # of a cluster's group that was lost, too
                    await self.remove_group(group_id)
            raise
        log.warning("restored a group from a snapshot", group=group_id, path=path, generation=generation)
        return await _leading(group)

    async def force_new_group(self, group_id: GroupId) -> Group:
        """Restart a group that permanently lost its quorum, with this host as its only member.

        Every entry in the local log becomes committed, and writes missing from it are lost. Never call this
        while a majority may be running: it would continue as a separate group.

        The group, running or stopped, reopens with a new generation and a new state machine. Queued proposals
        fail with `GroupFailed`, and those in flight have an unknown outcome. Cancellation does not stop the
        operation.

        Returns:
            A new `Group` object, already leading. The old one stays stopped.

        Raises:
            GroupNotFound: The group is not on this host.
            NotMember: This host was still joining and has no data.
            GroupFailed: The log is damaged, or ends by merging a group that has since continued, or a
                merge is not durable here within `leader_wait_s`. Nothing was changed.
            MembershipRejected: The group belongs to a cluster, and has a leader or keys that were dropped.
            SnapshotInvalid, StateMachineFailed: Its state cannot be rebuilt. It is unchanged and stopped.
            StorageFailed, HostClosed: The host has stopped.
        """
        dropped = () if self.upper.dropped_keys is None else await self.upper.dropped_keys(group_id)
        await self._merge_is_durable(group_id)
        await self._settled([group_id])
        self._scheduler.check_call()
        group = self.group(group_id)
        merged_at = max((each.index for each in group.membership.unions), default=0)
        if self._registry.is_taking_in(group_id) and group.snapshot_index < merged_at:
            # It reopens from its durable state, and could not repeat a merge whose other group has ended.
            remedy = "Repeat the call later" if group.failed is None else "Restart the host first"
            raise GroupFailed(f"group {group_id} has a merge that is not durable here yet. {remedy}")
        if group.log.damage:
            raise GroupFailed(
                f"group {group_id}: {group.log.damage}: too little is left to recover from. Remove the "
                "group here, and restore it from a snapshot file with restore_group"
            )
        if not group.log.snapshot_point.data:
            raise NotMember(f"this host was about to join group {group_id} and has nothing of it yet")
        # Without `check_quorum` a member goes on leading with nobody behind it.
        may_lead_nobody = group.raft.leader == group.member_id and not self.config.check_quorum
        if group.failed is None and group.raft.leader and not may_lead_nobody:
            # It is at work. The others would go on as well, and a cluster's router find either.
            self._scheduler.check_kept(group_id)
        self._scheduler.splits.merges.check_forced(group)
        _check_not_dropped(group, dropped)
        # A removed member's id stays removed.
        own = pick_id(group.membership.spent) if group.meta.removed else group.member_id
        waiter = TaskWaiter()
        self._recovery.force(group, own, random_id(), waiter)
        new = cast("Group", await waiter.wait())
        log.warning(
            "forced a new single-member group",
            group=group_id,
            generation=new.generation,
            member=own,
            last_index=new.meta.forced_at - 1,
        )
        return await _leading(new)

    async def _merge_is_durable(self, group_id: GroupId) -> None:
        """Wait up to `leader_wait_s` for that. A stopped group makes no progress."""
        group = self.groups.get(group_id) if isinstance(group_id, int) else None
        with trio.move_on_after(self.config.leader_wait_s):
            while group is not None and group.failed is None and self._registry.is_taking_in(group_id):
                self._scheduler.check_call()
                await trio.sleep(self.config.tick_interval_s)


def _check_not_dropped(group: Group, dropped: Sequence[KeyRange]) -> None:
    """Dropping a range that had such keys would delete the ranges that were created there."""
    if (keys := group.membership.key_range) is None or not any(map(keys.meets, dropped)):
        return
    for change, _ in changes_above(group.log, group.applied):
        if change.split and change.split.at and change.split.at in keys:
            keys = KeyRange(keys.start, change.split.at)
    if any(map(keys.meets, dropped)):
        raise MembershipRejected(
            f"this replica of group {group.id} has keys that were dropped since. Use a later replica, or "
            "restore a snapshot of this one on a host that is in no cluster"
        )


def _path_of(snapshot: object) -> str:
    if not isinstance(snapshot, (str, os.PathLike)) or not isinstance(path := os.fspath(snapshot), str):
        raise ConfigError("snapshot", f"{snapshot!r} is not a path")
    return os.path.abspath(path)


async def _leading(group: Group) -> Group:
    """`group` once it leads itself."""
    while group.status().role != "leader":
        await group.watch_leader()
    await trio.lowlevel.checkpoint()
    return group


def _report_others(groups: Mapping[GroupId, Group], wanted: Iterable[GroupId], plan: Plan) -> None:
    """Warn if the list has hosts that are no members of the groups here: a list alone does not make them
    members."""
    for group_id in wanted:
        group = groups.get(group_id)
        if group is None or not group.membership.members:
            continue
        members = group.membership.members.values()
        present = {member.address for member in members if member.role is not Role.REMOVED}
        if others := sorted({*plan.addresses} - present):
            log.warning(
                "some listed hosts are not members of an existing group: a new host must join it, and a "
                "host that moved needs its address updated",
                group=group_id,
                hosts=", ".join(others),
                members=", ".join(sorted(present)),
            )
            return
