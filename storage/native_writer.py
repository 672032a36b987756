"""The log writer of the compiled build: an ordinary write and its sync never take the GIL.

A Python thread needs the GIL three times for each batch, and a busy event loop yields it late. Here the event
loop encodes the bytes, and the writer's thread stays in C to write them, sync them and wake the loop. Other
work (a new segment, a collection, a large batch) runs in the same thread as Python code.

One round of jobs is in flight at a time, so the log belongs to one thread at any moment. Jobs that arrive
meanwhile form the next round and share its sync.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from functools import partial
from typing import Protocol

from multiraft.errors import StorageFailed
from multiraft.native import SyncChannel
from multiraft.runtime.system import Wakeup
from multiraft.storage.files import storage_error
from multiraft.storage.writer import REST_S, Job, Work, attempt


class Loop(Protocol):
    """The host's event loop; `Poller` is one."""

    wakeup: Wakeup
    checks: list[Callable[[], None]]

    def deliver(self, call: Callable[[], object]) -> None: ...


class NativeWriter:
    def __init__(self, loop: Loop, work: Work) -> None:
        self._loop = loop  # also keeps the wakeup descriptor open
        self._work = work
        self._channel = SyncChannel(loop.wakeup.writer)
        self._lock = threading.Lock()
        """Guards the fields below. Never held during file I/O."""
        self._waiting: list[Job] = []
        self._writing: list[Job] = []
        """The round that the channel has."""
        self._thread_owns = False
        """The thread runs Python code on the log, and takes the waiting jobs itself."""
        self._undelivered = 0
        """Rounds whose `finished` is in the loop's queue. No later round may overtake them."""
        self._failed = self._closed = False
        self._thread = threading.Thread(target=self._run, name="multiraft-wal", daemon=True)
        self._thread.start()
        loop.checks.append(self._check)

    def submit(self, job: Job) -> None:
        with self._lock:
            if not self._failed:
                self._waiting.append(job)
                if self._writing and not self._channel.busy():
                    self._deliver(*self._end_write())
                self._start()

    def close(self) -> None:
        with self._lock:
            self._closed = True
        self._channel.interrupt()
        self._thread.join()
        self._loop.checks.remove(self._check)

    def _check(self) -> None:
        """Called by the loop after every wakeup."""
        if not self._writing:
            return
        with self._lock:
            if not self._writing or self._channel.busy():
                return
            jobs, error = self._end_write()
            self._start()
            if self._undelivered:
                self._deliver(jobs, error)
                return
        self._work.finished(jobs, error)

    def _finished(self, jobs: list[Job], error: StorageFailed | None) -> None:
        with self._lock:
            self._undelivered -= 1
        self._work.finished(jobs, error)

    # --- with the lock held ---

    def _start(self) -> None:
        if not self._waiting or self._writing or self._thread_owns or self._failed or self._closed:
            return
        if self._work.begin_write(self._waiting, self._channel):
            self._writing, self._waiting = self._waiting, []
        else:
            self._thread_owns = True
            self._channel.interrupt()

    def _end_write(self) -> tuple[list[Job], StorageFailed | None]:
        jobs, self._writing = self._writing, []
        try:
            self._work.end_write(self._channel)
        except OSError as error:
            self._failed = True
            return jobs, storage_error(error, "writing the log")
        return jobs, None

    def _deliver(self, jobs: list[Job], error: StorageFailed | None) -> None:
        self._undelivered += 1
        self._loop.deliver(partial(self._finished, jobs, error))

    # --- the writer's thread ---

    def _run(self) -> None:
        rested = True
        while True:
            interrupted = self._channel.serve(REST_S, not rested)
            with self._lock:
                if self._channel.busy():  # a write began just now
                    if interrupted:
                        self._channel.interrupt()
                    continue
                if self._writing:  # the loop is busy, or has ended
                    self._deliver(*self._end_write())
                jobs, self._waiting = self._waiting, []
                if self._failed or (self._closed and not jobs):
                    return
                self._thread_owns = True
            rested = not jobs
            error = attempt(self._work.rest if rested else partial(self._work.perform, jobs))
            with self._lock:
                self._thread_owns, self._failed = False, error is not None
                if jobs or error is not None:
                    self._deliver(jobs, error)
                if self._closed:
                    self._channel.interrupt()
                self._start()
