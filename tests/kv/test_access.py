"""Credentials, Host names and limits of the HTTP port, on the fast path and in the HTTP server."""

import json
import socket
from contextlib import AsyncExitStack, asynccontextmanager

import cbor2
import httpx
import pytest
import trio

from multiraft.admin import memory
from multiraft.admin.json_body import ITEMS_MAX, load_json
from multiraft.admin.web import HttpApp
from multiraft.client import Client, StoreRefused
from multiraft.kv.config import HttpAccess
from multiraft.kv.serve import open_kv
from multiraft.transport.visits import Visit
from tests.kv import test_single as raw
from tests.kv.hosts import config

TOKEN = "a-token-for-the-keys"
BEARER = {"Authorization": f"Bearer {TOKEN}"}
ROUTES = [
    ("PUT", "/kv/k"),
    ("GET", "/kv/k"),
    ("HEAD", "/kv/k"),
    ("DELETE", "/kv/k"),
    ("GET", "/kv"),
    ("POST", "/kv"),
]


@asynccontextmanager
async def store(path, access=None, **fields):
    async with (
        open_kv(config(path, **fields), access=access) as served,
        Client([served.http], http_token=TOKEN, patience_s=60, attempt_s=60) as client,
    ):
        await client.put(b"k", b"v")
        yield served, client


def connect(served, http2=False):
    return httpx.AsyncClient(
        base_url=f"http://{served.http}",
        http1=not http2,
        http2=http2,
        trust_env=False,
        verify=False,
        timeout=60,
    )


async def ask(served, method, path, headers=None, http2=False):
    """Each request has a connection of its own, so it starts on the fast path."""
    async with connect(served, http2) as http:
        return await http.request(method, path, headers=headers, content=b"[]" if method == "POST" else None)


@pytest.mark.parametrize("http2", [False, True])
async def test_token_guards_every_route(tmp_path, http2):
    admin = "a-token-for-the-admin"
    async with store(tmp_path, HttpAccess(token=TOKEN), admin_token=admin) as (served, client):
        for method, path in ROUTES:
            for wrong in (None, f"Bearer {admin}", f"Bearer {TOKEN}x", TOKEN, b"Bearer \xff"):
                reply = await ask(served, method, path, wrong and {"Authorization": wrong}, http2)
                assert reply.status_code == 401, (method, path, wrong)
                assert reply.headers["www-authenticate"].startswith("Bearer")
        assert await client.get(b"k") == b"v"
        for method, path in ROUTES:
            assert (await ask(served, method, path, BEARER | {"Host": "any.example"}, http2)).is_success
        assert (await ask(served, "GET", "/admin/groups", BEARER)).status_code == 401
        async with connect(served, http2) as http:  # a proxy shares one connection between its clients
            assert (await http.put("/kv/k", headers=BEARER)).status_code == 204
            assert (await http.get("/kv/k")).status_code == 401


async def test_client_reads_its_token_from_a_file(tmp_path):
    (tmp_path / "token").write_text(f"{TOKEN}\r\n", encoding="utf-16")
    async with store(tmp_path / "data", HttpAccess(token=TOKEN)) as (served, _):
        async with Client([served.http], http_token_file=tmp_path / "token") as client:
            assert await client.get(b"k") == b"v"
        async with Client([served.http]) as client:
            with pytest.raises(StoreRefused, match=r"kv\.http_token"):
                await client.get(b"k")


@pytest.mark.parametrize("listed", [(), ("Store.example", "*.svc.example")])
async def test_foreign_host_names_are_refused(tmp_path, listed):
    async with store(tmp_path, HttpAccess(allowed_hosts=listed)) as (served, _):
        for name in ("site.example:80", "127.0.0.1.site.example", "localhost.example", "xsvc.example"):
            for method, path in ROUTES:
                reply = await ask(served, method, path, {"Host": name})
                assert reply.status_code == 403
            assert "kv.http_allowed_hosts" in reply.text
        for name in ("192.0.2.1", "[::1]", "[::1]:80", "LOCALHOST.:1", "a.localhost", socket.gethostname()):
            assert (await ask(served, "GET", "/kv/k", {"Host": name})).content == b"v"
        for name in ("store.example:443", "a.b.svc.example"):
            assert (await ask(served, "GET", "/kv/k", {"Host": name})).is_success == bool(listed)


