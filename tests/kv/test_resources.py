"""Memory, connections and disk space of a store on real sockets: no client takes all, and all come back."""

import gc
import os
import socket
import threading
import tracemalloc
from base64 import b64encode
from contextlib import AsyncExitStack, asynccontextmanager, suppress

import pytest
import redis
import trio

from multiraft import ranges
from multiraft.admin import memory, serve, web
from multiraft.cli import main
from multiraft.kv.config import HttpAccess, RedisPort
from multiraft.kv.http.bodies import CBOR, JSON, Format
from multiraft.kv.http.values import CHUNK_BYTES, reply_bytes_max, values_reply
from multiraft.kv.redis import connection, intake, sandbox, wire
from multiraft.ranges.model import effects
from multiraft.ranges.requests import tasks
from multiraft.transport import visits
from tests.kv import test_single as raw
from tests.kv.hosts import open_one, wait_ready
from tests.kv.test_access import BEARER, TOKEN, ask, connect, store, until

VALUE = os.urandom(1_000_000)
in_thread = trio.to_thread.run_sync


@pytest.fixture
def budget(monkeypatch):
    made = memory.MemoryBudget()
    monkeypatch.setattr(web, "MemoryBudget", lambda: made)
    monkeypatch.setattr(memory, "STALL_S", 60)
    monkeypatch.setattr(memory, "ADMIT_S", 60)
    return made


@asynccontextmanager
async def with_redis(path):
    async with open_one(path, redis=RedisPort(address="127.0.0.1:0")) as (served, http):
        await wait_ready(http)
        with redis.Redis.from_url(f"redis://{served.redis}", socket_timeout=60) as client:
            yield served, client


async def all_returned(budget):
    await until(lambda: not (budget.held or budget.running.used or budget.replies.used))


@pytest.mark.parametrize("form", [Format(JSON), Format(CBOR)])
@pytest.mark.parametrize("values", [[], [None], [b"", None, VALUE, VALUE[:CHUNK_BYTES], *[b"ab"] * 30]])
async def test_a_streamed_reply_equals_the_whole_one(form, values):
    reply = values_reply(values, form)
    chunks = [each async for each in reply.response]
    whole = form.dumps({"values": [None if each is None else form.value(each) for each in values]})
    assert b"".join(chunks) == whole
    assert max(map(len, chunks)) < 3 * CHUNK_BYTES
    size = sum(len(each or b"") for each in values)
    assert reply.content_length == len(whole) <= reply_bytes_max(size, len(values), form)


async def test_large_reads_of_all_front_ends_wait_for_the_same_memory(tmp_path, budget):
    keys, other = ["a", "z"] * 3, memory.Reservation()

    async def batch():
        reply = await http.post("/batch", json={"reads": keys})
        assert reply.json() == {"values": [b64encode(VALUE).decode()] * 6}

    def mget(transaction):
        pipeline = client.pipeline(transaction).mget(keys).exists("a").mget(keys)
        assert pipeline.execute() == [[VALUE] * 6, 1, [VALUE] * 6]

    async with with_redis(tmp_path) as (served, client), connect(served) as http:
        for key in "az":
            await in_thread(client.set, key, VALUE)
        assert budget.replies.try_reserve(other, 60 << 20)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(batch)
            nursery.start_soon(in_thread, mget, True)
            nursery.start_soon(in_thread, mget, False)
            await until(lambda: len(budget.replies.waiting) == 3)
            assert (await http.get("/kv/a")).content == await in_thread(client.get, "a") == VALUE
            budget.replies.release(other)
        await all_returned(budget)


