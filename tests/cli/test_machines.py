"""`multiraft cluster` with --machine and leader zones."""

import json
from contextlib import AsyncExitStack

import pytest
import trio

from multiraft.cli import main
from multiraft.cluster import Site
from multiraft.kv.serve import open_kv
from tests.kv.hosts import config

DETECTED = "0a1b2c3d-1111-4222-8333-444455556666"


@pytest.mark.slow
@pytest.mark.waits
async def test_a_machine_is_drained_and_removed(tmp_path, capsys):
    async def cluster(*words, status=0):
        capsys.readouterr()
        found = await trio.to_thread.run_sync(main.run, ["cluster", *words, "--host", first.http])
        said = capsys.readouterr()
        assert found == status, said
        return said.err if status else said.out

    def states():
        return [each.state.value for each in first.db.cluster.hosts.values()]

    async with AsyncExitStack() as stack:

        async def start(name, machine, **options):
            settings = config(tmp_path / name, tick_interval_s=0.1)
            return await stack.enter_async_context(open_kv(settings, site=Site(name, machine), **options))

        first = await start("a", "db1")
        await cluster("init")
        await cluster("set", "copies=1", "paused=true")
        for name in "bc":
            await start(name, DETECTED, join=[first.host.address])
        for text, zones in (("a, b", "ab"), ('["b"]', "b"), ("[a,c]", "ac"), ("1", "1"), ("", "")):
            told = json.loads(await cluster("set", f"leader_zones={text}", "--json"))
            assert told["settings"]["leader_zones"] == [*zones]
        assert (await cluster("move", "1", "--to", "2")).count("0a1b2c3d") == 2

        for words in ((), ("2", "--machine", "db1")):
            assert "either HOST or --machine" in await cluster("drain", *words, status=2)
        assert "has 0a1b2c3d, db1" in await cluster("drain", "--machine", "db", status=1)
        assert "cannot remove itself" in await cluster("remove", "--machine", "db1", status=1)
        assert "drain it first" in await cluster("remove", "--machine", DETECTED, status=1)
        await cluster("drain", "--machine", DETECTED, "--timeout", "0", status=1)
        assert states() == ["up", "draining", "draining"]
        await cluster("resume", "--machine", DETECTED)
        assert states() == ["up"] * 3
        await cluster("pause", "--off")
        assert "is drained" in await cluster("drain", "--machine", "0a1b2c3d")
        assert "with 2 hosts" in await cluster("remove", "--machine", "0a1b2c3d")
        assert states() == ["up"]
