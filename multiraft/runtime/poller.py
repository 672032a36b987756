"""Short steps that are made for waiting tasks, all within one turn of trio's loop.

A frame is read, a pass handles it, and a client gets its reply. As three tasks that wake each other this
takes three turns of the loop, and the turns cost a host nearly as much as the passes. So such a task waits
with a *step*, a plain function, and the poller calls that in its place: first the steps of all files that can
be read, then those that were asked for meanwhile.

A step still belongs to its task. It runs in the task's context, what it raises is raised in the task, and it
is not called once the task is cancelled. There is one poller for each `trio.run`. With `PollingClock` the
turns are made between trio's tasks, so a step must not ask for the current one.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable
from contextlib import closing, suppress
from typing import Final

import outcome
import trio

from multiraft.runtime import system

SLEEP_S_MAX: Final = 3600.0
"""In one piece: the system takes no endless time."""
LONG_TURN_S, TASKS_PART = 0.005, 0.5
"""After a long turn, tasks that can run have this part of its time before the next one. A handshake or a
probe needs dozens of trio's turns, and would otherwise wait for a busy host's steps in each."""

_CURRENT: Final = trio.lowlevel.RunVar["Poller | None"]("multiraft poller")


class Standby:
    """Where one task waits while its steps are made for it.

    Args:
        step: Does a bounded piece of work. Returns whether the task is to go on itself.
    """

    __slots__ = ("_due", "_file", "_goes_on", "_poller", "_step", "_stepping", "_task")

    def __init__(self, step: Callable[[], bool]) -> None:
        self._step = step
        self._poller = current_poller()
        self._task: trio.lowlevel.Task | None = None
        self._file: int | None = None
        self._due = False
        """A step follows within this turn."""
        self._stepping = False
        self._goes_on = False
        """The step under way has resumed or cancelled its own task. That waits, as the step may yet raise."""

    async def wait(self) -> None:
        """Return when the task is to go on itself. Raises: What a step raised."""
        assert self._task is None, "one task waits here"
        self._task = trio.lowlevel.current_task()
        await trio.lowlevel.wait_task_rescheduled(self._abort)
        if self._goes_on:
            self._goes_on = False
            await trio.lowlevel.checkpoint_if_cancelled()

    async def read(self, file: int) -> None:
        """As `wait`, with a step whenever `file` can be read.

        Resume or cancel the task before the file is closed. A forked process may keep it open, and then the
        system would report it for ever, under a number that nobody can take back.
        """
        self._poller.add(file, self)
        self._file = file
        await self.wait()

    def wake(self) -> None:
        """There is work. Within the poller's turn a step follows; else the task goes on, if it waits."""
        if self._task is None or self._due:
            return
        due = self._poller.due
        if due is None or self in due:  # one step a turn: two that wake each other would never end it
            self.resume()
        else:
            self._due = True
            due.append(self)

    def resume(self, error: BaseException | None = None) -> None:
        """Have the task go on itself, if it waits; with `error`, by raising that."""
        if self._stepping:
            self._goes_on = True
        elif (task := self._task) is not None:
            self._leave()
            trio.lowlevel.reschedule(task, outcome.Value(None) if error is None else outcome.Error(error))

    def close(self) -> None:
        """Forget the step once the task has ended. A method of this object's owner would form a cycle."""
        self._step = lambda: False

    def make_step(self) -> None:
        """Called by the poller."""
        self._due = False
        if self._task is None:
            return
        self._stepping = True
        try:
            goes_on = self._task.context.run(self._step)
        except BaseException as error:
            self._stepping = False
            self.resume(error)
        else:
            self._stepping = False
            if goes_on or self._goes_on:
                self.resume()

    def _abort(self, _: object) -> trio.lowlevel.Abort:
        if self._stepping:
            self._goes_on = True
            return trio.lowlevel.Abort.FAILED
        self._leave()
        return trio.lowlevel.Abort.SUCCEEDED

    def _leave(self) -> None:
        """The task waits here no more."""
        if self._file is not None:
            self._poller.remove(self._file, self)
        self._task = self._file = None


