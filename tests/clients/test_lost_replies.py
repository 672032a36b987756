"""Each error before and after each request of a client.

Success means that the write was applied once, `OutcomeUnknown` at most once, and any other error never.
"""

import re
import socket
import struct
import time
from collections import Counter
from contextlib import asynccontextmanager, suppress
from functools import partial
from itertools import count, product
from types import SimpleNamespace

import cbor2
import pytest
import trio

from multiraft import OutcomeUnknown, errors, stamps
from multiraft.client import Client, ConditionFailed
from multiraft.kv.serve import open_kv
from multiraft.ranges import Abort, FunctionFailed, TransactionTooLarge, connect, function
from multiraft.remote import link, wire
from tests.kv.hosts import RANGES, config
from tests.ranges.hosts import add, misbehave, until
from tests.ranges.simulated_cluster import DEFINITE, UNKNOWN, outcome_of

pytestmark = pytest.mark.slow


def reply(status, body=b"<html>", kind="text/html"):
    head = f"HTTP/1.1 {status} \r\nConnection: close\r\nContent-Type: {kind}\r\nContent-Length: {len(body)}"
    return head.encode() + b"\r\n\r\n" + body


def told(error):
    return reply(200, wire.encode_error(error), wire.MEDIA_TYPE)


def problem(status, code, applied):
    return reply(status, cbor2.dumps({"error": code, "reason": "", "applied": applied}), "application/cbor")


CLOSED, RESET, HANGS = b"", "TCP reset", "no reply"
DENIED, DROPPED = problem(401, "unauthorized", "no"), told(errors.ProposalDropped("injected"))
BROKEN = [
    *(CLOSED, RESET, b"not HTTP\r\n\r\n", reply(200, b"cut short", "application/cbor")[:-1]),
    reply(502, b"\x82", "application/cbor"),
    *map(reply, (408, 429, 500, 501, 502, 503, 504, 507, 599)),
]
ASKS_TIME = b"\r\n\r\n" + cbor2.dumps({})
NUMBERS = count()


async def read_message(stream):
    data = b""
    async for chunk in stream:
        head, ended, body = (data := data + chunk).partition(b"\r\n\r\n")
        length = re.search(rb"(?i)content-length: (\d+)", head)
        if ended and len(body) >= (int(length[1]) if length else 0):
            return data
    return None


class Proxy:
    """Answers requests with the replies in `script`, then with `rest`. None passes a request on.

    The first request that fails reaches the host `when`: "never", "at once", or "late", after the call.
    """

    def __init__(self, served, when):
        self.served, self.when, self.script, self.rest, self.spoiled = served, when, [], None, None
        self.keys = [b"%b%d" % (first, next(NUMBERS)) for first in (b"a", b"z")]
        self.delivered = []
        self._undone, self._lock = Counter(), trio.StrictFIFOLock()

    @asynccontextmanager
    async def running(self):
        for key in self.keys:
            await self.served.db.put(key, b"0")
        async with trio.open_nursery() as handlers, trio.open_nursery() as accepting:
            serve = partial(trio.serve_tcp, self._relay, 0, host="127.0.0.1", handler_nursery=handlers)
            (listener,) = await accepting.start(serve)
            yield f"127.0.0.1:{listener.socket.getsockname()[1]}"
            accepting.cancel_scope.cancel()

    async def _relay(self, stream):
        with suppress(trio.BrokenResourceError):
            while request := await read_message(stream):
                if request.startswith(b"GET /db/v1"):
                    return
                if request.endswith((b"ping", b"hello", ASKS_TIME)):
                    await stream.send_all(await self.deliver(request))
                    continue
                fault = self.script.pop(0) if self.script else self.rest
                if fault is None:
                    await stream.send_all(await self.deliver(request))
                    continue
                if self.spoiled is None:
                    self.spoiled = request
                    if self.when == "at once":
                        await self.deliver(request)
                if fault is RESET:
                    stream.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                else:
                    await (stream.receive_some() if fault is HANGS else stream.send_all(fault))
                return

    async def deliver(self, request):
        self.last, (host, port) = request, self.served.http.split(":")
        self.delivered.append(request)
        async with self._lock, await trio.open_tcp_stream(host, int(port)) as stream:
            await stream.send_all(request)
            answer = await read_message(stream)
            for key in self.keys:  # a put or a deletion is undone, so that a second one shows
                if await self.served.db.get(key) in (None, b"new"):
                    self._undone[key] += 1
                    await self.served.db.put(key, b"0")
        return answer

    async def times_applied(self):
        first, second = [self._undone[key] + int(await self.served.db.get(key)) for key in self.keys]
        assert second in (0, first)
        return first


