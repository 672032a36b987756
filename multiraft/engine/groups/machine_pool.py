"""Runs the calls of blocking state machines that share no store on several threads.

Each machine has a queue, and only the job at its head is given to the threads. So one machine's calls stay in
order and never overlap, and a slow machine occupies one thread. Its callers bound a queue: it has at most one
apply, and one job per pass with queries.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from threading import Lock, RLock
from typing import Any, Final

import trio

from multiraft.interfaces import Executor, StateMachine

SLOW_QUERY_S: Final = 0.3
"""A query that has held its thread for so long needs a turn."""

Call = Callable[[], object]
Done = Callable[[Any, BaseException | None], None]


class Job:
    """A call that needs one machine, or two for a merge."""

    def __init__(self, machines: Sequence[StateMachine], call: Call, done: Done, executor: Executor) -> None:
        self.machines, self.call, self.done, self.executor = machines, call, done, executor
        self.lock = RLock()
        self.running = False
        self.ran_s = 0.0
        """Counted by `Stalls`."""

    def run(self) -> object:
        with self.lock:
            self.running = True
            try:
                return self.call()
            finally:
                self.running = False


class SlowTurns:
    """Keeps slow queries from taking all threads. Only so many have a turn, and the others wait in order."""

    def __init__(self, count: int) -> None:
        self._count = count
        self._lock = Lock()
        self._holders: set[object] = set()
        self._waiting: dict[object, trio.Event] = {}
        """Empty unless all turns are taken."""
        self._running_s: dict[Callable[[], None], float] = {}

    def watch(self, on_slow: Callable[[], None], *, is_running: bool) -> None:
        """In a query's thread. It may be unable to notice by itself that it is slow."""
        with self._lock:
            if is_running:
                self._running_s[on_slow] = 0.0
            else:
                del self._running_s[on_slow]

    def tick(self, interval_s: float) -> None:
        with self._lock:
            slow = [on_slow for on_slow, ran_s in self._running_s.items() if ran_s >= SLOW_QUERY_S]
            self._running_s = {on_slow: ran_s + interval_s for on_slow, ran_s in self._running_s.items()}
        for on_slow in slow:
            on_slow()

    def try_take(self, query: object) -> bool:
        """In any thread."""
        with self._lock:
            if len(self._holders) < self._count:
                self._holders.add(query)
            return query in self._holders

    async def take(self, query: object) -> None:
        if not self.try_take(query):  # `leave` runs in this thread too, so no turn is freed in between
            given = self._waiting[query] = trio.Event()
            await given.wait()

    def leave(self, query: object) -> None:
        """Give up a turn, or a place in the line."""
        with self._lock:
            self._waiting.pop(query, None)
            self._holders.discard(query)
            if self._waiting and len(self._holders) < self._count:
                self._holders.add(first := next(iter(self._waiting)))
                self._waiting.pop(first).set()


class MachinePool:
    """Used only from the host's thread.

    Attributes:
        queues: Unfinished jobs, by the identity of the machine.
    """

    def __init__(self, executor: Executor | None, *, shared: bool, threads: int = 1) -> None:
        """`executor` is None with one machine thread. `shared`: the machine factory has a `batch()`."""
        self._executor, self._shared = executor, shared
        self.enabled = executor is not None
        self.queues: dict[int, deque[Job]] = {}
        self.slow_turns = SlowTurns(threads - 1) if threads > 1 else None

    def takes(self, machine: StateMachine) -> bool:
        """Whether the machine's calls run here."""
        return self.enabled and machine.blocking and not (self._shared and machine.shares_store)

    def submit(
        self, machines: Sequence[StateMachine], call: Call, done: Done, on: Executor | None = None
    ) -> None:
        """Run `call` after all earlier jobs of these machines, then `done` in the host's thread."""
        executor = on or self._executor
        assert executor is not None
        job = Job(machines, call, done, executor)
        for machine in machines:
            self.queues.setdefault(id(machine), deque()).append(job)
        self._start(job)

    def exclusive(self, machine: StateMachine) -> AbstractContextManager[object]:
        """Enter this to call a machine in the host's thread. It blocks during the machine's current job."""
        queue = self.queues.get(id(machine))
        return queue[0].lock if queue else nullcontext()

    def running(self) -> set[Job]:
        return {queue[0] for queue in self.queues.values() if queue[0].running}

    def _start(self, job: Job) -> None:
        if all(self.queues[id(machine)][0] is job for machine in job.machines):
            job.executor.submit(job.run, partial(self._finished, job))

    def _finished(self, job: Job, result: object, error: BaseException | None) -> None:
        job.done(result, error)  # before the next job starts, because it may read `applied_index`
        for machine in job.machines:
            queue = self.queues[id(machine)]
            queue.popleft()
            if queue:
                self._start(queue[0])
            else:
                del self.queues[id(machine)]