@pytest.mark.parametrize("token", [None, TOKEN])
async def test_admin_api_behind_a_proxy_needs_a_token(tmp_path, token):
    async with store(tmp_path, admin_token=token) as (served, _):
        for header in ("Forwarded", "Via", "X-Forwarded-For", "X-Forwarded-Proto", "X-Real-IP"):
            reply = await ask(served, "GET", "/admin/groups", BEARER | {header: "x"})
            assert reply.status_code == (200 if token else 403)
            assert token or "admin_token" in reply.text


async def test_proxy_headers_and_the_token_stay_on_the_fast_path(tmp_path, monkeypatch):
    slow = []
    serve = HttpApp.__call__

    async def counting(app, scope, *rest):
        slow.append(scope["path"])
        await serve(app, scope, *rest)

    async with store(tmp_path, HttpAccess(token=TOKEN)) as (served, _):
        monkeypatch.setattr(HttpApp, "__call__", counting)
        names = ("X-Forwarded-For", "X-Forwarded-For", "Via", "Sec-Fetch-Mode", "X-Request-Id", "Cookie")
        headers = [*BEARER.items(), *((name, "x") for name in names)]
        for method in ("PUT", "GET", "DELETE"):
            assert (await ask(served, method, "/kv/k", headers)).is_success
        assert (await ask(served, "PUT", "/kv/if", [*headers, ("If-Match", "x")])).status_code == 400
    assert slow == ["/kv/if"]


async def test_keys_that_look_like_paths(tmp_path):
    keys = [b".", b"..", b"...", b"./k", b"a/../k", b"/", b"%2E", b"?", b"#", b"../admin/status"]
    async with store(tmp_path) as (_, client):
        for key in keys:
            assert await client.get(key) is None
            await client.put(key, key)
            assert await client.get(key) == await client.get(key, stale=True) == key
        assert [key async for key, _ in client.scan()] == sorted([b"k", *keys])
        for key in keys:
            await client.delete(key)
        assert [row async for row in client.scan()] == [(b"k", b"v")]


@pytest.mark.slow
@pytest.mark.parametrize("headers", [b"", raw.ELSEWHERE])
async def test_idle_timeout_closes_connections(tmp_path, headers):
    async with store(tmp_path, http_idle_timeout_s=1) as (served, _), await raw.dial(served) as stream:
        await stream.send_all(raw.request("GET", "/kv/k", headers=headers))
        assert (await raw.Client(stream).answer())[2] == b"v"
        with trio.fail_after(25):
            assert await stream.receive_some() == b""


@pytest.fixture
def budgets(monkeypatch):
    """Shrinks the reply budget, and records the peak use of each."""
    peaks = {}
    reserve = memory.Pool.try_reserve

    def recording(budget, *arguments):
        fits = reserve(budget, *arguments)
        if isinstance(arguments[0].connection, Visit):  # a reply, not a request
            peaks[budget] = max(peaks.get(budget, 0), budget.used)
        return fits

    monkeypatch.setattr(memory.Pool, "try_reserve", recording)
    monkeypatch.setattr(memory, "POOL_BYTES", 1_000_000)
    monkeypatch.setattr(memory, "CONNECTION_BYTES", 400_000)
    return peaks


async def until(condition):
    with trio.fail_after(30):
        while not condition():  # noqa: ASYNC110 - there is no event for it
            await trio.sleep(0.01)


