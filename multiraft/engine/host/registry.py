"""The groups of a host: found in the log at start, made, and removed."""

from __future__ import annotations

from collections.abc import Callable, Collection, Coroutine, Iterable, Iterator, Mapping
from functools import partial

import attrs

from multiraft.engine.environment import Environment
from multiraft.engine.groups.contract import Unmade, applied_of, inner, misgiving, objection, restore
from multiraft.engine.groups.group import Group
from multiraft.engine.groups.guard import FACTORY, failure_in, shown
from multiraft.engine.groups.log_reader import LogReader
from multiraft.engine.groups.members import MEMBER_ID_MAX, Membership
from multiraft.engine.groups.meta import GroupMeta, forgotten
from multiraft.engine.groups.proposals import Waiter
from multiraft.engine.groups.waiters import Nobody
from multiraft.engine.host.deletion import PARTLY_DELETED, Deletion
from multiraft.engine.host.halves import LOG_IS_MISSING, Halves
from multiraft.engine.host.remains import members_in
from multiraft.engine.host.unions import Unions
from multiraft.engine.raft.core import CoreConfig, Raft
from multiraft.engine.scheduler.scheduler import Scheduler
from multiraft.engine.snapshots.standing import INITIAL_INDEX, Standing, is_left_over, standing_of
from multiraft.errors import (
    ConfigError,
    GroupExists,
    GroupFailed,
    GroupNotFound,
    MemberRemoved,
    MultiraftError,
    StateMachineFailed,
    StorageFailed,
)
from multiraft.events import GroupCreated
from multiraft.interfaces import UNKNOWN_GROUPS, GroupLog, SnapshotFile, StateMachine
from multiraft.logs import get_logger
from multiraft.messages import HardState, Snapshot
from multiraft.types import DIRECTORY, GroupId, Index, KeyRange, MemberId

log = get_logger("multiraft")

_MEMBER_UNKNOWN = MEMBER_ID_MAX
"""The member id of a group of which the log kept only the group's id."""

CORE_CONFIGS_MAX = 1024
"""Settings of cores that are kept, as thousands of groups share the same."""


CREATE_BATCH_GROUPS = 100
"""Groups made per write to the log: few syncs, and neither a write nor the pass that opens them all
(some 0.1 ms each) holds up the others long."""


