"""Interrupts a function that runs beyond its timeout, by raising an exception in its thread.

Signals reach only the main thread, and tracing slows every line. This module must not be compiled: only the
interpreter delivers such an exception. Time is counted in ticks of the watching thread, so a stopped process
or a garbage collection is not held against a function. An interrupt waits for a safe point (safe_points.py),
but not forever.
"""

from __future__ import annotations

import ctypes
import sys
import threading
from collections.abc import Callable, Sequence
from time import monotonic, process_time
from typing import Any, Final

from multiraft.ranges.machine import safe_points
from multiraft.ranges.model.item import Item

TICKS_MIN: Final = 4
IDLE_TICKS: Final = 40
"""The thread ends after this many ticks without a call."""
IMPORT_S: Final = 10.0
"""An import is interrupted this long after the function's timeout, or after `TIMEOUT_S_MAX`. One that has
begun by then gets this long for itself."""
TIMEOUT_S_MAX: Final = 60.0
LOCK_S: Final = 0.5
"""For so long an interrupt waits for code that takes or releases a lock."""

_raise_in: Final = ctypes.pythonapi["PyThreadState_SetAsyncExc"]


class Interrupted(BaseException):
    """Not an `Exception`, so that the function does not swallow it."""


def _deliver() -> None:
    """Entering a Python function raises an interrupt that is pending."""


class Watchdog:
    """Watches the calls of the thread that made it.

    Args:
        on_hold: Called in the watching thread after each `hold_s` of one call. It must not raise.
    """

    def __init__(self, tick_s: float, hold_s: float = 0, on_hold: Callable[[], None] | None = None) -> None:
        self._tick_s = tick_s
        self._hold_ticks, self._on_hold = max(2, round(hold_s / tick_s)), on_hold
        self._target = ctypes.c_ulong(threading.get_ident())
        self._lock, self._closed = threading.Lock(), threading.Event()
        self._thread: threading.Thread | None = None
        self._timeout_s = 0.0
        self._number = 0
        """Grows when a call starts."""
        self._overdue = 0
        """The number of the last call that reached its limit."""
        self._armed = self._firing = False
        self._ticked = monotonic(), process_time(), 0, 0.0
        """At the last tick: both clocks, the call's number, and its `suspended_s`."""

    def suspended_s(self) -> float:
        """For how long the process did not run during the last call: it missed ticks, and used no CPU."""
        at, cpu_s, number, before_s = self._ticked
        missed_s = monotonic() - at - (process_time() - cpu_s) - self._tick_s
        return max(0.0, missed_s) + (before_s if number == self._number else 0.0)

    def run(self, job: Callable[..., Any], item: Item, arguments: Sequence[Any], timeout_s: float) -> Any:
        """Return `job(item, *arguments)`. Raises: Interrupted, also if the job has caught that."""
        self._number += 1
        self._timeout_s = timeout_s
        if self._thread is None:
            self._start()
        item._watchdog = self
        try:
            try:
                self._armed = True
                result = job(item, *arguments)
            finally:
                self._armed = False
                if self._firing:
                    self.pause()
        except BaseException as error:
            if self._overdue != self._number:
                raise
            raise Interrupted().with_traceback(error.__traceback__) from None
        finally:  # again, because the interrupt can arrive in the inner clause
            self._armed, self._timeout_s, item._watchdog = False, 0.0, None
        if self._overdue == self._number:
            raise Interrupted
        return result

    def pause(self) -> None:
        """No interrupt arrives after this has returned."""
        # Each side sets its own flag before it reads the other's, so at least one sees the other.
        self._armed = False
        if self._firing:
            with self._lock:
                self._firing = False
            _deliver()

    def resume(self) -> None:
        self._armed = True
        if self._overdue == self._number:
            raise Interrupted

    def close(self) -> None:
        self._closed.set()
        with self._lock:
            thread = self._thread
        if thread is not None:
            thread.join()

    def _start(self) -> None:
        with self._lock:
            if self._thread is None:
                self._ticked = monotonic(), process_time(), 0, 0.0
                thread = threading.Thread(target=self._watch, name="multiraft-watchdog", daemon=True)
                thread.start()
                self._thread = thread

    def _watch(self) -> None:
        number, ticks, fired, locking, imports = self._number, 0, 0, 0, safe_points.Imports()
        while not self._closed.wait(self._tick_s):
            self._ticked = monotonic(), process_time(), self._number, self.suspended_s()
            if number != self._number:
                number, ticks, fired, locking, imports = self._number, 0, 0, 0, safe_points.Imports()
            ticks += 1
            timeout_s = self._timeout_s
            if timeout_s and self._on_hold is not None and not ticks % self._hold_ticks:
                self._on_hold()
            # The call may have begun just before its first tick.
            if timeout_s and (ticks - 1) * self._tick_s >= timeout_s and ticks >= fired + TICKS_MIN:
                target = self._target.value
                place = sys._current_frames().get(target)
                loading, in_importlib, is_locking = safe_points.hazards(target, Watchdog.run.__code__)
                now_s, end_s = ticks * self._tick_s, min(timeout_s, TIMEOUT_S_MAX) + IMPORT_S
                if (loading or in_importlib) and (began_s := imports.began_s(loading, now_s)) is not None:
                    if now_s < end_s or (began_s < end_s and now_s < began_s + IMPORT_S):
                        continue
                elif (is_locking or in_importlib) and (locking := locking + 1) * self._tick_s < LOCK_S:
                    continue
                # Nothing may block from here to the interrupt, or the function could move on.
                with self._lock:
                    if sys._current_frames().get(target) is not place:  # it ran on during the look
                        continue
                    fired = ticks
                    self._overdue, self._firing = number, True
                    if self._armed and number == self._number:
                        _raise_in(self._target, ctypes.py_object(Interrupted))
            elif not timeout_s and ticks >= IDLE_TICKS:
                with self._lock:
                    thread, self._thread = self._thread, None
                    if number == self._number:
                        return
                    self._thread = thread
