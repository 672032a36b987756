"""Requests for single keys are answered in two ways, and nobody can tell which one it was."""

from __future__ import annotations

import itertools
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
import trio
import trio.testing

from multiraft.cluster.routing.batching import Waiter
from multiraft.engine.groups.proposals import listens
from multiraft.kv.http.single import Singles
from multiraft.kv.serve import Served
from tests.kv.hosts import open_one, wait_ready
from tests.ranges.machines import (
    encode_operations,
)

ELSEWHERE = b"Connection: keep-alive, TE\r\n"
"""With a connection option that single.py does not know, a request is the HTTP server's."""


@asynccontextmanager
async def ready(folder: Path, **fields: Any) -> AsyncIterator[Served]:
    async with open_one(folder, **fields) as (served, client):
        await wait_ready(client)
        yield served


async def dial(served: Served) -> trio.SocketStream:
    host, _, port = served.http.rpartition(":")
    return await trio.open_tcp_stream(host, int(port))


class Client:
    """Reads answers one by one, whatever comes with them."""

    def __init__(self, stream: trio.SocketStream) -> None:
        self.stream = stream
        self._read = b""

    async def answer(self) -> tuple[bytes, list[bytes], bytes]:
        """Status line, headers but for the date, and body."""
        with trio.fail_after(20):
            while b"\r\n\r\n" not in self._read:
                await self._more()
            head, _, self._read = self._read.partition(b"\r\n\r\n")
            status, *headers = head.split(b"\r\n")
            sizes = [int(each.partition(b":")[2]) for each in headers if each.startswith(b"content-length")]
            assert len(sizes) == (b" 204 " not in status), head
            size = sum(sizes)
            while len(self._read) < size:
                await self._more()
        body, self._read = self._read[:size], self._read[size:]
        return status, sorted(each for each in headers if not each.startswith(b"date: ")), body

    async def _more(self) -> None:
        data = await self.stream.receive_some()
        assert data, f"closed after {self._read!r}"
        self._read += data


def request(method: str, path: str, body: bytes = b"", headers: bytes = b"") -> bytes:
    length = b"Content-Length: %d\r\n" % len(body) if body or method == "PUT" else b""
    return f"{method} {path} HTTP/1.1\r\nHost: localhost\r\n".encode() + length + headers + b"\r\n" + body


REQUESTS = [
    ("GET", "/kv/a", b""),
    ("PUT", "/kv/a", b"\0\xff\r\n\r\n1"),
    ("GET", "/kv/a", b""),
    ("PUT", "/kv/a", b""),
    ("GET", "/kv/a", b""),
    ("GET", "/kv/a?consistency=stale", b""),
    ("GET", "/kv/a?consistency=eventual", b""),
    ("DELETE", "/kv/a", b""),
    ("GET", "/kv/a", b""),
    ("PUT", "/kv/b%2Fc//d%00", b"slashes"),
    ("GET", "/kv/b/c%2F/d%00", b""),
    ("GET", "/kv/hash", b""),
    ("PUT", "/kv/large", b"x" * 9_000),
    ("PUT", "/kv/large", b"x" * 10_001),
    ("PUT", "/kv/larger", b"x" * 100_000),
    ("GET", "/kv/large", b""),
    ("GET", "/kv/", b""),
    ("PUT", "/kv/a%zz", b"1"),
    ("PUT", f"/kv/{'k' * 4097}", b"1"),
    ("GET", "/kv?limit=2", b""),
    ("POST", "/kv/a", b"1"),
    ("GET", "/nothing", b""),
    ("GET", "/health", b""),
]


