"""The command line, or a program of the tests, in a process of its own, without a second of imports.

A server process imports everything once, and every host is a fork of it: as much a process as any,
killed, paused and ended by itself. Nothing of the tests is in it, and no event loop ever ran there.
"""

from __future__ import annotations

import multiprocessing
import os
import runpy
import signal
import sys
import traceback
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from multiprocessing.connection import Connection
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any

import trio

from multiraft.cli import main
from tests.processes.children import Child, prepare_child

_CONTEXT = multiprocessing.get_context("forkserver")
_CONTEXT.set_forkserver_preload(
    [
        __name__,
        "multiraft.cli.serve",
        "multiraft.cli.status",
        "multiraft.cluster.admin",
        "multiraft.kv.machines",
        "multiraft.kv.serve",
        "multiraft.cli.lab.bench_host",
        "multiraft.cli.lab.bench",
        "multiraft.cli.demo.demo",
        "multiraft.cli.lab.ycsb_host",
    ]
)


class Forked(Child):
    def __init__(self, process: BaseProcess, log: str | Path) -> None:
        self._process = process
        process.start()
        super().__init__(process.pid, log)

    @property
    def status(self) -> int | None:
        return self._process.exitcode

    def _join(self, timeout_s: float | None) -> None:
        self._process.join(timeout_s)


class Command(Forked):
    """A running command; its standard input ends with this process."""

    def __init__(
        self,
        arguments: Sequence[object],
        log: str | Path,
        first: Callable[[], None] | None = None,
        out: str | None = None,
    ) -> None:
        """Run `multiraft <arguments>`; what it writes is added to the file `log`.

        Args:
            arguments: The words after `multiraft`.
            log: A file, which may be there.
            first: Called there before. A function of a module, or a partial of one.
            out: Another file, for its standard output alone.
        """
        theirs, self._ours = _CONTEXT.Pipe(duplex=False)
        given = ([str(each) for each in arguments], theirs, log, first, out)
        super().__init__(_CONTEXT.Process(target=_run_command, args=given, daemon=True), log)
        theirs.close()

    def _join(self, timeout_s: float | None) -> None:
        super()._join(timeout_s)
        if self.status is not None:
            self._ours.close()


class Program(Forked):
    """A running program of the tests, with pipes to its standard input and from its output.

    Attributes:
        stdin: What it reads. Closing it asks the programs of the tests to end.
        stdout: What it writes.
    """

    def __init__(self, module: str, log: str) -> None:
        """Run `python -m <module>`; its standard error is added to the file `log`."""
        their_stdin, stdin = _CONTEXT.Pipe(duplex=False)
        stdout, their_stdout = _CONTEXT.Pipe(duplex=False)
        given = (module, their_stdin, their_stdout, log)
        super().__init__(_CONTEXT.Process(target=_run_program, args=given, daemon=True), log)
        self.stdin, self.stdout = _stream(stdin), _stream(stdout)
        for each in (their_stdin, stdin, their_stdout, stdout):
            each.close()

    def kill(self) -> None:
        super().kill()
        self.stdin.close()


def _stream(end: Connection) -> trio.lowlevel.FdStream:
    return trio.lowlevel.FdStream(os.dup(end.fileno()))


def _run_command(
    arguments: Sequence[str],
    stdin: Connection,
    log: str,
    first: Callable[[], None] | None,
    out: str | None,
) -> None:
    _take_over(stdin, log)
    if out is None:
        os.dup2(2, 1)
    else:
        _write_to(out, 1)
    if first is not None:
        first()
    vars(trio.lowlevel)["open_process"] = partial(_fork_process, trio.lowlevel.open_process)
    sys.exit(main.run(arguments))


async def _fork_process(
    execute: Callable[..., Awaitable[trio.Process]], command: Sequence[str], **options: Any
) -> trio.Process:
    """Start `python -m <module>` as `execute` does, but without importing everything once more."""
    assert command[:3] == [sys.executable, "-P", "-m"], command
    # Python ignores some signals when it starts, which `restore_signals` would undo.
    return await execute(
        command, preexec_fn=partial(_run_instead, command[3:]), restore_signals=False, **options
    )


def _run_instead(words: Sequence[str]) -> None:
    """Run a module in the fork that was to execute a new Python, and end with it."""
    os.closerange(3, os.sysconf("SC_OPEN_MAX"))  # the parent waits for that, and ends its hosts by it
    signal.set_wakeup_fd(-1)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    sys.argv = [*words]
    # The inherited object remembers a seekable file, and the descriptor is a pipe now.
    sys.stdout = os.fdopen(1, "w", closefd=False)
    status = 0
    try:
        runpy.run_module(words[0], run_name="__main__", alter_sys=True)
    except SystemExit as end:
        status = end.code if isinstance(end.code, int) else int(end.code is not None)
    except BaseException:
        traceback.print_exc()
        status = 1
    finally:
        sys.stdout.flush()
        os._exit(status)


def _run_program(module: str, stdin: Connection, stdout: Connection, log: str) -> None:
    _take_over(stdin, log)
    os.dup2(stdout.fileno(), 1)
    stdout.close()
    runpy.run_module(module, run_name="__main__", alter_sys=True)


def _take_over(stdin: Connection, log: str) -> None:
    """Make this fork a process with a standard input, an error file and signals of its own."""
    os.dup2(stdin.fileno(), 0)
    stdin.close()
    _write_to(log, 2)
    os.setpgid(0, 0)  # Ctrl-C is for the test run
    prepare_child()


def _write_to(path: str, descriptor: int) -> None:
    """Have what is written to `descriptor` go to the end of a file."""
    end = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)
    os.dup2(end, descriptor)
    os.close(end)
