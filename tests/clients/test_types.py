"""What an application's type checker sees through the proxies."""

import subprocess
import sys
from pathlib import Path

import pytest

PROGRAM = """
from typing import assert_type
from multiraft import GroupStatus, aio
from multiraft.cluster import ClusterConfig
from multiraft.ranges import Item, function

@function("add")
def add(item: Item, amount: int) -> int:
    return amount

async def body(tx: aio.Transaction, key: bytes) -> str:
    tx.call(add, key, "1")  # type: ignore
    assert_type(await tx.get(key), bytes | None)
    return ""

async def main(config: ClusterConfig) -> None:
    aio.connect(["host:1"], token=1)  # type: ignore
    async with aio.open_database(config, functions=[add]) as db:
        assert_type(await db.call(add, b"a", 1), int)
        assert_type(await db.transact(body, b"a"), str)
        await db.put(b"a", "text")  # type: ignore
        async for page in db.changes(follow=False):
            assert_type(page.cursor, bytes)
        group = await db.cluster.host.start_group(1)
        assert_type(await group.split(b""), aio.Group)
        assert_type(group.status(), GroupStatus)
"""


@pytest.mark.slow
def test_signatures_reach_the_type_checker(tmp_path):
    """Strict mode reports an unused ignore, so each marked line must be an error."""
    blocking = PROGRAM.replace("async ", "").replace("await ", "").replace("aio", "sync")
    (tmp_path / "with_asyncio.py").write_text(PROGRAM)
    (tmp_path / "with_threads.py").write_text(blocking)
    # With the options of `make check`, so that its cache is valid.
    command = [sys.executable, "-m", "mypy", *tmp_path.glob("*.py")]
    done = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
