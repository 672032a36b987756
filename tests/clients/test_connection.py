"""The WebSocket protocol as docs/client-protocol.md describes it, and the client's use of it."""

import asyncio
import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import count
from types import SimpleNamespace

import cbor2
import pytest
import trio
from anyio.from_thread import start_blocking_portal
from websockets.exceptions import ConnectionClosed, InvalidStatus
from websockets.sync.client import connect as websocket

from multiraft import HostClosed, aio, sync
from multiraft.admin import memory
from multiraft.ranges import connect
from multiraft.ranges.model.spans import EVERYTHING
from multiraft.ranges.transactions import coordinator
from multiraft.ranges.transactions.attempt import Attempt
from multiraft.remote import frames
from tests.clients.forms import server
from tests.ranges.hosts import add, pending, until
from tests.ranges.simulated_cluster import outcome_of
from tests.ranges.test_contention import bump, together

pytestmark = [pytest.mark.slow, pytest.mark.timing]


class Served:
    def __init__(self, portal, address, db, service):
        self.call, self.address, self.db, self.service = portal.call, address, db, service

    def is_idle(self):
        budget = self.service.sessions.memory
        return not (budget.held or budget.replies.used or budget.running.used or self.service.sessions.open)


@pytest.fixture(scope="module")
def running(tmp_path_factory):
    opening = server(tmp_path_factory.mktemp("host"))
    with start_blocking_portal("trio") as portal, portal.wrap_async_context_manager(opening) as opened:
        yield Served(portal, *opened)


@pytest.fixture
def host(running):
    running.call(running.db.clear)
    yield running
    running.call(until, running.is_idle)


class Plain:
    """A client that uses only the documented protocol."""

    def __init__(self, socket):
        self.socket, self._ids = socket, count(1)
        self.hello = self.ask("hello")

    def send(self, *requests):
        self.socket.send(
            cbor2.dumps([part for each in requests for part in (next(self._ids), cbor2.dumps(each))])
        )

    def ask(self, *request):
        """The result, or the name of the error."""
        self.send(request)
        _, body = cbor2.loads(self.socket.recv(60))
        error, result = cbor2.loads(body)
        return result if error is None else error[0]

    def stamp(self):
        return [os.urandom(12), self.hello["now_ms"] * 1000]


@contextmanager
def plain(host, **options):
    options = {"subprotocols": ["multiraft.db.1"], "proxy": None, "max_size": None} | options
    with websocket(f"ws://{host.address}/db/v1", **options) as socket:
        yield Plain(socket)


def test_the_handshake_is_checked(host):
    for status, options in [
        (403, {"origin": "http://site.example"}),
        (426, {"subprotocols": ["other"]}),
        (421, {"additional_headers": {"Multiraft-Cluster": "other"}}),
    ]:
        with pytest.raises(InvalidStatus, match=str(status)), plain(host, **options):
            pass
    with plain(host, origin=f"http://{host.address}") as client:
        assert client.socket.ping().wait(60)
        assert client.ask("nonsense") == "TypeError"


@pytest.mark.parametrize(("code", "message"), [(1003, "text"), (1007, b"\x81\x01"), (1007, b"\x82\x01\x01")])
def test_a_malformed_message_closes_the_connection(host, code, message):
    with plain(host) as client:
        client.socket.send(message)
        with pytest.raises(ConnectionClosed, match=str(code)):
            client.socket.recv(60)


async def test_a_closing_host_names_the_last_request_that_it_has_read(tmp_path):
    def talk():
        with plain(SimpleNamespace(address=address)) as client:
            trio.from_thread.run_sync(asked.set)
            with pytest.raises(ConnectionClosed) as closed:
                client.socket.recv(60)
        assert (closed.value.rcvd.code, closed.value.rcvd.reason) == (frames.NOT_READ, "1")

    asked = trio.Event()
    async with trio.open_nursery() as nursery, server(tmp_path) as (address, _, _):
        nursery.start_soon(trio.to_thread.run_sync, talk)
        await asked.wait()


def test_replies_come_in_any_order(host):
    with plain(host) as client:
        client.send(["wait", [[b"a", 0]]])
        assert client.ask("read", [[".get", b"a"]], [], False) == [None]
        assert client.ask("cancel", 2) is None


def test_a_write_is_applied_once_and_a_failed_one_never(host):
    with plain(host) as client:
        slot, now = client.stamp()
        withdraw = "write", [["add", b"a", -1]], [], client.stamp()
        first, second = (("write", [["add", b"a", 1]], [], [slot, now + n]) for n in range(2))
        requests = withdraw, first, first, second, first, withdraw
        assert [client.ask(*each) for each in requests] == ["Abort", [1], [1], [2], "OutcomeUnknown", "Abort"]
        clear = "once", b"\0", client.stamp(), ["clear"]
        assert client.ask(*clear) is None
        assert client.ask("write", [["add", b"a", 1]], [], client.stamp()) == [1]
        assert (client.ask(*clear), client.ask("count")) == (None, 1)
        keep, stop = (("once", b"r", client.stamp(), ["retain", b"r", b"s", seconds]) for seconds in (60, 0))
        assert [client.ask(*each) for each in (keep, stop, keep)] == [None] * 3
        assert client.ask("changes", b"feed", b"r", b"s", None, False) == "ValueError"


