"""A cluster for a state machine of your own: hosts join by naming any other, and each finds every key."""

import json
import tempfile
from collections.abc import Iterable, Sequence

import trio

from multiraft import Entry, HostConfig, StateMachine
from multiraft.cluster import ClusterConfig, open_cluster


class Notes(StateMachine):
    def __init__(self) -> None:
        self.notes: dict[str, str] = {}  # the last one under each name

    def apply(self, entries: Sequence[Entry]) -> list[int]:
        self.notes.update(json.loads(entry.data) for entry in entries)
        return [entry.index for entry in entries]

    def query(self, request: object) -> str | None:
        return self.notes.get(str(request))

    def snapshot(self) -> list[bytes]:
        return [json.dumps(self.notes).encode()]

    def restore(self, chunks: Iterable[bytes]) -> None:
        self.notes = json.loads(b"".join(chunks))


def config(folder: str, *join: str) -> ClusterConfig:
    return ClusterConfig(host=HostConfig(data_dir=folder, listen="127.0.0.1:0"), join=join)


async def main() -> None:
    with tempfile.TemporaryDirectory() as folder:
        async with (
            open_cluster(config(f"{folder}/a"), lambda group: Notes()) as a,
            open_cluster(config(f"{folder}/b", a.host.address), lambda group: Notes()) as b,
        ):
            await a.propose(b"ann", json.dumps(["ann", "was here"]).encode())
            print("ann", await b.query(b"ann", "ann"))


trio.run(main)
