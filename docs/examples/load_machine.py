"""A state machine, and a load test of it: nine reads for each write, mostly of a few popular keys.

multiraft bench --served --machines load_machine:Counters --workload load_machine:call --rate 500,2000
"""

import hashlib
import random
import uuid
from collections.abc import Iterable, Sequence

import cbor2

from multiraft import Entry, StateMachine, aio

KEYS = 100_000


class Counters(StateMachine):
    """A proposal adds 1 to its key. A query is a key, and returns its count."""

    def __init__(self, group: int) -> None:
        self.counts: dict[bytes | None, int] = {}

    def apply(self, entries: Sequence[Entry]) -> list[object]:
        for entry in entries:
            self.counts[entry.key] = self.counts.get(entry.key, 0) + 1
        return [None] * len(entries)

    def query(self, request: object) -> int:
        return self.counts.get(request, 0) if isinstance(request, bytes) else 0

    def snapshot(self) -> list[bytes]:
        return [cbor2.dumps(self.counts)]

    def restore(self, chunks: Iterable[bytes]) -> None:
        self.counts = cbor2.loads(b"".join(chunks))


async def call(client: aio.ClusterClient, n: int) -> str:
    rank = int(KEYS ** random.random())  # low ranks are far more frequent
    key = hashlib.sha1(b"%d" % rank).digest()  # --groups divides all byte strings evenly, so hashes reach all
    if n % 10:
        await client.query(key, key)
        return "read"
    await client.propose(key, b"", idempotency_key=uuid.uuid4())  # with a key, it survives a failover
    return "write"
