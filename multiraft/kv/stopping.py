"""Signals that stop a host: at any moment of its life, and in bounded time.

    while it starts     it is given up: nothing was served, and the next start goes on from there
    while it serves     it stops in order: pending work drains, for as long as the configuration says
    while it stops      it stops at once

If the process is not through in time it ends as if it were killed. That loses nothing: whatever was
acknowledged is on disk, as it has to be for a power cut.
"""

from __future__ import annotations

import os
import queue
import signal
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Final

import trio

from multiraft.logs import get_logger

AT_ONCE_S: Final = 2.5
"""How long what stops at once may take."""
CLOSING_S: Final = 15.0
"""What closing may take beside `drain_s`: requests of clients, and a last sync."""

LAST_WORD_S: Final = 0.1
"""For the log's own thread to write why."""

log = get_logger("multiraft.kv")


def stop_signals() -> list[signal.Signals]:
    """SIGTERM, SIGINT and SIGHUP; under `nohup` not the last."""
    hangup = [] if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN else [signal.SIGHUP]
    return [signal.SIGTERM, signal.SIGINT, *hangup]


class Stopping:
    """What signals have asked for. Made in the main thread, within trio.

    Args:
        once: Further signals change nothing. For one of several hosts under a parent: systemd signals all
            processes of a service, and the parent passes its own signal on.

    Attributes:
        up: The host serves: set it when it does.
        scope: Everything that is to end at once runs in it.
        asked: The host is to stop in order.
    """

    def __init__(self, drain_s: float, *, once: bool = False) -> None:
        self.up = False
        self.scope = trio.CancelScope()
        self.asked = trio.Event()
        self._drain_s = drain_s
        self._once, self._heard = once, False
        self._token = trio.lowlevel.current_trio_token()
        # Its `put` may be called from a signal handler whatever the thread was doing.
        self._limits: queue.SimpleQueue[float | None] = queue.SimpleQueue()

    @contextmanager
    def listening(self) -> Iterator[None]:
        """`stop_signals` are heard while the block runs."""
        threading.Thread(target=self._end_in_time, name="multiraft-stopping", daemon=True).start()
        before = {number: signal.signal(number, self._hear) for number in stop_signals()}
        try:
            yield
        finally:
            for number, handler in before.items():
                signal.signal(number, handler)
            self._limits.put(None)

    def _hear(self, number: int, _: FrameType | None) -> None:
        if self._once and self._heard:
            return
        # Here and not in a task: the event loop may be busy with a start, or stuck in application code.
        in_order = self.up and not self._heard and not self.asked.is_set()
        self._heard = True
        self._limits.put(self._drain_s + CLOSING_S if in_order else AT_ONCE_S)
        self._token.run_sync_soon(self._obey, number)

    def _obey(self, number: int) -> None:
        log.info("stopping", signal=signal.Signals(number).name)
        if not self.up or self.asked.is_set():
            self.scope.cancel()
        self.asked.set()

    def _end_in_time(self) -> None:
        limit_s = self._limits.get()
        end = time.monotonic() + (limit_s or 0)
        while limit_s is not None:
            try:
                limit_s = self._limits.get(timeout=max(0.0, end - time.monotonic()))
            except queue.Empty:
                log.error(  # noqa: TRY400 - that time is up is no trouble of the queue's
                    "shutdown timed out; exiting immediately"
                )
                time.sleep(LAST_WORD_S)
                os._exit(1 if self.up else 0)
            end = min(end, time.monotonic() + (limit_s or 0))