@pytest.mark.parametrize(("http2", "limit"), [(False, 1_000_000), (True, 400_000)])
async def test_large_replies_wait_for_space(tmp_path, budgets, monkeypatch, http2, limit):
    monkeypatch.setattr(memory, "STALL_S", 60)
    value = bytes(200_000)

    async def get():
        assert (await http.get("/kv/large")).content == value

    async with store(tmp_path) as (served, client), connect(served, http2) as http:
        await client.put(b"large", value)
        async with trio.open_nursery() as nursery:
            for _ in range(30):
                nursery.start_soon(get)
        ((budget, peak),) = budgets.items()
        assert 0 < peak <= limit
        await until(lambda: budget.used == 0)


@pytest.mark.slow
@pytest.mark.parametrize("headers", [b"", raw.ELSEWHERE])
async def test_clients_that_do_not_read_give_way(tmp_path, budgets, monkeypatch, headers):
    monkeypatch.setattr(memory, "STALL_S", 0.5)
    value = bytes(1_000_000)
    async with store(tmp_path) as (served, client):
        await client.put(b"large", value)
        async with AsyncExitStack() as stack:
            for _ in range(2):
                stream = await stack.enter_async_context(await raw.dial(served))
                await stream.send_all(raw.request("GET", "/kv/large", headers=headers) * 50)
            for _ in range(20):
                assert await client.get(b"large") == value
        ((budget, peak),) = budgets.items()
        assert peak == len(value)
        await until(lambda: budget.used == 0)


@pytest.mark.parametrize(
    "data",
    [b"GET /ready HTTP/1.1\r\nHost: localhost\r\n\r\n", raw.request("GET", "/kv") * 50],
    ids=["idle", "pipelined"],
)
async def test_closed_connections_do_not_wait_for_the_idle_timeout(tmp_path, data):
    def connections(task):
        children = (child for nursery in task.child_nurseries for child in nursery.child_tasks)
        return task.name.endswith("_run_handler") + sum(map(connections, children))

    task = trio.lowlevel.current_task()
    async with store(tmp_path) as (served, client):
        await client.put(b"large", bytes(500_000))
        before = connections(task)
        async with await raw.dial(served) as stream, connect(served, http2=True) as http:
            await stream.send_all(data)
            await stream.receive_some()
            await http.get("/kv/k")
            assert connections(task) == before + 2
        await until(lambda: connections(task) == before)


def test_json_limits():
    for body, reason in (
        (b"[" + b"[]," * ITEMS_MAX + b"0]", "items"),
        (b'["\\\\",' + b"0," * ITEMS_MAX + b'""]', "items"),
        (b"[" * 400_000, "nested"),
        (b"9" * 4000, "digits"),
    ):
        with pytest.raises(ValueError, match=reason):
            load_json(body)
    punctuation = ['\\"' + "[{," * ITEMS_MAX]
    assert load_json(json.dumps(punctuation).encode("utf-8-sig")) == punctuation


async def test_cbor_bodies_with_tags_or_too_many_items_are_refused(tmp_path):
    writes = [{"op": "put", "key": b"k", "value": b"repeated"}] * 2
    headers = {"Content-Type": "application/cbor"}
    async with store(tmp_path) as (served, client), connect(served) as http:
        for body, reason in (
            (cbor2.dumps(writes, string_referencing=True), "tag"),
            (cbor2.dumps(writes, value_sharing=True), "tag"),
            (cbor2.dumps(cbor2.CBORTag(30, [1, 2])), "tag"),
            (b"\x9f" + b"\x80" * 1_000_000 + b"\xff", "items"),
            (b"\x81" * 100 + b"\0", "depth"),
        ):
            reply = await http.post("/kv", content=body, headers=headers)
            assert reply.status_code == 400
            assert reason in reply.json()["reason"]
        assert await client.get(b"k") == b"v"
        await http.post("/kv", content=cbor2.dumps(writes, indefinite_containers=True), headers=headers)
        assert await client.get(b"k") == b"repeated"
