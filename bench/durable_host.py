"""A host of `bench_aging.py --durable-mib`. Its argument is the size of each group's state, in bytes."""

from __future__ import annotations

import os
import struct
import sys
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from multiraft import Entry, Group, StateMachine
from multiraft.cli.lab.aging import Write
from multiraft.cli.lab.bench_host import Worker, main

HEAD = struct.Struct(">QQ")
"""The applied index and the number of writes."""
CHUNK_BYTES = 1 << 20
BUSY_GROUPS = 4
QUIET_PAYLOAD = bytes(256)
"""Of the writes to all further groups."""


class StateFile(StateMachine):
    """Counts writes at the head of a large file. The rest stands for data that the writes do not touch."""

    snapshot_on_demand = True

    def __init__(self, data_dir: str, group: int) -> None:
        self._path, self._size = Path(data_dir, f"state-{group}"), int(sys.argv[1])
        self.restored_bytes = 0
        """Of all snapshots that this process has installed."""
        if not self._path.exists():
            self._path.touch()
            os.truncate(self._path, self._size)
        self._read_head()

    def _read_head(self) -> None:
        with self._path.open("rb") as file:
            self._head = file.read(HEAD.size)  # one value, as `sync` may overlap `apply`
        self.applied_index = HEAD.unpack(self._head)[0]

    def apply(self, entries: Sequence[Entry]) -> Sequence[object]:
        self.applied_index = entries[-1].index
        self._head = HEAD.pack(self.applied_index, self.query(None) + len(entries))
        return [None] * len(entries)

    def query(self, request: object) -> int:  # noqa: ARG002 - there is only one thing to ask
        return int(HEAD.unpack(self._head)[1])

    def estimate_size(self) -> int:
        return self._size

    def sync(self) -> None:
        with self._path.open("r+b", buffering=0) as file:
            file.write(self._head)
            os.fsync(file.fileno())

    def snapshot(self) -> Iterable[bytes]:
        return self._chunks(self._head)

    def _chunks(self, head: bytes) -> Iterator[bytes]:
        yield head
        with self._path.open("rb") as file:
            file.seek(HEAD.size)
            yield from iter(partial(file.read, CHUNK_BYTES), b"")

    def restore(self, chunks: Iterable[bytes]) -> None:
        with self._path.open("r+b") as file:
            file.writelines(chunks)
            self.restored_bytes += file.tell()
        self._read_head()

    def discard(self) -> None:
        self._path.unlink(missing_ok=True)


class DurableWorker(Worker):
    def aging_writes(self, groups: Sequence[Group]) -> list[Write]:
        busy = os.urandom(self._payload)
        return [partial(each.propose, busy if each.id <= BUSY_GROUPS else QUIET_PAYLOAD) for each in groups]

    async def copied(self, request: dict[str, Any]) -> dict[str, Any]:
        """Bytes that this host has restored from snapshots, and has sent in messages to the host `to`."""
        machines = [group.machine for group in self._host.groups.values()]
        links = self._host.statistics().transport
        return {
            "restored": sum(each.restored_bytes for each in machines if isinstance(each, StateFile)),
            "sent": sum(link.bytes for link in links if link.address == request["to"]),
        }


if __name__ == "__main__":
    main(DurableWorker, lambda data_dir: partial(StateFile, data_dir))