def test_late_copies_of_steps_commit_nothing(host):
    def step(name, attempt, *rest):
        host.service._transactions._ends.clear()  # as after a restart
        return client.ask("tx", client.hello["host"], name, attempt or [None, b"a", b""], *rest)

    with plain(host) as client:
        blind = b"blind", None, "end", "commit", [["add", b"a", -1]], None, client.stamp()
        assert step(*blind) == "Abort"
        read = b"name", None, "read", [[".get", b"a"]]
        commit = b"name", step(*read)[0], "end", "commit", [[".put", b"a", b"1"]], None, client.stamp()
        host.call(host.db.put, b"a", b"100")
        assert step(*commit)[0] == "again"
        assert step(*read) == step(*commit) == "OutcomeUnknown"
        step(b"name", None, "cancel")
        host.call(until, lambda: not host.service.sessions.open)
        assert step(*read)[2] == [b"100"]
        assert (step(*commit), step(*blind)) == ("OutcomeUnknown", "Abort")
    assert host.call(host.db.get, b"a") == b"100"


def test_unread_replies_take_bounded_memory(host):
    host.call(host.db.put, b"a", value := bytes(500_000))
    budget, replies = host.service.sessions.memory, []
    with plain(host, max_queue=1) as client:
        client.send(*[["read", [[".get", b"a"]], [], False]] * 100)
        host.call(until, lambda: budget.replies.waiting)
        assert budget.replies.used + budget.held < 2 * memory.CONNECTION_BYTES
        while len(replies) < 100:
            replies += [
                cbor2.loads(each) == [None, [value]] for each in cbor2.loads(client.socket.recv(60))[1::2]
            ]
    assert all(replies)


@pytest.mark.plain
def test_calls_of_one_turn_share_a_message_and_need_no_task(host, monkeypatch):
    async def main():
        async with aio.connect([host.address], attempt_s=600) as db:
            monkeypatch.setattr(
                frames, "_bodies", lambda message: messages.append(parse(message)) or messages[-1]
            )
            with monkeypatch.context() as patch:
                patch.setattr(host.service, "run", None)
                await asyncio.gather(*(db.call(add, b"a", 1) for _ in range(50)), db.get(b"z"))
            assert len(messages[0]) == 51
            messages.clear()
            await db.transact(lambda tx: asyncio.gather(tx.get(b"a"), tx.get(b"z")))
            assert [cbor2.loads(body)[0] for _, body in messages[0]] == ["peek", "peek"]

    messages, parse = [], frames._bodies
    asyncio.run(main())


def test_records_do_not_grow_with_the_writes(host):
    def records():
        return sum(len(each.clients.records) for each in pending(host.db) if each.clients)

    before = records()
    with sync.connect([host.address]) as db, ThreadPoolExecutor(8) as pool:
        assert sorted(pool.map(lambda _: db.call(add, b"a", 1), range(200))) == [*range(1, 201)]
    assert before < records() <= before + 8


def test_any_event_loop_can_make_calls(host):
    async def main():
        async with aio.connect([host.address]) as db:
            for total in (1, 2):
                assert await asyncio.to_thread(asyncio.run, db.call(add, b"a", 1)) == total
            assert await db.transact(lambda tx: asyncio.to_thread(asyncio.run, tx.get(b"a"))) == b"2"
            assert await db.run_in_trio(lambda inner: inner.get(b"a")) == b"2"
            waiting = asyncio.create_task(db.wait([await db.watch(b"a")]))
            await db.get(b"a")
        for call in (waiting, db.get(b"a")):
            with pytest.raises(HostClosed):
                await call

    asyncio.run(main())


def test_a_blocking_call_can_time_out_be_interrupted_or_be_closed(host):
    def interrupt():
        host.call(until, lambda: host.service._polls)
        os.kill(os.getpid(), signal.SIGUSR1)

    with ThreadPoolExecutor(1) as pool:
        with sync.connect([host.address]) as db:
            seen = db.watch(b"a")
            before = signal.signal(signal.SIGUSR1, lambda *_: db.put(b"a", b"from the handler"))
            try:
                pool.submit(interrupt)
                db.wait([seen])
            finally:
                signal.signal(signal.SIGUSR1, before)
            waiting = pool.submit(db.wait, [db.watch(b"a")])
            with pytest.raises(TimeoutError), sync.timeout(0.05):
                db.wait([db.watch(b"a")])
            with pytest.raises(TimeoutError), sync.timeout(0.05):
                db.transact(lambda tx: (tx.get(b"a"), tx.delete(b"a"), time.sleep(0.06)))
            assert db.get(b"a") == b"from the handler"
        assert isinstance(waiting.exception(60), HostClosed)


