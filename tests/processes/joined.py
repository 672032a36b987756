"""Processes of the store that join each other, and what people tell them."""

from __future__ import annotations

import io
import json
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, redirect_stderr, redirect_stdout
from pathlib import Path
from typing import Any

import httpx
import trio

from multiraft.cli import main
from tests.processes.launcher import ServeHost, serve_hosts

COMMAND_S = 90.0


@asynccontextmanager
async def processes(folder: Path, count: int) -> AsyncIterator[tuple[list[ServeHost], httpx.AsyncClient]]:
    async with httpx.AsyncClient(trust_env=False, verify=False, timeout=30) as client:
        with serve_hosts(folder, count, settings=["tick_interval_s=0.05"]) as hosts:
            yield hosts, client


async def until(condition: Callable[[], Any], patience_s: float = 60) -> None:
    with trio.fail_after(patience_s):
        while True:
            try:
                if await condition():
                    return
            except httpx.HTTPError:
                pass
            await trio.sleep(0.1)


async def write(client: httpx.AsyncClient, host: ServeHost, key: str, value: str) -> None:
    async def written() -> bool:
        return (await client.put(f"http://{host.http}/kv/{key}", content=value)).status_code == 204

    await until(written)


async def command(*arguments: object) -> dict[str, Any]:
    """What a command printed. It runs here, as a process of its own would take a second to start."""
    printed, line = io.StringIO(), [*map(str, arguments), "--json"]
    # Some wait until the cluster has done what they say. If that never comes they are left to themselves.
    with redirect_stdout(printed), redirect_stderr(io.StringIO()) as errors, trio.fail_after(COMMAND_S):
        status = await trio.to_thread.run_sync(main.run, line, abandon_on_cancel=True)
    assert status == 0, f"{arguments}: {errors.getvalue()}"
    found: dict[str, Any] = json.loads(printed.getvalue())
    return found
