"""The processes that run Lua, as the host sees them. They start on demand.

Inside the host, nothing could interrupt a script that is stuck in one call of Lua's library, and one that
exhausts memory could hang all threads. A separate process just dies, and the next script gets a new one.
"""

from __future__ import annotations

import marshal
import subprocess
from collections.abc import Awaitable, Callable, Sequence
from contextlib import ExitStack
from typing import Any, Final

import trio

from multiraft.errors import ProposalDropped
from multiraft.kv.redis.limits import REPLY_BYTES_MAX
from multiraft.kv.redis.lua.process import CPU_S_MAX, ELAPSED_S_MAX, HEADER_BYTES, MEMORY_BYTES_MAX
from multiraft.kv.redis.words import Words
from multiraft.ranges import TransactionTooLarge
from multiraft.runtime.forks import close_on_fork
from multiraft.runtime.spawn import python_command, python_environment

PROCESSES_MAX: Final = 4
"""A script keeps its process while it waits for a read."""
TOO_MUCH: Final = (
    f"the script takes more than {CPU_S_MAX} s of CPU time, {ELAPSED_S_MAX} s in all or "
    f"{MEMORY_BYTES_MAX >> 20} MiB; nothing was applied"
)

Answer = Callable[[bool, Words], Awaitable[object]]
"""Gets whether the script has chosen RESP3, and a command."""


class _Process:
    def __init__(self) -> None:
        ours, theirs = map(close_on_fork, trio.socket.socketpair())
        with theirs, ExitStack() as on_failure:
            on_failure.enter_context(ours)
            # A separate session, so that Ctrl-C reaches only the host. The process ends with its socket.
            self.popen = subprocess.Popen(
                python_command("multiraft.kv.redis.lua.process"),
                env=python_environment(),
                stdin=theirs.fileno(),
                start_new_session=True,
            )
            on_failure.pop_all()
        self._stream = trio.SocketStream(ours)

    async def exchange(self, message: Any) -> Any:
        """Raises: TransactionTooLarge if the process has died."""
        data, received, size = marshal.dumps(message), bytearray(), 0
        del message  # each copy can have tens of megabytes
        try:
            data = len(data).to_bytes(HEADER_BYTES) + data
            await self._stream.send_all(data)
            del data
            while len(received) < HEADER_BYTES + size:
                if not (chunk := await self._stream.receive_some()):
                    raise TransactionTooLarge(TOO_MUCH)
                received += chunk
                if (size := int.from_bytes(received[:HEADER_BYTES])) > REPLY_BYTES_MAX:
                    raise TransactionTooLarge(
                        f"a script's reply or command exceeds {REPLY_BYTES_MAX >> 20} MiB"
                    )
        except trio.BrokenResourceError:
            raise TransactionTooLarge(TOO_MUCH) from None
        return marshal.loads(memoryview(received)[HEADER_BYTES:])

    def close(self) -> None:
        self._stream.socket.close()
        self.popen.kill()
        self.popen.wait()


class Sandboxes:
    """A pool of processes."""

    def __init__(self) -> None:
        self._idle: list[_Process] = []
        self._limiter = trio.CapacityLimiter(PROCESSES_MAX)

    async def run(
        self, request: Sequence[object], answer: Answer | None, check: Callable[[], None] = lambda: None
    ) -> bytes:
        """Return the encoded reply to a request of `lua.process`. `check` may refuse it when its turn comes.

        Raises:
            TransactionTooLarge: The script has exceeded a limit, so its writes must be discarded.
        """
        async with self._limiter:
            check()
            process = self._take()
            with ExitStack() as on_failure:
                on_failure.callback(process.close)
                message = await process.exchange(request)
                while not isinstance(message, bytes):
                    assert answer is not None
                    message = await process.exchange(await answer(*message))
                on_failure.pop_all()
            self._idle.append(process)
            return message

    def _take(self) -> _Process:
        while self._idle:
            if (process := self._idle.pop()).popen.poll() is None:
                return process
            process.close()
        try:
            return _Process()
        except OSError as error:
            raise ProposalDropped(f"cannot start a process for scripts: {error}") from None

    def close(self) -> None:
        while self._idle:
            self._idle.pop().close()