class Registry:
    """Makes, opens and removes groups; the scheduler runs them."""

    def __init__(self, scheduler: Scheduler, environment: Environment) -> None:
        self._scheduler = scheduler
        self._env = environment
        self._config = scheduler.config
        self._groups = scheduler.groups
        self._events = scheduler.events
        self._guard = scheduler.guard
        self._access = scheduler.machine_access
        self._changing: dict[GroupId, Collection[int]] = {}
        """Being made or removed, with their generations."""
        self._deletions: dict[GroupId, Deletion] = {}
        self._parked: dict[GroupId, list[Waiter]] = {}
        """Removals that wait for a split or a merge."""
        self._owners: dict[int, GroupId] = {}
        """By the identity of a state machine: the group that has it, if it still does."""
        self._blocking: set[bool] = set()
        """What the machines that share a store say of themselves."""
        self._core_configs: dict[tuple[MemberId, int, int], CoreConfig] = {}
        self._halves = scheduler.splits.births = Halves(scheduler, environment, self)
        self._unions = scheduler.splits.merges.endings = Unions(scheduler, environment, self)

    def load_groups(self) -> None:
        """Bring back every group found in the log. May block: call it before anything runs.

        A group whose state cannot be brought back (a snapshot that is missing or damaged, a
        factory or machine that raises, a machine that is ahead of its log) is there, and stopped:
        its trouble is its own.

        Raises:
            ConfigError: They are those of a cluster, and the machines are not.
            OSError: The disk does not read.
            Exception: What the factory raised, if none of the program's groups runs.
        """
        for _ in self.loading():
            pass

    def loading(self) -> Iterator[None]:
        """`load_groups` in steps, one for each group."""
        logs = self._env.store.groups()
        if DIRECTORY in logs and not getattr(self._env.machines, "of_cluster", False):
            # A program's own machines cannot read what the cluster has proposed, and would lose its table.
            points = (log.snapshot_point.data for log in logs.values())
            if any(data and Membership.decode(data).key_range is not None for data in points):
                where = self._scheduler.config.data_dir
                raise ConfigError("data_dir", f"{where} belongs to a cluster: use open_cluster")
        unmade: Exception | None = None
        for log in [*logs.values()]:
            if log.group != UNKNOWN_GROUPS:
                error = self._load(log)
                unmade = unmade or error
                yield
        for group in [each for each in self._groups.values() if each.meta.forgotten == PARTLY_DELETED]:
            self._scheduler.drop_group(group, GroupNotFound(group.id))
            self.keep(group)
            self.delete(group, Nobody())
        if unmade is not None and all(each.failed or each.id == DIRECTORY for each in self._groups.values()):
            if isinstance(unmade, OSError):
                raise StorageFailed(f"no group could be opened: {FACTORY} raised {shown(unmade)}") from unmade
            raise unmade
        for group in [*self._groups.values()]:
            self._unions.go_on(group)
        running = [group for group in self._groups.values() if group.failed is None]
        self._scheduler.groups_found(running)
        for group in running:
            if group.failed is None and (group.membership.halves or group.membership.unions):
                self._scheduler.splits.look(group)

    def _load(self, log: GroupLog) -> Exception | None:
        """Bring back one group. Returns what the factory raised."""
        standing = Standing(None, log.snapshot_point.index, restore=False)
        unmade: Exception | None = None
        trouble: MultiraftError | None = None
        try:
            machine = self.machine(log.group)
        except Exception as error:
            if self._access.shared and isinstance(error, MultiraftError):
                raise  # the shared store's
            machine, unmade, trouble = Unmade(), error, failure_in(log.group, FACTORY, error)
        if log.damage:
            self._open_damaged(log, machine)
            return unmade
        if GroupMeta.decode(log.meta).forgotten == PARTLY_DELETED:
            self.bring_back(log, machine, standing)  # stopped, and not restored
            return None
        try:
            if unmade is None:
                self._check_machine(log.group, machine)
                # One that was taken in may be discarded already: restored, it would have the other's rows.
                is_merged = log.group in self._env.departed.merged
                if not (is_merged and self._unions.noted(log.group, GroupMeta.decode(log.meta))):
                    files = self._env.snapshots.files(log.group)
                    while (restored := self._restore(log, files, machine)) is None:
                        machine = self._replace(log.group, machine)
                    standing = restored
                    for file in files:
                        if is_left_over(file, standing, log, machine):
                            self._env.snapshots.drop_outdated(file)
        except MultiraftError as error:
            # `restore` may have raised it, with any text.
            is_plain = shown(error, str) == str(error)
            trouble = error if is_plain else failure_in(log.group, "restore", error)
        except OSError:
            raise  # the disk's trouble is everybody's
        except Exception as error:
            trouble = failure_in(log.group, "restore", error)
        group = self.bring_back(log, machine, standing)
        if trouble is not None and group.failed is None:
            group.stop(trouble if group.removed is None else group.removed)
        return unmade

    def _restore(self, log: GroupLog, files: list[SnapshotFile], machine: StateMachine) -> Standing | None:
        """Bring a machine up to its snapshot. None: it is spoiled, and that file is out of `files`."""
        standing = standing_of(log, files, machine)
        if standing.restore and (file := standing.file) is not None:
            try:
                self._guard.watch(log.group, "restore", restore, machine, self._env.snapshots.read(file))
            except Exception as error:
                if isinstance(error, OSError) or not self.skips(log, file, machine, error):
                    raise
                files.remove(file)
                return None
        return standing

    def _replace(self, group_id: GroupId, spoiled: StateMachine) -> StateMachine:
        self._access.close_now(spoiled)
        machine = self._guard.require(group_id, FACTORY, self.machine, group_id)
        check_is_new(group_id, machine, spoiled)
        self._check_machine(group_id, machine)
        return machine

    def skips(self, log: GroupLog, file: SnapshotFile, machine: StateMachine, error: BaseException) -> bool:
        """Whether a new machine can do without a file that `machine` failed to restore. If so, it warns."""
        is_early = file.snapshot.index > log.snapshot_point.index and self._access.starts_blank(machine)
        if is_early:
            self._guard.failed(log.group, "restore", error, f"the log is replayed in place of {file.path}")
        return is_early

    def bring_back(self, log: GroupLog, machine: StateMachine, standing: Standing) -> Group:
        """Open a group that is in the log; `machine` stands where `standing` says."""
        group = self._open(log, machine, standing.index, restarted=True)
        if standing.file is not None and not standing.file.data:  # one in the log is read back when needed
            group.snapshot_file = standing.file
            self._scheduler.file_found(group)
        if group.failed is group.removed is None and group.raft.conf_state().voters == (group.member_id,):
            group.raft.campaign()  # no other member can lead, so there is nothing to wait for
            self._scheduler.mark_dirty(group)
        return group

    def create_groups(
        self,
        wanted: Mapping[GroupId, tuple[Membership | None, GroupMeta]],
        waiter: Waiter,
    ) -> None:
        """Make groups, durable with few syncs; `waiter` gets the list of them, in order.

        Their ids are taken and their machines made before the first is written, so that only a host
        that stops in between leaves a part of them.

        Without a membership: a blank member of a group that exists elsewhere. Its log starts
        before that of any other, so that its leader can only bring it up by a snapshot, which
        tells it the configuration; until then it is in none, and never stands for election.

        Raises:
            GroupExists: One of them is here; none was made.
            StateMachineFailed: The factory raised, or a machine has state of a former group; none was made.
            HostClosed, StorageFailed: The host cannot take any.
        """
        self.reserve({group_id: [meta.generation] for group_id, (_, meta) in wanted.items()}, waiter)
        # Before anything is written: a group whose machine cannot be made must not be in the log.
        creation = _Creation(self._scheduler, self._env, self, wanted, [*wanted], waiter)
        self.make_machines(wanted, waiter, creation.begin)

    def open_new(self, group_id: GroupId, machine: StateMachine) -> Group:
        """Open a group that was just written, stopped if its machine cannot work."""
        log = self._env.store.groups()[group_id]
        group = self._open(log, machine, log.snapshot_point.index)
        self.release(group_id)
        if self._events.on:
            self._events.emit(GroupCreated(group.id, group.member_id))
        try:
            self._check_machine(group_id, machine)
        except StateMachineFailed as error:
            self._scheduler.stop_group(group, error)
        return group

    def reserve(self, groups: Mapping[GroupId, Collection[int]], waiter: Waiter) -> None:
        """Keep others from making groups of these ids; `resolve` or `give_up` ends it.

        Args:
            groups: With the generations that each has, or had.

        Raises:
            GroupExists: One of them is here, or is being made or removed; nothing was reserved.
        """
        self.check_free(groups)
        self._changing.update(groups)
        self._scheduler.pending_calls[waiter] = True

    def check_free(self, group_ids: Iterable[GroupId]) -> None:
        """Raises: GroupExists when one of the ids is in use; GroupMerged when it never will be again."""
        for group_id in group_ids:
            self._scheduler.check_merged(group_id)
            if group_id in self._groups or group_id in self._changing:
                error = GroupExists(group_id)
                if group_id in self._deletions and (failure := self.deletion_failure(group_id)) is not None:
                    error.args = (f"{error}: {failure}",)
                raise error

    def has(self, group_id: GroupId, generation: int) -> bool:
        """Whether that very group is here, or is being made or removed."""
        group = self._groups.get(group_id)
        if group is None:
            return generation in self._changing.get(group_id, ())
        return generation in (group.generation, *group.meta.former)

    def is_changing(self, group_id: GroupId) -> bool:
        """Whether a group of that id is being made or removed."""
        return group_id in self._changing

    def is_taking_in(self, group_id: GroupId) -> bool:
        """See `Unions.is_taking_in`."""
        return self._unions.is_taking_in(group_id)

    def release(self, group_id: GroupId) -> None:
        """The group is here now, or not any more."""
        self._changing.pop(group_id, None)
        self._deletions.pop(group_id, None)

    def deletion_failure(self, group_id: GroupId) -> str | None:
        """Why the state of a removed group is still here, or that of one that was merged into this one."""
        for id_ in (group_id, *self._unions.taken_in(group_id)):
            if (deletion := self._deletions.get(id_)) is not None and deletion.failure is not None:
                return deletion.failure
        return None

    def keys_being_deleted(self) -> dict[GroupId, KeyRange]:
        """Of removed groups. Merged ones are left out: their `discard` must not touch the merged state."""
        groups = (each.group for id_, each in self._deletions.items() if id_ not in self._scheduler.merged)
        return {group.id: keys for group in groups if (keys := group.membership.key_range) is not None}

    def deletion_failed(self, group_id: GroupId, failure: StorageFailed) -> None:
        """A removal that waits for this group to go, as it was merged into its own, is given up."""
        if (merged := self._scheduler.merged.get(group_id)) is not None:
            for waiter in self._parked.pop(merged.into, ()):
                self._scheduler.pending_calls.fail(waiter, failure)

    def give_up(self, group_ids: Iterable[GroupId], waiter: Waiter, error: MultiraftError) -> None:
        """Release ids that were reserved, as their groups are not made."""
        for group_id in group_ids:
            self.release(group_id)
        self._scheduler.pending_calls.fail(waiter, error)

    def machine(self, group_id: GroupId) -> StateMachine:
        """A new machine for a group. Raises: whatever the factory does."""
        machine: object = self._guard.call(group_id, FACTORY, self._env.machines, group_id)
        if not isinstance(machine, StateMachine):
            raise TypeError(f"machines({group_id}) returned {machine!r}, {_what_is_wrong_with(machine)}")
        if self._access.shared and machine.shares_store and machine.blocking not in self._blocking:
            self._blocking.add(machine.blocking)
            if len(self._blocking) > 1:  # no error: a store may be made for that, and its groups have data
                log.warning("some machines that share a store are `blocking`: two may be in `batch` at once")
        self._access.opened(group_id, machine)
        self._guard.recovered(group_id, FACTORY)
        return machine

    def make_machines(
        self,
        group_ids: Iterable[GroupId],
        waiter: Waiter,
        then: Callable[[Mapping[GroupId, StateMachine]], None],
    ) -> None:
        """Machines for groups that are reserved and to be made, now or as soon as no batch is open.

        Raises:
            StateMachineFailed: As `_blank_machine`. The groups are reserved no more. `waiter` is told
                instead if that was not known at once.
        """
        at_once = True

        def make() -> None:
            machines: dict[GroupId, StateMachine] = {}
            try:
                for group_id in group_ids:
                    self._blank_machine(group_id, machines)
            except MultiraftError as error:
                for made in machines.items():
                    self._access.close(*made)
                if not at_once:
                    self.give_up(group_ids, waiter, error)
                    return
                for group_id in group_ids:
                    self.release(group_id)
                del self._scheduler.pending_calls[waiter]
                raise
            then(machines)

        self._access.when_idle(make)
        at_once = False

    def _blank_machine(self, group_id: GroupId, made: dict[GroupId, StateMachine]) -> None:
        """Add a machine to `made`, and check that it has no state.

        State from another log would make as many entries of the new log pass for applied.

        Raises:
            StateMachineFailed: It has some, or the factory raised.
        """
        try:
            machine = made[group_id] = self.machine(group_id)
        except Exception as error:
            self._guard.failed(group_id, FACTORY, error, "it has no replica on this host")
            raise StateMachineFailed(f"the machine factory failed: {shown(error)}") from error
        if getattr(type(machine), "_multiraft_wants_moments", False):  # its errors would pass for results
            raise StateMachineFailed(f"{type(machine).__name__} needs open_cluster, not open_host")
        if applied := self._guard.require(group_id, "applied_index", applied_of, machine):
            raise StateMachineFailed(
                f"group {group_id} is not on this host, but its state machine has applied up to {applied}: "
                f"the log is missing. {LOG_IS_MISSING}"
            )

    def _check_machine(self, group_id: GroupId, machine: StateMachine) -> None:
        """Raises: StateMachineFailed when it cannot work, or is another group's."""
        machine = inner(machine)
        fault = objection(type(machine))
        if fault is not None:
            raise StateMachineFailed(f"group {group_id}: {fault}")
        owner = self._owners.setdefault(id(machine), group_id)
        other = self._groups.get(owner)
        # One without anything of its own may stand for many: it has nothing that two logs could mix up.
        if other is not None and owner != group_id and inner(other.machine) is machine and vars(machine):
            raise StateMachineFailed(
                f"group {group_id} has the same state machine as group {owner}: `machines` has to return a "
                "new object for each group"
            )
        self._owners[id(machine)] = group_id

    def remove_group(self, group_id: GroupId, waiter: Waiter) -> None:
        """Stop a group and delete its data; `waiter` gets None when it is gone for good.

        Raises:
            GroupNotFound: It is not here.
        """
        group = self._groups.get(group_id)
        if group is None:
            raise GroupNotFound(group_id)
        later = partial(self._remove_later, group_id, waiter)
        if self._halves.finish_first(group_id, later) or self._unions.finish_first(group_id, later):
            # Until they are in the log themselves, only its log has the split that makes them; and until they
            # are gone, what ended the groups that it took in.
            self._parked.setdefault(group_id, []).append(waiter)
            self._scheduler.pending_calls[waiter] = True
            return
        self._scheduler.drop_group(group, GroupNotFound(group_id))
        self.keep(group)
        self.delete(group, waiter)

    def keep(self, group: Group) -> None:
        """A group that is not here any more is to be deleted: until then nobody makes one of its id."""
        self.hold(group.id, (group.generation, *group.meta.former))

    def hold(self, group_id: GroupId, generations: Collection[int]) -> None:
        """Keep others from making a group of this id, until `release`."""
        self._changing[group_id] = generations

    def delete(self, group: Group, waiter: Waiter, then: Callable[[], None] = lambda: None) -> None:
        """Delete the data of a group that has left. See `Deletion`."""
        if self._owners.get(identity := id(inner(group.machine))) == group.id:
            del self._owners[identity]
        self._deletions[group.id] = deletion = Deletion(self._scheduler, self._env, self, group, waiter, then)
        deletion.begin()

    def _remove_later(self, group_id: GroupId, waiter: Waiter) -> None:
        parked = self._parked.get(group_id, [])
        if waiter not in parked:
            return
        parked.remove(waiter)
        if not parked:
            del self._parked[group_id]
        try:
            self.remove_group(group_id, waiter)
        except GroupNotFound as error:
            self._scheduler.pending_calls.fail(waiter, error)

    def check_may_be_new(self, group_ids: Iterable[GroupId]) -> None:
        """Raises: GroupFailed when a group of a given id may have been here, unknown to the log.

        Made anew with the member id it had, it could vote twice in one term and would lack what
        it acknowledged. A member id that nobody used yet is safe, so that is not asked for here.
        """
        lost = self._env.store.groups().get(UNKNOWN_GROUPS)
        unknown = next((group_id for group_id in group_ids if group_id not in self._groups), None)
        if lost is not None and unknown is not None:
            raise GroupFailed(
                f"group {unknown} may have been on this host before its log was damaged ({lost.damage}), so "
                "it cannot reuse its old member id. If it was here, `multiraft recover force-new` recovers "
                "its state. Otherwise join it, or create it without a list of members"
            )

    def find_lost(self, group_id: GroupId, waiter: Waiter, *, is_known: bool) -> None:
        """Open a group as damaged, all of whose records a repair of the log has lost.

        `waiter` gets None. Unless it `is_known` to have been here, its machine or files must show that.

        Raises: GroupExists, GroupMerged, StateMachineFailed.
        """
        self.reserve({group_id: ()}, waiter)
        store, pending = self._env.store, self._scheduler.pending_calls

        def look(has_files: bool) -> None:
            try:
                machine = self._guard.require(group_id, FACTORY, self.machine, group_id)
                applied = self._guard.require(group_id, "applied_index", applied_of, machine)
            except MultiraftError as error:
                self.give_up([group_id], waiter, error)
                return
            if not (is_known or has_files or applied):
                self._access.close(group_id, machine)
                self.give_up([group_id], waiter, GroupNotFound(group_id))
                return
            batch = store.batch()
            batch.create(group_id, b"", HardState(), Snapshot())
            batch.mark(group_id, b"", f"the log was damaged ({store.groups()[UNKNOWN_GROUPS].damage})")
            self._scheduler.submit(batch, partial(written, machine))

        def written(machine: StateMachine) -> None:
            self.release(group_id)
            self._open_damaged(store.groups()[group_id], machine)
            pending.resolve(waiter, None)

        self._scheduler.file_executor.submit(
            partial(self._env.snapshots.files, group_id),
            lambda files, _: self._access.when_idle(partial(look, bool(files))),
        )

    def was_repaired(self) -> bool:
        """Whether the log may have lost whole groups."""
        return UNKNOWN_GROUPS in self._env.store.groups()

    def _open_damaged(self, log: GroupLog, machine: StateMachine) -> None:
        """Open a group that must not take part, as it may have lost its vote, or what it acknowledged.

        It has `failed` from the start and is never connected, so nothing reaches its core.
        """
        meta = GroupMeta.decode(log.meta) if log.meta else GroupMeta(_MEMBER_UNKNOWN)
        point = log.snapshot_point
        membership = members_in(log)
        applied = min(point.index, log.last_index())
        core = self._core_config(meta, restarted=True)
        raft = Raft(core, LogReader(log, applied), self._env.random, applied=applied)
        group = Group(self._scheduler, log.group, meta, membership, raft, log, machine)
        group.stop(
            GroupFailed(
                f"group {log.group} is stopped on this host: {log.damage}. If no other host has the group, "
                "run `multiraft recover force-new --all --yes`. Otherwise see docs/recovery.md"
            )
        )
        group.tell_keys()
        self._scheduler.add_group(group)

    def _open(self, log: GroupLog, machine: StateMachine, stands: Index, *, restarted: bool = False) -> Group:
        meta = GroupMeta.decode(log.meta)
        point = log.snapshot_point
        served = LogReader(log, min(stands, log.last_index()))
        core = self._core_config(meta, restarted=restarted)
        raft = Raft(core, served, self._env.random, applied=point.index)
        membership = Membership.decode(point.data) if point.data else Membership({})
        group = Group(self._scheduler, log.group, meta, membership, raft, log, machine)
        group.machine_at = max(stands, group.machine_at)
        if (text := misgiving(machine)) is not None:
            group.warn("snapshot", text)
        served.serve(group)
        if meta.forgotten:
            group.stop(forgotten(log.group, meta.member_id, meta.forgotten))
        elif meta.removed:
            group.set_removed(MemberRemoved(f"member {meta.member_id} was removed from group {log.group}"))
        group.tell_keys()
        self._scheduler.add_group(group)
        return group

    def _core_config(self, meta: GroupMeta, *, restarted: bool) -> CoreConfig:
        """The settings of a core: one object for all groups whose settings are equal."""
        config = self._config
        uncommitted = meta.limits.get("max_uncommitted_bytes", config.max_uncommitted_bytes)
        quiet_ticks = self._scheduler.settings.quiet_ticks(self._env.promised_us) if restarted else 0
        key = meta.member_id, uncommitted, quiet_ticks
        known = self._core_configs.get(key)
        if known is None:
            if len(self._core_configs) >= CORE_CONFIGS_MAX:
                self._core_configs.clear()
            known = self._core_configs[key] = CoreConfig(
                id=meta.member_id,
                election_ticks=config.election_ticks,
                heartbeat_ticks=config.heartbeat_ticks,
                max_message_bytes=config.max_message_bytes,
                max_apply_bytes=config.max_apply_bytes,
                max_inflight_messages=config.max_inflight_messages,
                max_inflight_bytes=config.max_inflight_bytes,
                max_uncommitted_bytes=uncommitted,
                pre_vote=config.pre_vote,
                check_quorum=config.check_quorum,
                read_mode=config.read_mode,
                async_storage_writes=True,
                step_down_on_removal=True,
                commit_notices=True,
                coalesce_beats=True,
                promise=config.check_quorum,
                quiet_ticks=quiet_ticks,
            )
        return known


