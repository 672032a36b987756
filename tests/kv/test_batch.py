"""Atomic batches and idempotency keys, over HTTP and through `Client`, on a host with three ranges."""

from contextlib import asynccontextmanager, suppress
from itertools import product

import pytest
import trio

from multiraft.client import Client, ConditionFailed, StoreRefused
from multiraft.errors import OutcomeUnknown
from multiraft.kv.config import HttpAccess
from multiraft.kv.serve import open_kv
from multiraft.kv.types import hashes
from tests.kv.hosts import config
from tests.kv.test_http import failure, ready
from tests.kv.test_single import dial
from tests.kv.test_unknown_outcomes import http1_beside

pytestmark = pytest.mark.slow

WRITES = [{"op": "put", "key": "a", "value": "MQ=="}, {"op": "delete", "key": "z"}]


async def test_every_write_with_an_idempotency_key_is_applied_once_across_splits(tmp_path):
    requests = [
        ("PUT", "/kv/a", {"content": b"1"}),
        ("DELETE", "/kv/a", {}),
        ("POST", "/kv", {"json": WRITES}),
        ("POST", "/kv", {"json": WRITES * 5001}),
        ("POST", "/batch", {"json": {"writes": WRITES}}),
        ("POST", "/batch", {"json": {"if": [{"key": "z", "value": None}], "writes": WRITES}}),
    ]
    async with ready(tmp_path) as (served, http), Client([served.http]) as store:
        for number, (method, path, body) in enumerate(requests):
            first = await http.request(method, path, headers={"Idempotency-Key": str(number)}, **body)
            assert first.status_code in (200, 204), first.text
            assert await store.get(b"a") == (None if method == "DELETE" else b"1")
            await store.batch([(b"a", b"later"), (b"z", b"later")])
            await served.host.group(1).split(b"", at=b"b%d" % (9 - number))
            again = await http.request(method, path, headers={"Idempotency-Key": f'"{number}"'}, **body)
            assert (again.status_code, again.content) == (first.status_code, first.content)
            assert await store.get_many([b"a", b"z"]) == [b"later"] * 2
            await store.delete(b"z")
        await store.put(b"a", b"1", idempotency_key="0")
        reused = await http.put("/kv/a", content=b"2", headers={"Idempotency-Key": "0"})
        assert failure(reused) == (422, "idempotency_key_reused", "no")
        for keys in ([""], ["k" * 256], ["1", "2"]):
            answer = await http.delete("/kv/a", headers=[("Idempotency-Key", each) for each in keys])
            assert failure(answer) == (400, "bad_request", "no")
        assert await store.get(b"a") == b"later"


async def test_the_reader_of_single_keys_applies_a_write_with_an_idempotency_key_once(tmp_path):
    """Plain HTTP/1.1 requests do not reach the HTTP server, which serves those above."""
    async with ready(tmp_path) as (served, http2), http1_beside(http2) as http1:
        cases = product([("PUT", b"1"), ("PUT", b""), ("DELETE", None)], [http1, http2], [http1, http2])
        for number, ((method, value), *clients) in enumerate(cases):
            await served.db.put(b"a", b"earlier")
            for client, expected in zip(clients, (value, b"later"), strict=True):
                headers = {"Idempotency-Key": str(number)}
                answer = await client.request(method, "/kv/a", content=value, headers=headers)
                assert (answer.status_code, await served.db.get(b"a")) == (204, expected), (method, number)
                await served.db.put(b"a", b"later")


async def test_conditional_transfers_keep_their_total(tmp_path):
    async def transfer(*keys):
        done = 0
        while done < 5:
            seen = await store.get_many(keys)
            a, b, c = map(int, seen)
            assert a + b + c == 0
            with suppress(ConditionFailed):
                writes = [(keys[0], b"%d" % (a - 1)), (keys[1], b"%d" % (b + 1))]
                await store.batch(writes, expect=dict(zip(keys, seen, strict=True)))
                done += 1

    async with ready(tmp_path) as (served, http), Client([served.http]) as store:
        await store.batch((key, b"0") for key in (b"a", b"h", b"z"))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(transfer, b"a", b"h", b"z")
            nursery.start_soon(transfer, b"z", b"h", b"a")
        assert await store.get_many([b"a", b"h", b"z", b"none"]) == [b"-5", b"10", b"-5", None]
        counters = (await http.get("/admin/status")).json()["statistics"]["transactions"]
        assert counters["commits"] > 10
        assert (
            f"multiraft_transaction_commits_total {counters['commits']}" in (await http.get("/metrics")).text
        )