async def test_operations_on_many_elements_take_turns(tmp_path, budget, monkeypatch):
    monkeypatch.setattr("multiraft.kv.redis.budget.FEW_FIELDS", 10)
    async with with_redis(tmp_path) as (_, client):
        await in_thread(client.pipeline().sadd("many", *range(20)).sadd("few", 1).execute)
        await budget.admit(other := memory.Reservation(), 60 << 20)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(in_thread, client.sunion, "few", "many")
            nursery.start_soon(in_thread, client.sort, "many")
            for _ in range(sandbox.PROCESSES_MAX):
                nursery.start_soon(in_thread, client.eval, "return redis.call('SORT', 'many')", 0)
            await until(lambda: len(budget.running.waiting) == 2 + sandbox.PROCESSES_MAX)
            assert await in_thread(client.eval, "return 1", 0) == 1
            assert await in_thread(client.sinter, "many", "few") == {b"1"}
            budget.running.release(other)
        await all_returned(budget)


async def test_a_large_request_without_a_turn_is_not_applied(tmp_path, budget, monkeypatch):
    body, other = [{"op": "put", "key": "k", "value": b64encode(VALUE).decode()}], memory.Reservation()
    async with store(tmp_path) as (served, client), connect(served) as http:
        await budget.admit(other, 60 << 20)
        monkeypatch.setattr(memory, "ADMIT_S", 0.01)
        reply = await http.post("/kv", json=body)
        assert (reply.status_code, reply.json()["applied"], await client.get(b"k")) == (503, "no", b"v")
        budget.running.release(other)
        assert (await http.post("/kv", json=body)).status_code == 200
        await all_returned(budget)