async def test_both_ways_give_the_same_answers(tmp_path: Path) -> None:
    """Each request on a new connection, and all of them one after the other on one."""
    async with ready(tmp_path, max_proposal_bytes=10_000) as served:
        group = served.host.group(2)
        await group.propose(
            encode_operations(served.host.now_ms(), [["set_fields", b"hash", b"field", b"value"]])
        )
        one, other = [Client(await dial(served)) for _ in range(2)]
        for method, path, body in REQUESTS:
            answers = []
            for headers, lasting in ((b"", one), (ELSEWHERE, other)):
                words = request(method, path, body, headers)
                fresh = Client(await dial(served))
                async with fresh.stream:
                    await fresh.stream.send_all(words)
                    answers.append(await fresh.answer())
                await lasting.stream.send_all(words)
                answers.append(await lasting.answer())
            # An entry's size depends on the receipts that it drops.
            answers = [(*head, re.sub(rb"proposal of \d+", b"", text)) for *head, text in answers]
            assert all(each == answers[0] for each in answers), (method, path, answers)
        await one.stream.aclose()
        await other.stream.aclose()


async def test_a_request_may_come_in_pieces_and_several_at_once(tmp_path: Path) -> None:
    """Answers leave in the order of the requests, whoever gives them."""
    async with ready(tmp_path) as served:
        words = b"".join(
            request("PUT", f"/kv/{n}", b"value %d" % n) + request("GET", f"/kv/{n}") for n in range(6)
        )
        expected = list(itertools.chain.from_iterable((b"", b"value %d" % n) for n in range(6)))
        for cut in (1, 7, 100, len(words)):
            client = Client(await dial(served))
            async with client.stream:
                for start in range(0, len(words), cut):
                    await client.stream.send_all(words[start : start + cut])
                    if cut < 100:
                        await trio.lowlevel.checkpoint()
                assert [(await client.answer())[2] for _ in expected] == expected
        client = Client(await dial(served))
        async with client.stream:
            mixed = (
                request("GET", "/kv/1") + request("GET", "/kv/2", headers=ELSEWHERE) + request("GET", "/kv/3")
            )
            await client.stream.send_all(mixed)
            assert [(await client.answer())[2] for _ in range(3)] == [b"value 1", b"value 2", b"value 3"]


async def test_a_client_that_sends_no_more_still_has_its_answers(tmp_path: Path) -> None:
    """`nc -N` says at once that this was all."""
    async with ready(tmp_path) as served:
        client = Client(await dial(served))
        async with client.stream:
            await client.stream.send_all(request("PUT", "/kv/a", b"1") + request("GET", "/kv/a"))
            await client.stream.send_eof()
            assert [(await client.answer())[2] for _ in range(2)] == [b"", b"1"]
            assert await client.stream.receive_some() == b""


async def test_a_large_value_reaches_a_client_that_reads_slowly(tmp_path: Path) -> None:
    """The rest of an answer waits for the client, and nobody else does."""
    async with ready(tmp_path, max_proposal_bytes=1_000_000) as served:
        slow, quick = [Client(await dial(served)) for _ in range(2)]
        async with slow.stream, quick.stream:
            value = bytes(range(256)) * 3_900
            await quick.stream.send_all(request("PUT", "/kv/large", value))
            assert (await quick.answer())[0].startswith(b"HTTP/1.1 204")
            await slow.stream.send_all(request("GET", "/kv/large") * 20)
            for _ in range(20):
                fresh = Client(await dial(served))
                async with fresh.stream:
                    await fresh.stream.send_all(request("GET", "/kv/none"))
                    assert (await fresh.answer())[0].startswith(b"HTTP/1.1 404")
            for _ in range(20):
                assert (await slow.answer())[2] == value


@pytest.mark.slow
async def test_closing_answers_what_is_under_way_and_ends_the_rest(tmp_path: Path) -> None:
    async with ready(tmp_path) as served:
        idle = Client(await dial(served))
        gone = await dial(served)
        await idle.stream.send_all(request("PUT", "/kv/a", b"1"))
        await idle.answer()
        await gone.send_all(request("PUT", "/kv/a", b"2") + b"PUT /kv/a HTTP/1.1\r\nHo")
        await gone.aclose()
        started = trio.current_time()
    assert trio.current_time() - started < 4
    async with idle.stream:
        assert await idle.stream.receive_some() == b""


