"""Who may use the store that state machines share: the host's thread, or a worker."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from inspect import iscoroutinefunction
from typing import Final

from multiraft.groups.contract import inner
from multiraft.groups.group import Group
from multiraft.groups.host_state import HostState
from multiraft.groups.machine_pool import Done
from multiraft.interfaces import MachineFactory, Machines, StateMachine
from multiraft.logs import get_logger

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
        self._unsynced: list[tuple[StateMachine, Done]] = []
        """Machines that were discarded, and whose `sync` is still to come."""
        self._sync_at = 0
        """The tick before which no more of them are synced."""
        self._open: dict[int, StateMachine] = {}
        """Machines whose `close` is still to be called, by identity."""

    def batch_of(self, groups: Iterable[Group]) -> AbstractContextManager[object]:
        """What is entered around feeding the machines of these groups."""
        return self.batch() if any(group.machine.shares_store for group in groups) else nullcontext()

    def run_apart(self, machine: StateMachine, job: Callable[[], None], done: Done) -> None:
        """Have `job` replace or delete the state of `machine` in a worker, then call `done(None, error)`.

        A blocking machine is touched by its own worker alone. Another must not stop the host's thread for
        as long as a large state takes; if it shares a store, what others apply waits: two threads
        cannot have a transaction each on one connection, and one's half would be committed by the other.
        """
        if self._host.pool.takes(machine):
            self._host.pool.submit([machine], job, done)
        elif machine.blocking:
            self._jobs += self.shared

            def ended(_: None, error: BaseException | None) -> None:
                self._jobs -= self.shared
                done(None, error)
                self.make_calls()

            self._host.apply_executor.submit(job, ended)
        elif not self.holds_others(machine):
            self._host.snapshot_executor.submit(job, done)
        else:
            self.apart += 1

            def over(_: None, error: BaseException | None) -> None:
                self.apart -= 1
                done(None, error)
                self.make_calls()

            self._host.snapshot_executor.submit(job, over)

    def holds_others(self, machine: StateMachine) -> bool:
        """Whether other machines are not fed while a worker is at this one."""
        return machine.blocking or (self.shared and not machine.snapshot_on_demand)

    def run_urgent(self, machine: StateMachine, job: Callable[[], None], done: Done) -> None:
        """As `run_apart`, for a `sync` that clients wait for.

        The worker for snapshots may be at a large state for seconds. Where the machine allows it, the other
        one does this: it feeds blocking machines, and is idle without them.
        """
        if machine.syncs_any_time and machine.snapshot_on_demand and not self._host.pool.takes(machine):
            self._host.apply_executor.submit(job, done)
        else:
            self.run_apart(machine, job, done)

    def discard(self, machine: StateMachine, done: Done, *, urgent: bool) -> None:
        """Have the state of `machine` deleted in a worker, then call `done(None, error)`: it is durable.

        Unless it is `urgent`, it may wait up to `SYNC_S` for others.
        """
        if not urgent and machine.discard_unsynced is not None and machine.snapshot_on_demand:
            self.run_apart(machine, machine.discard_unsynced, partial(self._discarded, machine, done))
        else:
            self.run_apart(machine, machine.discard, done)

    def _discarded(self, machine: StateMachine, done: Done, _: None, error: BaseException | None) -> None:
        if error is None:
            self._unsynced.append((machine, done))
            self.tick()
        else:
            done(None, error)

    def opened(self, machine: StateMachine) -> None:
        """The factory has made this machine."""
        close = type(inner(machine)).close
        # Applications of earlier releases may have a `close` that is async, or that closes the shared store.
        is_hook = not iscoroutinefunction(close) and not (self.shared and machine.shares_store)
        if close is not StateMachine.close and is_hook:
            self._open[id(machine)] = machine

    def close(self, machine: StateMachine, then: Callable[[], None] = lambda: None) -> None:
        """Close a machine that no group uses any more."""
        if id(machine) in self._open and machine.blocking:
            self.run_apart(machine, partial(self._close, machine), lambda *_: then())
        else:
            self._close(machine)
            then()

    def close_all(self, *, blocking: bool) -> None:
        """Close the remaining machines of one kind, after the workers have ended."""
        for machine in [each for each in self._open.values() if bool(each.blocking) == blocking]:
            self._close(machine)

    def _close(self, machine: StateMachine) -> None:
        if self._open.pop(id(machine), None) is not None:
            try:
                machine.close()
            except Exception as error:
                log.warning("closing a state machine failed", reason=repr(error))

    def tick(self) -> None:
        """Sync machines that were discarded: the first at once, then all that came within `SYNC_S`."""
        if self._unsynced and self._host.ticks >= self._sync_at:
            self._sync_at = self._host.ticks + int(SYNC_S / self._host.config.tick_interval_s)
            unsynced, self._unsynced = self._unsynced, []
            for machine, done in unsynced:
                self.run_apart(machine, machine.sync, done)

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
