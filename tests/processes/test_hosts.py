"""`status` and `host …` on real processes: one host dies, and one command gives its groups to another."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import pytest
import trio

from multiraft.cli import main
from tests.processes.launcher import ServeHost
from tests.processes.serving import Cluster, serving


async def command(capsys: pytest.CaptureFixture[str], *arguments: object) -> tuple[int, str]:
    status = await trio.to_thread.run_sync(main.run, [str(each) for each in arguments])
    return status, capsys.readouterr().out


async def until_status(capsys: pytest.CaptureFixture[str], host: ServeHost, wanted: int) -> str:
    """What `status` prints once its exit status is `wanted`."""
    with trio.fail_after(90):
        while True:
            status, out = await command(capsys, "status", "--host", host.url)
            if status == wanted:
                return out
            await trio.sleep(0.05)


async def who_notices(capsys: pytest.CaptureFixture[str], *hosts: ServeHost) -> tuple[ServeHost, ServeHost]:
    """The one that says first that a host is silent, and the other: a leader does, as it asks for answers."""
    with trio.fail_after(90):
        while True:
            for host, other in (hosts, hosts[::-1]):
                if (await command(capsys, "status", "--host", host.url))[0] == 3:
                    return host, other
            await trio.sleep(0.05)


async def shares(capsys: pytest.CaptureFixture[str], host: ServeHost) -> dict[str, Any]:
    _, out = await command(capsys, "host", "list", "--json", "--host", host.url)
    return {each["address"]: each for each in json.loads(out)["hosts"]}


@pytest.mark.slow
async def test_a_dead_host_is_named_and_replaced(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    async with serving(tmp_path) as cluster:
        first, second, dead = cluster.hosts
        await until_status(capsys, first, 0)
        dead.kill()
        out = ""
        with trio.fail_after(90):
            both = rf'groups 1 \[min, (".+")\), 2 \[\1, max\): without {dead.address}'
            while not re.search(both, out):  # the group that it led elects first
                out = await until_status(capsys, first, 3)
        assert f"{dead.address} unreachable" in out
        assert "one more failure loses the quorum" in out

        new = joining(cluster, tmp_path)
        try:
            replaced = ("host", "replace", dead.address, "--with", new.url, "--host", second.url)
            with trio.fail_after(60):
                while (await command(capsys, *replaced))[0] != 0:  # noqa: ASYNC110 - it starts
                    await trio.sleep(0.2)
            nobody = f"no group has a member at {dead.address}, so there is nothing to do\n"
            assert await command(capsys, *replaced) == (0, nobody)
            await until_status(capsys, first, 0)
            carrying = await shares(capsys, first)
            assert carrying.keys() == {first.address, second.address, new.address}

            # Voters of it are left alone where the rest would have no majority that is heard.
            new.pause()
            leading, other = await who_notices(capsys, first, second)
            status, out = await command(capsys, "host", "leave", other.address, "--host", leading.url)
            assert status == 1
            assert "the group would lose its quorum" in out
            new.go_on()
            await until_status(capsys, first, 0)

            status, out = await command(capsys, "host", "drain", first.address, "--host", second.url)
            assert status == 0, out
            with trio.fail_after(90):
                while (await shares(capsys, second))[first.address]["leading"]:  # noqa: ASYNC110 - a host's state
                    await trio.sleep(0.1)
        finally:
            new.kill()


@pytest.mark.slow
async def test_a_host_that_hangs_is_noticed_by_those_that_have_nothing_to_do_with_it(
    capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    """All groups are led by one host: the other two only probe each other, and links stay open."""
    async with serving(tmp_path) as cluster:
        leading, hanging, other = cluster.hosts
        for group in (1, 2):
            with trio.fail_after(90):
                command_line = ("transfer", group, leading.address, "--host", other.url)
                while (await command(capsys, *command_line))[0] != 0:  # noqa: ASYNC110 - an election may come first
                    await trio.sleep(0.1)
        await until_status(capsys, other, 0)
        hanging.pause()
        try:
            out = await until_status(capsys, other, 3)
        finally:
            hanging.go_on()
        assert f"{hanging.address} unreachable" in out
        await until_status(capsys, other, 0)


def joining(cluster: Cluster, folder: Path) -> ServeHost:
    """A host without groups, started."""
    host = ServeHost(folder, "host4", cluster.hosts[0].settings)
    host.start("--join")
    return host


@pytest.mark.slow
async def test_groups_without_a_quorum_are_failing(
    capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    async with serving(tmp_path) as cluster:
        for host in cluster.hosts[1:]:
            host.kill()
        out = ""
        with trio.fail_after(90):
            while "2 of 2 groups without a leader" not in out:
                out = await until_status(capsys, cluster.hosts[0], 4)
        assert "no leader for" in out
