"""A client whose requests and replies are lost or late, and a host that gets bad requests."""

import re
from contextlib import asynccontextmanager, suppress
from fractions import Fraction
from functools import partial

import cbor2
import httpx
import pytest
import trio

from multiraft import ConfigError, HostClosed, HostUnreachable, OutcomeUnknown, ProposalDropped
from multiraft.cli.ports import free_ports
from multiraft.ranges import Abort, AccessDenied, TransactionTooLarge, connect
from multiraft.ranges.remote.server import sessions
from multiraft.remote import wire
from tests.clients.forms import server
from tests.ranges.hosts import add, until

pytestmark = [pytest.mark.slow, pytest.mark.full]


async def post(address, body):
    async with httpx.AsyncClient(trust_env=False, verify=False, timeout=60) as http:
        reply = await http.post(
            f"http://{address}{wire.PATH}", content=body, headers={"Content-Type": wire.MEDIA_TYPE}
        )
    assert reply.status_code == 200
    return reply.content


@asynccontextmanager
async def lossy(address, methods, fault):
    """A proxy that spoils requests with these methods. Yields its address and those requests."""
    spoiled = []

    async def relay(stream):
        data = b""
        with suppress(trio.BrokenResourceError):
            async for chunk in stream:
                head, ended, body = (data := data + chunk).partition(b"\r\n\r\n")
                if data.startswith(b"GET"):
                    return
                if not ended or len(body) < int(re.search(rb"Content-Length: (\d+)", head)[1]):
                    continue
                request = cbor2.loads(body)
                request = request[3] if request[0] == "attempt" else request
                if (f"tx-{request[4]}" if request[0] == "tx" else request[0]) in methods:
                    spoiled.append(body)
                    if fault == "reply lost":
                        await post(address, body)
                    if fault == "stalled":
                        await trio.sleep_forever()
                    return
                data, reply = b"", await post(address, body)
                head = f"HTTP/1.1 200 OK\r\nContent-Type: {wire.MEDIA_TYPE}\r\nContent-Length: {len(reply)}"
                await stream.send_all(head.encode() + b"\r\n\r\n" + reply)

    async with trio.open_nursery() as nursery:
        (listener,) = await nursery.start(partial(trio.serve_tcp, relay, 0, host="127.0.0.1"))
        yield f"127.0.0.1:{listener.socket.getsockname()[1]}", spoiled
        nursery.cancel_scope.cancel()


async def increment(tx):
    return await tx.preview_many([(add, b"a", 1), (add, b"z", 1)])


async def blind_increment(tx, total):
    tx.call(add, b"a", 1)
    tx.call(add, b"z", 1)
    return [total, total]


@pytest.mark.parametrize("keyed", [False, True])
@pytest.mark.parametrize("fault", ["reply lost", "request late"])
async def test_a_write_is_applied_once(tmp_path, fault, keyed):
    async with server(tmp_path) as (address, local, _):
        for total, method, call, *args in [
            (1, "write", "batch", [(add, b"a", 1), (add, b"z", 1)]),
            (2, "tx-preview", "transact", increment),
            (3, "tx-end", "transact", increment),
            (4, "tx-end", "transact", blind_increment, 4),
        ]:
            async with (
                lossy(address, [method], fault) as (proxy, spoiled),
                connect([proxy, address], attempt_s=60) as db,
            ):
                key = f"key {total}" if keyed else None
                assert await getattr(db, call)(*args, idempotency_key=key) == [total, total]
                await post(address, *spoiled)
                assert await local.get(b"a") == await local.get(b"z") == b"%d" % total


async def test_a_failure_is_reported_only_if_no_earlier_attempt_can_succeed(tmp_path):
    async with server(tmp_path) as (address, local, _):
        for key, error, left in [(None, Abort, b"5"), ("mine", OutcomeUnknown, b"5")]:
            await local.delete(b"a")
            async with (
                lossy(address, ["write"], "request late") as (proxy, spoiled),
                connect([proxy, address], attempt_s=60) as db,
            ):
                with pytest.raises(error):
                    await db.call(add, b"a", -5, idempotency_key=key)
                await local.put(b"a", b"5")
                await post(address, *spoiled)
                assert await local.get(b"a") == left


async def test_dead_and_stalled_hosts(tmp_path):
    dead = f"127.0.0.1:{free_ports(1)[0]}"
    with pytest.raises(HostUnreachable, match=dead):
        await connect([dead], timeout_s=0.05).__aenter__()
    async with server(tmp_path) as (address, _, _):
        async with (
            lossy(address, ["write"], "stalled") as (proxy, _),
            connect([dead, proxy, address], attempt_s=0.3) as db,
        ):
            assert await db.call(add, b"a", 1) == 1
        with pytest.raises(HostClosed):
            await db.get(b"a")
        async with (
            lossy(address, ["write", "settle"], "reply lost") as (proxy, _),
            connect([proxy], timeout_s=0.1) as db,
        ):
            with pytest.raises(OutcomeUnknown):
                await db.call(add, b"a", 1)


