"""A host of `multiraft demo --engine`: a host of the load tester that can account for every single write.

The load tester only compares totals, in which a write whose outcome was unknown can make up for a lost one.
Here each write has a number of its own, which every replica must have if the write was acknowledged.
"""

from __future__ import annotations

import itertools
import json
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from time import perf_counter
from typing import Any

import attrs
import trio

from multiraft.cli.lab.bench_host import Worker, main
from multiraft.cli.lab.loads import Load
from multiraft.engine.groups.group import Group
from multiraft.errors import NoLeader
from multiraft.interfaces import StateMachine
from multiraft.types import Entry, GroupId


class Numbers(StateMachine):
    """A set of numbers. A write adds one, and a query returns those of its numbers that the set lacks."""

    def __init__(self, _group_id: GroupId) -> None:
        self._numbers: set[int] = set()

    def apply(self, entries: Sequence[Entry]) -> Sequence[object]:
        self._numbers.update(int(entry.data) for entry in entries)
        return [None] * len(entries)

    def query(self, request: Any) -> list[int]:
        return [number for number in request if number not in self._numbers]

    def snapshot(self) -> Iterable[bytes]:
        return [json.dumps(sorted(self._numbers)).encode()]

    def restore(self, chunks: Iterable[bytes]) -> None:
        self._numbers = set(json.loads(b"".join(chunks)))


@attrs.frozen
class Sample:
    """A host's counters at one moment."""

    at: float
    """Seconds, by the host's own clock."""
    groups: int
    leading: int
    frames: int
    """Sent to other hosts."""
    syncs: int
    """Of its log."""
    acknowledged: int
    """Writes that this host has proposed, and that have returned."""


@attrs.frozen
class _Writer:
    """Stands for a group in a `Load`: proposes the next number, and notes it once it is acknowledged."""

    group: Group
    numbers: Iterator[int]
    acknowledged: list[int]

    async def propose(self, _data: bytes) -> None:
        number = next(self.numbers)
        await self.group.propose(b"%d" % number)
        self.acknowledged.append(number)


class DemoWorker(Worker):
    """Adds the demo's commands to those of the load tester."""

    async def start(self) -> None:
        self._ledger: defaultdict[GroupId, list[int]] = defaultdict(list)
        """The numbers of the writes that were acknowledged here."""

    def make_load(self, groups: Sequence[Group]) -> Load:
        # No two hosts use the same number, also if both write to one group.
        first = self._host.group(1)
        numbers = itertools.count(first.member_id, len(first.members))
        writers: list[Any] = [_Writer(group, numbers, self._ledger[group.id]) for group in groups]
        return super().make_load(writers)

    async def writes_of(self, group: Group) -> object:
        """For `Hosts.wait_last_caught_up`, which only needs the barrier."""
        await group.read_barrier()
        return group.applied

    async def sample(self, _: dict[str, Any]) -> dict[str, Any]:
        counted = self._host.statistics()
        sample = Sample(
            at=perf_counter(),
            groups=counted.scheduler.groups,
            leading=counted.scheduler.leading,
            frames=sum(link.frames for link in counted.transport),
            syncs=counted.log.syncs,
            acknowledged=self._load.writes,
        )
        return attrs.asdict(sample)

    async def finish(self, _: dict[str, Any]) -> dict[str, Any]:
        """End the load. Returns pairs of a group and the numbers that it has acknowledged here."""
        self._loading.cancel()
        return {"ledger": [(group_id, [*numbers]) for group_id, numbers in self._ledger.items()]}

    async def missing(self, request: dict[str, Any]) -> dict[str, Any]:
        """Return the numbers in `ledger` that this host's replicas lack, by linearizable reads."""
        missing: list[int] = []

        async def read(group: Group, numbers: list[int]) -> None:
            while True:
                with suppress(NoLeader):  # it has waited; the parent's deadline ends this
                    lacking: Any = await group.query(numbers)
                    missing.extend(lacking)
                    return

        async with trio.open_nursery() as nursery:
            for group_id, numbers in request["ledger"]:
                nursery.start_soon(read, self._host.group(group_id), numbers)
        return {"missing": missing}


if __name__ == "__main__":
    main(DemoWorker, lambda _data_dir: Numbers)