async def attempt(served, client, write, script, when, rest=None):
    """Check one write. Return "done", "unknown" or "failed"; None if it ended before the first fault."""
    proxy = Proxy(served, when)
    async with proxy.running() as address, client([address]) as db:
        proxy.script, proxy.rest = [*script], rest
        result = await outcome_of(write(db, *proxy.keys))
    applied = {await proxy.times_applied()}
    if when == "late" and proxy.spoiled:
        await proxy.deliver(proxy.spoiled)
        applied.add(await proxy.times_applied())
    ending = (
        "unknown"
        if isinstance(result, OutcomeUnknown)
        else "failed"
        if isinstance(result, Exception)
        else "done"
    )
    assert applied <= {"done": {1}, "unknown": {0, 1}, "failed": {0}}[ending], (result, script, when, rest)
    return proxy.spoiled and ending


@function("take_one")
def take_one(item, how):
    if item.value == b"0":
        misbehave(item, how)
    else:
        add(item, -1)


@pytest.fixture
async def served(tmp_path):
    async with open_kv(config(tmp_path), ranges=RANGES, functions=[add, take_one]) as served:
        await until(lambda: served.db.node.not_ready() is None)
        yield served


# --- connect() ------------------------------------------------------------------------------------

connected = partial(connect, attempt_s=60, timeout_s=60)


async def put(db, a, _z, **once):
    await db.put(a, b"new", **once)


async def delete(db, a, _z, **once):
    await db.delete(a, **once)


async def call(db, a, _z, **once):
    assert await db.call(add, a, 1, **once) == 1


async def batch(db, a, z, **once):
    assert await db.batch([(add, z, 1), (add, a, 1)], **once) == [1, 1]


async def blind_transaction(db, a, z, **once):
    async def body(tx):
        tx.call(add, a, 1)
        tx.call(add, z, 1)

    assert await db.transact(body, **once) is None


async def transaction(db, a, z, **once):
    async def body(tx):
        with suppress(Exception):  # an attempt that has missed a read must not commit
            await tx.get(b"h")
            tx.call(add, z, 1)
            return await tx.preview(add, a, 1)

    assert await db.transact(body, **once) == 1


def keyed(write):
    return lambda db, a, z: write(db, a, z, idempotency_key=a.decode())


@pytest.mark.parametrize("has_key", [False, True])
@pytest.mark.parametrize("write", [put, call, batch, blind_transaction, transaction])
async def test_a_connected_write_survives_the_loss_of_any_request(served, write, has_key):
    requests = 3 if write is transaction else 2 if has_key and write is blind_transaction else 1
    write = keyed(write) if has_key else write
    run = partial(attempt, served, connected, write)
    for at in range(requests):
        lost, dropped = [None] * at + [CLOSED], [None] * at + [DROPPED]
        assert await run(dropped, "never") == "done"
        assert await run(dropped, "never", DENIED) == "failed"
        for when in ("at once", "late"):
            assert await run(lost, when) == "done"
            assert await run([*lost, DROPPED], when, DENIED) == ("failed" if at < requests - 1 else "unknown")
    assert await run([None] * requests + [CLOSED], "never") is None
    for when in ("at once", "late"):
        assert await run([*lost, CLOSED], when) == "done"
        assert await run([*lost, None, CLOSED], when) == "done"
        assert await run(lost, when, told(Abort())) == "unknown"
        assert (
            await attempt(served, partial(connected, timeout_s=1e-6), write, lost, when, DROPPED) == "unknown"
        )


async def test_which_replies_leave_a_connected_write_in_doubt(served):
    run = partial(attempt, served, connected, call)
    damaged = [reply(200, body, wire.MEDIA_TYPE) for body in (b"", b"\xff", b"\x01", b"\x82\x01\x01")]
    foreign = [*map(reply, (200, 202, 299)), reply(204, b"")]
    for fault in [*BROKEN, *damaged, *foreign, *map(told, UNKNOWN)]:
        assert await run([fault], "at once", DENIED) == "unknown", fault
    for fault in [*map(reply, (301, 400, 401, 403, 404, 413, 415)), told(errors.NoLeader())]:
        assert await run([fault], "never", DENIED) == "failed", fault
    for when in ("at once", "late"):
        assert await attempt(served, partial(connected, attempt_s=0.2), call, [HANGS], when) == "done"


async def test_clear_is_repeated_only_if_it_was_not_applied(served):
    run = partial(attempt, served, connected, lambda db, *_: db.clear())
    assert await run([DROPPED], "never") == "done"
    assert await run([CLOSED], "late") == "done"
    assert await run([CLOSED], "at once") == "unknown"


