"""A host without a copy answers as those with one do."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

import cbor2
import httpx
import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from multiraft.cli.demo.redis_door import RedisDoor
from multiraft.cluster.model.news import News
from multiraft.cluster.routing import router
from multiraft.engine.groups.group import Group
from multiraft.engine.groups.later import Later
from multiraft.engine.host.halves import _Birth
from multiraft.engine.host.host import Host
from multiraft.errors import MembershipRejected, OutcomeUnknown
from multiraft.kv.config import RedisPort
from multiraft.kv.http import app
from multiraft.kv.http.answers import failure_of
from multiraft.kv.ranges import Ranges
from multiraft.kv.serve import open_kv
from multiraft.ranges.requests.replica import Replicas
from multiraft.storage.reserve import Reserve
from tests.kv.hosts import config, open_one, wait_ready
from tests.ranges.machines import (
    encode_delete,
)

pytestmark = pytest.mark.slow

SMALL: dict[str, Any] = {"max_proposal_bytes": 32_768}


@asynccontextmanager
async def far(folder: Path) -> AsyncIterator[tuple[Host, RedisDoor, httpx.AsyncClient]]:
    """The host that has all groups, and two doors of one that has none."""
    async with AsyncExitStack() as stack:
        stack.enter_context(trio.fail_after(60))
        near, client = await stack.enter_async_context(open_one(folder / "near", ranges=Ranges(), **SMALL))
        await wait_ready(client)
        redis, given = RedisPort(address="127.0.0.1:0"), config(folder / "far", **SMALL)
        other = await stack.enter_async_context(open_kv(given, join=[near.host.address], redis=redis))
        for what, body in (("settings", {"paused": True}), ("move", {"group": 1, "to": [near.host.address]})):
            assert (await client.post(f"/admin/cluster/{what}", json=body)).status_code == 200
        while 1 in other.host.groups or len(near.host.group(1).raft.progress) > 1:  # noqa: ASYNC110 - moves
            await trio.sleep(0.05)
        assert other.redis is not None
        door = RedisDoor(other.redis)
        stack.push_async_callback(door.aclose)
        client.base_url = httpx.URL(f"http://{other.http}")
        await wait_ready(client)
        yield near.host, door, client


async def test_transactions_follow_splits_and_merges_that_no_write_has_met(tmp_path: Path) -> None:
    async with far(tmp_path) as (near, door, _):
        commands = [[b"MULTI"], [b"INCR", b"a"], [b"INCR", b"z"], [b"EXEC"]]
        right = await near.group(1).split(b"", at=b"m")
        assert (await door.ask(commands))[-1] == [1, 1]
        await near.group(1).merge(right.id)
        assert (await door.ask(commands))[-1] == [2, 2]


async def test_keys_are_counted_while_their_group_is_taken_into_another(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with far(tmp_path) as (near, door, _):
        right = await near.group(1).split(b"", at=b"m")
        assert await door.ask([[b"SET", b"a", b"1"], [b"SET", b"z", b"1"]]) == [b"OK"] * 2
        barrier = Group.read_barrier

        async def merged_meanwhile(group: Group) -> None:
            if group is right:
                await near.group(1).merge(right.id)
            await barrier(group)

        monkeypatch.setattr(Group, "read_barrier", merged_meanwhile)
        assert await door.ask([[b"DBSIZE"]]) == [2]
        assert right.id not in near.groups


async def test_what_is_too_large_is_not_to_be_tried_again(tmp_path: Path) -> None:
    async with far(tmp_path) as (_, door, client):
        together = [[b"SET", b"k%d" % number, b"x" * 1000] for number in range(50)]
        assert await door.ask(together) == [b"OK"] * 50, "only the entry that they would share is too large"
        (reply,) = await door.ask([[b"SET", b"k", b"x" * 40_000]])
        assert str(reply).startswith("ERR proposal of")
        assert (await client.put("/kv/k", content=b"x" * 40_000)).status_code == 413


async def test_a_full_disk_elsewhere_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with far(tmp_path) as (near, _, client):
        monkeypatch.setattr(Reserve, "free", lambda own: 0 if str(own._folder).endswith("near") else 1 << 40)
        while near.disk_full is None:  # noqa: ASYNC110 - it looks with each tick
            await trio.sleep(0.05)
        with trio.fail_after(5):
            assert (await client.put("/kv/k", content=b"x")).status_code == 507


async def test_a_split_that_cannot_be_made_says_what_would_do(tmp_path: Path) -> None:
    async with far(tmp_path) as (near, _, client):
        answer = await client.post("/admin/groups/1/split", json={"at": "m"})
        assert f"is not on this host: it is on the hosts that listen on {near.address}" in answer.text
        with pytest.raises(MembershipRejected, match="a split key can have 8192 bytes at most"):
            await near.group(1).split(b"", at=b"m" * 20_000)  # two of them would never reach the table


async def test_a_group_that_was_taken_in_leaves_the_table_though_the_other_divides_at_once(
    tmp_path: Path,
) -> None:
    async with far(tmp_path) as (near, door, client):

        async def until_listed(*groups: int) -> None:
            while True:
                if [each["id"] for each in (await client.get("/admin/cluster")).json()["groups"]] == [
                    *groups
                ]:
                    return
                await trio.sleep(0.05)

        ended = await near.group(1).split(b"", at=b"m")
        await until_listed(1, ended.id)
        await near.group(1).merge(ended.id)
        new = await near.group(1).split(b"", at=b"g")
        await until_listed(1, new.id)
        assert await door.ask([[b"SET", b"y", b"1"], [b"DBSIZE"]]) == [b"OK", 1]


async def test_half_a_group_is_not_counted_as_the_whole(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with far(tmp_path) as (_, door, _):
        assert await door.ask([[b"SET", b"a", b"1"], [b"SET", b"z", b"1"]]) == [b"OK"] * 2
        catch_up = Replicas.catch_up

        async def divided_first(replicas: Replicas, group: Group) -> None:
            if group.id == 1 and b"z" in group.machine.key_range:
                await group.split(b"", at=b"m")
            await catch_up(replicas, group)

        monkeypatch.setattr(Replicas, "catch_up", divided_first)
        assert await door.ask([[b"DBSIZE"]]) == [2]


async def test_a_long_pipeline_keeps_its_order(tmp_path: Path) -> None:
    async with far(tmp_path) as (_, door, _):
        assert await door.ask([[b"INCR", b"n"]] * 2000) == [*range(1, 2001)]


async def test_a_pattern_that_would_keep_the_host_busy_is_refused(tmp_path: Path) -> None:
    async with far(tmp_path) as (_, door, _):
        long = b"x" * 500_000
        commands = [[b"KEYS", long], [b"SCAN", b"0", b"MATCH", long], [b"HSCAN", b"h", b"0", b"MATCH", long]]
        for reply in await door.ask(commands):
            assert str(reply).startswith("ERR a pattern has 8194 bytes at most")


@pytest.mark.parametrize("method", ["GET", "POST"])
async def test_a_page_and_a_batch_find_a_half_of_which_the_table_says_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, method: str
) -> None:
    """As without the directory's quorum. Their first key is still where it was."""
    async with far(tmp_path) as (near, _, client):
        assert (await client.put("/kv/z", content=b"1")).status_code == 204
        monkeypatch.setattr(News, "first", lambda *_: ([], []))
        await near.group(1).split(b"", at=b"m")
        with trio.fail_after(10):
            if method == "POST":
                writes = [{"op": "put", "key": key, "value": "Mg=="} for key in "az"]
                assert (await client.post("/kv", json=writes)).status_code == 200
            else:
                assert [each["key"] for each in (await client.get("/kv")).json()["items"]] == ["z"]