async def test_closing_a_feed_ends_its_poll(host):
    async def follow():
        async for _ in feed:
            pass

    async with connect([host.address]) as db, trio.open_nursery() as nursery:
        await db.retain_changes(b"f", b"g", 60)
        await anext(feed := db.changes(b"f", b"g"))
        nursery.start_soon(follow)
        await until(lambda: host.service._polls)
        await feed.aclose()
        await until(lambda: not host.service._polls)


@pytest.mark.parametrize("has_websocket", [True, False])
async def test_locks_end_with_their_client(tmp_path, monkeypatch, has_websocket):
    async def body(tx, attempts):
        await tx.get(b"a")
        tx.put(b"a", b"never")
        if next(attempts) < 3:
            await local.put(b"a", b"a conflict")
            return
        assert any(each.locks for each in pending(local))
        await until(lambda: has_websocket or service._polls)
        db._backend._hosts().close()
        await until(lambda: not any(each.locks for each in pending(local)))
        freed.append(True)

    freed = []
    monkeypatch.setattr("multiraft.ranges.remote.server.sessions.IDLE_S", 3600)
    async with (
        server(tmp_path, websocket=has_websocket) as (address, local, service),
        connect([address]) as db,
    ):
        with suppress(HostClosed):
            await db.transact(body, count())
        assert (freed, await local.get(b"a")) == ([True], b"a conflict")


async def test_the_gets_and_the_end_of_a_transaction_need_no_tasks(host, monkeypatch):
    async with connect([host.address], attempt_s=600) as db:
        await db.put(b"b", b"1")
        await db.put(b"y", b"1")
        monkeypatch.setattr(host.service, "run", None)
        assert await db.transact(bump, (b"b", b"y")) == 2


def test_a_stamp_can_name_the_anchor(host):
    with plain(host) as client:
        stamp, barred = [*client.stamp(), b"z"], [*client.stamp(), b"z"]
        write = "write", [["add", b"a", 1], ["add", b"z", 2]], []
        assert client.ask(*write, stamp) == client.ask(*write, stamp) == [1, 2]
        assert client.ask("settle", b"a", stamp) == client.ask("settle", b"z", stamp[:2]) == [1, 2]
        assert (client.ask("settle", b"a", barred), client.ask(*write, barred)) == ([], "OutcomeUnknown")
        for rest, error in (([b""], "ValueError"), ([5], "TypeError"), ([b"z", b"z"], "ValueError")):
            assert client.ask(*write, client.stamp() + rest) == error
    assert host.call(host.db.get_many, [b"a", b"z"]) == [b"1", b"2"]


@pytest.mark.parametrize("form", ["batch", "transact", "locking"])
async def test_a_busy_key_that_comes_second_becomes_the_anchor(host, monkeypatch, form):
    async def commit(attempt, calls, reads, token):
        anchors.append((attempt.anchor, token.anchor))
        return await real(attempt, calls, reads, token)

    async def body(tx, key):
        await bump(tx, [key])
        tx.call(add, b"z", 1)

    anchors, real, keys = [], Attempt.commit, [b"c", b"d", b"e"]
    async with connect([host.address]) as db:
        await db.call(add, b"first run", 0)  # a host's first run of a function takes a second commit
    monkeypatch.setattr(Attempt, "commit", commit)
    monkeypatch.setattr(coordinator, "OPTIMISTIC_ATTEMPTS", 0 if form == "locking" else 3)
    async with connect([host.address]) as db:
        for key in keys:
            await (db.batch([(add, key, 1), (add, b"z", 1)]) if form == "batch" else db.transact(body, key))
            assert await db.get(b"z")
        assert [await db.get(key) for key in (*keys, b"z")] == [b"1", b"1", b"1", b"3"]
    assert anchors == [(key, key) for key in (keys if form == "locking" else [b"c", b"z", b"z"])]


async def test_transactions_that_read_their_hot_key_second_share_commits(host):
    before = (convoys := host.db._local.coordinator.convoys).shared
    async with connect([host.address]) as db:
        totals = await together(*(db.transact(bump, (b"f%d" % n, b"x")) for n in range(30)))
    assert sorted(totals) == [*range(1, 31)]
    assert convoys.shared > before


@pytest.mark.parametrize("how", ["cancel", "disconnect"])
async def test_a_batch_is_dropped_when_its_caller_has_gone(tmp_path, how):
    async with server(tmp_path) as (address, local, _), connect([address]) as db:
        await db.put(b"a", b"0")
        (pause := local._local.sender.replicas.pause).begin(EVERYTHING)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(outcome_of, db.batch([(add, b"a", 1), (add, b"z", 1)]))
            await until(lambda: pause.held)
            (nursery.cancel_scope.cancel if how == "cancel" else db._backend._hosts().close)()
        await until(lambda: not pause.held[0].args[-1].requests[0].waiter.listening)
        pause.end(EVERYTHING)
        await until(lambda: not local._local.sender.batcher.pending_bytes)
        assert await local.get_many([b"a", b"z"]) == [b"0", None]
