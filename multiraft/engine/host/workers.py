"""The worker threads of a host: for state machines that do I/O, for snapshots and for files."""

from __future__ import annotations

import queue
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from typing import Final, TypeVar

from multiraft.engine.environment import Pacer
from multiraft.runtime import system

T = TypeVar("T")

TURN_S: Final = 0.002
"""Processor time after which a worker looks whether the host's thread needs it."""
HOST_TIMES: Final = 4
"""How many times as much the host's thread may have then. So a worker always keeps a fifth."""
PAUSE_S: Final = 0.001

Deliver = Callable[[Callable[[], object]], object]
"""Has a function called in the host's own thread; any thread may call it."""


class ThreadExecutor:
    """One thread, kept alive (a hop to a fresh one costs 100 µs), that runs jobs in order.

    With several `threads`, jobs start in order and overlap. Each further thread starts when it is needed.

    Implements `Executor`. The queue is bounded by those who submit: appliers have one job out,
    snapshots as many as are captured at a time.
    """

    def __init__(self, name: str, deliver: Deliver, threads: int = 1) -> None:
        self._deliver = deliver
        self._jobs: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._name, self._most, self._unfinished = name, threads, 0
        self._threads: list[threading.Thread] = []
        self._add_thread()

    def _add_thread(self) -> None:
        thread = threading.Thread(target=self._run, name=self._name, daemon=True)
        thread.start()
        self._threads.append(thread)

    def submit(self, job: Callable[[], T], done: Callable[[T | None, BaseException | None], None]) -> None:
        """Run `job` in the thread, then call `done(result, error)` in the host's thread."""

        def run() -> None:
            result: T | None = None
            error: BaseException | None = None
            try:
                result = job()
            except BaseException as raised:
                error = raised
            self._deliver(lambda: finished(result, error))

        def finished(result: T | None, error: BaseException | None) -> None:
            self._unfinished -= 1
            done(result, error)

        self._unfinished += 1
        if len(self._threads) < min(self._unfinished, self._most):
            with suppress(RuntimeError):  # the process may start no more: the job waits for one that exists
                self._add_thread()
        self._jobs.put(run)

    def close(self) -> None:
        """Finish what was submitted, then end the thread. Blocks."""
        self._most = 0
        for _ in self._threads:
            self._jobs.put(None)
        for thread in self._threads:
            thread.join()

    def _run(self) -> None:
        while (run := self._jobs.get()) is not None:
            run()
            del run  # or it would keep its group's state in memory until the next job


class RightOfWay(Pacer):
    """Has workers that write or read a snapshot let the host's thread go first. Made in that thread.

    Only one thread runs Python at a time, and two that want to take turns. So a host that is busy would serve
    half as many clients for as long as a large state takes. One that has time to spare holds up no worker.
    """

    def __init__(self) -> None:
        self._clock = (
            time.pthread_getcpuclockid(threading.get_ident()) if system.LINUX else time.CLOCK_MONOTONIC
        )
        self._stat = f"self/task/{threading.get_native_id()}/stat"

    def paced(self, chunks: Iterable[bytes]) -> Iterator[bytes]:
        """The same chunks, with pauses. What the worker does with them counts as well."""
        since = time.thread_time()
        for chunk in chunks:
            yield chunk
            if (worked_s := time.thread_time() - since) >= TURN_S:
                with suppress(OSError):  # the host's thread has ended
                    self._wait(HOST_TIMES * worked_s)
                since = time.thread_time()

    def _wait(self, most_s: float) -> None:
        """Return when the host's thread has nothing to do, or has had so much processor time."""
        until = time.clock_gettime(self._clock) + most_s
        # To read the state lets go of the global lock. A thread that waited for it is running by then.
        while self._is_running() and time.clock_gettime(self._clock) < until:
            time.sleep(PAUSE_S)

    def _is_running(self) -> bool:
        """Also if it waits for a processor: see proc_pid_stat(5)."""
        return system.read_proc(self._stat).rpartition(") ")[2].startswith("R")
