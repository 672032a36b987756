"""Bytes of a client, however the network cuts them."""

from __future__ import annotations

import os
import resource
import socket
import ssl
from collections.abc import Iterator
from contextlib import AsyncExitStack, suppress

import pytest
import trio
import trio.testing
import trustme
from structlog.testing import capture_logs

from multiraft.kv.redis import port
from multiraft.kv.redis.connection import PART_S, Connection
from multiraft.kv.redis.port import COMMANDS_AT_ONCE, ENDED_S, REPLY_S, open_port
from multiraft.transport.tls import new_context
from tests.kv.redis.servers import packed
from tests.kv.redis.test_session import Outcomes, begun


@pytest.fixture
def ends() -> Iterator[tuple[socket.socket, Connection]]:
    """A client's end, and ours."""
    theirs, ours = socket.socketpair()
    ours.setblocking(False)
    with theirs, ours:
        yield theirs, Connection(ours, begun()[0], None)


async def test_a_client_that_ended_its_side_is_not_kept_for_long(
    autojump_clock: trio.testing.MockClock,
) -> None:
    """It looks like one that is gone, and these must not pile up while nothing is answered."""
    server = socket.create_server(("127.0.0.1", 0))
    with server:
        async with open_port(Outcomes(), [server.fileno()]):
            client = await trio.open_tcp_stream(*server.getsockname())
            async with client:
                await client.send_all(b"INCR a\r\n")
                await client.send_eof()
                assert await client.receive_some() == b""
    assert ENDED_S < autojump_clock.current_time() < REPLY_S


async def test_clients_that_are_sent_away_count_until_they_are_gone(
    autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """And they are soon, though they go on sending: anybody could use up the host's files."""
    monkeypatch.setattr(port, "CLIENTS_MAX", 1)
    server = socket.create_server(("127.0.0.1", 0))
    with server:
        async with open_port(Outcomes(), [server.fileno()]):
            first = await trio.open_tcp_stream(*server.getsockname())
            async with first:
                await first.send_all(b"POST / HTTP/1.1\r\n")
                assert b"does not speak HTTP" in await first.receive_some()
                started = autojump_clock.current_time()
                reply = b""
                while reply != b"+PONG\r\n":
                    assert autojump_clock.current_time() < started + 2 * PART_S
                    with suppress(trio.BrokenResourceError):
                        await first.send_all(b"x")
                    await trio.sleep(PART_S / 10)
                    async with await trio.open_tcp_stream(*server.getsockname()) as second:
                        with suppress(trio.BrokenResourceError):
                            await second.send_all(b"PING\r\n")
                        reply = await second.receive_some()
                    assert reply in {b"+PONG\r\n", b"-ERR max number of clients reached\r\n"}
                assert autojump_clock.current_time() >= started + PART_S


async def test_clients_without_the_password_give_up_their_connections(monkeypatch):
    async def ask(command):
        stream = await stack.enter_async_context(await trio.open_tcp_stream(*server.getsockname()))
        await stream.send_all(command)
        return (await stream.receive_some()).split()[0]

    monkeypatch.setattr(port, "CLIENTS_MAX", 2)
    with socket.create_server(("127.0.0.1", 0)) as server:
        async with open_port(Outcomes(), [server.fileno()], password="secret"), AsyncExitStack() as stack:
            replies = [await ask(each) for each in (*[b"PING\r\n"] * 3, *[b"AUTH secret\r\n"] * 2, b"")]
    assert replies == [*[b"-NOAUTH"] * 3, b"+OK", b"+OK", b"-ERR"]


async def test_closing_without_files_left_still_ends_what_is_under_way(
    autojump_clock: trio.testing.MockClock,
) -> None:
    del autojump_clock
    server, store, late = socket.create_server(("127.0.0.1", 0)), Outcomes(), socket.socket()
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    with server, late:
        try:
            async with open_port(store, [server.fileno()]):
                client = await trio.open_tcp_stream(*server.getsockname())
                await client.send_all(b"INCR a\r\n")
                while not store.waiting:
                    await trio.lowlevel.checkpoint()
                free = os.dup(server.fileno())
                os.close(free)
                resource.setrlimit(resource.RLIMIT_NOFILE, (free, limits[1]))
                late.connect(server.getsockname())
                with capture_logs() as logs:
                    while not logs:
                        await trio.lowlevel.checkpoint()
                assert logs[0]["event"] == "cannot take another client"
                store.waiting[0].resolve([1])
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, limits)
        async with client:
            assert await client.receive_some() == b":1\r\n"


