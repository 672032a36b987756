"""The HTTP and Redis front ends never report an applied write as not applied, and never repeat it."""

from functools import partial
from types import SimpleNamespace

import cbor2
import httpx
import pytest
import trio

from multiraft import OutcomeUnknown, StorageFailed
from multiraft.errors import fresh
from multiraft.kv import serve
from multiraft.kv.config import RedisPort
from multiraft.kv.redis.commands.plan import Plan
from multiraft.ranges import Database, Pipeline
from tests.kv.hosts import open_one, wait_ready
from tests.ranges.hosts import until
from tests.ranges.simulated_cluster import UNKNOWN

pytestmark = pytest.mark.slow

IN_DOUBT = [StorageFailed("injected"), *UNKNOWN]
WRITES = [{"op": "put", "key": key, "value": b"new"} for key in (b"a", b"z")]
REQUESTS = [
    ("PUT", "/kv/a", "new"),
    ("DELETE", "/kv/a", None),
    ("POST", "/kv", WRITES[:1]),
    ("POST", "/batch", {"writes": WRITES}),
    ("POST", "/batch", {"writes": WRITES, "if": [{"key": b"a", "value": b"0"}]}),
]
COMMANDS = (
    "SET a 1, SET a 1 GET, SETEX a 99 1, INCR a, APPEND a 1, GETDEL a, GETEX a EX 99, EXPIRE a 99, DEL a, "
    "DEL a z, MSET a 1 z 1, MSETNX b 1 z 1, RENAME a z, COPY a z, HSET z f 1, ZADD z 1 m, LPOP list, "
    "BLPOP list 0, LMOVE list z LEFT LEFT, BLMOVE list z LEFT LEFT 0, SPOP set, SMOVE set z m, "
    "SUNIONSTORE z set, MULTI;GET z;INCR a;EXEC, MULTI;RENAME a z;GET a;EXEC, FLUSHALL, "
    "EVAL redis.call([[incr]],KEYS[1]) 1 a"
)


class Store:
    """While `error` is set, it replaces the result of each request to the database that changes a key."""

    def __init__(self, db, nursery):
        self.db, self.nursery, self.error = db, nursery, None

    async def fail_with(self, error):
        self.error, self.applied, self._before = error, 0, await self._versions()

    async def _versions(self):
        return [await self.db.watch(key) for key in (b"a", b"z", b"list", b"set")]

    async def _spoil(self, result):
        if self.error is not None and (versions := await self._versions()) != self._before:
            self.applied, self._before = self.applied + 1, versions
            raise fresh(self.error)
        return result

    def awaited(self, real):
        async def method(*arguments, **options):
            return await self._spoil(await real(*arguments, **options))

        return method

    def submitted(self, real):
        async def finish(waiter, result):
            try:
                waiter.resolve(await self._spoil(result))
            except type(self.error) as error:
                waiter.fail(error)

        def method(*arguments, **options):
            *rest, waiter = arguments
            resolve = partial(self.nursery.start_soon, finish, waiter)
            real(*rest, SimpleNamespace(resolve=resolve, fail=waiter.fail), **options)

        return method


@pytest.fixture
async def store(tmp_path, monkeypatch, nursery):
    async with open_one(tmp_path, redis=RedisPort(address="127.0.0.1:0")) as (served, client):
        await wait_ready(client)
        store = Store(served.db, nursery)
        store.served, store.http2 = served, client
        for name in ("batch", "call", "transact", "clear"):
            monkeypatch.setattr(Database, name, store.awaited(getattr(Database, name)))
        for name in ("put", "put_many", "batch"):
            monkeypatch.setattr(Pipeline, name, store.submitted(getattr(Pipeline, name)))
        yield store


def http1_beside(client):
    return httpx.AsyncClient(base_url=client.base_url, trust_env=False, verify=False, timeout=60)


async def test_http_says_maybe(store):
    async with http1_beside(store.http2) as http1:
        cases = [(http1, REQUESTS[0], error) for error in IN_DOUBT]
        cases += [(client, each, OutcomeUnknown()) for client in (http1, store.http2) for each in REQUESTS]
        for client, (method, path, body), error in cases:
            await store.db.put(b"a", b"0")
            await store.fail_with(error)
            headers = {"Content-Type": "application/cbor"}
            answer = await client.request(method, path, content=body and cbor2.dumps(body), headers=headers)
            told = cbor2.loads(answer.content)["results"][0] if path == "/kv" else answer.json()
            assert answer.status_code == (207 if path == "/kv" else 503), error
            assert (told["applied"], store.applied) == ("maybe", 1), (method, path, error)


async def test_an_internal_error_says_maybe(store):
    await store.fail_with(MemoryError())
    answer = await store.http2.put("/kv/a", content=b"1")
    assert (answer.status_code, answer.json()["applied"], store.applied) == (500, "maybe", 1)


async def test_an_http_timeout_says_maybe(tmp_path, monkeypatch):
    def unanswered(real):
        return lambda *arguments, **options: real(*arguments[:-1], waiter, **options)

    results = []
    waiter = SimpleNamespace(resolve=results.append)
    monkeypatch.setattr(serve, "REQUEST_TIMEOUT_S", 0.1)
    monkeypatch.setattr(serve, "make_app", partial(serve.make_app, request_timeout_s=0.1))
    for name in ("put", "put_many"):
        monkeypatch.setattr(Pipeline, name, unanswered(getattr(Pipeline, name)))
    async with open_one(tmp_path) as (_, http2), http1_beside(http2) as http1:
        await wait_ready(http2)
        for client in (http1, http2):
            told = (await client.delete("/kv/a")).json()
            assert (told["error"], told["applied"]) == ("timeout", "maybe")
        await until(lambda: len(results) == 2)


async def test_redis_says_unknown(store):
    async def last_reply(commands):
        await stream.send_all(f"{commands};PING;".replace(";", "\r\n").encode())
        data = b""
        while not data.endswith(b"+PONG\r\n"):
            data += await anext(stream)
        return data.splitlines()[-2]

    host, port = store.served.redis.split(":")
    cases = [("INCR a", error) for error in [*IN_DOUBT, MemoryError()]]
    cases += [(each, OutcomeUnknown()) for each in COMMANDS.split(", ")]
    async with await trio.open_tcp_stream(host, int(port)) as stream:
        for commands, error in cases:
            store.error = None
            await last_reply("DEL z;SET a 0;RPUSH list 1 2;SADD set m n")
            await store.fail_with(error)
            reply = await last_reply(commands)
            assert (reply.split()[0], store.applied) == (b"-UNKNOWN", 1), (commands, error, reply)


async def test_a_bug_in_one_commands_reply_spares_the_host(tmp_path, monkeypatch, unexpected):
    def broken(*_):
        raise RuntimeError("injected")

    monkeypatch.setattr(Plan, "reply", broken)
    async with open_one(tmp_path, redis=RedisPort(address="127.0.0.1:0")) as (served, client):
        await wait_ready(client)
        host, port = served.redis.split(":")
        async with await trio.open_tcp_stream(host, int(port)) as stream:
            await stream.send_all(b"RPUSH list x\r\nBLPOP list 0\r\nSET a 1\r\nPING\r\n")
            data = b""
            while not data.endswith(b"+PONG\r\n"):
                data += await anext(stream)
    assert [line.split()[0] for line in data.splitlines()] == [b"-UNKNOWN", b"-UNKNOWN", b"+OK", b"+PONG"]
    assert len(unexpected) == 2
    unexpected.clear()