async def test_a_host_that_got_a_group_after_its_split_finds_the_other_half(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The table says nothing of it, and the member here only knows where its own keys end."""
    async with far(tmp_path) as (near, _, client):
        assert (await client.put("/kv/z", content=b"1")).status_code == 204
        monkeypatch.setattr(News, "first", lambda *_: ([], []))
        await near.group(1).split(b"", at=b"m")
        assert (await client.post("/admin/cluster/move", json={"group": 1, "to": [1, 2]})).status_code == 200
        while not (await client.get("/admin/groups/1")).json().get("members"):  # noqa: ASYNC110 - it moves
            await trio.sleep(0.05)
        await near.group(1).propose(encode_delete(b"a"))
        with trio.fail_after(10):
            while (await client.get("/admin/groups/1")).json()["applied"] < near.group(1).applied:  # noqa: ASYNC110 - too
                await trio.sleep(0.05)
            assert (await client.get("/kv/z")).content == b"1"


async def test_who_is_asked_for_a_key_waits_for_the_half_that_it_makes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Else the asking host goes from one to the next, and none of them knows yet."""
    go_on = _Birth.go_on
    monkeypatch.setattr(_Birth, "go_on", lambda birth: setattr(birth, "lacks_room", True))
    monkeypatch.setattr(router, "WHERE_S", 60.0)
    answers: list[bytes] = []

    async def ask() -> None:
        answers.append(await near.call(near.address, router.WHERE, b"z"))

    async with far(tmp_path) as (near, _, _), trio.open_nursery() as nursery:
        monkeypatch.setattr(News, "first", lambda *_: ([], []))
        nursery.start_soon(partial(near.group(1).split, b"", at=b"m", group_id=77))
        while not near.group(1).membership.halves:  # noqa: ASYNC110 - it is applied
            await trio.sleep(0.01)
        nursery.start_soon(ask)
        await wait_all_tasks_blocked()
        monkeypatch.setattr(_Birth, "go_on", go_on)
    assert [cbor2.loads(each)[0] for each in answers] == [77]


async def test_no_write_of_a_batch_follows_a_part_whose_outcome_is_unknown(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """That part may be applied yet, behind a later write of the same key."""
    outcomes = [failure_of(OutcomeUnknown("its answer was lost")), None]
    monkeypatch.setattr(app._Store, "_write_part", lambda *_: Later.of(outcomes.pop(0)))
    async with open_one(tmp_path, ranges=Ranges(), **SMALL) as (_, client):
        await wait_ready(client)
        large = {"op": "put", "key": "a", "value": "AAAA" * 8000}  # two do not fit into one proposal
        results = (await client.post("/kv", json=[large, large])).json()["results"]
    assert [each.get("error") for each in results] == ["outcome_unknown", "not_tried"]