def test_a_reply_that_is_ready_outlives_the_end_of_what_the_client_sends(
    ends: tuple[socket.socket, Connection],
) -> None:
    """The outcome comes first, then the end, and only then is it the reply's turn to be sent."""
    theirs, connection = ends
    theirs.sendall(b"INCR a\r\n")
    theirs.shutdown(socket.SHUT_WR)
    (command,) = taken(connection)
    session = connection.session
    assert session.take(command)
    session.server.db.waiting[0].resolve([1])
    connection.receive()
    assert session.ready() == b":1\r\n"


def taken(connection: Connection) -> list[list[bytes]]:
    """The commands that are whole."""
    connection.receive()
    return [words for words in iter(connection.next, None) if words]


def test_commands_are_the_same_wherever_the_network_cuts_them(
    ends: tuple[socket.socket, Connection],
) -> None:
    """Behind a `$` or a `*`, too, where nothing else tells the rest from a command that somebody typed; and
    around an empty line, which `redis-cli --pipe` sends."""
    theirs, connection = ends
    commands = [
        [b"SET", b"a", b"KEYS *\r\n\r\n*1\r\n"],
        [b"MGET", *[b"%d" % i for i in range(12)]],
        [b"PING"],
    ]
    data = packed(commands[0]) + b"\r\n" + packed(commands[1]) + packed(commands[2])
    for cut in range(1, len(data)):
        theirs.sendall(data[:cut])
        first = taken(connection)
        theirs.sendall(data[cut:])
        assert first + taken(connection) == commands, data[:cut]
    for cut in range(len(data)):
        theirs.sendall(data[cut : cut + 1])
        first = taken(connection)
        assert first in ([], commands[:1]), data[:cut]
        commands = commands[len(first) :]
    assert commands == []


def test_a_value_that_looks_like_empty_commands_is_parsed_in_one_step(ends):
    theirs, connection = ends
    command = [b"APPEND", b"a", b"\n\r\n*" * 10_000]
    theirs.sendall(packed(command))
    connection.receive()
    assert connection.next() == command


@pytest.mark.parametrize(
    "data",
    [
        b"\r\n" * 10_000 + b"INCR a\r\n",
        b"*0\r\n" * 10_000 + packed([b"INCR", b"a"]),
    ],
    ids=["lines", "commands"],
)
async def test_thousands_of_empty_commands_leave_others_their_turns(data: bytes) -> None:
    store = Outcomes()
    with socket.create_server(("127.0.0.1", 0)) as server:
        async with (
            open_port(store, [server.fileno()]),
            await trio.open_tcp_stream(*server.getsockname()) as client,
        ):
            await client.send_all(data)
            with trio.fail_after(10):
                while not store.waiting:
                    await trio.lowlevel.checkpoint()
                store.waiting[0].resolve([1])
                assert await client.receive_some() == b":1\r\n"
    assert store.flushes >= 10_000 // COMMANDS_AT_ONCE


@pytest.mark.parametrize(("others", "commands"), [(0, 100), (100, 63)])
async def test_a_long_pipeline_is_read_at_once_unless_there_are_many_clients(ends, others, commands):
    theirs, ours = ends
    ours.session.server.sessions.update(dict.fromkeys(range(10, 10 + others)))
    theirs.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 18)
    theirs.sendall(b"*3\r\n$3\r\nSET\r\n$1\r\na\r\n$1000\r\n%s\r\n" % bytes(1000) * 100)
    ours.receive()
    assert [*iter(ours.next, None)] == [[b"SET", b"a", bytes(1000)]] * commands


async def test_commands_that_arrive_with_the_end_of_tls_are_kept(ends):
    ca, server, client = trustme.CA(), new_context(ssl.PROTOCOL_TLS_SERVER, []), ssl.create_default_context()
    ca.issue_cert("localhost").configure_cert(server)
    ca.configure_trust(client)
    ours = Connection(ends[1].sock, ends[1].session, server)
    ends[0].setblocking(False)
    with client.wrap_socket(ends[0], server_hostname="localhost", do_handshake_on_connect=False) as theirs:
        for _ in range(3):
            with suppress(ssl.SSLWantReadError):
                theirs.do_handshake()
            ours.receive()
        theirs.send(b"SET a 1\r\n")
        with suppress(ssl.SSLWantReadError):
            theirs.unwrap()
        ours.receive()
        assert ours.next() == [b"SET", b"a", b"1"]
        with pytest.raises(port.Broken):
            ours.receive()
