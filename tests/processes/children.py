"""Child processes of tests: they write to a log file, and end with the test run."""

import contextlib
import ctypes
import os
import signal
import subprocess
import sys
from pathlib import Path

import trio

ROOT = Path(__file__).parents[2]
PATIENCE_S = 60.0
"""For what takes a second or two on an idle machine."""
PR_SET_PDEATHSIG = 1
_prctl = ctypes.CDLL(None).prctl if sys.platform == "linux" else None


class Child:
    """What `Executed` and the forks of forked.py have in common. A subclass defines `status` and `_join`.

    Attributes:
        status: Its exit status, negative for a signal. None while it runs.
    """

    def __init__(self, pid, log_file):
        self.pid = pid
        self.log_file = Path(log_file)

    def said(self, lines=1):
        """The last lines that it printed."""
        text = self.log_file.read_text(errors="replace") if self.log_file.exists() else ""
        every = [line.strip() for line in text.splitlines() if line.strip()]
        return " / ".join(every[-lines:]) or "nothing was printed"

    def signal(self, number):
        if self.status is None:
            with contextlib.suppress(ProcessLookupError):  # it has ended just now
                os.kill(self.pid, number)

    def kill(self):
        """SIGKILL, and wait until it is gone."""
        self.signal(signal.SIGKILL)
        self._join(None)

    def wait(self, timeout_s=PATIENCE_S):
        """Wait in this thread until it has ended; its exit status. Raises: TimeoutError, after a kill."""
        self._join(timeout_s)
        if (status := self.status) is None:
            self.kill()
            raise TimeoutError(f"{self.log_file.stem} has not ended within {timeout_s:g} s: {self.said()}")
        return status

    async def ended(self):
        """Wait until it has ended; its exit status."""
        while (status := self.status) is None:  # noqa: ASYNC110 - another process
            await trio.sleep(0.02)
        return status


class Executed(Child):
    """Any program. The options are those of `subprocess.Popen`, but `env` is added to the environment."""

    def __init__(self, command, log_file, env=None, preexec_fn=None, **popen):
        def prepare():
            prepare_child()
            if preexec_fn is not None:
                preexec_fn()

        with open(log_file, "ab") as file:
            self._process = subprocess.Popen(
                [str(each) for each in command],
                env={**os.environ, "PYTHONUNBUFFERED": "1", **(env or {})},
                preexec_fn=prepare,
                **{"cwd": ROOT, "stdin": subprocess.DEVNULL, "stdout": file, "stderr": file, **popen},
            )
        super().__init__(self._process.pid, log_file)
        self.stdout = self._process.stdout

    @property
    def status(self):
        return self._process.poll()

    def _join(self, timeout_s):
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._process.wait(timeout_s)
            if self.stdout is not None:
                self.stdout.close()


def prepare_child():
    """Call this first in a new process."""
    signal.signal(signal.SIGHUP, signal.SIG_DFL)  # under nohup it would inherit that the signal is ignored
    if _prctl is not None:  # a paused host would not see the end of its standard input
        _prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
