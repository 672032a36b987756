"""On real sockets, small messages and calls pass the backlogs of others, and no delay slows a lane."""

import socket
import sys
from contextlib import suppress
from math import inf

import attrs
import pytest
import trio
import trio.testing
import trustme

from multiraft import MultiraftError
from multiraft.engine.groups.later import Later
from multiraft.engine.host import calls
from multiraft.engine.peers.peer import Peer
from multiraft.transport.lane_writer import UNSENT_BYTES_MIN
from multiraft.transport.tls import load_tls
from tests.transport.certificates import make_files
from tests.transport.helpers import BULK, QUICK, Recorder, append, beat, hello, open_lane, serve
from tests.transport.proxy import open_proxy, proxied

pytestmark = pytest.mark.slow
MIB = 1 << 20
TCP_NOTSENT_LOWAT = getattr(socket, "TCP_NOTSENT_LOWAT", 25 if sys.platform == "linux" else 0x201)


@pytest.mark.parametrize("is_secure", [False, True])
async def test_a_socket_holds_as_many_unsent_bytes_as_it_has_lately_taken(tmp_path, monkeypatch, is_secure):
    async def send(count, size):
        total = b.count(BULK) + count
        assert all(one.send(two.address, BULK, [append(1, [bytes(size)])]) for _ in range(count))
        await b.until(lambda r: r.count(BULK) == total, within_s=60)

    async def limit_after(count, size):
        """The messages leave within one period, however slow the machine is."""
        writer._taken_bytes, writer._adjust_at = 0, inf
        await send(count, size)
        writer._adjust_at = 0.0
        await send(1, 1)
        return limit()

    def limit():
        return writer._socket.getsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT)

    monkeypatch.delattr(socket, "TCP_NOTSENT_LOWAT", raising=False)  # as some builds of Python lack it
    a, b, tls = Recorder(), Recorder(), load_tls(make_files(tmp_path, trustme.CA())) if is_secure else None
    async with serve(hello(1), a, tls=tls) as one, serve(hello(2), b, tls=tls) as two:
        await open_lane(one, a, two.address, BULK)
        await send(1, 1)
        writer = one._links[two.address, BULK]._writer
        assert limit() == UNSENT_BYTES_MIN
        assert 3_000_000 < await limit_after(3, 1_000_000) < 3_010_000
        assert 500_000 < await limit_after(50, 10_000) < 510_000
        assert await limit_after(1, 1000) == UNSENT_BYTES_MIN


async def test_a_lane_sends_megabytes_ahead_however_long_the_delay_has_become():
    """So its rate stays when the delay varies or rises: it waits for no word from the other side."""
    a, b = Recorder(), Recorder()
    async with serve(hello(1), a) as one, serve(hello(2), b) as two, open_proxy(two.address, 0.001) as proxy:
        await open_lane(one, a, proxy.address, BULK)
        assert one.send(proxy.address, BULK, [beat(1)])
        await b.until(lambda r: r.count(BULK) == 1)
        proxy.delay_s = 3600
        assert all(one.send(proxy.address, BULK, [append(group, [bytes(100_000)])]) for group in range(30))
        await b.until(lambda _: proxy.bytes_in > 3_000_000, within_s=60)
        assert b.count(BULK) == 1


@pytest.mark.parametrize(("count", "size"), [(1, 1_000_000), (10, 100_000)])
async def test_a_small_message_passes_a_megabyte_that_would_fit_the_outbox(count, size):
    a, b = Recorder(), Recorder()
    async with serve(hello(1), a) as one, serve(hello(2), b) as two:
        await open_lane(one, a, two.address, BULK)
        assert all(one.send(two.address, BULK, [append(1, [bytes(size)])]) for _ in range(count))
        assert one.send(two.address, BULK, [beat(2)])
        await b.until(lambda r: r.count(BULK) == count + 1, within_s=60)
    assert [group for group, _, _ in b.messages(BULK)][-1] == 1


