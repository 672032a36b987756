"""Change feeds as server-sent events, and through `Client`."""

import asyncio
import json
from contextlib import AsyncExitStack, aclosing

import pytest
import trio

from multiraft import Member, NoLeader
from multiraft.admin import memory
from multiraft.client import Client, StoreRefused
from multiraft.kv.config import HttpAccess
from multiraft.kv.http import changes
from multiraft.kv.serve import open_kv
from multiraft.kv.types import hashes, lists, sets, sorted_sets
from multiraft.ranges import Change, Compacted
from tests.kv.hosts import config, open_one, three_hosts, wait_ready
from tests.kv.test_http import failure, ready
from tests.ranges.hosts import until
from tests.ranges.test_feeds import drain, next_changes

pytestmark = pytest.mark.slow


def parsed(answer):
    """The changes and the last id of a complete stream."""
    assert answer.headers["content-type"] == "text/event-stream"
    *events, end = (
        dict(line.split(": ", 1) for line in each.splitlines()) for each in answer.text.split("\n\n")[:-1]
    )
    assert end["event"] == "end"
    return [change for each in events for change in json.loads(each["data"])["changes"]], events[-1]["id"]


async def test_events_resume_from_their_id_and_errors_have_a_status(tmp_path):
    async with ready(tmp_path) as (served, http):
        path = "/changes?follow=false"
        assert "not retained" in (await http.get(path)).json()["reason"]
        assert (await http.put("/changes/retention?seconds=600")).status_code == 204
        _, first = parsed(await http.get(path))
        await http.put("/kv/a%FF", content=b"1")
        found, second = parsed(await http.get(f"{path}&after={first}"))
        assert found == [
            {"key": "a%FF", "value": "MQ==", "tag": 0, "expires_ms": 0, "fields": {}, "replaced": True}
        ]
        assert parsed(await http.post(path, content=first))[0] == found
        assert parsed(await http.get(f"{path}&after={first}", headers={"Last-Event-ID": second}))[0] == []
        reply = (await http.get("/openapi.json")).json()["paths"]["/changes"]["get"]["responses"]["200"]
        assert reply["content"]["text/event-stream"]["schema"]["properties"]["changes"]["items"][
            "required"
        ] == [*found[0]]
        for query in ("after=!", "after=AAAA", "follow=1", "start=b&end=a", "limit=1"):
            assert failure(await http.get(f"/changes?{query}")) == (400, "bad_request", "no")
        for query in ("", "seconds=x", "seconds=-1", "seconds=nan", "seconds=1&start=b&end=a"):
            assert failure(await http.put(f"/changes/retention?{query}")) == (400, "bad_request", "no")
        await served.db.clear()
        assert failure(await http.get("/changes", headers={"Last-Event-ID": second}))[:2] == (
            410,
            "compacted",
        )


async def test_a_client_follows_every_data_type_with_a_token(tmp_path, monkeypatch):
    async def under_asyncio():
        async with (
            Client([served.http], http_token=token) as other,
            aclosing(other.changes(b"h", b"i")) as feed,
        ):
            return (await anext(feed)).changes

    monkeypatch.setattr(changes, "HEARTBEAT_S", 0.001)
    token = "t" * 32
    async with (
        open_kv(config(tmp_path), access=HttpAccess(token=token)) as served,
        Client([served.http], http_token=token) as store,
    ):
        await store.retain_changes(b"", None, 600)
        async with Client([served.http]) as stranger:
            for request in (drain(stranger), stranger.retain_changes(b"", None, 0)):
                with pytest.raises(StoreRefused, match="token"):
                    await request
        feed = store.changes(after=(cursor := (await drain(store))[1]))
        for call, tag, fields, replaced in [
            ((hashes.set_fields, b"h", b"f", b"v"), 1, {b"f": b"v"}, True),
            ((lists.push, b"l", False, True, b"x"), 2, {(1 << 63).to_bytes(8): b"x"}, True),
            ((sets.add, b"s", b"a", b"b"), 3, {b"a": b"", b"b": b""}, True),
            ((sets.remove, b"s", b"b"), 3, {b"b": None}, False),
            ((sorted_sets.add, b"z", 0, b"a", 1.5, b"b", -2.0), 4, {b"a": b"1.5", b"b": b"-2.0"}, True),
            ((sorted_sets.remove, b"z", b"a"), 4, {b"a": None}, False),
        ]:
            await served.db.call(*call)
            assert await next_changes(feed) == [Change(call[1], b"", tag, 0, fields, replaced)]
        assert await trio.to_thread.run_sync(asyncio.run, under_asyncio()) == [
            Change(b"h", b"", 1, 0, {b"f": b"v"})
        ]
        await served.db.clear()
        for request in (next_changes(feed), drain(store, cursor)):
            with pytest.raises(Compacted):
                await request


@pytest.mark.full
async def test_a_feed_moves_to_another_host_and_fails_without_a_quorum(tmp_path):
    configs, stacks = three_hosts(tmp_path, leader_wait_s=2.0), []
    members = [Member(number, each.listen) for number, each in enumerate(configs, 1)]
    async with AsyncExitStack() as outer:
        hosts = []
        for each in configs:
            stacks.append(await outer.enter_async_context(AsyncExitStack()))
            hosts.insert(0, await stacks[-1].enter_async_context(open_one(each, members=members)))
        await wait_ready(*(http for _, http in hosts))
        async with Client([served.http for served, _ in hosts]) as store:
            await store.retain_changes(b"", None, 600)
            feeds = [store.changes(), hosts[-1][0].db.changes()]
            for value in (b"1", b"2"):
                await store.put(b"a", value)
                assert [await next_changes(feed) for feed in feeds] == [[Change(b"a", value)]] * 2
                await stacks.pop().aclose()
            store._patience_s = 1
            for feed in reversed(feeds):
                with pytest.raises(NoLeader):
                    await next_changes(feed)


@pytest.mark.full
async def test_readers_that_exceed_the_reply_budget_lose_nothing_and_leave_nothing(tmp_path, monkeypatch):
    async def read():
        assert (await drain(store))[0] == expected

    made, expected = [], [Change(b"%03d" % n, bytes(100_000)) for n in range(40)]
    monkeypatch.setattr(memory, "POOL_BYTES", 1)
    monkeypatch.setattr(
        "multiraft.kv.http.app.Streams", lambda *a: made.append(changes.Streams(*a)) or made[0]
    )
    async with ready(tmp_path) as (served, _), Client([served.http], patience_s=60) as store:
        await store.write_many((each.key, each.value) for each in expected)
        await store.retain_changes(b"", None, 600)
        async with trio.open_nursery() as nursery:
            for _ in range(4):
                nursery.start_soon(read)
        async with aclosing(store.changes(b"x")) as feed:
            await anext(feed)
            assert made[0].count
        await until(lambda: not (made[0].count or made[0].app.replies.used or made[0].nursery.child_tasks))
