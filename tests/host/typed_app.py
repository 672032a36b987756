"""An application whose annotations are not quoted, and name what only a type checker imports."""

from dataclasses import dataclass
from functools import cache, partial, wraps
from typing import TYPE_CHECKING

import attrs

from multiraft import StateMachine
from multiraft.ranges import function

if TYPE_CHECKING:
    import pathlib
    from collections.abc import Iterable, Sequence
    from random import Random

    from multiraft import Entry
    from multiraft.cluster import Cluster, ClusterClient
    from multiraft.ranges import Item, Transaction
    from multiraft.types import GroupId


class Counter(StateMachine):
    def __init__(self, group_id: GroupId) -> None:
        self.group_id, self.total = group_id, 0

    def apply(self, entries: Sequence[Entry]) -> Sequence[None]:
        self.total += len(entries)
        return [None] * len(entries)

    def query(self, _request: Entry | None) -> int:
        return self.total

    def snapshot(self) -> Iterable[bytes]:
        return [b"%d" % self.total]

    def restore(self, chunks: Iterable[bytes]) -> None:
        self.total = int(b"".join(chunks))


@dataclass
class DataclassCounter(Counter):
    group_id: GroupId
    total: int = 0


@attrs.define(slots=False)
class AttrsCounter(Counter):
    group_id: GroupId
    total: int = 0


class Store:
    def __init__(self, data_dir: pathlib.Path) -> None:
        self.data_dir = data_dir

    def __call__(self, group_id: GroupId) -> Counter:
        return Counter(group_id)


def in_directory(group_id: GroupId, data_dir: pathlib.Path) -> Counter:
    return Store(data_dir)(group_id)


@wraps(in_directory)
def wrapped(*arguments: GroupId, **options: pathlib.Path) -> Counter:
    return in_directory(*arguments, **options)


cached = cache(in_directory)
bound = partial(in_directory, data_dir=None)


async def call_setup(client: ClusterClient) -> None:
    await client.query(b"key", None)


async def call(client: ClusterClient, n: int) -> None:
    await client.propose(b"key", b"%d" % n)


async def workload(cluster: Cluster, random: Random) -> None:
    await cluster.propose(random.randbytes(2), b"")


@function("append")
def append(item: Item, parts: Sequence[bytes]) -> None:
    item.value = (item.value or b"") + b"".join(parts)


def read(transaction: Transaction, keys: Sequence[bytes]) -> bytes | None:
    return transaction.get(keys[0])
