"""Memory and log size of each host over a whole run, sampled from outside. A run may last for days."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from pathlib import Path
from time import perf_counter
from typing import Any, Protocol

import trio

from multiraft.cli.children import Child
from multiraft.cli.lab.watch import STEP_S_MIN, used

SAMPLES_MAX = 240
"""At this number every second sample is dropped, and the interval doubles."""


class LocalHosts(Protocol):
    children: list[Child]

    def data_dir(self, number: int) -> str: ...


class Footprint:
    """Samples of hosts that have been started."""

    def __init__(self, hosts: LocalHosts) -> None:
        self._hosts = hosts
        self._began = perf_counter()
        self._step_s = STEP_S_MIN
        self._samples: list[tuple[float, list[float | None], list[float]]] = []
        self._phases: list[tuple[float, float, str]] = []

    async def watch(self) -> None:
        """Sample until cancelled."""
        while True:
            self.sample()
            await trio.sleep(self._step_s)

    def sample(self) -> None:
        if len(self._samples) >= SAMPLES_MAX:
            del self._samples[1::2]
            self._step_s *= 2
        children = self._hosts.children
        found = [None if child.was_killed else used(child.process.pid) for child in children]
        logs = [_log_mib(self._hosts.data_dir(host + 1)) for host in range(len(children))]
        self._samples.append((self._now(), [None if each is None else each[1] for each in found], logs))

    @contextmanager
    def phase(self, name: str) -> Iterator[None]:
        """Note when the block begins and ends."""
        start = self._now()
        yield
        self._phases.append((start, self._now(), name))

    def curves(self) -> dict[str, Any]:
        """Seconds `t` up to now; `rss_mib` and `log_mib` by host; `phases` as (start, end, name)."""
        self.sample()
        moments, memory, logs = zip(*self._samples, strict=True)
        return {
            "t": moments,
            "rss_mib": list(zip(*memory, strict=True)),
            "log_mib": list(zip(*logs, strict=True)),
            "phases": self._phases,
        }

    def _now(self) -> float:
        return round(perf_counter() - self._began, 2)


@asynccontextmanager
async def watch_footprint(hosts: LocalHosts) -> AsyncIterator[Footprint]:
    """Sample while the block runs."""
    footprint = Footprint(hosts)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(footprint.watch)
        yield footprint
        nursery.cancel_scope.cancel()


def _log_mib(data_dir: str) -> float:
    """Segment files without the spare ones, as in `StoreStatistics.bytes`."""
    size = 0
    for path in Path(data_dir, "wal").glob("*.wal"):
        with suppress(FileNotFoundError):  # collected meanwhile
            size += path.stat().st_size
    return round(size / 2**20, 1)