async def test_redis_clients_take_turns_instead_of_exceeding_the_limit(tmp_path, budget, monkeypatch):
    monkeypatch.setattr(intake, "TOTAL_REQUEST_BYTES_HIGH", 100_000)
    monkeypatch.setattr(connection, "TOTAL_REQUEST_BYTES_MAX", 10_000_000)

    async def write(stream):
        await stream.send_all(b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$1000000\r\n%b\r\n" % VALUE)
        assert await stream.receive_some() == b"+OK\r\n"

    async with with_redis(tmp_path) as (served, _), AsyncExitStack() as stack:
        port = int(served.redis.rpartition(":")[2])
        stalled, *streams = [
            await stack.enter_async_context(await trio.open_tcp_stream("127.0.0.1", port)) for _ in range(21)
        ]
        await stalled.send_all(b"*1\r\n$1000000\r\n" + VALUE[:200_000])
        async with trio.open_nursery() as nursery:
            for stream in streams:
                nursery.start_soon(write, stream)
        await stalled.aclose()
        await all_returned(budget)


@pytest.mark.parametrize("path", ["/db/v1", "/batch", "/admin/groups"])
async def test_bodies_without_the_token_take_no_memory(tmp_path, budget, path):
    sizes, hold = [], budget.try_hold
    budget.try_hold = lambda size, own=0: sizes.append(size) or hold(size, own)
    async with (
        store(tmp_path, HttpAccess(token=TOKEN), admin_token=TOKEN) as (served, _),
        connect(served) as http,
    ):
        sizes.clear()
        assert (await http.post(path, content=VALUE)).status_code == 401
        assert sum(sizes) <= memory.SMALL_BYTES
        assert (await http.put("/kv/k", content=VALUE, headers=BEARER)).status_code == 204
        assert sum(sizes) >= len(VALUE)


@pytest.mark.parametrize("path", ["/changes", "/admin/events"])
async def test_streams_leave_connections_for_requests(tmp_path, monkeypatch, path):
    async def follow():
        stream = await stack.enter_async_context(await raw.dial(served))
        await stream.send_all(raw.request("GET", path))
        return int((await stream.receive_some())[9:12])

    monkeypatch.setattr(serve, "CONNECTIONS_MAX", 12)
    async with store(tmp_path) as (served, client), AsyncExitStack() as stack:
        await client.retain_changes(b"", None, 600)
        assert [await follow() for _ in range(13)] == [200] * 9 + [503] * 4
        assert (await ask(served, "GET", "/health")).status_code == 200
        assert (await ask(served, "PUT", "/kv/k")).status_code == 204
        await stack.aclose()
        with trio.fail_after(30):
            while await follow() != 200:  # noqa: ASYNC110 - there is no event for it
                await trio.sleep(0.05)


async def test_websockets_count_as_streams_and_further_clients_use_post(tmp_path, monkeypatch):
    headers = (
        b"Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n"
        b"Sec-WebSocket-Key: %b\r\nSec-WebSocket-Protocol: multiraft.db.1\r\n" % b64encode(bytes(16))
    )
    monkeypatch.setattr(serve, "CONNECTIONS_MAX", 16)
    async with store(tmp_path) as (served, _), AsyncExitStack() as stack:
        for status in [101] * 12 + [503] * 2:
            stream = await stack.enter_async_context(await raw.dial(served))
            await stream.send_all(raw.request("GET", "/db/v1", headers=headers))
            assert int((await stream.receive_some())[9:12]) == status
        async with ranges.connect([served.http]) as db:
            assert await db.get(b"k") == b"v"


@pytest.mark.slow
@pytest.mark.parametrize("path", ["/kv/k", "/kv?start=k"])
async def test_clients_that_do_not_read_give_up_their_connections(tmp_path, budget, monkeypatch, path):
    def enter(self, stream, enter=visits.Visits.enter):
        entered.append(enter(self, stream))
        return entered[-1]

    entered = []
    monkeypatch.setattr(serve, "CONNECTIONS_MAX", 4)
    monkeypatch.setattr(visits, "STALL_S", 0.2)
    async with store(tmp_path) as (served, client), AsyncExitStack() as stack:
        await client.put(b"k", VALUE)
        monkeypatch.setattr(visits.Visits, "enter", enter)
        for _ in range(4):
            stream = await stack.enter_async_context(await raw.dial(served))
            await stream.send_all(raw.request("GET", path) * 50)
        await until(lambda: sum(each.is_stalled() for each in entered) == 4)
        assert (await ask(served, "GET", "/health")).status_code == 200
        await stack.aclose()
        await all_returned(budget)


async def test_status_shows_deleted_bytes_and_compact_returns_them(tmp_path, capsys):
    async def output(command):
        await in_thread(main.run, [command, "--host", served.http])
        return capsys.readouterr().out

    async with with_redis(tmp_path) as (served, client):
        for key in ("jobs", "jobs", "jobs", "kept"):
            await in_thread(client.rpush, key, VALUE)
        assert "takes 3.8 MiB" in await output("compact")
        await in_thread(client.delete, "jobs")
        await until(lambda: served.host.statistics().store["reclaimable_bytes"] > 3_000_000)
        assert "3.8 MiB on disk, about 2.9 MiB reclaimable" in await output("status")
        assert "freed 2.9 MiB" in await output("compact")
        assert "about 0.0 MiB reclaimable" in await output("status")
        assert await in_thread(client.lpop, "kept") == VALUE


@pytest.mark.plain
async def test_collections_are_copied_up_to_the_documented_size(tmp_path, monkeypatch):
    members = [b"user:%07d" % number for number in range(6000)]

    def run():
        client.sadd("set", *members)
        client.zadd("sorted", dict.fromkeys(members, 1))
        client.expire("set", 1000)
        limit = 2 * 12 * len(members)
        monkeypatch.setattr(effects, "BYTES_MAX", limit)
        monkeypatch.setattr("multiraft.ranges.model.calls.check_size.__defaults__", (limit,))
        client.rename("set", "a")
        assert (client.smembers("a"), client.exists("set"), client.ttl("a") > 0) == ({*members}, 0, True)
        assert client.pipeline().set("b", 1).rename("sorted", "b").zcard("b").execute()[-1] == 6000
        assert client.zunionstore("b", ["a", "b"]) == 6000
        assert client.zrange("b", 0, -1, withscores=True) == [(each, 2) for each in members]
        monkeypatch.setattr(effects, "BYTES_MAX", limit // 2)
        with pytest.raises(redis.ResponseError, match="at most"):
            client.rename("a", "b")
        assert (client.scard("a"), client.zcard("b")) == (6000, 6000)

    async with with_redis(tmp_path) as (_, client):
        await in_thread(run)


async def test_the_log_keeps_a_tail_of_bounded_size(tmp_path, monkeypatch):
    monkeypatch.setattr("multiraft.engine.snapshots.tails.TAIL_BYTES", 2_500_000)
    async with store(tmp_path) as (served, client):
        for _ in range(6):
            await client.put(b"k", VALUE)
        await served.host.groups[served.db.range_of(b"k")].snapshot()
        await until(lambda: served.host.statistics().log.live_bytes // len(VALUE) == 2)


async def test_a_transaction_that_turns_out_large_waits_for_memory_and_applies_once(tmp_path, budget):
    scripts = "redis.call('LRANGE', 'list', 0, -1)", "redis.call('SETRANGE', 'wide', 3000000, 'x')"
    async with with_redis(tmp_path) as (_, client):
        for _ in range(3):
            await in_thread(client.rpush, "list", VALUE)
        await budget.admit(other := memory.Reservation(), 60 << 20)
        async with trio.open_nursery() as nursery:
            for script in scripts:
                nursery.start_soon(in_thread, client.eval, f"redis.call('INCR', 'runs') {script}", 0)
            nursery.start_soon(in_thread, lambda: client.sort("list", alpha=True))
            await until(lambda: len(budget.running.waiting) == 3)
            assert await in_thread(client.eval, "return redis.call('INCR', 'runs')", 0) == 1
            budget.running.release(other)
        assert await in_thread(client.pipeline().get("runs").strlen("wide").execute) == [b"3", 3_000_001]
        await all_returned(budget)


async def test_small_requests_with_large_effects_commit_one_at_a_time(tmp_path):
    async with with_redis(tmp_path) as (served, client):
        (turns := served.db._local.coordinator._large).acquire_nowait()
        async with trio.open_nursery() as nursery:
            for key in "ab":
                nursery.start_soon(in_thread, client.setrange, key, 3_000_000, "x")
            await until(lambda: turns.statistics().tasks_waiting == 2)
            assert await in_thread(client.append, "a", "unlocked") == 8
            turns.release()
        assert await in_thread(client.pipeline().getrange("a", 0, 7).strlen("b").execute) == [
            b"unlocked",
            3_000_001,
        ]
        assert turns.value == 1


async def test_random_fields_have_their_large_values(tmp_path):
    fields = {b"%d" % size: VALUE[:size] for size in (0, 1, 300, 100_000)}
    async with with_redis(tmp_path) as (_, client):
        await in_thread(lambda: client.hset("hash", mapping=fields))
        found = await in_thread(client.eval, "return redis.call('HRANDFIELD', 'hash', 9, 'WITHVALUES')", 0)
        assert dict(zip(found[::2], found[1::2], strict=True)) == fields


async def test_replies_and_transactions_are_freed_without_the_garbage_collector(tmp_path):
    async with with_redis(tmp_path) as (served, client), connect(served) as http:
        assert served.db.range_of(b"a") != served.db.range_of(b"z")
        gc.collect()
        gc.set_debug(gc.DEBUG_SAVEALL)
        try:
            await in_thread(client.mset, {"a": VALUE, "z": VALUE})
            assert await in_thread(client.mget, "a", "z") == [VALUE] * 2
            assert (await http.post("/batch", json={"reads": ["a", "z"]})).is_success
            gc.collect()
            assert not {"Batch", "Later", "Attempt", "Rider"} & {type(each).__name__ for each in gc.garbage}
        finally:
            gc.set_debug(0)
            gc.garbage.clear()


async def send(served, stack, command):
    stream = await trio.open_tcp_stream("127.0.0.1", int(served.redis.rpartition(":")[2]))
    await stack.enter_async_context(stream)
    await stream.send_all(command + b"\r\n")
    return stream


async def test_waiting_redis_clients_leave_connections_for_producers(tmp_path, monkeypatch):
    monkeypatch.setattr("multiraft.kv.redis.port.CLIENTS_MAX", 32)
    async with with_redis(tmp_path) as (served, client), AsyncExitStack() as stack:
        for _ in range(29):
            subscriber = await send(served, stack, b"SUBSCRIBE a")
            assert b"subscribe" in await subscriber.receive_some()
        worker = await send(served, stack, b"BLPOP q 0")
        while not (await in_thread(client.info))["blocked_clients"]:
            await trio.lowlevel.checkpoint()
        for command in (b"BLPOP q 0", b"PSUBSCRIBE *"):
            replies = [each async for each in await send(served, stack, command)]
            assert b"".join(replies) == b"-ERR max number of blocked and subscribed clients reached\r\n"
        for command in (b"SUBSCRIBE b", b"UNSUBSCRIBE"):
            await subscriber.send_all(command + b"\r\n")
            assert (await subscriber.receive_some()).startswith(b"*3")
        assert (await (await send(served, stack, b"SUBSCRIBE a")).receive_some()).startswith(b"*3")
        await in_thread(client.rpush, "q", "job")
        assert b"job" in await worker.receive_some()


@pytest.mark.parametrize("command", [b"COPY from to", b"""EVAL "return redis.call('incr', 'to')" 0"""])
@pytest.mark.parametrize(("waited_long", "hung_up"), [(True, True), (True, False), (False, True)])
async def test_a_command_is_dropped_if_its_client_left_during_a_long_wait(
    tmp_path, monkeypatch, command, waited_long, hung_up
):
    monkeypatch.setattr("multiraft.kv.redis.session.ABANDONED_S", -1 if waited_long else 600)
    monkeypatch.setattr("multiraft.kv.redis.port.ENDED_S", 600)
    async with with_redis(tmp_path) as (served, client):
        await in_thread(client.set, "from", "1")
        with socket.create_connection(("127.0.0.1", int(served.redis.rpartition(":")[2]))) as sock:
            sock.sendall(command + b"\r\n")  # blocking, so that the host sees both at once
            if hung_up:
                sock.shutdown(socket.SHUT_WR)
            outcome = (await in_thread(sock.recv, 1000)).split()[0], await in_thread(client.get, "to")
        assert outcome == ((b"-TRYAGAIN", None) if waited_long and hung_up else (b":1", b"1"))


@pytest.mark.parametrize("value", [bytes(2000), [b"a"] * 1000], ids=["value", "list"])
def test_a_reply_over_the_limit_is_refused(monkeypatch, value):
    monkeypatch.setattr(wire, "REPLY_BYTES_MAX", 2000)
    with pytest.raises(wire.ReplyTooLarge):
        wire.encode(value, False)


@pytest.mark.slow
def test_encoding_many_elements_takes_little_more_than_the_reply():
    elements = [b"0123456789"] * 100_000
    tracemalloc.start()
    try:
        size = len(wire.encode(elements, False))
        assert tracemalloc.get_traced_memory()[1] < 3 * size
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize(("head_start_s", "runs_s", "overlap"), [(600, 0.1, False), (0.01, 60, True)])
async def test_slow_functions_overlap_only_after_a_head_start(monkeypatch, head_start_s, runs_s, overlap):
    monkeypatch.setattr(tasks, "HEAD_START_S", head_start_s)
    both = threading.Barrier(2, timeout=runs_s)

    def meet():
        with suppress(threading.BrokenBarrierError):
            both.wait()

    async with trio.open_nursery() as nursery:
        threads = tasks.Tasks(nursery)
        for _ in range(2):
            nursery.start_soon(threads.in_function_thread, meet)
    assert both.broken != overlap