@pytest.mark.parametrize(
    ("write", "before"), [(call, 0), (keyed(call), 0), (blind_transaction, 0), (keyed(blind_transaction), 1)]
)
async def test_closing_the_connection_leaves_a_write_in_doubt(served, write, before):
    async def run():
        with pytest.raises(OutcomeUnknown) as caught:
            await write(db, *proxy.keys)
        assert isinstance(caught.value, errors.HostClosed)

    proxy = Proxy(served, "at once")
    async with proxy.running() as address, trio.open_nursery() as nursery, connected([address]) as db:
        proxy.script, proxy.rest = [None] * before, HANGS
        nursery.start_soon(run)
        await until(lambda: proxy.spoiled)
    assert await proxy.times_applied() == 1


@pytest.mark.parametrize("read", ["value", "scan", "abort"])
async def test_a_host_that_has_lost_a_transaction_does_not_commit_it_without_its_reads(served, read):
    async def body(tx):
        if read == "abort":
            is_empty = isinstance(await outcome_of(tx.preview(add, b"a", -1)), Abort)
        else:
            is_empty = not await (tx.get(b"a") if read == "value" else tx.scan(b"a", b"a\0"))
        if is_empty:
            head, _, request = proxy.last.partition(b"\r\n\r\n")
            cancel = cbor2.dumps([*cbor2.loads(request)[:3], None, "cancel"])
            await proxy.deliver(
                re.sub(rb"(?<=Length: )\d+", b"%d" % len(cancel), head) + b"\r\n\r\n" + cancel
            )
            await served.db.put(b"a", b"1")
        tx.put(b"z", b"outdated" if is_empty else b"current")

    proxy = Proxy(served, "never")
    async with proxy.running() as address, connected([address]) as db:
        await db.transact(body)
    assert await served.db.get(b"z") == b"current"


async def test_a_client_with_a_wrong_clock_dates_its_writes_by_the_cluster(served, monkeypatch):
    for module in (stamps, link):
        monkeypatch.setattr(
            module, "time", SimpleNamespace(time_ns=time.monotonic_ns, monotonic=time.monotonic)
        )
    proxy = Proxy(served, "never")
    async with proxy.running() as address, connected([address]) as db:
        start_ms = served.db.now_ms()
        await db.put(b"a", b"1")
        _, time_us = cbor2.loads(proxy.last.partition(b"\r\n\r\n")[2])[-1]
        assert start_ms - 60_000 <= time_us // 1000 <= served.db.now_ms()


def test_errors_keep_their_class_and_attributes():
    for error in [*DEFINITE, *UNKNOWN, TypeError("wrong"), ValueError("wrong")]:
        found = wire.decode_error(*cbor2.loads(wire.encode_error(error))[0])
        assert (type(found), str(found), vars(found)) == (type(error), str(error), vars(error))


# --- the store's Client ---------------------------------------------------------------------------

UNAVAILABLE = problem(503, "no_leader", "no")
REFUSALS = [
    DENIED,
    problem(412, "condition_failed", "no"),
    problem(413, "too_large", "no"),
    problem(503, "upgrading", "no"),
]


@asynccontextmanager
async def store(addresses, has_written=False, **options):
    """A client sends its first keyed write as a batch."""
    async with Client(addresses * 4, **{"attempt_s": 60, "patience_s": 60} | options) as client:
        if has_written:
            await client.put(b"first", b"", idempotency_key="first")
        yield client


async def conditional(db, a, z, **once):
    await db.batch([(a, b"new"), (z, None)], expect={a: b"0"}, **once)


async def bulk(db, a, z, **once):
    await db.write_many([(a, b"new"), (z, None)], **once)


@pytest.mark.parametrize("write", [put, delete, conditional, bulk])
async def test_the_store_client_repeats_a_write_only_with_an_idempotency_key(served, write):
    for has_written, key in product((False, True), ("none", "random", "given")):
        client = partial(store, has_written=has_written, retry_writes=key == "random")
        run = partial(attempt, served, client, keyed(write) if key == "given" else write)
        repeats = key == "given" if write is bulk else key != "none"
        assert await run([UNAVAILABLE], "never") == "done"
        assert await run([UNAVAILABLE, DENIED], "never") == "failed"
        for when in ("at once", "late"):
            assert await run([CLOSED], when) == ("done" if repeats else "unknown")
        assert await run([CLOSED, UNAVAILABLE, DENIED], "at once") == "unknown"