@attrs.define(eq=False)
class _Creation:
    """New groups that are being written to the log, a part at a time."""

    _scheduler: Scheduler
    _env: Environment
    _registry: Registry
    _wanted: Mapping[GroupId, tuple[Membership | None, GroupMeta]]
    _ids: list[GroupId]
    _waiter: Waiter
    _machines: Mapping[GroupId, StateMachine] = attrs.Factory(dict)
    _made: list[Group] = attrs.Factory(list)
    _beginnings: dict[tuple[int, int], tuple[bytes, HardState, Snapshot]] = attrs.Factory(dict)
    """By the identity of a membership and a meta, which thousands of groups may share."""

    def begin(self, machines: Mapping[GroupId, StateMachine]) -> None:
        """The groups have machines, without state."""
        self._machines = machines
        # A former group's files may have outlasted its log, as 0.6 deleted them last.
        # One that fits the new log by its index and term would be restored at the next start.
        self._scheduler.file_executor.submit(self._delete_files, self._cleared)

    def _delete_files(self) -> None:
        self._env.snapshots.remove_all(self._ids)

    def _cleared(self, _: None, error: BaseException | None) -> None:
        if error is None:
            self._write()
        else:
            failure = StorageFailed(f"deleting snapshots of former groups failed: {error}")
            self._registry.give_up(self._ids, self._waiter, failure)

    def _write(self) -> None:
        """Write the next part. With none left, all are made."""
        here = len(self._made)
        part = self._ids[here : here + CREATE_BATCH_GROUPS]
        pending = self._scheduler.pending_calls
        if not part:
            pending.resolve(self._waiter, self._made)
        elif self._waiter in pending:  # otherwise the host stopped meanwhile
            batch = self._env.store.batch()
            for group_id in part:
                batch.create(group_id, *self._beginning(*self._wanted[group_id]))
            self._scheduler.submit(batch, lambda: self._written(part))

    def _beginning(self, membership: Membership | None, meta: GroupMeta) -> tuple[bytes, HardState, Snapshot]:
        key = id(membership), id(meta)
        known = self._beginnings.get(key)
        if known is None:
            known = self._beginnings[key] = (meta.encode(), *_beginning(membership, meta))
        return known

    def _written(self, part: list[GroupId]) -> None:
        groups = [self._registry.open_new(group_id, self._machines[group_id]) for group_id in part]
        self._made += groups
        self._scheduler.groups_made(group for group in groups if group.failed is None)
        self._write()


