"""What an operator types at any host of a cluster, slips included. Real hosts."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from pathlib import Path
from types import SimpleNamespace
from typing import cast

import pytest
import trio

from multiraft.cli import main
from multiraft.cluster import ClusterConfig, by_hand, open_cluster
from multiraft.cluster.model.table import GroupRow, Table
from multiraft.cluster.routing.router import Router
from multiraft.interfaces import StateMachine
from multiraft.types import Entry, KeyRange, Member
from tests.cluster.test_any_key import Words
from tests.host.helpers import config
from tests.processes.joined import command, processes, until, write

pytestmark = pytest.mark.slow

Refused = Callable[..., Awaitable[str]]


@pytest.fixture
def refused(capsys: pytest.CaptureFixture[str]) -> Refused:
    """Runs a command that has to fail; what it said."""

    async def run(*words: object) -> str:
        capsys.readouterr()
        assert await trio.to_thread.run_sync(main.run, [*map(str, words)]) != 0
        return capsys.readouterr().err

    return run


async def test_groups_are_split_and_merged_through_any_host(tmp_path: Path, refused: Refused) -> None:
    async with processes(tmp_path, 3) as ((a, b, c), client):
        a.start("--peers", a.address)
        await write(client, a, "z", "kept")
        for each in (b, c):
            each.start("--join", a.address)

        async def is_at(group: int, *hosts: str) -> bool:
            found = (await client.get(f"http://{c.http}/admin/cluster")).json()
            numbers = sorted(each["number"] for each in found.get("hosts", ()) if each["address"] in hosts)
            rows = [each["hosts"] for each in found.get("groups", ()) if each["id"] == group]
            here = (await client.get(f"http://{c.http}/admin/groups/{group}")).status_code == 200
            return rows == [numbers] and len(numbers) == len(hosts) and here == (c.address in hosts)

        at_c = "--host", c.http
        await until(lambda: is_at(1, a.address, b.address, c.address))
        await command("cluster", "pause", *at_c)
        await command("cluster", "move", 1, "--to", a.address, *at_c)
        await until(lambda: is_at(1, a.address))

        assert "it is on the hosts that listen on" in await refused("split", 1, "--at", "m", "--id", 2, *at_c)
        new = (await command("split", 1, "--at", "m\udcff", *at_c))["id"]
        assert f"group {new} has it" in await refused("split", 1, "--at", "x", *at_c)
        assert "no group 77" in await refused("split", 77, "--at", "x", *at_c)
        await command("cluster", "move", new, "--to", b.address, *at_c)
        await until(lambda: is_at(new, b.address))
        # Its host would have taken that half for a stray copy, and deleted it.
        said = await refused("split", new, "--at", "x", "--id", 1, "--host", b.http)
        assert "the cluster has or had a group 1" in said

        assert "does not start where" in await refused("merge", new, 1, *at_c)
        assert "moving to hosts 1" in await refused("merge", 1, new, "--timeout", 0.001, *at_c)
        await command("merge", 1, new, "--timeout", 60, *at_c)
        await until(lambda: is_at(1, a.address))
        assert (await command("cluster", "status", "--host", a.http))["groups"][0]["id"] == 1
        assert (await client.get(f"http://{c.http}/kv/z")).text == "kept"

        b.kill()
        await command("cluster", "remove", f"http://{b.address}", *at_c)
        assert len((await command("cluster", "status", *at_c))["hosts"]) == 2
        assert "there is no host at" in await refused("cluster", "drain", b.address, *at_c)
        for change in ("copies=null", "timeout_s=5"):
            assert change.partition("=")[0] in await refused("cluster", "set", change, *at_c)
        assert "not a number" in await refused("merge", 1, 2, "--timeout", "nan", *at_c)


async def test_the_machine_of_a_program_is_told_the_key_of_a_split(tmp_path: Path) -> None:
    """One that goes by it would have given all its rows away."""
    told: list[bytes] = []

    class Told(Words):
        def check_split(self, request: bytes) -> None:
            """Any."""

        def split(self, entry: Entry, right: StateMachine | None) -> None:  # noqa: ARG002 - no rows
            told.append(entry.data)

    given = ClusterConfig(host=config(tmp_path, http="127.0.0.1:0"))
    async with open_cluster(given, lambda _: Told()) as cluster:
        await command("split", 1, "--at", "m%FF", "--host", cluster.host.http_address)
    assert told == [b"m\xff"]


async def test_hosts_that_began_together_get_settings_without_a_further_host(
    tmp_path: Path, refused: Refused
) -> None:
    async with processes(tmp_path, 2) as ((a, b), client):
        for each in (a, b):
            each.start("--peers", f"{a.address},{b.address}")
        await write(client, a, "z", "kept")
        assert "not a cluster setting" in await refused("cluster", "set", "copys=1", "--host", a.http)
        assert (await command("cluster", "init", "--host", a.http))["begun"]
        found = await command("cluster", "pause", "--host", a.http)
        assert (found["settings"]["paused"], found["total"]) == (True, 1)

        async def lists_both() -> bool:
            """Each host registers itself, and `init` does not wait for that."""
            return len((await command("cluster", "status", "--host", a.http))["hosts"]) == 2

        await until(lists_both)


async def test_no_group_loses_copies_to_follow_one_with_a_member_on_no_known_host() -> None:
    table = Table()
    for number in (1, 2, 3):
        table.register(number, f"h{number}:1", "")
    for id_, keys, hosts in ((1, KeyRange(b"", b"m"), (1, 2, 9)), (2, KeyRange(b"m"), (1, 2, 3))):
        table.report(GroupRow(id_, keys, (0, 1), tuple(Member(each, f"h{each}:1") for each in hosts)))
    router = cast("Router", SimpleNamespace(table=table))  # it has no host, so it can propose nothing
    assert await by_hand.merge(router, 1, 2) == "a member of group 1 is on no known host"