@pytest.mark.slow
async def test_a_host_that_stops_breaks_no_request_off(tmp_path: Path) -> None:
    """Clients that send one request after the other are told that a connection ends, or find nobody there."""
    answers = 0

    async def work(served: Served) -> None:
        nonlocal answers
        while True:
            try:
                stream = await dial(served)
            except OSError:
                return  # it goes to another host
            async with stream:
                client, headers = Client(stream), [b""]
                while b"connection: close" not in headers:
                    await stream.send_all(request("PUT", "/kv/a", b"1"))
                    status, headers, _ = await client.answer()
                    assert status.startswith(b"HTTP/1.1 204"), status
                    answers += 1

    with trio.fail_after(30):
        async with trio.open_nursery() as nursery, ready(tmp_path) as served:
            for _ in range(8):
                nursery.start_soon(work, served)
            while answers < 100:  # noqa: ASYNC110 - the clients of this test
                await trio.sleep(0.01)


# --- what is read here, and what is not ------------------------------------------------------------


class Recorder:
    """A store that has nothing, and keeps what it is told."""

    def __init__(self) -> None:
        self.told: list[bytes] = []

    def pipeline(self):
        return self

    def put(self, key: bytes, _value: bytes, waiter: Waiter) -> None:
        self.told.append(key)
        waiter.resolve(None)

    def batch(self, calls, waiter: Waiter) -> None:
        self.told.append(calls[0][1])
        waiter.resolve([None])


PLAIN = request("PUT", "/kv/a", b"1")


@pytest.mark.parametrize(
    "words",
    [
        request("GET", "/kv/a?consistency=stale"),
        request("GET", "/kv/"),
        request("GET", "/kv/%zz"),
        request("GET", "/kv"),
        request("POST", "/kv/a", b"1"),
        request("GET", "/kv/a", b"1"),
        request("PUT", "/kv/a", b"1", b"Expect: 100-continue\r\n"),
        request("PUT", "/kv/a", b"1", b"Content-Length: 2\r\n"),
        request("PUT", "/kv/a", b"1", b"Connection: close\r\n"),
        request("PUT", "/kv/a", b"x" * 70_000),
        b"PUT /kv/a HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
        b"PUT /kv/a HTTP/1.1\r\nHost: a\r\nContent-Length: +1\r\n\r\n1",
        b"PUT /kv/a HTTP/1.1\r\nHost : a\r\nContent-Length: 1\r\n\r\n1",
        b"GET /kv/a HTTP/1.1\r\n\r\n",
        b"GET /kv/a HTTP/1.0\r\nHost: a\r\n\r\n",
        b"GET /kv/a HTTP/1.1\r\nHost: a\r\nX: " + b"x" * 70_000,
        request(
            "GET", "/kv/a", b"", b"Connection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\n"
        ),  # curl --http2
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
        b"garbage",
    ],
)
async def test_whatever_is_not_plain_goes_on_unread(words: bytes) -> None:
    """And what came before it on the same connection was answered."""
    store = Recorder()
    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    async with listener, trio.open_nursery() as nursery:
        singles = Singles(store, lambda: None, 30, nursery)
        nursery.start_soon(singles.write)
        client = Client(await trio.open_tcp_stream("127.0.0.1", listener.socket.getsockname()[1]))
        async with await listener.accept() as accepted, client.stream:
            nursery.start_soon(client.stream.send_all, PLAIN + request("GET", "/kv/b") + words)
            with trio.fail_after(5):
                rest = await singles(accepted)
                assert rest is not None
                unread = b""
                while len(unread) < len(words):
                    unread += await rest.receive_some()
            assert unread == words
            assert store.told == [b"a", b"b"]
            assert [(await client.answer())[0][9:12] for _ in range(2)] == [b"204", b"404"]
        nursery.cancel_scope.cancel()


