"""Small snapshots over real sockets: one frame there, one word back."""

from __future__ import annotations

import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import attrs
import pytest
import trio

from multiraft.interfaces import SnapshotOffer
from multiraft.messages import Hello
from multiraft.transport import small_snapshots
from multiraft.transport.http import HttpTransport
from multiraft.transport.small_snapshots import FRAME_BYTES
from tests.transport.helpers import BULK, Recorder, Sink, hello, open_lane, serve
from tests.transport.test_snapshots import Source, Store, digest_of, some_bytes


@asynccontextmanager
async def two_hosts(store: Store) -> AsyncIterator[tuple[HttpTransport, HttpTransport]]:
    """With the sender's lane open, and not the other one."""
    recorder = Recorder()
    async with serve(hello(1), recorder) as one, serve(hello(2), store) as two:
        await open_lane(one, recorder, two.address, BULK)
        yield one, two


async def test_a_small_snapshot_takes_no_connection_of_its_own() -> None:
    store, source = Store(), Source(some_bytes(4096))
    async with two_hosts(store) as (one, two):
        before = two.connections
        source.send(one, two.address)
        assert await source.done() is None
        assert two.connections == before
        sink = store.sinks[source.offer.digest]
        assert (sink.finished, sink.aborted, bytes(sink.data)) == (True, 0, source.data)
        assert store.snapshots == [source.offer]
        assert (source.offsets, source.closed) == ([0], 1)
        assert store.frames == [], "nobody else hears of it"


async def test_a_rest_of_an_earlier_try_is_gone_on_with() -> None:
    store, source = Store(), Source(some_bytes(4096))
    async with two_hosts(store) as (one, two):
        store.sinks[source.offer.digest] = Sink(source.offer.digest, digest_of, bytearray(source.data[:1000]))
        source.send(one, two.address)
        assert await source.done() is None
        assert bytes(store.sinks[source.offer.digest].data) == source.data


async def test_a_larger_one_has_a_transfer_of_its_own() -> None:
    store, source = Store(), Source(some_bytes(FRAME_BYTES + 256))
    async with two_hosts(store) as (one, two):
        before = two.connections
        seen: list[int] = []

        def sink_for(hello: Hello, head: SnapshotOffer) -> Sink:
            seen.append(two.connections)
            return store.sink_for(hello, head)

        store.make_sink = sink_for
        source.send(one, two.address)
        assert await source.done() is None
        assert seen > [before]


async def test_what_is_refused_is_offered_once_more_to_hear_why() -> None:
    store, source = Store(), Source(some_bytes(4096))
    source.offer = attrs.evolve(source.offer, digest=b"other")
    async with two_hosts(store) as (one, two):
        source.send(one, two.address)
        assert "digest does not fit" in str(await source.done())
        assert store.snapshots == []
        # The sender hears why before the receiver has let go of the file.
        with trio.fail_after(5):
            while store.sinks[b"other"].aborted < 2:
                await trio.testing.wait_all_tasks_blocked(0.01)
        assert store.sinks[b"other"].aborted == 2


@pytest.mark.full
async def test_a_word_that_is_lost_costs_a_moment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(small_snapshots, "ANSWER_S", 0.05)
    store, source, gate = Store(), Source(some_bytes(4096)), threading.Event()

    def wait(_: bytearray) -> None:
        gate.wait(10)

    store.make_sink = lambda _, head: Sink(head.digest, digest_of, on_write=wait)
    async with two_hosts(store) as (one, two):
        source.send(one, two.address)
        error = await source.done()
        assert "is being written" in str(error), "two never write one file"
        gate.set()
        with trio.fail_after(10):
            await store.until(lambda r: len(r.snapshots) == 1)
        source.send(one, two.address)
        assert await source.done() is None
