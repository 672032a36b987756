"""What would stop a group on all hosts is refused, by name, before it is in a log."""

from __future__ import annotations

from pathlib import Path

import cbor2
import pytest
import trio

from multiraft import ClusterMismatch
from multiraft.cluster import ClusterConfig, open_cluster
from multiraft.cluster.outcomes import decode
from multiraft.cluster.router import CALL
from multiraft.errors import MultiraftError
from multiraft.kv.serve import open_kv
from tests.cluster.test_any_key import clusters, words
from tests.host.helpers import config
from tests.kv import hosts as kv

pytestmark = pytest.mark.slow


async def test_a_program_and_the_store_do_not_join_each_other(tmp_path: Path) -> None:
    with trio.fail_after(30):
        async with clusters(tmp_path, 1) as (program,), kv.open_one(tmp_path / "kv") as (store, client):
            await kv.wait_ready(client)
            stranger = ClusterConfig(host=config(tmp_path / "stranger"), join=[store.host.address])
            with pytest.raises(ClusterMismatch, match="runs the key-value store, and this one a program"):
                async with open_cluster(stranger, words):
                    pass
            with pytest.raises(ClusterMismatch, match="of its own, and this one the key-value store"):
                async with open_kv(kv.config(tmp_path / "other"), join=[program.host.address]):
                    pass
            # One of an earlier version does not ask.
            body = cbor2.dumps([1, b"A", "propose", [b"A", b"A"]])
            with pytest.raises(MultiraftError, match="propose"):
                decode(await program.host.call(store.host.address, CALL, body))
            assert (await client.put("/kv/A", content="1")).status_code == 204
