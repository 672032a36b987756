"""A request's body is stored whole or not at all. CI runs this with the oldest and the newest libraries."""

import json
import random
from base64 import b64encode
from itertools import product

import cbor2
import h2.connection
import h2.events
import httpx
import pytest
import trio

from multiraft.kv.config import RedisPort
from multiraft.ranges import connect
from multiraft.remote import wire
from tests.kv.hosts import open_one, wait_ready
from tests.kv.test_single import Client, dial

pytestmark = [pytest.mark.slow, pytest.mark.smoke]

WRITES = [{"op": "put", "key": "k", "value": "bmV3"}]
JSON = "application/json"
REQUESTS = [
    ("PUT", "/kv/k", "text/plain", b"new"),
    ("PUT", "/kv/k", "text/plain", bytes(100_000)),
    ("PUT", "/kv/k", "text/plain", b""),
    ("DELETE", "/kv/k", "text/plain", b""),
    ("POST", "/kv", JSON, json.dumps(WRITES).encode()),
    ("POST", "/batch", JSON, json.dumps({"writes": WRITES}).encode()),
    ("POST", wire.PATH, wire.MEDIA_TYPE, cbor2.dumps(["boundaries"])),
    ("POST", "/admin/groups/1/snapshot", JSON, b"{}"),
]
"""Each body is valid by itself, so only its announced length tells that something is missing."""


async def test_values_of_every_size_are_stored_whole(tmp_path):
    """Large bodies, chunked ones and HTTP/2 take another path than small requests over HTTP/1.1."""

    async def chunks(value):
        yield value[:3]
        yield value[3:]

    async with (
        open_one(tmp_path) as (served, http_2),
        httpx.AsyncClient(base_url=http_2.base_url, timeout=60, trust_env=False, verify=False) as http_1,
    ):
        await wait_ready(http_2)
        cases = product((http_1, http_2), (5, 100_000, 700_000), ("plain", "chunked", "batch"), (False, True))
        for number, (http, size, form, has_key) in enumerate(cases):
            value = random.Random(number).randbytes(size)
            headers = {"Idempotency-Key": str(number)} if has_key else {}
            if form == "batch":
                writes = [{"op": "put", "key": "k", "value": b64encode(value).decode()}]
                reply = await http.post("/batch", json={"writes": writes}, headers=headers)
            else:
                content = value if form == "plain" else chunks(value)
                reply = await http.put("/kv/k", content=content, headers=headers)
            assert reply.is_success, reply.text
            is_whole = (await http.get("/kv/k")).content == value
            assert is_whole, (reply.http_version, size, form, has_key)
        async with connect([served.http]) as db:
            await db.put(b"k", value[::-1], idempotency_key=b"remote")
            assert await db.get(b"k") == value[::-1]


def head(method, path, kind, *fields):
    return "\r\n".join(
        [f"{method} {path} HTTP/1.1", "Host: localhost", f"Content-Type: {kind}", *fields, "\r\n"]
    )


async def half_close(stream, data):
    """Returns all that the host sends until it closes the connection."""
    await stream.send_all(data)
    await stream.send_eof()
    return b"".join([each async for each in stream])


async def closed_early(stream, method, path, kind, body):
    start = head(method, path, kind, f"Content-Length: {len(body) + 1}")
    assert (await half_close(stream, start.encode() + body))[9:12] in (b"", b"400")


async def without_last_chunk(stream, method, path, kind, body):
    start = head(method, path, kind, "Transfer-Encoding: chunked").encode()
    chunk = b"%x\r\n%b\r\n" % (len(body), body) if body else b""
    assert (await half_close(stream, start + chunk))[9:12] in (b"", b"400")


async def chunked_with_a_length(stream, method, path, kind, body):
    start = head(method, path, kind, f"Content-Length: {len(body) + 1}", "Transfer-Encoding: chunked")
    chunk = b"%x\r\n%b\r\n" % (len(body), body) if body else b""
    await stream.send_all(start.encode() + chunk + b"0\r\n\r\n")
    status, _, reply = await Client(stream).answer()
    assert (status[9:12], b"Content-Length announced" in reply) == (b"400", True)


async def http2(stream, method, path, kind, body, *, trailers):
    connection, body = h2.connection.H2Connection(), body[:16_000]  # one frame
    connection.initiate_connection()
    fields = {":method": method, ":path": path, ":scheme": "http", ":authority": "localhost"}
    fields |= {"content-type": kind, "content-length": str(len(body) + 1)}
    connection.send_headers(1, [*fields.items()], end_stream=not body)
    if body:
        connection.send_data(1, body, end_stream=not trailers)
        if trailers:
            connection.send_headers(1, [("done", "yes")], end_stream=True)
    await stream.send_all(connection.data_to_send())
    async for data in stream:
        for event in connection.receive_data(data):
            if isinstance(event, h2.events.ResponseReceived):
                assert dict(event.headers)[b":status"] == b"400"
            if isinstance(event, (h2.events.StreamEnded, h2.events.StreamReset)):
                return


async def test_a_short_body_is_never_stored(tmp_path):
    async with open_one(tmp_path, redis=RedisPort(address="127.0.0.1:0")) as (served, http):
        await wait_ready(http)
        assert (await http.put("/kv/k", content=b"old")).status_code == 204
        for request in REQUESTS:
            for send, options in (
                (closed_early, {}),
                (without_last_chunk, {}),
                (chunked_with_a_length, {}),
                (http2, {"trailers": False}),
                (http2, {"trailers": True}),
            ):
                async with await dial(served) as stream:
                    await send(stream, *request, **options)
                assert (await http.get("/kv/k")).content == b"old", (send.__name__, request[:2])
        for size in (3, 100_000):
            command = b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$%d\r\n%b\r\n" % (size + 3, bytes(size))
            async with await trio.open_tcp_stream("127.0.0.1", int(served.redis.split(":")[1])) as stream:
                assert await half_close(stream, command) == b""
            assert (await http.get("/kv/k")).content == b"old"