async def test_a_request_without_an_outcome_is_told_so(autojump_clock: trio.testing.MockClock) -> None:
    """Once; what comes of it later is for nobody."""
    del autojump_clock
    waiters: list[Waiter] = []
    store = Recorder()
    store.put = lambda _key, _command, waiter: waiters.append(waiter)  # type: ignore[assignment, method-assign]
    async with trio.open_nursery() as nursery:
        singles = Singles(store, lambda: None, 3, nursery)
        nursery.start_soon(singles.write)
        nursery.start_soon(singles.watch)
        (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
        client = Client(await trio.open_tcp_stream("127.0.0.1", listener.socket.getsockname()[1]))
        accepted = await listener.accept()
        nursery.start_soon(singles, accepted)
        await client.stream.send_all(PLAIN)
        status, _, body = await client.answer()
        assert status.startswith(b"HTTP/1.1 503")
        assert b"no outcome within 3 s" in body
        assert not listens(waiters[0])
        waiters[0].resolve(None)
        await client.stream.send_all(request("GET", "/kv/b"))
        assert (await client.answer())[0].startswith(b"HTTP/1.1 404")
        nursery.cancel_scope.cancel()
    for each in (listener, client.stream, accepted):
        await each.aclose()


async def test_a_client_that_sends_slowly_is_heard_out(autojump_clock: trio.testing.MockClock) -> None:
    del autojump_clock
    store = Recorder()
    async with trio.open_nursery() as nursery:
        singles = Singles(store, lambda: None, 3, nursery)
        nursery.start_soon(singles.write)
        nursery.start_soon(singles.watch)
        (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
        client = Client(await trio.open_tcp_stream("127.0.0.1", listener.socket.getsockname()[1]))
        accepted = await listener.accept()
        nursery.start_soon(singles, accepted)
        words = request("PUT", "/kv/a", b"12345678")
        for start in range(0, len(words), 20):
            await client.stream.send_all(words[start : start + 20])
            await trio.sleep(4)
        assert (await client.answer())[0].startswith(b"HTTP/1.1 204")
        nursery.cancel_scope.cancel()
    for each in (listener, client.stream, accepted):
        await each.aclose()


async def test_a_client_that_reads_nothing_is_cut_off(autojump_clock: trio.testing.MockClock) -> None:
    """Though it has sent more requests: those wait behind the answer that it does not take."""
    del autojump_clock
    store = Recorder()
    store.batch = lambda _calls, waiter: waiter.resolve([bytes(10_000_000)])  # type: ignore[assignment, method-assign]
    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    async with listener, trio.open_nursery() as nursery:
        singles = Singles(store, lambda: None, 3, nursery)
        nursery.start_soon(singles.write)
        nursery.start_soon(singles.watch)
        client = await trio.open_tcp_stream("127.0.0.1", listener.socket.getsockname()[1])
        async with client, await listener.accept() as accepted:
            await client.send_all(request("GET", "/kv/a") * 3)
            assert await singles(accepted) is None
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("size", [1, 10_000_000])
async def test_nothing_is_carried_out_behind_an_answer_that_ends_the_connection(size: int) -> None:
    """Whether or not that answer leaves at once: the client sends the rest again, to another host."""
    store = Recorder()
    store.batch = lambda _calls, waiter: waiter.resolve([bytes(size)])  # type: ignore[assignment, method-assign]
    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    async with listener, trio.open_nursery() as nursery:
        singles = Singles(store, lambda: None, 30, nursery)
        singles.closing = True
        nursery.start_soon(singles.write)
        client = Client(await trio.open_tcp_stream("127.0.0.1", listener.socket.getsockname()[1]))
        async with client.stream, await listener.accept() as accepted:
            await client.stream.send_all(request("GET", "/kv/b") + PLAIN)
            with trio.fail_after(10):
                async with trio.open_nursery() as both:
                    both.start_soon(client.answer)
                    assert await singles(accepted) is None
        nursery.cancel_scope.cancel()
    assert store.told == []
