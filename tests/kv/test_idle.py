"""What a host of the store does while nobody asks for anything."""

from __future__ import annotations

import sys
from collections import Counter
from pathlib import Path
from types import FrameType

import pytest
import trio

from multiraft import cluster
from multiraft.cluster.model.settings import Settings
from multiraft.cluster.sizing import splitter
from multiraft.cluster.sizing.splitter import Splitter
from multiraft.kv.ranges import Ranges
from tests.kv.hosts import open_one, wait_ready

IDLE_S = 1.5
ROOM = str(Path(cluster.__file__).parent)


async def idle_calls(folder: Path, groups: int) -> int:
    """How many functions of the cluster's tasks are called in a second and a half."""
    calls: Counter[str] = Counter()

    def count(frame: FrameType, event: str, _: object) -> None:
        if event == "call" and frame.f_code.co_filename.startswith(ROOM):
            calls[frame.f_code.co_qualname] += 1

    async with open_one(folder, ranges=Ranges.even(groups)) as (served, client):
        await wait_ready(client)
        while served.host.statistics().scheduler.at_rest < groups:  # noqa: ASYNC110 - they come to rest
            await trio.sleep(0.05)
        await trio.sleep(0.5)  # the looks that are under way
        sys.setprofile(count)
        await trio.sleep(IDLE_S)
        sys.setprofile(None)
    assert calls["Splitter._count"], "the tasks ran meanwhile"
    return sum(calls.values())


@pytest.mark.slow
async def test_groups_at_rest_cost_the_clusters_tasks_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(splitter, "LOOK_S", 0.1)
    monkeypatch.setattr(Splitter, "settings", Settings(split_bytes=0, merge_after_s=0))
    few = await idle_calls(tmp_path / "few", 10)
    many = await idle_calls(tmp_path / "many", 500)
    assert many < few + 500, "less than one call for each group"