@pytest.mark.parametrize("size", [100_000, 8 * MIB])
async def test_a_small_message_passes_the_backlog_of_another_group(size):
    a, b = Recorder(), Recorder()
    async with (
        serve(hello(1), a) as one,
        serve(hello(2), b) as two,
        open_proxy(two.address, buffer_bytes=128 << 10) as proxy,
    ):
        await open_lane(one, a, proxy.address, BULK)
        proxy.bytes_s = 2e6
        bulk = [append(1, [bytes([number]) * size], index=number) for number in range(12 * MIB // size)]
        assert all(one.send(proxy.address, BULK, [each]) for each in bulk)
        await b.until(lambda _: proxy.bytes_in > MIB, within_s=60)
        before = proxy.bytes_in
        assert one.send(proxy.address, BULK, [beat(2), beat(1)])
        await b.until(lambda r: any(group == 2 for group, _, _ in r.messages(BULK)), within_s=60)
        assert proxy.bytes_in - before < 1.5 * MIB
        proxy.bytes_s = float("inf")
        await b.until(lambda r: r.count(BULK) == len(bulk) + 2, within_s=60)
        *appends, last = [message for group, _, message in b.messages(BULK) if group == 1]
        assert [each.runs[0].blob for each in appends] == [each.runs[0].blob for *_, each in bulk]
        assert not last.runs


async def test_a_link_that_one_group_has_filled_loses_no_message_of_another():
    a, b, large = Recorder(), Recorder(), append(1, [bytes(100_000)])
    bounds = attrs.evolve(QUICK, bulk_outbox_bytes=MIB)
    async with serve(hello(1), a, bounds=bounds) as one, serve(hello(2), b) as two:
        await open_lane(one, a, two.address, BULK)
        while one.send(two.address, BULK, [large]):
            pass
        peer = Peer(two.address, connected=True, bulk=[large, beat(2)])
        peer.flush(one)
        assert peer.lost == [large]
        await b.until(lambda r: any(group == 2 for group, _, _ in r.messages(BULK)))


@pytest.mark.parametrize(("asked", "answered"), [(3 * MIB, 0), (0, 3 * MIB)])
async def test_a_small_call_passes_a_large_one_which_is_not_taken_for_lost(
    tmp_path, monkeypatch, asked, answered
):
    """The question whether a call is still at work must not pass the call, nor "unknown" its answer."""

    async def answer(size, _body):
        return bytes(size)

    async def large():
        ended.append(len(await a.call(b.address, "large", bytes(asked), _is_patient=True)))

    monkeypatch.setattr(calls, "LOOK_S", 0.2)
    monkeypatch.setattr(calls, "PATIENT_LOOKS", 1000)
    ended = []
    async with proxied(tmp_path, 2) as ((a, b), proxies), trio.open_nursery() as nursery:
        b.answer("large", lambda body: answer(answered, body))
        b.answer("small", lambda body: answer(1, body))
        await a.call(b.address, "small", b"")
        for proxy in proxies:
            proxy.bytes_s = 2e6
        nursery.start_soon(large)
        while sum(each.bytes_in for each in proxies) < MIB // 2:  # noqa: ASYNC110 - a count
            await trio.sleep(0.01)
        ended.append(len(await a.call(b.address, "small", b"")))
    assert ended == [1, answered]


async def test_a_small_call_passes_large_ones_that_wait_for_room(tmp_path):
    async def large():
        with suppress(MultiraftError):
            await a.call(b.address, "large", bytes(4 * MIB))

    async with proxied(tmp_path, 2) as ((a, b), proxies), trio.open_nursery() as nursery:
        for name in ("large", "small"):
            b.answer(name, lambda _: Later.of(b""))
        await a.call(b.address, "small", b"")
        proxies[1].bytes_s = 1e6
        for _ in range(8):
            nursery.start_soon(large)
        await trio.testing.wait_all_tasks_blocked()
        assert a._calls._sending
        await a.call(b.address, "small", b"")
        assert proxies[1].bytes_in < 2 * MIB
        proxies[1].bytes_s = float("inf")
