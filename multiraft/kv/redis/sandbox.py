"""Carries out scripts in a process of its own, which begins with the first.

A script may run for ever, in a single call of Lua's, and may take all memory there is. In a host's own
process nothing would end the first, and the second may hold up all threads for good: where Lua has no memory
left it leaves functions of Python without returning from them. Here the process ends, and the next script
gets another one. So this file imports little.
"""

from __future__ import annotations

import resource
import signal
import subprocess
import sys
from collections.abc import Sequence
from typing import Any, Final

from multiraft.kv.commands import Operation, Refused
from multiraft.kv.keyspace import Keyspace, OperationError
from multiraft.kv.operations import run
from multiraft.kv.redis.lua import evaluate
from multiraft.kv.redis.table import COMMANDS
from multiraft.kv.redis.words import Words, Wrong
from multiraft.kv.values import dumps, loads
from multiraft.ranges.state.parts import Parts
from multiraft.ranges.state.rows import NUMBER, Space
from multiraft.spawn import python_command, python_environment

SECONDS_MAX: Final = 2
"""For one run of a script, while others wait."""
MEMORY_BYTES_MAX: Final = 256 << 20
"""Of the process, which has some 20 MB to begin with."""

UNDECLARED: Final = "ERR a script may only use keys that it was given as KEYS"
TOO_MUCH: Final = (
    f"ERR the script takes more than {SECONDS_MAX} s or {MEMORY_BYTES_MAX >> 20} MiB; nothing was done"
)


class Sandbox:
    """The process, as a host sees it."""

    def __init__(self) -> None:
        self._process: subprocess.Popen[bytes] | None = None

    def carry_out(self, *task: object) -> tuple[Any, list[Operation], list[Any]]:
        """As `carry_out`; for one thread at a time."""
        try:
            process = self._running()
        except OSError as error:  # the host has too many files open, for one
            return Refused(f"TRYAGAIN no process for scripts could begin: {error}"), [], []
        try:
            _send(process.stdin, dumps(task))
            reply, writes, watched = loads(_receive(process.stdout))
        except (EOFError, BrokenPipeError):
            self.close()
            return Refused(TOO_MUCH), [], []
        return reply, writes, watched

    def _running(self) -> subprocess.Popen[bytes]:
        if self._process is None or self._process.poll() is not None:
            # In a session of its own: Ctrl-C is for the host, and this one ends with it.
            self._process = subprocess.Popen(
                python_command("multiraft.kv.redis.sandbox"),
                env=python_environment(),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                start_new_session=True,
            )
        return self._process

    def close(self) -> None:
        if self._process is not None:
            self._process.communicate()


def _send(pipe: Any, data: bytes) -> None:
    pipe.write(NUMBER.pack(len(data)) + data)
    pipe.flush()


def _receive(pipe: Any) -> bytes:
    """Raises: EOFError."""
    head = pipe.read(NUMBER.size)
    data: bytes = pipe.read(NUMBER.unpack(head)[0]) if len(head) == NUMBER.size else b""
    if not data:
        raise EOFError
    return data


# --- in the process ---------------------------------------------------------------------------


class Copy:
    """What stands at a script's keys, for it to change.

    Args:
        names: The keys.
        found: What the operation "contents" said of each.
        now: When the script runs.

    Raises:
        Wrong: A key has what no script may have.
    """

    def __init__(self, names: Sequence[bytes], found: Sequence[Any], now: int) -> None:
        self._keys = Keyspace(Parts((Space.of(1),)), lambda _: None, lambda _, __: iter(()), now)
        self._now = now
        self._names = frozenset(names)
        self.watched: list[Any] = []
        """The keys and their versions in turn."""
        self.writes: list[Operation] = []
        for name, there in zip(names, found, strict=True):
            if isinstance(there, Refused):
                raise Wrong(there.reason)
            version, expires, value = there or (0, 0, None)
            self.watched += (name, version)
            if type(value) is bytes:
                run(self._keys, ["put", name, value, expires, False, None, False])
            elif value:
                run(self._keys, ["set_fields", name, *value])
                run(self._keys, ["expire", name, expires, ""])

    def ask(self, words: Words) -> object:
        """The reply of a command. Raises: Wrong."""
        if words[0].upper() == b"TIME":
            seconds, rest = divmod(self._now, 1000)
            return [b"%d" % seconds, b"%d" % (1000 * rest)]
        command = COMMANDS.get(words[0].upper())
        if command is None:
            name = words[0].decode(errors="replace")
            raise Wrong(f"ERR This Redis command is not allowed from script: '{name}'")
        if not command.least < len(words) or (command.most is not None and len(words) > command.most + 1):
            raise Wrong("ERR Wrong number of args calling Redis command from script")
        try:
            plan = command.plan(words[1:], self._now)
        except ValueError as wrong:
            raise Wrong(f"ERR {wrong}") from None
        if not {operation[1] for operation in plan.operations} <= self._names:
            raise Wrong(UNDECLARED)
        results = [self._run(operation) for operation in plan.operations]
        if plan.write:
            self.writes += plan.operations
        result = results if plan.several else results[0]
        return result if isinstance(result, Refused) else plan.shape(result)

    def _run(self, operation: Operation) -> object:
        try:
            return self._keys.whole(run, operation)
        except OperationError as error:
            return Refused(str(error))


def carry_out(
    source: bytes, names: Words, arguments: Words, found: Sequence[Any], now: int
) -> tuple[object, list[Operation], list[Any]]:
    """A script's reply; what it writes; and the keys with their versions, on which all that rests."""
    try:
        copy = Copy(names, found, now)
    except Wrong as wrong:
        return Refused(str(wrong)), [], []
    return evaluate(source, copy.ask, names, arguments), copy.writes, copy.watched


def main() -> None:
    """Carry out what comes on standard input, for as long as the host is there."""
    resource.setrlimit(resource.RLIMIT_DATA, (MEMORY_BYTES_MAX, MEMORY_BYTES_MAX))
    while True:
        try:
            task = loads(_receive(sys.stdin.buffer))
            signal.setitimer(signal.ITIMER_REAL, SECONDS_MAX)  # it ends the process, whatever that does
            answer = dumps(carry_out(*task))
            signal.setitimer(signal.ITIMER_REAL, 0)
            _send(sys.stdout.buffer, answer)
        except (EOFError, MemoryError):
            return


if __name__ == "__main__":
    main()