class Poller:
    """The files that steps wait for, and calls from other threads.

    Attributes:
        due: Whose steps this turn makes after those of the files, in order. None: there is no turn.
        checks: Called after each `wakeup`, for threads that run without the GIL and so cannot `deliver`.
        yields_until: See `TASKS_PART`.
    """

    def __init__(self) -> None:
        self.due: list[Standby] | None = None
        self.checks: list[Callable[[], None]] = []
        self.yields_until = 0.0
        self._epoll = system.open_poll()
        self._readers: dict[int, Standby] = {}
        self._delivered: deque[Callable[[], object]] = deque()
        self.wakeup = system.Wakeup(self._epoll)

    def deliver(self, call: Callable[[], object]) -> None:
        """Have `call` made in trio's thread, soon and in order. Any thread may ask; `call` must not raise."""
        self._delivered.append(call)
        self.wakeup.wake()

    def add(self, file: int, reader: Standby) -> None:
        """See `Standby.read`."""
        self._epoll.register(file, system.READABLE)
        self._readers[file] = reader

    def remove(self, file: int, reader: Standby) -> None:
        """Take back `add`. The file may be closed, and its number another one's by now."""
        if self._readers.get(file) is reader:
            del self._readers[file]
            with suppress(OSError):
                self._epoll.unregister(file)

    async def run(self) -> None:
        """One turn after the other, until trio's run ends. `PollingClock` makes them in this task's place."""
        clock = trio.lowlevel.current_clock()
        with closing(self._epoll):
            if isinstance(clock, PollingClock) and clock.trio_file is not None:
                self._epoll.register(clock.trio_file, system.READABLE)
                await clock.make_turns(self)
            while True:
                await trio.lowlevel.wait_readable(self._epoll.fileno())
                self.turn()

    def turn(self, wait_s: float = 0.0) -> None:
        """Make the steps and calls that are due. If there is nothing, first wait for something so long."""
        readers, delivered = self._readers, self._delivered
        events = self._epoll.poll(wait_s, len(readers) + 2)
        if not events:
            return
        began = time.perf_counter()
        due = self.due = []
        for file, _ in events:
            if file in readers:
                readers[file].make_step()
            elif file == self.wakeup.pipe:
                self.wakeup.drain()
        for _ in range(len(delivered)):
            delivered.popleft()()
        for check in self.checks[:]:  # other threads add and remove them
            check()
        for each in due:  # it grows meanwhile
            each.make_step()
        self.due, now = None, time.perf_counter()
        if now - began >= LONG_TURN_S:
            self.yields_until = now + TASKS_PART * (now - began)


class PollingClock(trio.abc.Clock, trio.abc.Instrument):
    """A clock for one `trio.run`. It makes the poller's turns between those of trio, and sleeps in them.

    Else trio wakes the poller's task for each turn, and has to watch its file anew afterwards. That is a
    tenth of the work of a host that sleeps between requests, and each frame waits for it.

    Make it right before the run, while no other thread opens an epoll. It has to find trio's among the open
    files, to wake up for that as well.

    Attributes:
        trio_file: That epoll. None: it was not found, and the poller's task makes the turns.
    """

    def __init__(self) -> None:
        self.trio_file: int | None = None
        self._epolls_before = system.open_epolls()
        self._poller: Poller | None = None
        self._has_turned = False
        """In this turn of trio's."""

    def start_clock(self) -> None:
        """trio has opened its files."""
        opened = system.open_epolls() - self._epolls_before
        if len(opened) == 1:
            (self.trio_file,) = opened

    def current_time(self) -> float:
        """Seconds; never falls."""
        return time.perf_counter()

    async def make_turns(self, poller: Poller) -> None:
        """Until this is cancelled. The poller watches `trio_file`, so trio must not watch the poller."""
        self._poller = poller
        trio.lowlevel.add_instrument(self)
        try:
            await trio.sleep_forever()
        finally:
            self._poller = None

    def deadline_to_sleep_time(self, deadline: float) -> float:
        """No task has anything to do before `deadline`. Returns for how long trio is still to sleep."""
        left_s = deadline - time.perf_counter()
        if self._poller is None or left_s <= 0:
            return left_s
        self._has_turned = True
        self._poller.turn(min(left_s, SLEEP_S_MAX))
        # One turn only: it may have woken tasks or moved a deadline, and trio's own files have their turn.
        return 0.0

    def before_io_wait(self, timeout: float) -> None:  # noqa: ARG002 - trio's name
        """trio looks at its files. A busy one has not asked how long to sleep, so the turn is made here."""
        if self._has_turned or self._poller is None or time.perf_counter() < self._poller.yields_until:
            self._has_turned = False
            return
        try:
            self._poller.turn()
        except BaseException as error:  # trio would only log it, and never call this again
            trio.lowlevel.spawn_system_task(_raise, error)


async def _raise(error: BaseException) -> None:
    raise error


def current_poller() -> Poller:
    """That of this `trio.run`. The first call starts it."""
    poller = _CURRENT.get(None)
    if poller is None:
        poller = Poller()
        _CURRENT.set(poller)
        trio.lowlevel.spawn_system_task(poller.run)
    return poller
