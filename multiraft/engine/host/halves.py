"""How a host gets its member of a group that was split off: the making of it, step by step.

1. The old group's machine gives its part to a new one (scheduler/apply.py), and goes on at once.
2. The new machine's state is made durable: by its own `sync`, or else as a snapshot file.
3. One batch puts the new group into the log. Then it opens.

A power cut before 2 is done has the split replayed; one before 3 leaves a durable machine that stands at the
split, or a file of a group that is not there, which the next try deletes. So the old group may be neither
captured (membership/splits.py) nor deleted here before 3 is.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING, Final, cast

from multiraft.backoff import pause_after
from multiraft.engine.environment import Environment
from multiraft.engine.groups.contract import applied_of, captured
from multiraft.engine.groups.group import Group
from multiraft.engine.groups.guard import FACTORY, failure_in, shown
from multiraft.engine.groups.halves import HALF_INDEX, Half, Split
from multiraft.engine.groups.logged import changes_above
from multiraft.engine.groups.members import Membership
from multiraft.engine.groups.meta import GroupMeta, Origin
from multiraft.engine.groups.waiters import Nobody
from multiraft.engine.host.deletion import AGAIN_S, AGAIN_S_MAX
from multiraft.engine.membership.splits import Births
from multiraft.engine.raft.core import RaftRole
from multiraft.engine.scheduler.scheduler import Scheduler
from multiraft.errors import (
    NO_ROOM,
    GroupExists,
    GroupFailed,
    MultiraftError,
    StateMachineFailed,
    StorageFailed,
)
from multiraft.interfaces import GroupLog, SnapshotFile, StateMachine
from multiraft.logs import get_logger
from multiraft.messages import HardState, Snapshot
from multiraft.types import GroupId, Index

if TYPE_CHECKING:
    from multiraft.engine.host.registry import Registry

LOG_IS_MISSING: Final = (
    "Restore the log or, after a repair of the log, force the group. To start empty, move the machine's "
    "state away and keep it: it may be the last copy"
)

log = get_logger("multiraft")


def may_come_back(logs: Iterable[GroupLog]) -> set[GroupId]:
    """Groups that are on this host, or that a restart may make again: as halves of others, by what their logs
    have left, or by what these remember."""
    found = set()
    for each in logs:
        point = each.snapshot_point
        found.add(each.group)
        if point.data:
            found.update(half.group for half in Membership.decode(point.data).halves)
        if each.changed_at() > point.index:
            changes = (change for change, _ in changes_above(each, point.index))
            found.update(change.split.group for change in changes if change.split is not None)
    return found


class Halves(Births):
    """The new groups of a host that are being made, and those that they were split off."""

    def __init__(self, scheduler: Scheduler, environment: Environment, registry: Registry) -> None:
        self.scheduler = scheduler
        self.env = environment
        self.registry = registry
        self._making: dict[GroupId, _Birth | _Blank] = {}
        """By the new group's id."""
        self._later: dict[GroupId, list[Callable[[], None]]] = {}
        """Calls that wait until the new groups are in the log, by the old group's id."""
        self._retried: set[GroupId] = set()
        """Blank members for which another attempt is scheduled."""
        self._joining: dict[GroupId, Group] = {}
        """New groups that this host was about to join when it came to their split, and the old ones. If that
        was in vain it has missed the split."""

    def under_way(self, group_id: GroupId) -> bool:
        return group_id in self._making or self._divides(group_id)

    def _divides(self, group_id: GroupId) -> bool:
        return any(each.parent.id == group_id for each in self._making.values())

    def finish_first(self, group_id: GroupId, call: Callable[[], None]) -> bool:
        """Whether a half of the group is being made; then `call` is made when it is in the log."""
        if not self._divides(group_id):
            return False
        self._later.setdefault(group_id, []).append(call)
        return True

    def over(self, new: GroupId) -> None:
        """It is in the log, or will not be before the next start."""
        parent = self._making.pop(new).parent.id
        if not self._divides(parent):
            for call in self._later.pop(parent, ()):
                call()

    def tick(self) -> None:
        for each in [*self._making.values()]:
            if isinstance(each, _Birth) and each.lacks_room:
                each.go_on()
        for new, group in [*self._joining.items()]:
            if not self.registry.is_changing(new):
                del self._joining[new]
                for half in group.membership.halves if group.failed is None else ():
                    if half.group == new and group.member_id in half.founders:
                        self.make_blank(group, half)

    # --- with its part of the state --------------------------------------------------------------

    def machine(self, group: Group, split: Split, founding: Membership, index: Index) -> StateMachine | None:
        new = split.group
        if new in self._making or self.has_left(new, group):
            return None
        if self.registry.has(new, split.generation):
            if new not in self.scheduler.groups:
                self._joining[new] = group
            return None
        try:
            self.registry.check_free([new])
        except GroupExists:
            raise GroupFailed(
                f"group {group.id} cannot split, because there is another group {new} on this host. Nothing "
                f"is lost: back up group {new}, then remove it here and restart the host"
            ) from None
        try:
            machine = self.registry.machine(new)
        except Exception as error:
            raise StateMachineFailed(f"the machine factory failed for group {new}: {shown(error)}") from error
        guard = self.scheduler.guard
        applied = guard.require(new, "applied_index", applied_of, machine)
        if applied not in (0, HALF_INDEX, index):
            raise StateMachineFailed(
                f"group {new} is not on this host, but its state machine has applied up to {applied}: the "
                f"log is missing. {LOG_IS_MISSING}"
            )
        guard.require(new, "key_range", setattr, machine, "key_range", founding.key_range)
        self._making[new] = _Birth(self, group, split, founding, index, machine)
        return machine

    def has_left(self, new: GroupId, group: Group) -> bool:
        return new in self.scheduler.merged or (new, group.member_id) in self.env.departed

    def born(self, new: GroupId) -> None:
        birth = self._making[new]
        assert isinstance(birth, _Birth)
        birth.go_on()

    def stillborn(self, new: GroupId, error: MultiraftError) -> None:
        birth = self._making[new]
        assert isinstance(birth, _Birth)
        birth.end(error)

    # --- blank -----------------------------------------------------------------------------------

    def make_blank(self, group: Group, half: Half, attempt: int = 1) -> None:
        # The factory may use the store that machines share, so no worker may be in that.
        self.scheduler.machine_access.when_idle(partial(self._make_blank, group, half, attempt))

    def _make_blank(self, group: Group, half: Half, attempt: int) -> None:
        new = half.group
        if new in self._making or new in self.scheduler.groups or self.has_left(new, group):
            return
        try:
            self.registry.check_free([new])
            self.registry.check_may_be_new([new])
            machine = self.registry.machine(new)
        except Exception as error:
            self.missing(group, half, error, attempt)
            return
        self._making[new] = _Blank(self, group, half, machine, attempt)

    def missing(self, group: Group, half: Half, error: Exception, attempt: int) -> None:
        """A blank member could not be made. After the application's errors that is tried again."""
        new, text = half.group, f"group {half.group} was split off, and has no member here: {error}"
        if group.warn(("half", new), text):
            log.warning("a member is missing", group=new, reason=str(error))

        def again() -> None:
            self._retried.discard(new)
            if group.failed is None and half in group.membership.halves:
                self.make_blank(group, half, attempt + 1)

        if isinstance(error, StateMachineFailed) or not isinstance(error, MultiraftError):
            self.scheduler.guard.note(new, FACTORY, text)
            if new not in self._retried:
                self._retried.add(new)
                self.scheduler.machine_access.after(pause_after(attempt, AGAIN_S, AGAIN_S_MAX), again)


