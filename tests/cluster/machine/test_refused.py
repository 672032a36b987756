"""What would stop a group on all hosts is refused, by name, before it is in a log."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import cbor2
import pytest
import trio

from multiraft import ClusterMismatch, MembershipRejected
from multiraft.cluster import ClusterConfig, open_cluster
from multiraft.cluster.machine.machines import FORMAT, Directory
from multiraft.cluster.routing.routes import CALL
from multiraft.cluster.routing.wire import decode, plain
from multiraft.errors import ConfigError, MultiraftError
from multiraft.kv.serve import open_kv
from multiraft.types import Entry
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


async def test_wrong_arguments_do_not_reach_the_directory(tmp_path: Path) -> None:
    with trio.fail_after(30):
        async with clusters(tmp_path, 1) as (cluster,):
            wrong: list[Any] = [([1, 2], [1]), ("1", [1]), (1, cluster.host.address)]
            for group, to in wrong:
                with pytest.raises(TypeError, match="a group's id and a list of hosts"):
                    await cluster.move(group, to)
            with pytest.raises(MembershipRejected, match="there is no host True"):
                await cluster.move(1, [True])
            with pytest.raises(ConfigError, match="self: is not a cluster setting"):
                await cluster.configure(self=1)
            await cluster.move(1, [1])


async def test_a_directory_that_such_a_move_has_stopped_goes_on() -> None:
    await trio.lowlevel.checkpoint()
    entry = Entry(2, 1, cbor2.dumps([FORMAT, "target", [1, 2], [1]]))
    assert Directory().apply([entry]) == ["there is no group [1, 2]"]


def test_a_text_that_cannot_cross_hosts_is_refused_on_one_host_already() -> None:
    assert plain("\N{SNOWMAN}") == "\N{SNOWMAN}"
    with pytest.raises(TypeError, match="cannot be encoded for other hosts"):
        plain("\ud800")