async def test_a_transaction_that_its_host_has_dropped_starts_again(tmp_path, monkeypatch):
    async def body(tx):
        value = await tx.get(b"a")
        if value is None:
            await until(lambda: not service.sessions.open)
            monkeypatch.undo()
            await local.put(b"a", b"new")
        tx.put(b"z", value or b"stale")

    monkeypatch.setattr(sessions, "IDLE_S", 0.1)
    async with server(tmp_path) as (address, local, service), connect([address]) as db:
        await db.transact(body)
        assert await db.get(b"z") == b"new"


async def test_a_transaction_cancelled_in_its_first_read_is_closed_on_the_host(tmp_path, monkeypatch):
    async def cancel_the_client(*_):
        scope.cancel()
        await trio.sleep_forever()

    monkeypatch.setattr(sessions, "IDLE_S", 3600)
    async with server(tmp_path) as (address, _, service), connect([address], attempt_s=60) as db:
        monkeypatch.setattr(service._transactions, "_read", cancel_the_client)
        with trio.CancelScope() as scope:
            await db.transact(increment)
        await until(lambda: not service.sessions.open)


async def test_open_transactions_are_bounded(tmp_path, monkeypatch):
    async def nested(tx):
        await tx.scan(b"h", b"i")
        await db.transact(lambda inner: inner.scan(b"a", b"b"))

    async def endless(tx):
        while True:
            await tx.get(bytes(4000))

    monkeypatch.setattr(sessions, "SESSIONS_MAX", 1)
    monkeypatch.setattr(sessions, "SESSION_BYTES", 20_000)
    async with server(tmp_path) as (address, _, service), connect([address], timeout_s=0.1) as db:
        with pytest.raises(ProposalDropped, match="1 open transactions"):
            await db.transact(nested)
        with pytest.raises(TransactionTooLarge):
            await db.transact(endless)
        await until(lambda: not service.sessions.open and not service.sessions.memory.held)


def mutations(value):
    yield from (None, -1, 1 << 80, float("nan"), "text", b"", [], [[]], {"a": 1})
    if isinstance(value, list):
        for at, each in enumerate(value):
            yield from ([*value[:at], other, *value[at + 1 :]] for other in mutations(each))


async def test_malformed_requests_get_errors(tmp_path):
    calls, token = [["add", b"a", 1]], [b"key", b"a", b""]
    async with server(tmp_path) as (address, local, service):
        host, stamp = local.cluster.host.address, [bytes(12), 1]
        for body in (
            b"",
            b"\xff",
            *(
                cbor2.dumps(["read", [["echo", b"a", each]], [], False])
                for each in (Fraction(1, 3), 1 << 3000, dict.fromkeys(range(5000)), [0] * 300_000)
            ),
        ):
            assert cbor2.loads(await post(address, body))[0][0] == "TypeError"
        for request in [
            ["read", [[".get", b"a"]], [[b"a", 0]], True],
            ["write", [[".put", b"a", b"1"]], [], b"key"],
            ["settle", calls, b"other"],
            ["scan", b"a", b"z", 1, 1, 0, False],
            ["keys", 0, 1, 0],
            ["retain", b"a", b"z", 60],
            ["changes", b"", b"a", b"z", None, False],
            ["tx", host, b"1", token, "read", calls],
            ["tx", host, b"2", token, "scan", b"a", b"z", 1],
            ["tx", host, b"1", None, "cancel"],
            ["write", calls, [], stamp],
            ["settle", b"a", stamp],
            ["once", b"a", stamp, ["retain", b"a", b"z", 60]],
            ["tx", host, b"4", token, "preview", [calls, [[b"a", b"name"]], b"name"]],
            ["tx", host, b"5", [None, b"a", b""], "end", "commit", calls, None, stamp],
        ]:
            for mutated in mutations(request):
                with suppress(*wire.REPORTED):
                    await service.run(service.decoder.decode(mutated))
        assert await local.batch([(add, b"b", 1), (add, b"z", 1)]) == [1, 1]


@pytest.mark.parametrize(
    "wrong",
    [
        {"addresses": "a:1"},
        {"addresses": []},
        {"addresses": iter(())},
        {"timeout_s": 0},
        {"tls": True},
        {"direct": "no"},
        {"token": "a\n"},
    ],
)
async def test_bad_arguments_are_named(wrong):
    with pytest.raises(ConfigError) as raised:
        await connect(**{"addresses": [f"127.0.0.1:{free_ports(1)[0]}"], **wrong}).__aenter__()
    assert [raised.value.field] == [*wrong]


async def test_a_backup_points_to_the_command(tmp_path):
    async with server(tmp_path / "host") as (address, _, _), connect([address]) as db:
        with pytest.raises(AccessDenied, match="multiraft backup"):
            await db.backup(tmp_path / "backup")
    assert not (tmp_path / "backup").exists()