class _Blank:
    """Make a member without state, as this host missed the split."""

    def __init__(
        self, halves: Halves, parent: Group, half: Half, machine: StateMachine, attempt: int
    ) -> None:
        self.parent = parent
        self._halves = halves
        self._half = half
        self._machine = machine
        self._attempt = attempt
        halves.registry.hold(
            half.group, [half.generation]
        )  # the discard would delete a joined member's state
        # It may have its part all the same, from a split that a snapshot has overtaken before it was in the
        # log. Others have that too, or there would be no such snapshot.
        halves.scheduler.machine_access.discard(half.group, machine, self._discarded, urgent=True)

    def _discarded(self, _: None, error: BaseException | None) -> None:
        new = self._half.group
        then = self._create if error is None else partial(self.fail, failure_in(new, "discard", error))

        def closed() -> None:
            self._halves.registry.release(new)
            then()

        self._halves.scheduler.machine_access.close(new, self._machine, closed)

    def _create(self) -> None:
        new = self._half.group
        own, limits = self.parent.member_id, self.parent.meta.limits
        meta = GroupMeta(own, self._half.generation, limits, origin=Origin.SPLIT)
        try:
            self._halves.registry.create_groups({new: (None, meta)}, self)
        except MultiraftError as failure:
            self.fail(failure)

    def resolve(self, value: object) -> None:
        """It is durable."""
        self._halves.over(self._half.group)
        self.parent.warnings.pop(("half", self._half.group), None)
        if self.parent.failed is None:
            self._halves.scheduler.joining.introduce(cast("list[Group]", value)[0], self.parent)

    def fail(self, error: Exception) -> None:
        self._halves.over(self._half.group)
        if self.parent.failed is None:
            self._halves.missing(self.parent, self._half, error, self._attempt)