async def test_which_replies_leave_a_write_of_the_store_client_in_doubt(served):
    plain = partial(store, retry_writes=False)
    for fault in [
        *BROKEN,
        *map(reply, (200, 202)),
        problem(503, "timeout", "maybe"),
        reply(500, b'{"error": "x"}', "application/json"),
    ]:
        assert await attempt(served, plain, put, [fault], "at once") == "unknown", fault
    for refusal in REFUSALS:  # after some of them, a first attempt is sent again without a key
        assert await attempt(served, store, put, [CLOSED, refusal], "at once") == "unknown", refusal
        assert await attempt(served, store, keyed(put), [refusal], "never") == "failed", refusal
    results = cbor2.dumps({"results": [{"ok": True}, {"ok": False, "reason": "", "applied": "no"}]})
    assert (
        await attempt(served, store, bulk, [reply(207, results, "application/cbor")], "at once") == "unknown"
    )


async def test_a_timeout_of_the_store_client_leaves_a_write_in_doubt(served):
    for fault, options in [
        (HANGS, {"attempt_s": 0.2, "patience_s": 0.5, "retry_writes": False}),
        (HANGS, {"patience_s": 0.2, "retry_writes": False}),
        (HANGS, {"patience_s": 0.2}),
        (CLOSED, {"patience_s": 0.3}),
    ]:
        ending, client = None, partial(store, **options)
        while ending is None:  # on a busy machine the time can be up before the request has left
            ending = await attempt(served, client, put, [fault], "at once", UNAVAILABLE)
        assert ending == "unknown"


# --- a refusal is final ---------------------------------------------------------------------------


async def withdraw_in_a_transaction(db, a, z, **once):
    async def body(tx):
        tx.call(add, a, -1)
        tx.call(add, z, -1)

    await db.transact(body, **once)


WITHDRAWALS = {
    "call": (connected, lambda db, a, _z, **once: db.call(add, a, -1, **once)),
    "batch": (connected, lambda db, a, z, **once: db.batch([(add, z, -1), (add, a, -1)], **once)),
    "transaction": (connected, withdraw_in_a_transaction),
    "failed function": (connected, lambda db, a, _z, **once: db.call(take_one, a, "text", **once)),
    "too large": (connected, lambda db, a, _z, **once: db.call(take_one, a, "large", **once)),
    "first condition": (store, lambda db, a, _z, **once: db.batch([(a, b"4")], expect={a: b"5"}, **once)),
    "condition": (
        partial(store, has_written=True),
        lambda db, a, z, **once: db.batch([(a, b"4")], expect={z: b"5"}, **once),
    ),
}
RAISED = {"failed function": FunctionFailed, "too large": TransactionTooLarge}


@pytest.mark.parametrize("has_key", [False, True])
@pytest.mark.parametrize("kind", WITHDRAWALS)
async def test_a_copy_of_a_refused_write_is_refused_and_its_key_stays_free(served, kind, has_key):
    (client, withdraw), proxy = WITHDRAWALS[kind], Proxy(served, "never")
    once, a = {"idempotency_key": "payment"} if has_key else {}, proxy.keys[0]
    async with proxy.running() as address, client([address]) as db:
        with pytest.raises(RAISED.get(kind, (Abort, ConditionFailed))):
            await withdraw(db, *proxy.keys, **once)
        await served.db.put_many(dict.fromkeys(proxy.keys, b"5"))
        for request in [*proxy.delivered]:
            await proxy.deliver(request)
        assert await served.db.get(a) == b"5"
        for _ in range(1 + has_key):
            await withdraw(db, *proxy.keys, **once)
            assert await served.db.get(a) == b"4"


@pytest.mark.parametrize("kind", ["call", "batch", "first condition", "condition"])
async def test_a_keyed_write_that_one_host_dropped_and_the_next_refused_stays_refused(served, kind):
    (client, withdraw), proxy = WITHDRAWALS[kind], Proxy(served, "late")
    async with proxy.running() as address, client([address]) as db:
        proxy.script = [DROPPED if client is connected else UNAVAILABLE]
        with pytest.raises((Abort, ConditionFailed)):
            await withdraw(db, *proxy.keys, idempotency_key="payment")
    await served.db.put_many(dict.fromkeys(proxy.keys, b"5"))
    await proxy.deliver(proxy.spoiled)
    assert await served.db.get(proxy.keys[0]) == b"5"


async def test_a_first_condition_is_dated_by_the_cluster(served, monkeypatch):
    slow = SimpleNamespace(time_ns=time.monotonic_ns, monotonic=time.monotonic)
    monkeypatch.setattr(stamps, "time", slow)
    monkeypatch.setattr("multiraft.client.time", slow)
    proxy = Proxy(served, "never")
    async with proxy.running() as address, store([address]) as db:
        await conditional(db, *proxy.keys)
    time_us = int(re.search(rb"(?i)Multiraft-Attempt: \S+:(\d+)", proxy.last)[1])
    assert abs(time_us // 1000 - served.db.now_ms()) < 3_600_000
