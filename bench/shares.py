"""Hosts that share this machine's processors, each as if it had a machine of its own.

Whoever runs many hosts on few cores measures the sum of their work, and not how it is spread. Here each host
gets the same small part of a core and no more, so the busiest one sets the limit, as it does in a cluster.

Counted is all that a host does but RocksDB's own threads. On a machine of its own they run on other cores,
and the interpreter is the limit. Counted, each of their merges would stop the host several times as long.
"""

from __future__ import annotations

import os
import signal
import time
from collections.abc import AsyncIterator, Iterable
from contextlib import ExitStack, asynccontextmanager, suppress
from pathlib import Path

import attrs
import trio

LOOK_S = 0.005
SAVED_S = 0.02
"""What a process did not use is still there after so long, and not later."""


@attrs.define
class _Account:
    pid: int
    apart: list[int]
    """Open files that tell what the threads have used that are not counted."""
    used_s: float = 0.0
    left_s: float = 0.0

    def take(self) -> float:
        """Seconds of processor time since the last call."""
        # All threads: the clock that clock_getcpuclockid(3) names.
        used_s = time.clock_gettime(~self.pid << 3 | 2)
        used_s -= sum(int(os.pread(file, 64, 0).split()[0]) for file in self.apart) / 1e9
        before_s, self.used_s = self.used_s, used_s
        return used_s - before_s


def _open_account(pid: int, files: ExitStack) -> _Account:
    account = _Account(pid, [])
    for thread in Path(f"/proc/{pid}/task").iterdir():
        with suppress(FileNotFoundError, ProcessLookupError):  # it has ended
            if (thread / "comm").read_bytes().startswith(b"rocksdb:"):
                account.apart.append(files.enter_context((thread / "schedstat").open("rb")).fileno())
    account.take()
    return account


@asynccontextmanager
async def limited(pids: Iterable[int], percent: float) -> AsyncIterator[None]:
    """Inside, each of these processes gets `percent` of a core: it is stopped whenever it has had that.

    0: no limit.
    """
    if not percent:
        yield
        return
    with ExitStack() as files:
        accounts = {pid: _open_account(pid, files) for pid in pids}
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_limit, accounts, percent / 100)
            try:
                yield
            finally:
                nursery.cancel_scope.cancel()


async def _limit(accounts: dict[int, _Account], share: float) -> None:
    last = time.monotonic()
    try:
        while True:
            await trio.sleep(LOOK_S)
            now = time.monotonic()
            given, last = share * (now - last), now
            for pid, account in accounts.items():
                was_out = account.left_s < 0
                account.left_s = min(share * SAVED_S, account.left_s + given - account.take())
                if (account.left_s < 0) != was_out:
                    os.kill(pid, signal.SIGCONT if was_out else signal.SIGSTOP)
    finally:
        for pid in accounts:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGCONT)