class _Birth(Nobody):
    """A new group on its way into the log. It counts as a waiter, so that closing the host waits for it."""

    def __init__(
        self,
        halves: Halves,
        parent: Group,
        split: Split,
        founding: Membership,
        index: Index,
        machine: StateMachine,
    ) -> None:
        self.parent = parent
        self.lacks_room = False
        self._halves = halves
        self._id = split.group
        self._machine = machine
        hosts = {id_: host for id_, host in parent.hosts.items() if id_ in founding.members}
        limits = parent.meta.limits
        self._meta = GroupMeta(parent.member_id, split.generation, limits, hosts=hosts, origin=Origin.SPLIT)
        self._point = Snapshot(index, 1, founding.conf_state(), founding.encode())
        self._file: SnapshotFile | None = None
        halves.registry.reserve({self._id: [split.generation]}, self)

    def go_on(self) -> None:
        """The machine has its part of the state: make that durable, in a worker."""
        self.lacks_room = False
        machine, files = self._machine, self._halves.env.snapshots
        access, guard = self._halves.scheduler.machine_access, self._halves.scheduler.guard
        capture = partial(guard.require, self._id, "snapshot", captured, machine)
        chunks: Iterable[bytes] = ()
        try:
            applied = guard.require(self._id, "applied_index", applied_of, machine)
            durable = applied in (HALF_INDEX, self._point.index)
            if not durable and not machine.blocking:
                chunks = capture()
        except StateMachineFailed as error:
            self._broken(error)
            return

        def write() -> None:
            files.remove(self._id)  # of an earlier try, or of a former group
            access.sync(self._id, machine)
            if not durable:
                state = capture() if machine.blocking else chunks
                self._file = files.write(self._id, self._meta.generation, self._point, state)

        access.run_urgent(self._id, machine, write, self._written)

    def _written(self, _: None, error: BaseException | None) -> None:
        scheduler, env = self._halves.scheduler, self._halves.env
        if error is None:
            batch = env.store.batch()
            batch.create(
                self._id, self._meta.encode(), HardState(term=1, commit=self._point.index), self._point
            )
            scheduler.submit(batch, self._created)
        elif any(isinstance(each, OSError) and each.errno in NO_ROOM for each in (error, error.__cause__)):
            text = f"group {self.parent.id} lacks the disk space to complete its split: {error}"
            scheduler.guard.note(self.parent.id, "split", text)
            self.lacks_room = True
        elif isinstance(error, (OSError, StorageFailed)):
            scheduler.fail(StorageFailed(f"writing the state of group {self._id} failed: {error}"))
        else:
            self._broken(failure_in(self._id, "snapshot", error))

    def _created(self) -> None:
        scheduler, parent = self._halves.scheduler, self.parent
        new = self._halves.registry.open_new(self._id, self._machine)
        new.snapshot_file = self._file
        scheduler.pending_calls.resolve(self, None)
        scheduler.guard.recovered(parent.id, "split")
        if new.failed is None:
            # Who leads the old group stands at once: it has what the new one needs, and the others' logs have
            # the split, or are about to.
            leads = parent.failed is None and parent.raft.role is RaftRole.LEADER
            scheduler.half_made(parent, new, stands=leads)
        self._halves.over(self._id)

    def _broken(self, failure: StateMachineFailed) -> None:
        """The old group stops: started again, it divides again."""
        self._halves.scheduler.stop_group(self.parent, failure)
        self.end(failure)

    def end(self, error: MultiraftError) -> None:
        """Give the new group up until the host is started again."""
        self._halves.registry.give_up([self._id], self, error)
        self._halves.over(self._id)
