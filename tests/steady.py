"""The clock of async tests on real sockets, files and threads. It runs as on an idle machine.

`python -m tests.steady PROGRAM` runs a whole program on it.
"""

import runpy
import sys
import threading
import time

import trio
from trio import run as trio_run


class SteadyClock(trio.abc.Clock, trio.abc.Instrument):
    """Counts the loop's CPU time and the time for which it chose to wait.

    A pause or a wait for a processor counts at most until the next timer, which with hosts is the next tick.
    So it causes no election. The clock also stands still in a blocking call: a test of that needs the
    marker `wall_clock`.
    """

    def start_clock(self):
        self._cpu = time.pthread_getcpuclockid(threading.get_ident())
        self._waited_s = 0.0

    def current_time(self):
        return time.clock_gettime(self._cpu) + self._waited_s

    def deadline_to_sleep_time(self, deadline):
        return deadline - self.current_time()

    def before_io_wait(self, _timeout):
        self._began = time.perf_counter()

    def after_io_wait(self, timeout):
        self._waited_s += min(time.perf_counter() - self._began, timeout)


def run(main, *arguments, clock=None, instruments=()):
    """`trio.run` for pytest-trio. `clock` is that of a fixture, such as `autojump_clock`, or None."""
    if clock is None:
        clock = SteadyClock()
        instruments = [*instruments, clock]
    return trio_run(main, *arguments, clock=clock, instruments=instruments)


if __name__ == "__main__":
    trio.run = run
    del sys.argv[0]
    runpy.run_path(sys.argv[0], run_name="__main__")