async def test_a_refused_batch_changes_nothing(tmp_path):
    refused = [
        ([], 400, "must be an object"),
        ({"writes": WRITES, "unless": []}, 400, "unless: no such field"),
        ({"writes": WRITES, "if": None}, 400, "if: must be a list"),
        ({"writes": WRITES, "if": [{"key": "a"}]}, 400, "if[0].value: is missing"),
        ({"writes": WRITES, "reads": ["a"]}, 400, "cannot be combined"),
        ({"writes": WRITES * 5001}, 400, "at most 10000"),
        ({"writes": WRITES, "if": [{"key": str(n), "value": None} for n in range(9999)]}, 413, "10000 keys"),
        ({"writes": [*WRITES, {"op": "put", "key": "q", "value": "AAAA" * 400_000}]}, 413, "proposal"),
        ({"writes": WRITES, "if": [{"key": "a", "value": None}, {"key": "h", "value": ""}]}, 412, "if[1]"),
        ({"reads": ["a", ""]}, 400, "reads[1]"),
        ({"reads": ["a", "h"]}, 409, "hash"),
        ({"reads": ["z"] * 100}, 413, "64 MiB"),
    ]
    async with ready(tmp_path) as (served, http):
        await served.db.call(hashes.set_fields, b"h", b"f", b"v")
        await served.db.put(b"z", bytes(1_000_000))
        for body, status, reason in refused:
            answer = await http.post("/batch", json=body)
            assert failure(answer)[::2] == (status, "no")
            assert reason in answer.text
        foreign = await http.post("/batch", json={"writes": WRITES}, headers={"Origin": "http://example.com"})
        assert foreign.status_code == 403
        assert [key async for key, _ in served.db.scan()] == [b"h", b"z"]


async def test_a_batch_needs_the_token(tmp_path):
    async with (
        open_kv(config(tmp_path), access=HttpAccess(token="t" * 32)) as served,
        Client([served.http]) as store,
    ):
        with pytest.raises(StoreRefused, match="http_token"):
            await store.get_many([b"a"])


@asynccontextmanager
async def losing_replies(served):
    """A proxy that passes one request on, overwrites its key once it is applied, and hangs up."""

    async def forward(source, target):
        async for data in source:
            await target.send_all(data)

    async def serve(stream):
        async with await dial(served) as upstream, trio.open_nursery() as nursery:
            nursery.start_soon(forward, stream, upstream)
            await upstream.receive_some()
            await served.db.put(b"a", b"later")
            nursery.cancel_scope.cancel()

    listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(trio.serve_listeners, serve, listeners)
        yield f"127.0.0.1:{listeners[0].socket.getsockname()[1]}"
        nursery.cancel_scope.cancel()


async def test_a_retry_after_a_lost_reply_does_not_undo_a_later_write(tmp_path):
    async with ready(tmp_path) as (served, _), losing_replies(served) as proxy:
        async with Client([proxy, served.http]) as store:
            for _ in range(2):  # as a batch, and then as a PUT
                await store.put(b"a", b"first")
                assert await store.get(b"a") == b"later"
                store._failover.failed(f"http://{served.http}")
        async with Client([proxy, served.http], retry_writes=False) as store:
            with pytest.raises(OutcomeUnknown):
                await store.put(b"a", b"first")


async def test_a_value_that_leaves_no_room_for_an_idempotency_key_is_still_written(tmp_path):
    async with ready(tmp_path, max_proposal_bytes=10_000) as (served, _), Client([served.http]) as store:
        await store.put(b"a", bytes(9980))
        assert await store.get(b"a") == bytes(9980)


async def test_replies_match_the_openapi_description(tmp_path):
    async with ready(tmp_path) as (_, http):
        described = (await http.get("/openapi.json")).json()
        for method, path, body in (
            ("post", "/kv", WRITES),
            ("get", "/kv", None),
            ("post", "/batch", {"reads": ["a", "z"]}),
            ("post", "/batch", {"if": [{"key": "a", "value": None}], "writes": WRITES}),
        ):
            operation, answer = described["paths"][path][method], await http.request(method, path, json=body)
            reply = operation["responses"][str(answer.status_code)]
            assert [*answer.json()] == reply["content"]["application/json"]["schema"]["required"]
