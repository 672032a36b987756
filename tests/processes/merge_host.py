"""A host process whose groups are sets of names that can be merged, and which writes to one that is.

`python -m tests.processes.merge_host`, driven by library.py like journal_host.py.
"""

from __future__ import annotations

import json
import time
from collections.abc import Iterable, Sequence
from typing import Any

import trio

from multiraft import Entry, GroupMerged, Host, OutcomeUnknown, StateMachine
from tests.processes.journal_host import create, leaders, main

BREATH_S = 0.01
"""Between two writes: who never pauses takes the time in which groups are merged."""


class Names(StateMachine):
    """What was proposed."""

    def __init__(self) -> None:
        self.names: set[str] = set()

    def apply(self, entries: Sequence[Entry]) -> Sequence[object]:
        self.names.update(entry.data.decode() for entry in entries)
        return [None] * len(entries)

    def query(self, request: object) -> object:  # noqa: ARG002 - there is one question only
        return sorted(self.names)

    def snapshot(self) -> Iterable[bytes]:
        return [json.dumps(sorted(self.names)).encode()]

    def restore(self, chunks: Iterable[bytes]) -> None:
        self.names = set(json.loads(b"".join(chunks)))

    def check_merge(self, right: StateMachine) -> None:
        """Any."""

    def merge(self, entry: Entry, right: StateMachine) -> None:  # noqa: ARG002 - it is in memory
        assert isinstance(right, Names)
        self.names |= right.names


async def write(host: Host, request: dict[str, Any]) -> dict[str, object]:
    """Write names one after the other, to the group or to what it was taken into, for some seconds."""
    group = host.group(request["group"])
    until = time.monotonic() + request["seconds"]
    done: list[str] = []
    while time.monotonic() < until:
        name = f"{host.address} {request['group']} {len(done)}"
        while True:
            try:
                await group.propose(name.encode())
                break
            except OutcomeUnknown:
                continue  # the same name once more changes nothing
            except GroupMerged as merged:
                group = host.group(merged.into)
        done.append(name)
        await trio.sleep(BREATH_S)
    return {"done": done}


async def answer(host: Host, request: dict[str, Any]) -> object:
    do = request["do"]
    if do == "create":
        return await create(host, request)
    if do == "leaders":
        return leaders(host)
    if do == "write":
        return await write(host, request)
    group = host.group(request["group"])
    if do == "merge":
        await group.merge(request["right"])
        return None
    assert do == "query", do
    return await group.query(None)


if __name__ == "__main__":
    main(lambda _: lambda _group: Names(), answer)
