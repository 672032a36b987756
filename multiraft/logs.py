"""Where log lines go: never to standard output, which belongs to the program and its results.

multiraft logs with structlog. A program that configures structlog gets our lines its way. One that calls
`log_to_stderr`, as `multiraft serve` does, gets a line a fact. For any other they go to the standard
library's logging, under the names `multiraft.*`, which is silent below WARNING unless told otherwise.

The reader of standard error may go away, stand still, or have a full disk. A host neither stops nor waits for
that: a thread writes the lines, and what it cannot write is lost.

structlog takes a quarter of a second to import, so only functions that need it do.
"""

from __future__ import annotations

import atexit
import contextlib
import json
import logging
import os
import sys
import threading
import time
from collections import deque
from collections.abc import MutableMapping
from typing import Any, Final

from multiraft.errors import ConfigError

LEVELS: Final = ("debug", "info", "warning", "error")
LINES_MAX: Final = 10_000
"""Lines that wait to be written; further ones are lost, and counted."""
PAUSE_S: Final = 0.1
"""After a write, so that the next lines leave together. To wake the thread costs more than a line."""
LAST_WORDS_S: Final = 1.0
"""How long a process that ends waits until they are written."""


class LogWriter:
    """A file for loggers whose `write` neither blocks nor raises. Any thread may call it."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._lines: deque[bytes] = deque()
        self._news = threading.Condition()
        self._writing = False
        self._pausing = False
        self._lost = 0
        threading.Thread(target=self._run, name="multiraft-log", daemon=True).start()

    def write(self, text: str) -> None:
        with self._news:
            if len(self._lines) < LINES_MAX:
                self._lines.append(text.encode(errors="replace"))
                if not self._pausing:
                    self._news.notify_all()
            else:
                self._lost += 1

    def flush(self) -> None:
        """Loggers call it after each line: nothing that they should wait for."""

    def finish(self, seconds: float = LAST_WORDS_S) -> None:
        """Return when all lines are written, or after `seconds`."""
        end = time.monotonic() + seconds
        with self._news:
            while (self._lines or self._writing) and (left := end - time.monotonic()) > 0:
                if self._pausing:
                    self._news.notify_all()
                self._news.wait(left)

    def _run(self) -> None:
        while True:
            with self._news:
                self._writing = False
                self._news.notify_all()
                if self._pausing:
                    self._news.wait(PAUSE_S)
                self._pausing = False
                while not self._lines:
                    self._news.wait()
                if self._lost:
                    self._lines.appendleft(b"%d log lines were lost: nobody took them\n" % self._lost)
                    self._lost = 0
                data = b"".join(self._lines)
                self._lines.clear()
                self._writing = self._pausing = True
            # Gone, or full: what cannot be told is lost. The next lines are tried again.
            with contextlib.suppress(OSError):
                while data:
                    data = data[os.write(self._descriptor, data) :]


_writer: LogWriter | None = None


def log_to_stderr(level: str = "info", *, json: bool = False) -> None:
    """Send all hosts' logs to standard error, one line per event with its UTC time and level.

    Logging never blocks or fails. Lines that cannot be written are dropped and counted.

    Args:
        level: Minimum level: "debug", "info", "warning" or "error". Default: "info".
        json: Write JSON objects with `time`, `level` and `event` fields instead of text.

    Raises:
        ConfigError: The level is unknown.
    """
    import structlog

    global _writer
    numbers = {name: getattr(logging, name.upper()) for name in LEVELS}
    if level not in numbers:
        raise ConfigError("level", f"{level!r} is none of {', '.join(LEVELS)}")
    if _writer is None:
        # Not `sys.stderr`: its lock would be held by a write that never ends.
        _writer = LogWriter(2)
        atexit.register(_writer.finish)
    structlog.configure(
        processors=[
            structlog.processors.add_log_level,
            structlog.processors.TimeStamper(fmt="iso", utc=True, key="time"),
            structlog.processors.format_exc_info,
            structlog.processors.JSONRenderer(default=str) if json else _line,
        ],
        wrapper_class=structlog.make_filtering_bound_logger(numbers[level]),
        logger_factory=structlog.WriteLoggerFactory(_writer),  # type: ignore[arg-type]  # of a file it needs these two
    )
    logging.lastResort = _Others(logging.WARNING)


class _Others(logging.Handler):
    """Prints other libraries' warnings as lines like ours, unless the program has configured `logging`."""

    def emit(self, record: logging.LogRecord) -> None:
        import structlog

        log = structlog.get_logger()
        log.log(record.levelno, record.getMessage(), logger=record.name, exc_info=record.exc_info)


class _Logger:
    """Uses structlog's configuration if the application has one, and `logging` otherwise.

    The choice is made at each call, and structlog's global configuration is never changed.
    """

    def __init__(self, name: str) -> None:
        import structlog

        self._is_configured = structlog.is_configured
        self._configured = structlog.get_logger(name)
        processors: list[Any] = [
            structlog.stdlib.filter_by_level,
            structlog.processors.format_exc_info,
            _line,
        ]
        self._stdlib = structlog.stdlib.BoundLogger(logging.getLogger(name), processors, {})

    def __getattr__(self, name: str) -> Any:
        return getattr(self._configured if self._is_configured() else self._stdlib, name)


def get_logger(name: str = "multiraft") -> Any:
    """Return a structlog logger for the library. Unlike structlog's default it never prints to stdout."""
    return _Logger(name)


def _line(_: Any, __: str, about: MutableMapping[str, Any]) -> str:
    """What happened, then what about it; a traceback on lines of its own."""
    trace = about.pop("exception", None)
    head = " ".join(str(about.pop(name)) for name in ("time", "level", "event") if name in about)
    told = "".join(f" {name}={_value(value)}" for name, value in about.items() if value is not None)
    return head + told + ("" if trace is None else f"\n{trace}")


def _value(value: object) -> str:
    """Quoted where it would not be one word."""
    text = str(value)
    plain = text and text.isprintable() and not any(each in text for each in ' "=')
    return text if plain else json.dumps(text, ensure_ascii=False)


def tell(text: str) -> None:
    """Print a line for whoever started the command, after all that was logged. It never fails."""
    if _writer is not None:
        _writer.write(f"{text}\n")
        _writer.finish()
        return
    with contextlib.suppress(OSError):
        sys.stderr.write(f"{text}\n")
        sys.stderr.flush()
