"""Each guard of the HTTP API holds on every route, through both servers and through `Client`."""

from functools import partial
from itertools import product

import httpx
import pytest

from multiraft import NoLeader
from multiraft.client import Client, ConditionFailed
from multiraft.cluster import Node
from multiraft.engine.groups.group import Group
from multiraft.failover import CLUSTER_HEADER
from multiraft.kv.types import hashes, keys
from multiraft.ranges import Pipeline
from tests.kv.test_batch import WRITES
from tests.kv.test_http import failure, ready
from tests.ranges.test_everyday import pairs

pytestmark = pytest.mark.slow

MISSING = [{"key": "b", "value": None}]
READS = [
    *(("GET", path + query, None) for path in ("/kv/a", "/kv") for query in ("?consistency=lease", "")),
    ("GET", "/changes?follow=false", None),
    *(("POST", "/batch", body) for body in ({"reads": ["a"]}, {"reads": ["a", "z"]}, {"if": MISSING})),
]
CHANGES = [
    ("PUT", "/kv/a", 1),
    ("DELETE", "/kv/a", None),
    ("POST", "/kv", WRITES),
    ("POST", "/batch", {"writes": WRITES}),
    ("POST", "/batch", {"if": MISSING, "writes": WRITES}),
]


def unpooled(http2):
    """HTTP/1.1. A connection that has reached the HTTP server never returns to the reader of single keys."""
    limits = httpx.Limits(max_keepalive_connections=0)
    return httpx.AsyncClient(
        base_url=http2.base_url, limits=limits, trust_env=False, verify=False, timeout=60
    )


async def test_no_route_serves_a_client_of_another_cluster_or_before_it_is_ready(tmp_path, monkeypatch):
    reasons, real = [], Node.not_ready
    monkeypatch.setattr(Node, "not_ready", lambda node: reasons[0] if reasons else real(node))
    requests = [*READS, *CHANGES, ("PUT", "/changes/retention?seconds=1", None)]
    async with ready(tmp_path) as (served, http2), unpooled(http2) as http1:
        await served.db.put(b"a", b"old")
        for headers, wanted in (({CLUSTER_HEADER: "other"}, (421, "wrong_cluster")), ({}, (503, "starting"))):
            for (method, path, body), client in product(requests, (http1, http2)):
                answer = await client.request(method, path, json=body, headers=headers)
                assert failure(answer) == (*wanted, "no"), (method, path)
            reasons.append("injected")
        assert await served.db.get(b"a") == b"old"


async def test_only_a_stale_read_is_answered_without_a_barrier(tmp_path, monkeypatch):
    async def refuse(_):
        raise NoLeader("injected")

    async def stop(answer):
        """`Client` would retry."""
        if answer.status_code == 503:
            raise LookupError

    async with ready(tmp_path) as (served, http2), unpooled(http2) as http1, Client([served.http]) as store:
        await served.db.retain_changes(b"", None, 60)
        await served.db.put(b"a", b"1")
        store._http.event_hooks["response"].append(stop)
        monkeypatch.setattr(Group, "read_barrier", refuse)
        monkeypatch.setattr(Group, "start_barrier", lambda _, waiter: waiter.fail(NoLeader("injected")))
        for (method, path, body), client in product(READS, (http1, http2)):
            assert failure(await client.request(method, path, json=body))[0] == 503, (path, body)
        for read in (partial(store.get, b"a"), partial(store.get_many, [b"a"]), lambda: pairs(store.scan())):
            with pytest.raises(LookupError):
                await read()
        assert await pairs(store.scan(stale=True)) == [(b"a", await store.get(b"a", stale=True))]


async def test_every_form_of_a_batch_checks_every_condition(tmp_path):
    false = [("a", None), ("a", ""), ("e", None), ("b", ""), ("h", None), ("h", ""), ("z", "Mg==")]
    bodies = [{}, {"reads": ["a"]}, {"reads": ["a", "z"]}, {"writes": WRITES[:1]}, {"writes": WRITES[1:]}]
    async with ready(tmp_path) as (served, http), Client([served.http]) as store:
        await served.db.put_many(stored := {b"a": b"old", b"e": b"", b"z": b"1"})
        await served.db.call(hashes.set_fields, b"h", b"f", b"v")
        for number, ((key, value), body) in enumerate(product(false, bodies)):
            conditions = [*MISSING * (number % 3), {"key": key, "value": value}]
            for headers in ({}, {"Idempotency-Key": str(number)}):
                answer = await http.post("/batch", json={"if": conditions, **body}, headers=headers)
                assert failure(answer) == (412, "condition_failed", "no"), (key, value, body)
        for writes, expect in product(
            [[], [(b"a", None)]], [{b"a": None}, {b"b": b""}, {b"b": None, b"e": None}]
        ):
            with pytest.raises(ConditionFailed):
                await store.batch(writes, expect=expect)
        assert await served.db.get_many(stored) == [*stored.values()]


async def test_every_write_replaces_the_whole_item(tmp_path):
    async with ready(tmp_path) as (served, http2), unpooled(http2) as http1:
        db, cases = served.db, product(CHANGES, (http1, http2), (False, True))
        for number, ((method, path, body), client, is_keyed) in enumerate(cases):
            await db.batch(
                [(keys.delete, b"a"), (hashes.set_fields, b"a", b"f", b"v"), (keys.expire, b"a", 1 << 50, "")]
            )
            headers = {"Idempotency-Key": str(number)} if is_keyed else {}
            assert (await client.request(method, path, json=body, headers=headers)).is_success
            assert await db.query(keys.dump, b"a") == (None if method == "DELETE" else [0, 0, b"1", []]), path


async def test_no_part_of_many_writes_follows_one_that_has_failed(tmp_path, monkeypatch):
    """The earlier write of a key could still be applied after the later one."""

    def fail_first(_pipeline, _writes, waiter, **_):
        monkeypatch.setattr(Pipeline, "put_many", real)
        waiter.fail(NoLeader("injected"))

    real = Pipeline.put_many
    async with ready(tmp_path) as (served, http):
        for headers in ({}, {"Idempotency-Key": "parts"}):
            monkeypatch.setattr("multiraft.kv.http.app.KEYS_MAX", 1)
            monkeypatch.setattr(Pipeline, "put_many", fail_first)
            answer = await http.post("/kv", json=WRITES[:1] * 3, headers=headers)
            assert [each.get("error") for each in answer.json()["results"]] == [
                "no_leader",
                *["not_tried"] * 2,
            ]
            assert (answer.status_code, await served.db.get(b"a")) == (207, None)
