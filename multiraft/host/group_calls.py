"""The calls of a host that make, join and remove groups."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from functools import cached_property, partial
from types import MappingProxyType
from typing import cast

import attrs
import trio

from multiraft.config import OWN_LIMITS, HostConfig, dialable
from multiraft.errors import (
    ClusterMismatch,
    ConfigError,
    GroupFailed,
    GroupNotFound,
    MembershipRejected,
    NotMember,
    StorageFailed,
)
from multiraft.groups.contract import Unmade, captured, may_be_durable, restore
from multiraft.groups.group import Group
from multiraft.groups.host_state import Keeper
from multiraft.groups.members import (
    Membership,
    check_group_id,
    is_member_id,
    pick_id,
    predefined,
    random_id,
    was_removed,
)
from multiraft.groups.meta import GroupMeta, Origin
from multiraft.groups.waiters import TaskWaiter
from multiraft.host.folder import Leftovers
from multiraft.host.founding import ALL_KEYS, Beginning, with_keys
from multiraft.host.registry import Registry
from multiraft.host.tombstones import Tombstones
from multiraft.logs import get_logger
from multiraft.membership.joining import Opening
from multiraft.messages import JoinRequest
from multiraft.runtime.threads import run_in_thread
from multiraft.scheduler.scheduler import Scheduler
from multiraft.transport.http import HttpTransport
from multiraft.types import DIRECTORY, GroupId, KeyRange, Member, MemberId, Role
from multiraft.units import with_sizes

log = get_logger("multiraft")

ASK_AGAIN_S_MIN, ASK_AGAIN_S_MAX = 0.1, 2.0
"""How long a host that joins waits for an answer before it asks again."""


class _RefusedAgain(MembershipRejected):
    """An earlier request may have succeeded although its answer was lost."""


class GroupCalls:
    """Groups come to this host, and leave it; see `Host`."""

    def __init__(
        self,
        config: HostConfig,
        scheduler: Scheduler,
        registry: Registry,
        transport: HttpTransport,
        tombstones: Tombstones,
        leftovers: Leftovers,
    ) -> None:
        self.config = config
        self._scheduler = scheduler
        self._registry = registry
        self._transport = transport
        self._tombstones = tombstones
        self._leftovers = leftovers
        self._joins: dict[GroupId, trio.Lock] = {}
        """Allows one call of `join_group` at a time for each group."""
        self._at_files = trio.Lock()
        """Held by the one call that waits for the disk in a thread. Thousands of groups may go at once."""

    @property
    def address(self) -> str:
        """`host:port` that other hosts dial, with the real port."""
        return self._transport.address

    @cached_property
    def groups(self) -> Mapping[GroupId, Group]:
        """The groups on this host, by id: a live view, so a loop that awaits needs a copy."""
        return MappingProxyType(self._scheduler.groups)

    def group(self, group_id: GroupId) -> Group:
        """Return a local group. Raises `GroupNotFound`, or its subclass `GroupMerged`."""
        try:
            return self._scheduler.group(group_id)
        except TypeError:  # what cannot be a key cannot be a group's id either
            raise GroupNotFound(group_id) from None

    async def wait_group(self, group_id: GroupId) -> Group:
        """Wait until the group exists on this host, for example after a split, and return it.

        A checkpoint, without a timeout.

        Raises:
            GroupMerged: The group was merged into another.
            HostClosed, StorageFailed: The host has stopped.
            ConfigError: The id is invalid.
        """
        self._scheduler.check_call()
        await trio.lowlevel.checkpoint()
        return await self._scheduler.wait_group(check_group_id(group_id))

    def taken_into(self, group_id: GroupId) -> GroupId | None:
        """Return the group that this one was merged into on this host, or None."""
        return self._scheduler.taken_into(group_id)

    def keep(self, keeper: Keeper) -> None:
        """Have `keeper` place groups here, and programs told so."""
        self._scheduler.keeper = keeper

    def hosts_of(self, group_id: GroupId) -> list[str]:
        """Return the addresses of a group's replicas, if this host's cluster knows them."""
        return [] if self._scheduler.keeper is None else self._scheduler.keeper.hosts_of(group_id)

    async def create_group(
        self, group_id: GroupId, members: Sequence[Member] | None = None, **limits: int
    ) -> Group:
        """Create a group on this host.

        Args:
            group_id: Positive and below 2**63.
            members: The same list, in any order, on every host. Default: this host alone, with a random
                member id.
            **limits: Overrides for `max_uncommitted_bytes`, `max_proposal_bytes`,
                `snapshot_interval_entries`, `snapshot_interval_bytes` or `snapshot_keep_entries`.

        Raises:
            GroupExists: The group is already here.
            GroupMerged: The id belonged to a merged group and cannot be reused.
            NotMember: This host's address is not in the list.
            MembershipRejected: This member was removed earlier, or a cluster manages the id.
            ConfigError: The id, list or a limit is invalid.
            GroupFailed: `members` is given and a repaired log may have contained the group, or the log was
                lost and the group's snapshots remain.
            StateMachineFailed: `machines` raised. Nothing was created.
            StorageFailed, HostClosed: The host has stopped.
        """
        if members is None:
            self._check_new(group_id)
            own = pick_id()
            alone = [Member(own, self.address)]
            wanted = {group_id: self._place(group_id, alone, limits, random_id())}
            return (await self._create(wanted))[group_id]
        groups = await self.create_groups({check_group_id(group_id): members}, key_ranges=ALL_KEYS, **limits)
        return groups[group_id]

    async def create_groups(
        self,
        groups: Mapping[GroupId, Sequence[Member]],
        *,
        generation: int | None = None,
        key_ranges: Mapping[GroupId, KeyRange] = ALL_KEYS,
        **limits: int,
    ) -> dict[GroupId, Group]:
        """Create many groups in one batch. See `create_group` for the errors.

        Args:
            groups: The members of each group, by id.
            generation: Distinguishes these groups from others with the same ids, and must match on all hosts.
                Default: derived from the member list.
            key_ranges: Each group's `StateMachine.key_range`, the same on all hosts. Default: none.
            **limits: As for `create_group`.
        """
        if not isinstance(groups, Mapping):
            raise ConfigError("groups", f"{groups!r} is not a mapping of group ids to lists of Members")
        wanted: dict[GroupId, Beginning] = {}
        placed: dict[int, tuple[Sequence[Member], tuple[Membership, GroupMeta]]] = {}
        """By the identity of a list of members. Thousands of groups are made with the same list, and to check
        it for each of them would keep the host waiting. The list itself is kept as well, so that no other
        list gets its identity meanwhile."""
        for group_id, members in groups.items():
            self._check_new(group_id)
            if id(members) in placed:
                _, known = placed[id(members)]
                self._check_tombstones(group_id, *known)
            else:
                known = self._place(group_id, members, limits, generation)
                placed[id(members)] = members, known
            wanted[group_id] = with_keys(known, key_ranges.get(group_id))
        self._registry.check_may_be_new(wanted)
        return await self._create(wanted)

    def never_had(self, group_id: GroupId, member: MemberId) -> bool:
        """For the cluster: whether this member of an absent group has certainly never been on this host."""
        try:
            self._registry.check_may_be_new([group_id])
        except GroupFailed:
            return False
        return (group_id, member) not in self._tombstones and group_id not in self._scheduler.merged

    async def create_replica(
        self, group_id: GroupId, members: Sequence[Member], keys: KeyRange, member: MemberId
    ) -> None:
        """For the cluster: make an initial member of a new range, whose random id is also its generation."""
        membership = Membership({each.id: each for each in members}, key_range=keys)
        await self._create({group_id: (membership, GroupMeta(member, group_id, origin=Origin.SPLIT))})

    async def drop_replica(self, group: Group) -> None:
        """For the cluster: delete a replica of a dropped range.

        One from `create_replica` needs no tombstone, which costs a sync: the directory never names it again.
        """
        if group.generation == group.id and group.membership.frozen is None:
            await self._delete(group)
        else:
            await self.remove_group(group.id)

    def deletion_failure(self, group_id: GroupId) -> str | None:
        """For the cluster: why the state of a removed replica is still here."""
        return self._registry.deletion_failure(group_id)

    def keys_being_deleted(self) -> dict[GroupId, KeyRange]:
        """For the cluster: the key ranges of removed replicas whose state is still here."""
        return self._registry.keys_being_deleted()

    def stopped_at(self, keys: KeyRange) -> GroupId | None:
        """For the cluster: a stopped replica that still has some of these keys."""
        stopped = self._scheduler.stopped_groups()
        found = (each.id for each in stopped if (own := each.membership.key_range) and own.meets(keys))
        return min(found, default=None)

    async def try_restore(self, group: Group) -> bool | None:
        """For the cluster: whether a stopped replica's machine can restore a snapshot of itself now.

        None if that is not tried, because a restart would need the state that the machine has.
        """
        machine, scheduler = group.machine, self._scheduler
        access, pending, waiter = scheduler.machine_access, scheduler.pending_calls, TaskWaiter()
        scheduler.check_open()
        if isinstance(machine, Unmade) or group.restoring:
            return False
        if access.shared or may_be_durable(machine):
            return None
        capture = partial(scheduler.guard.call, group.id, "snapshot", captured, machine)
        try:
            chunks = None if machine.blocking else capture()
        except Exception:
            return False

        def job() -> None:
            whole = [*map(bytes, capture() if chunks is None else chunks)]
            scheduler.guard.call(group.id, "restore", restore, machine, whole)

        def done(_: object, error: BaseException | None) -> None:
            group.restoring = False
            pending.resolve(waiter, error is None)

        pending[waiter], group.restoring = False, True  # a `discard` then waits for the job
        access.run_apart(group.id, machine, job, done)
        return bool(await waiter.wait())

    def missed_ticks(self) -> dict[str, int | None]:
        """For the database: how long each host that shares a range has been due to answer a heartbeat.

        None: the two exchange none, as neither leads the other. Hosts without a link are left out.
        """
        found: dict[str, int | None] = {}
        for peer in self._scheduler.questions.neighbours():
            if (session := peer.session) and peer.up and len(peer.groups) > (DIRECTORY in peer.groups):
                ticks = max(session.silent, session.unanswered) if session.led or session.followed else None
                found[peer.address] = ticks if session.is_open else self.config.election_ticks
        return found

    def is_changing(self, group_id: GroupId) -> bool:
        """For the cluster: whether a replica is being created or deleted."""
        return self._registry.is_changing(group_id)

    def _check_new(self, group_id: GroupId) -> None:
        if check_group_id(group_id) not in self._scheduler.groups:  # else it exists
            self._scheduler.check_kept(group_id)

    async def _create(self, wanted: Mapping[GroupId, Beginning]) -> dict[GroupId, Group]:
        await self._settled(wanted)
        self._scheduler.check_call()
        if self._leftovers.concern(wanted):
            async with self._at_files:
                await run_in_thread(self._leftovers.check, wanted)
            self._scheduler.check_call()
        waiter = TaskWaiter()
        self._registry.create_groups(wanted, waiter)
        return {group.id: group for group in cast("list[Group]", await waiter.wait())}

    async def _settled(self, group_ids: Iterable[GroupId]) -> None:
        """Wait while one of these groups is being made or removed, for a call that may have been given up.

        It is neither here nor free then, so whatever is asked of it would be refused.
        """
        merged = self._scheduler.merged  # these may be removed much later, and never come back
        ids = [each for each in group_ids if isinstance(each, int)]  # what is none is refused by who asked
        with trio.move_on_after(self.config.leader_wait_s):
            while any(self._registry.is_changing(each) and each not in merged for each in ids):
                self._scheduler.check_call()
                await trio.sleep(self.config.tick_interval_s)

    async def join_group(
        self, group_id: GroupId, via: str, *, role: Role = Role.VOTER, member_id: MemberId | None = None
    ) -> Group:
        """Add this host to an existing group.

        Retries until cancelled. Calling it again resumes an interrupted join, or returns the group if this
        host is already a member. A sole member first spends up to 2 s checking that `via` has the same group.
        In startup code, prefer `start_group`.

        Args:
            group_id: The group's id.
            via: The listen address of any member.
            role: `Role.VOTER`, `Role.LEARNER` or `Role.STAGING`.
            member_id: An unused id, or one that `Group.add_member` just added for this host. Default: random.

        Returns:
            The group, caught up to the entry that added this member.

        Raises:
            MembershipRejected: `via` lacks the group or has a different one, another change is in progress,
                `member_id` is taken, or a member already has this address and must be removed first.
            MemberRemoved: The local replica was removed; call `remove_group` first.
            GroupMerged: The group was merged into another.
            ClusterMismatch: `via` is not a host of this cluster, or refuses this host's certificate.
            ConfigError: The id, address or role is invalid.
            StateMachineFailed, StorageFailed, HostClosed: The machine or the host has failed or stopped.
        """
        lock = self._joins.setdefault(check_group_id(group_id), trio.Lock())
        try:
            async with lock:
                return await self._join(group_id, via, role, member_id)
        except _RefusedAgain as refused:
            raise MembershipRejected(refused.reason) from None
        finally:
            if not lock.statistics().tasks_waiting:
                self._joins.pop(group_id, None)

    async def _join(self, group_id: GroupId, via: str, role: Role, given: MemberId | None) -> Group:
        via = dialable(via, "via")
        if role not in (Role.VOTER, Role.LEARNER, Role.STAGING):
            raise ConfigError("role", f"a host joins as voter, learner or staging member, not as {role!r}")
        await self._settled([group_id])
        self._scheduler.check_call()
        self._scheduler.check_merged(group_id)
        self._scheduler.check_kept(group_id)
        group = self.groups.get(group_id)
        fresh = group is None
        if given is not None:
            self._check_given(group_id, given)
        own = (given or pick_id()) if group is None else group.member_id
        request = JoinRequest(
            0, own, self.address, role is Role.VOTER, add=False, staging=role is Role.STAGING
        )
        if group is None:
            generation, spent = await self._ask(via, group_id, request.claiming() if given else request)
            own = request.member = given or pick_id(spent)
            waiter = TaskWaiter()
            meta = GroupMeta(own, generation, origin=Origin.LISTED if given else Origin.JOINED)
            self._registry.create_groups({group_id: (None, meta)}, waiter)
            (group,) = cast("list[Group]", await waiter.wait())
        else:
            group.check_running()
            if own not in group.members:
                self._agree(group, (await self._ask(via, group_id, request)).generation, via)
            elif group.membership.present == (own,) and via != self.address:
                # It may be another group, made here under the same id. But `via` may be gone, or have left.
                generation = group.generation
                with trio.move_on_after(ASK_AGAIN_S_MAX), suppress(MembershipRejected, ClusterMismatch):
                    generation = (await self._ask(via, group_id, request)).generation
                if generation not in group.meta.former:  # else this one was forced to go on from there
                    self._agree(group, generation, via)
        if own not in group.members:
            request.add = True
            try:
                self._agree(group, (await self._ask(via, group_id, request)).generation, via)
            except MembershipRejected as error:
                # Nobody has heard of this member, so its id may be forgotten. If it was asked for more than
                # once the group may have it: without its data it would be nowhere.
                unheard = fresh and not isinstance(error, _RefusedAgain)
                # Or others came and went since the id was picked. It is no use any more: the next call picks
                # another one.
                if unheard or (error.reason == was_removed(own) and not group.membership.members):
                    await self._delete(group)
                raise
        while own not in group.members:
            await group.watch_leader()
        await trio.lowlevel.checkpoint()
        return group

    def _check_given(self, group_id: GroupId, member: MemberId) -> None:
        """A member that this host had before would come back without what it has promised."""
        if not is_member_id(member):
            raise ConfigError("member_id", f"{member!r} is not an integer in [1, 2**63)")
        group = self.groups.get(group_id)
        if group is not None and group.member_id != member:
            raise MembershipRejected(f"this host has member {group.member_id} of group {group_id} already")
        if group is None and (group_id, member) in self._tombstones:
            raise MembershipRejected(was_removed(member))
        self._registry.check_may_be_new([group_id])

    def _agree(self, group: Group, generation: int, via: str) -> None:
        """See to it that our member is of the group's generation, before the group counts on it.

        Raises:
            MembershipRejected: We are of another, and have state of it.
        """
        if generation == group.generation:
            return
        if group.membership.members:
            raise MembershipRejected(
                f"group {group.id} is at generation {generation:x} at {via}, and {group.generation:x} here: "
                "one of them was made, forced or restored alone; remove the group from this host, then join"
            )
        self._scheduler.adopt_generation(group, generation)

    async def _ask(self, via: str, group_id: GroupId, request: JoinRequest) -> Opening:
        """Ask until there is an answer."""
        joining = self._scheduler.joining
        patience, asked = ASK_AGAIN_S_MIN, 0
        while True:
            self._scheduler.check_call()
            waiter = TaskWaiter()
            number = joining.ask(via, group_id, attrs.evolve(request), waiter)
            asked += 1
            try:
                with trio.move_on_after(patience):
                    return cast("Opening", await waiter.wait())
            except MembershipRejected as error:
                raise _RefusedAgain(str(error)) if asked > 1 else error from None
            finally:
                joining.forget(number)
            if refusal := self._transport.refusal(via):
                raise ClusterMismatch(refusal)
            if patience < ASK_AGAIN_S_MAX <= 2 * patience:  # once: it may be a slip, and nobody there
                log.warning("still waiting to join a group", group=group_id, via=via)
            patience = min(2 * patience, ASK_AGAIN_S_MAX)

    async def remove_group(self, group_id: GroupId) -> None:
        """Stop a group on this host and delete its local data. Its member id can never be used again.

        Raises:
            GroupNotFound: The group is not on this host.
            MembershipRejected: A merge needs this replica, or a cluster manages it.
            StorageFailed: The removal could not be recorded or completed. A failed `discard` is retried in
                the background, and the group cannot be created again until it succeeds.
        """
        await self._settled([group_id])
        self._scheduler.check_call()
        if isinstance(group_id, int) and (failure := self.deletion_failure(group_id)) is not None:
            raise StorageFailed(failure)
        group = self.group(group_id)
        self._scheduler.check_kept(group_id)
        self._scheduler.splits.merges.check_may_go(group)
        if group.meta.origin is not Origin.JOINED:  # else its id was picked for this copy alone
            # This comes before anything is forgotten, so that no power cut can come in between.
            listed = group.meta.origin is Origin.LISTED
            async with self._at_files:
                self._scheduler.splits.merges.check_may_go(group)  # others went first, and that took its time
                await run_in_thread(self._tombstones.add, group_id, group.member_id, listed)
        await self._delete(group)

    async def _delete(self, group: Group) -> None:
        self._scheduler.check_call()
        if self._scheduler.groups.get(group.id) is not group:
            raise GroupNotFound(group.id)  # it was removed meanwhile, and another group may have its id
        waiter = TaskWaiter()
        self._registry.remove_group(group.id, waiter)
        await waiter.wait()

    def _check_limits(self, limits: Mapping[str, int]) -> None:
        for name, value in limits.items():
            if name not in OWN_LIMITS:
                raise ConfigError(name, f"is not a per-group limit; choose from {', '.join(OWN_LIMITS)}")
            # As the host's own would be checked.
            attrs.evolve(self.config, **{name: value})  # type: ignore[arg-type]  # all of them are integers
        largest = largest_message(self.config)
        if with_sizes(limits).get("max_proposal_bytes", 0) > largest:
            # Larger proposals would be accepted and never be committed, and so block their group.
            raise ConfigError(
                "max_proposal_bytes",
                f"hosts send each other up to {largest} bytes: raise HostConfig.max_proposal_bytes on all",
            )

    def _place(
        self,
        group_id: GroupId,
        members: Sequence[Member],
        limits: Mapping[str, int],
        generation: int | None,
    ) -> tuple[Membership, GroupMeta]:
        self._check_limits(limits)
        membership = predefined(members)
        own = self.own_member(membership.members.values())
        if generation is None:
            generation = membership.generation()
        meta = GroupMeta(own, generation, limits=with_sizes(limits))
        self._check_tombstones(group_id, membership, meta)
        return membership, meta

    def _check_tombstones(self, group_id: GroupId, membership: Membership, meta: GroupMeta) -> None:
        if (group_id, meta.member_id) in self._tombstones and len(membership.members) > 1:
            raise MembershipRejected(
                f"member {meta.member_id} of group {group_id} was removed from this host and has lost its "
                "Raft state; rejoin under a new id"
            )

    def own_member(self, members: Iterable[Member]) -> MemberId:
        """The id of this host's member in a list. Raises: NotMember."""
        for member in members:
            if member.address == self.address:
                return member.id
        listed = ", ".join(member.address for member in members)
        raise NotMember(
            f"no member has this host's address, {self.address} "
            f"(set HostConfig.advertise to change it); the members are at {listed}"
        )


def largest_message(config: HostConfig) -> int:
    """The most that one message between hosts may weigh."""
    return max(config.max_message_bytes, config.max_proposal_bytes)
