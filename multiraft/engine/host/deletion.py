"""Deletes what a host keeps of a group that has left it.

The removal is recorded first, so that a restart goes on with it and needs no snapshot. Then the machine's
state goes, then the files, and last the log. Without the log, a later group would take the state for applied,
and no restart would delete the files.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final

import attrs

from multiraft.backoff import Backoff
from multiraft.engine.environment import Environment
from multiraft.engine.groups.contract import Unmade, inner
from multiraft.engine.groups.group import Group
from multiraft.engine.groups.guard import FACTORY, shown
from multiraft.engine.groups.members import Membership
from multiraft.engine.groups.proposals import Waiter
from multiraft.engine.scheduler.scheduler import Scheduler
from multiraft.errors import StorageFailed
from multiraft.events import GroupRemoved
from multiraft.types import DIRECTORY

if TYPE_CHECKING:
    from multiraft.engine.host.registry import Registry

AGAIN_S: Final = 0.5
AGAIN_S_MAX: Final = 16.0
"""A failed `discard` is repeated until it succeeds, after twice as long each time."""

PARTLY_DELETED: Final = "its removal began, and failed"
"""As `GroupMeta.forgotten`: the next start goes on deleting the group. This exact text is in logs."""


class Deletion:
    """One group's: a method for each step, in order. Its id stays reserved until the last.

    Attributes:
        group: It has stopped.
        failure: Why the last attempt to delete the machine's state failed.
    """

    def __init__(
        self,
        scheduler: Scheduler,
        environment: Environment,
        registry: Registry,
        group: Group,
        waiter: Waiter,
        then: Callable[[], None],
    ) -> None:
        """`waiter` hears of success or of the first failure. `then` is called after success, however late."""
        self._scheduler, self._env, self._registry = scheduler, environment, registry
        self._access = scheduler.machine_access
        self.group, self._machine = group, group.machine
        self._waiter, self._then = waiter, then
        self._backoff = Backoff(AGAIN_S, AGAIN_S_MAX)
        self.failure: str | None = None
        scheduler.pending_calls[waiter] = True

    def begin(self) -> None:
        """Record the removal, or a crash in `discard` would bring the group back with a part of its state."""
        group = self.group
        if group.meta.forgotten == PARTLY_DELETED or group.log.damage or group.id in self._scheduler.merged:
            self._attempt()  # it already stays stopped at a restart
            return
        # An empty batch goes first: the log shows a compaction that is on its way only once it is durable.
        self._scheduler.submit(self._env.store.batch(), self._write_removal)

    def _write_removal(self) -> None:
        group, batch = self.group, self._env.store.batch()
        group.meta = attrs.evolve(group.meta, forgotten=PARTLY_DELETED)
        batch.meta(group.id, group.meta.encode())
        point = group.log.snapshot_point
        if point.data and (keys := group.membership.key_range) is not None:
            # Its log is never replayed, and the keys from before a split would include another group's.
            data = attrs.evolve(Membership.decode(point.data), key_range=keys).encode()
            batch.compact(group.id, attrs.evolve(point, data=data), group.log.first_index() - 1)
        self._scheduler.submit(batch, self._attempt)

    def _attempt(self) -> None:
        if isinstance(self._machine, Unmade):
            self._access.when_idle(self._make_machine)
        else:
            self._discard()

    def _make_machine(self) -> None:
        """Only a machine knows where the state is."""
        group, guard = self.group, self._scheduler.guard
        try:
            machine = self._registry.machine(group.id)
        except Exception as error:
            self._failed(FACTORY, error)
            return
        try:
            if (keys := group.membership.key_range) is not None:
                guard.call(group.id, "key_range", setattr, machine, "key_range", keys)
        except Exception as error:
            self._access.close(group.id, machine, partial(self._failed, "key_range", error))
            return
        self._machine = machine
        self._discard()

    def _discard(self) -> None:
        group, machine = self.group, self._machine
        if machine.blocking or machine.snapshot_on_demand or group.restoring or self._access.shared:
            # A worker may be using the machine or waiting for the disk, and state that it restores must not
            # outlive this.
            has_moved = group.removed is not None and DIRECTORY in self._scheduler.groups  # nobody waits
            self._access.discard(group.id, machine, self._discarded, urgent=not has_moved)
            return
        try:
            self._scheduler.guard.call(group.id, "discard", machine.discard)
        except Exception as error:
            self._discarded(None, error)
        else:
            self._discarded(None, None)

    def _failed(self, hook: str, error: BaseException) -> None:
        group_id = self.group.id
        said = f"deleting the state of group {group_id} failed, and is retried: {hook} raised {shown(error)}"
        self.failure, failure = said, StorageFailed(said)
        failure.__cause__ = error
        self._scheduler.guard.note(group_id, "discard", said)
        self._registry.deletion_failed(group_id, failure)
        self._scheduler.pending_calls.fail(self._waiter, failure)
        self._access.after(self._backoff.failed(), self._attempt)

    def _discarded(self, _: None, error: BaseException | None) -> None:
        if error is not None:
            self._failed("discard", error)
            return
        self.failure = None
        self._scheduler.guard.recovered(self.group.id, "discard")
        remove = partial(self._env.snapshots.remove, self.group.id)
        self._access.background.at_files(self._machine, remove, self._delete_log)

    def _delete_log(self, _: None, error: BaseException | None) -> None:
        batch = self._env.store.batch()
        batch.remove(self.group.id)
        self._scheduler.submit(batch, partial(self._deleted, error))

    def _deleted(self, error: BaseException | None) -> None:
        # No background job has the machine any more, and its successor cannot be made yet.
        self._access.close(self.group.id, self._machine, partial(self._closed, error))

    def _closed(self, error: BaseException | None) -> None:
        group_id, scheduler = self.group.id, self._scheduler
        self._registry.release(group_id)
        self._env.heap.removed(self.group, self._machine, inner(self._machine), shared=scheduler)
        if error is not None:
            failure = StorageFailed(f"deleting snapshots of group {group_id} failed: {error}")
            scheduler.pending_calls.fail(self._waiter, failure)
            return
        if scheduler.events.on:
            scheduler.events.emit(GroupRemoved(group_id))
        scheduler.pending_calls.resolve(self._waiter, None)
        if scheduler.failure is None:
            self._then()
