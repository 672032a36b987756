"""On real sockets, small messages and calls pass the backlogs of others."""

from contextlib import suppress

import attrs
import pytest
import trio
import trio.testing

from multiraft import MultiraftError
from multiraft.engine.groups.later import Later
from multiraft.engine.host import calls
from multiraft.engine.peers.peer import Peer
from tests.transport.helpers import BULK, QUICK, Recorder, append, beat, hello, open_lane, serve
from tests.transport.proxy import open_proxy, proxied

pytestmark = pytest.mark.slow
MIB = 1 << 20


@pytest.mark.parametrize("size", [100_000, 8 * MIB])
async def test_a_small_message_passes_the_backlog_of_another_group(size):
    a, b = Recorder(), Recorder()
    async with serve(hello(1), a) as one, serve(hello(2), b) as two, open_proxy(two.address) as proxy:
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
