"""Commands and the admin API name ranges by their keys, and count the directory group separately."""

from contextlib import AsyncExitStack

import httpx
import pytest
import trio

from multiraft import HostConfig
from multiraft.cli import main
from multiraft.cli.status import key_range
from multiraft.cluster import ClusterConfig
from multiraft.ranges import open_database


@pytest.mark.parametrize(
    ("start", "end", "shown"),
    [
        ("", None, "[min, max)"),
        ("a%2F%C3%A9", "min", '["a/é", "min")'),
        ("%1B%5B2J", "%FF", '["%1B%5B2J", "%FF")'),
        ("%25FF", "x" * 100 + "7", '["%25FF", "xxxxxxxx...xxxxxxxxxxx7")'),
    ],
)
def test_keys_are_readable_and_safe_for_a_terminal(start, end, shown):
    assert key_range(1, {"start": start, "end": end}) == shown


def config(path, **cluster):
    host = HostConfig(data_dir=str(path), listen="127.0.0.1:0", http="127.0.0.1:0")
    return ClusterConfig(host=host, **cluster)


@pytest.mark.slow
async def test_ranges_are_listed_by_key(tmp_path, capsys):
    async def run(*words):
        await trio.to_thread.run_sync(main.run, [*words, "--host", host.http_address])
        return capsys.readouterr().out

    async def write():
        while True:
            await db.put(b"z", bytes(5000))
            await trio.sleep(0.05)

    async with AsyncExitStack() as stack:
        db = await stack.enter_async_context(open_database(config(tmp_path / "a", boundaries=[b"[/x]"])))
        host = db.cluster.host
        await db.cluster.configure(paused=True)
        await db.put(b"z", bytes(5000))
        assert "2 and the directory group; 2 led here" in await run("status")
        assert (await run("host", "list")).splitlines()[1].split()[-2:] == ["2", "2"]
        async with trio.open_nursery() as nursery:
            nursery.start_soon(write)  # top lists only active groups
            for command in ("groups", "group 2", "top", "cluster status --groups"):
                assert '["[/x]", max)' in await run(*command.split())
            nursery.cancel_scope.cancel()

        # This host has no replica, so it must ask the leader for sizes.
        other = await stack.enter_async_context(open_database(config(tmp_path / "b", join=[host.address])))
        client = await stack.enter_async_context(httpx.AsyncClient(trust_env=False))
        url = f"http://{other.cluster.host.http_address}/admin/cluster/ranges"
        first = (await client.get(url, params={"limit": 1})).json()
        assert (first["total"], len(first["ranges"])) == (2, 1)
        with trio.fail_after(30):
            while True:
                (last,) = (await client.get(url, params={"start": first["next"]})).json()["ranges"]
                if last["bytes"] is not None:
                    break
        assert last["replicas"] == [last["leader"]] == [host.address]
        assert 5000 <= last["bytes"] < 6000
        assert (await client.get(url, params={"limit": "x"})).status_code == 400
