"""Two hosts of a store may want to found its directory at the same moment."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

from multiraft.cluster.bootstrap.directory import DirectoryFounding
from multiraft.cluster.bootstrap.join import DirectoryRequest
from multiraft.cluster.model.site import Site
from multiraft.kv.ranges import Ranges
from multiraft.ranges import StoreState
from multiraft.ranges.model.legacy import encode_found
from tests.kv.hosts import open_one, wait_ready


async def test_founders_that_are_said_while_a_host_asks_around_stay(tmp_path: Path) -> None:
    """Else those who have read them and those who read the next ones make two directories."""
    async with open_one(tmp_path, ranges=Ranges()) as (served, client):
        await wait_ready(client)
        host, group, said = served.host, served.host.group(1), list[object]()

        class Overtaken(DirectoryFounding):
            async def _ask(self, addresses: set[str], *, wanted: bool = False) -> Any:  # noqa: ARG002 - overrides
                said.append(await group.propose(encode_found(self._proposed(group, {}))))
                return {}

        # The host answers the calls of its own founding already.
        second = SimpleNamespace(groups=host.groups, address=host.address, id=host.id, answer=lambda *_: None)
        cluster: Any = SimpleNamespace(host=second)
        request = DirectoryRequest()
        founding = Overtaken(cluster, Site(), StoreState(), request)
        request.made.set()
        assert [await founding._known()] == said == [StoreState().founders(group)]