def _what_is_wrong_with(machine: object) -> str:
    if isinstance(machine, type) and issubclass(machine, StateMachine):
        return f"a class: return an instance, {machine.__name__}(…)"
    if isinstance(machine, Coroutine):
        machine.close()  # or Python warns that nobody awaited it
        return "because it is async: make it a plain function"
    if machine is None:
        return "which is not a StateMachine: is a `return` missing?"
    return "which is not a StateMachine: subclass StateMachine"


def _beginning(membership: Membership | None, meta: GroupMeta) -> tuple[HardState, Snapshot]:
    """Where a new group's log starts: see `Registry.create_groups`."""
    if membership is None:
        return HardState(), Snapshot()
    # The same on every member whatever the order of the list: that makes it a cluster.
    index = INITIAL_INDEX if meta.restored is None else meta.restored[1]
    point = Snapshot(index, 1, membership.conf_state(), membership.encode())
    return HardState(term=1, commit=index), point


def check_is_new(group_id: GroupId, machine: StateMachine, spoiled: StateMachine | None) -> None:
    """One that failed to restore may have a part of the file. Raises: StateMachineFailed."""
    if spoiled is not None and inner(machine) is inner(spoiled):
        raise StateMachineFailed(f"group {group_id}: restore failed, and `machines` returned no new object")
