"""Who may use the store that state machines share: the host's thread, or a worker."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from inspect import iscoroutinefunction
from typing import Final

from multiraft.engine.groups.contract import inner, may_be_durable
from multiraft.engine.groups.group import Group
from multiraft.engine.groups.guard import failure_in
from multiraft.engine.groups.host_state import HostState
from multiraft.engine.groups.machine_pool import Done
from multiraft.engine.queues.background import Background
from multiraft.errors import StorageFailed
from multiraft.interfaces import MachineFactory, Machines, StateMachine
from multiraft.logs import get_logger
from multiraft.types import DIRECTORY, GroupId

SYNC_S: Final = 1.0
"""Between two syncs for machines that were discarded."""

log = get_logger("multiraft")


class MachineAccess:
    """Keeps workers and the host's thread from being at one store at once.

    Attributes:
        shared: Machines share a store, so all of a pass are fed under one `batch()`.
        busy: The worker has a job that feeds machines; set by the applier.
        apart: Machines of a shared store that are restored or discarded now: no batch may be open meanwhile.
    """

    def __init__(self, host: HostState, factory: MachineFactory) -> None:
        self._host = host
        self._guard = host.guard
        self.background = Background(host)
        self.shared = isinstance(factory, Machines)
        self.batch: Callable[[], AbstractContextManager[object]] = (
            factory.batch if isinstance(factory, Machines) else nullcontext
        )
        self.busy = False
        self.apart = 0
        self._jobs = 0
        """Blocking machines of a shared store that are restored or discarded, or are about to be."""
        self._calls: list[Callable[[], None]] = []
        """To be made between two jobs."""
        self._unsynced: list[tuple[GroupId, StateMachine, Done]] = []
        """Machines that were discarded, and whose `sync` is still to come."""
        self._sync_at = 0
        """The tick before which no more of them are synced."""
        self._later: list[tuple[float, Callable[[], None]]] = []
        """Retries, with the tick at which each is due."""
        self._open: dict[int, tuple[GroupId, StateMachine]] = {}
        """Machines whose `close` is still to be called, by identity."""

    def batch_of(self, groups: Iterable[Group]) -> AbstractContextManager[object]:
        """What is entered around feeding the machines of these groups."""
        if not self.shared:
            return nullcontext()
        return self.batch() if any(group.machine.shares_store for group in groups) else nullcontext()

    def run_apart(self, group: GroupId, machine: StateMachine, job: Callable[[], object], done: Done) -> None:
        """Have `job` sync, replace or delete the state of `machine` in a worker, then call `done`.

        A blocking machine is touched by its own worker alone. Another must not stop the host's thread for
        as long as a large state takes; if it shares a store, what others apply waits: two threads
        cannot have a transaction each on one connection, and one's half would be committed by the other.
        """
        if self._host.pool.takes(machine):
            self._host.pool.submit([machine], job, done)
        elif machine.blocking:
            self._jobs += self.shared

            def ended(result: object, error: BaseException | None) -> None:
                self._jobs -= self.shared
                done(result, error)
                self.make_calls()

            self._host.apply_executor.submit(job, ended)
        elif self.holds_others(group, machine):
            self.background.run(machine, job, done, self)
        else:
            self.run_beside(group, machine, job, done)

    def run_beside(
        self, group: GroupId, machine: StateMachine, job: Callable[[], object], done: Done
    ) -> None:
        """Have `job` use the store of `machine` while machines are fed. Such jobs share one thread."""
        on = self.background.stores if self._is_separate(group, machine) else self._host.snapshot_executor
        self.background.run(machine, job, done, on)

    def read_state(self, group: Group, job: Callable[[], object], done: Done, *, lazy: bool) -> None:
        """Have `job` read a captured state. `lazy`: that runs the machine's code.

        Applications count on doing that in the one thread of all syncs, restores and discards. Even machines
        in memory may share something, such as a buffer.
        """
        machine = group.machine
        if not lazy or machine.syncs_any_time or self._is_separate(group.id, machine):
            self.background.run(machine, job, done, self.background.long)
        else:
            self.background.run(machine, job, done, self._host.snapshot_executor)

    def submit(self, job: Callable[[], object], done: Done) -> None:
        """Run a job during which no batch may be open."""
        self.apart += 1

        def over(result: object, error: BaseException | None) -> None:
            self.apart -= 1
            done(result, error)
            self.make_calls()

        self._host.snapshot_executor.submit(job, over)

    def shares_store(self, machine: StateMachine) -> bool:
        return self.shared and machine.shares_store

    def starts_blank(self, machine: StateMachine) -> bool:
        """Whether a new machine for its group has nothing of this one's state."""
        return not (may_be_durable(machine) or self.shares_store(machine))

    def _is_separate(self, group: GroupId, machine: StateMachine) -> bool:
        """Whether it surely shares nothing. Without `machine_threads`, programs count on one thread."""
        return not self.shares_store(machine) and (self._host.pool.enabled or group == DIRECTORY)

    def holds_others(self, group: GroupId, machine: StateMachine) -> bool:
        """Whether other machines are not fed while a worker is at this one."""
        is_exclusive = (
            self.shared and not machine.snapshot_on_demand and not self._is_separate(group, machine)
        )
        return machine.blocking or is_exclusive

    def run_urgent(
        self, group: GroupId, machine: StateMachine, job: Callable[[], object], done: Done
    ) -> None:
        """As `run_apart`, for a `sync` that clients wait for.

        The worker for snapshots may be at a large state for seconds. Where the machine allows it, the other
        one does this: it feeds blocking machines, and is idle without them.
        """
        if machine.syncs_any_time and machine.snapshot_on_demand and not self._host.pool.takes(machine):
            self._host.apply_executor.submit(job, done)
        else:
            self.run_apart(group, machine, job, done)

    def sync(self, group: GroupId, machine: StateMachine) -> None:
        """In a worker.

        Raises:
            StateMachineFailed: The machine's own trouble.
            OSError, StorageFailed: That of the shared store. It may have lost other groups' writes too, and a
                later sync would not say so.
        """
        try:
            self._guard.call(group, "sync", machine.sync)
        except Exception as error:
            if self.shares_store(machine) and isinstance(error, (OSError, StorageFailed)):
                raise
            raise failure_in(group, "sync", error) from error

    def discard(self, group: GroupId, machine: StateMachine, done: Done, *, urgent: bool) -> None:
        """Have the state of `machine` deleted in a worker, then call `done(None, error)`: it is durable.

        Unless it is `urgent`, it may wait up to `SYNC_S` for others.
        """
        if not urgent and machine.discard_unsynced is not None and machine.snapshot_on_demand:
            job = partial(self._guard.call, group, "discard_unsynced", machine.discard_unsynced)
            self.run_apart(group, machine, job, partial(self._discarded, group, machine, done))
        else:
            self.run_apart(group, machine, partial(self._guard.call, group, "discard", machine.discard), done)

    def _discarded(
        self, group: GroupId, machine: StateMachine, done: Done, _: None, error: BaseException | None
    ) -> None:
        if error is None:
            self._unsynced.append((group, machine, done))
            self._sync_discarded()
        else:
            done(None, error)

    def opened(self, group: GroupId, machine: StateMachine) -> None:
        """The factory has made this machine."""
        close = type(inner(machine)).close
        # Applications of earlier releases may have a `close` that is async, or that closes the shared store.
        is_hook = not iscoroutinefunction(close) and not self.shares_store(machine)
        if close is not StateMachine.close and is_hook:
            self._open[id(machine)] = group, machine

    def close(self, group: GroupId, machine: StateMachine, then: Callable[[], None] = lambda: None) -> None:
        """Close a machine that no group uses any more."""

        def closed(error: Exception | None, _: BaseException | None = None) -> None:
            if error is not None:
                self._guard.failed(group, "close", error, "its files may still be open")
            then()

        if id(machine) in self._open and machine.blocking:
            self.run_apart(group, machine, partial(self.close_now, machine), closed)
        else:
            closed(self.close_now(machine))

    def close_all(self, *, blocking: bool) -> None:
        """Close the remaining machines of one kind, after the workers have ended."""
        for group, machine in [*self._open.values()]:
            if bool(machine.blocking) == blocking and (error := self.close_now(machine)) is not None:
                log.warning("closing a state machine failed", group=group, reason=repr(error))

    def close_now(self, machine: StateMachine) -> Exception | None:
        """In this thread. Returns what `close` raised."""
        if (known := self._open.pop(id(machine), None)) is not None:
            try:
                self._guard.call(known[0], "close", machine.close)
            except Exception as error:
                return error
        return None

    def after(self, seconds: float, call: Callable[[], None]) -> None:
        """Make `call` with a later tick."""
        self._later.append((self._host.ticks + seconds / self._host.config.tick_interval_s, call))

    def tick(self) -> None:
        """A tick interval is over."""
        for queue in (self.background.long, self.background.stores):
            if queue.waiting:
                queue.start()
        if self._host.pool.queues and (turns := self._host.pool.slow_turns) is not None:
            turns.tick(self._host.config.tick_interval_s)
        if self._unsynced:
            self._sync_discarded()
        if self._later:
            later, self._later = self._later, []
            for at, call in later:
                if at <= self._host.ticks:
                    call()
                else:
                    self._later.append((at, call))

    def _sync_discarded(self) -> None:
        """Sync machines that were discarded: the first at once, then all that came within `SYNC_S`."""
        if self._host.ticks >= self._sync_at:
            self._sync_at = self._host.ticks + int(SYNC_S / self._host.config.tick_interval_s)
            unsynced, self._unsynced = self._unsynced, []
            for group, machine, done in unsynced:
                self.run_apart(group, machine, partial(self._guard.call, group, "sync", machine.sync), done)

    def when_idle(self, call: Callable[[], None]) -> None:
        """Make `call` while no worker is at a machine's store: now, or between two jobs.

        Programs may do as they like with that store where machines are made: on a connection of its own
        thread, or in a transaction of its own, without breaking into a batch.
        """
        self._calls.append(call)
        self.make_calls()

    def make_calls(self) -> None:
        """A job has ended: make the calls that waited for it, unless another job has begun."""
        while self._calls and not self.busy and not self.apart and not self._jobs:
            self._calls.pop(0)()
