"""What the port does beyond single commands: order, bounds, transactions, who is let in."""

from __future__ import annotations

import os
import re
import select
import signal
import socket
import ssl
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import hiredis
import httpx
import pytest
import trustme

from tests.kv.hosts import free_addresses
from tests.kv.redis.servers import (
    Client,
    Word,
    needs_redis_tools,
    one_host,
    packed,
    redis_hosts,
    wait_open,
    wait_serving,
)
from tests.processes.forked import Command

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def port(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    with one_host(tmp_path_factory.mktemp("port"), "--groups", "16") as port:
        yield port


@pytest.fixture
def client(port: int) -> Iterator[Client]:
    client = Client(port)
    yield client
    client.close()


def keys_of(client: Client) -> set[bytes]:
    return set(client("KEYS", "*"))


def test_replies_come_in_the_order_of_their_commands(client: Client) -> None:
    """Reads see this client's own writes, and not its later ones, in whatever group they are."""
    commands: list[list[Word]] = []
    for i in range(300):
        key = b"%cx" % (i * 7 % 256)
        commands += [["SET", key, i], ["GET", key], ["INCR", key], ["GET", key], ["PING", i]]
    wanted = [reply for i in range(300) for reply in (b"OK", b"%d" % i, i + 1, b"%d" % (i + 1), b"%d" % i)]
    assert client.many(commands) == wanted


def test_commands_about_all_keys_see_what_came_before_them_and_nothing_after(client: Client) -> None:
    client("DEL", *keys_of(client), "x")
    replies = client.many(
        [["SET", "one", 1], ["DBSIZE"], ["SET", "two", 1], ["KEYS", "*"], ["DEL", "one", "two"]]
    )
    assert replies[1] == 1
    assert set(replies[3]) == {b"one", b"two"}


def test_a_key_that_stays_is_scanned_once(client: Client) -> None:
    """Though others come and go meanwhile; and any cursor is good for any connection."""
    client("DEL", *keys_of(client), "x")
    stay = {b"stay%d" % i for i in range(5000)}
    client.many([["SET", key, 1] for key in stay])
    cursor, found, turn = b"0", [], 0
    while cursor != b"0" or not turn:
        turn += 1
        client.many([["SET", f"new{turn}.{i}", 1] for i in range(5)])
        client.many([["DEL", f"new{turn - 1}.{i}"] for i in range(5)])
        other = Client(client.socket.getpeername()[1])
        cursor, keys = other("SCAN", cursor, "COUNT", 20)
        other.close()
        assert int(cursor) < 1 << 64
        found += [key for key in keys if key.startswith(b"stay")]
    assert turn > 3
    assert sorted(found) == sorted(stay)


def test_a_scan_takes_few_steps_wherever_the_keys_are(client: Client) -> None:
    """Each step asks all groups, so ten keys a step, which is the default, would take minutes."""
    client("DEL", *keys_of(client), "x")
    dense = [b"user:%d" % i for i in range(5000)]
    client.many([["SET", key, 1] for key in [*dense, *(b"%c" % i for i in range(256))]])
    cursor, found, turns = b"0", [], 0
    while cursor != b"0" or not turns:
        turns += 1
        cursor, keys = client("SCAN", cursor)
        found += keys
    assert turns < 10
    assert len(found) == len(set(found)) == 5256


def test_an_expired_key_is_gone_for_everybody_and_its_room_is_given_back(client: Client) -> None:
    client("DEL", *keys_of(client), "x")
    client("SET", "soon", 1, "PX", 50)
    client("HSET", "soon too", "f", 1)
    client("PEXPIRE", "soon too", 50)
    time.sleep(0.06)
    assert client("GET", "soon") is None
    assert client("INCR", "soon") == 1
    assert client("PTTL", "soon") == -1
    client("DEL", "soon")
    end = time.monotonic() + 20
    while client("DBSIZE"):  # nobody asked for the other one
        assert time.monotonic() < end
        time.sleep(0.1)


def test_when_a_key_expires_is_rounded_as_in_redis(client: Client) -> None:
    client("SET", "x", 1, "PXAT", 99_999_999_999_999)
    assert client("PEXPIRETIME", "x") == 99_999_999_999_999
    assert client("EXPIRETIME", "x") == 100_000_000_000


def test_a_transaction_takes_effect_as_one_or_not_at_all(client: Client, port: int) -> None:
    other = Client(port)
    client("DEL", "a1", "a2")
    assert client("WATCH", "a1") == b"OK"
    other("SET", "a1", "theirs")
    assert client.many([["MULTI"], ["SET", "a1", "mine"], ["EXEC"]])[-1] is None
    assert client("GET", "a1") == b"theirs"
    assert client.many([["MULTI"], ["INCR", "a1"], ["SET", "a2", 1], ["PING"], ["EXEC"]])[-1][1:] == [
        b"OK",
        b"PONG",
    ]
    assert client("GET", "a2") == b"1", "one command's error leaves the others, as in Redis"
    other.close()


def test_a_transaction_can_span_ranges(client: Client, port: int) -> None:
    far = b"\xffz"
    move = [["MULTI"], ["SET", "a", 1], ["RENAME", "a", far], ["INCR", far], ["EXEC"]]
    assert client.many(move)[-1] == [b"OK", b"OK", 2]
    for commands in (move, [["MULTI"], ["SET", far, 1], ["EXEC"]], [["MULTI"], ["EXEC"]]):
        client("WATCH", "m", far)
        Client(port)("INCR", "m")
        assert client.many(commands)[-1] is None
    assert client("MGET", "a", far) == [None, b"2"]
    assert client("DEL", "a", far, "m") == 2


def test_watch_notices_a_key_that_came_and_went(client):
    """arq relies on this to run each job once."""
    for changed, reply in [("claim", None), ("claim2", [b"PONG"]), ("claim", None)]:
        commands = [["WATCH", "claim"], ["SET", changed, 1], ["DEL", changed], ["MULTI"], ["PING"], ["EXEC"]]
        assert client.many(commands)[-1] == reply


def test_readers_never_see_half_a_write(client, port):
    names = ["0half", "half", b"\xffhalf"]

    def write():
        writer = Client(port)
        for number in range(60):
            assert writer("MSET", *[each for name in names for each in (name, number)]) == b"OK"
            assert (
                writer.many([["MULTI"], *[["INCR", name] for name in names], ["EXEC"]])[-1]
                == [number + 1] * 3
            )
            assert writer("DEL", *names) == 3

    with ThreadPoolExecutor() as pool:
        writing = pool.submit(write)
        while not writing.done():
            assert len(set(client("MGET", *names))) == 1
        writing.result()


NOT_HTTP = b"-ERR this port is for Redis' clients, and does not speak HTTP\r\n"
WRONG_ECHO = b"-ERR wrong number of arguments for 'echo' command\r\n"


@pytest.mark.parametrize(
    ("data", "answer"),
    [
        (b"PING\r\n", b"+PONG\r\n"),
        (b'  set "quoted key" \'its value\'\r\nGET "quoted\\x20key"\n', b"+OK\r\n$9\r\nits value\r\n"),
        (b"\r\n\r\nPING\r\n", b"+PONG\r\n"),
        (b'GET "open\r\n', b"-ERR Protocol error: unbalanced quotes in request\r\n"),
        (b"*1\r\n:5\r\n", b"-ERR Protocol error: expected an array of strings\r\n"),
        (b"*0\r\n*1\r\n$4\r\nPING\r\n", b"+PONG\r\n"),
        (b"*0\r\n*-1\r\n" * 5000 + b"*1\r\n$4\r\nPING\r\n", b"+PONG\r\n"),
        (b"SELECT --5\r\nPING\r\n", b"-ERR value is not an integer or out of range\r\n+PONG\r\n"),
        (b"*100000000\r\n", b"-ERR Protocol error: invalid multibulk length\r\n"),
        (b"*1\r\n$1000000000\r\n" + b"x" * 100, b"-ERR Protocol error: the command is too large\r\n"),
        (b"*0\r\n*9999999\r\n", b"-ERR Protocol error: invalid multibulk length\r\n"),
        (b"*1\r\n*999999999\r\n", b"-ERR Protocol error: expected an array of strings\r\n"),
        (b"*1\r\n$-1\r\n", b"-ERR Protocol error: invalid bulk length\r\n"),
        (b"*1\r\n$4\r\nPING\r\nPING\r\n", b"+PONG\r\n" * 2),
        (b"POST / HTTP/1.1\r\nHost: a\r\n\r\nPING\r\n", NOT_HTTP),
        (b"ECHO / HTTP\r\nHost: a\r\n\r\nPING\r\n", WRONG_ECHO + NOT_HTTP),
    ],
)
def test_what_is_typed_and_what_is_wrong(port: int, data: bytes, answer: bytes) -> None:
    with socket.create_connection(("127.0.0.1", port), 5) as sock:
        for piece in (data[:3], data[3:]):
            sock.sendall(piece)
            time.sleep(0.01)
        received = b""
        while len(received) < len(answer):
            received += sock.recv(1000)
        assert received == answer


def flood(client: Client, data: bytes, times: int) -> None:
    for _ in range(times):
        client.send(data)
    client.receive()


def test_a_command_that_is_too_large_ends_the_connection(port: int) -> None:
    client = Client(port)
    client.send(b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$500000000\r\n")
    for _ in range(500):
        client.send(b"x" * (1 << 20))
    assert str(client.receive()) == "ERR Protocol error: the command is too large"
    with pytest.raises(EOFError):
        client.receive()
    assert re.search(
        r"proposal of 314\d{4} bytes is above the limit", str(Client(port)("SET", "k", b"x" * (3 << 20)))
    )


def test_values_may_look_like_commands(client: Client) -> None:
    """Wherever the network cuts them."""
    for value in (b"*" * 300_000, b"*123456789\r\n" * 20_000, b"PING\r\n" * 30_000):
        assert client.many([["SET", "v", value], ["GET", "v"]] * 3) == [b"OK", value] * 3


def test_a_client_that_is_gone_takes_no_other_with_it(port: int) -> None:
    """Its socket's number is soon another client's, while its command is still under way."""
    for i in range(100):
        gone = Client(port)
        gone.send(packed(["SET", "a", i]))
        gone.close()
        assert Client(port, timeout=60).many([["PING"], ["SET", "b", i], ["GET", "b"]])[-1] == b"%d" % i


def test_a_client_that_sends_nothing_more_gets_all_its_replies(client: Client, port: int) -> None:
    """As `printf … | nc -N` does."""
    client.many([["DEL", "n"], ["SET", "large", b"x" * 900_000]])
    last = Client(port)
    last.send(b"INCR n\r\nGET large\r\nINCR n\r\n")
    last.socket.shutdown(socket.SHUT_WR)
    assert [last.receive() for _ in range(3)] == [1, b"x" * 900_000, 2]
    with pytest.raises(EOFError):
        last.receive()


def test_a_client_that_reads_nothing_gets_nothing_more_to_do(port: int) -> None:
    """Its commands wait in its own socket, long before its replies fill the host's memory."""
    client = Client(port)
    client("SET", "large", b"x" * 900_000)
    client.socket.settimeout(3)
    with pytest.raises(TimeoutError):
        flood(client, packed(["GET", "large"]) * 1000, 200_000)
    client.close()
    assert Client(port)("PING") == b"PONG"


def test_both_doors_show_the_same_keys(tmp_path: Path) -> None:
    with (
        redis_hosts(tmp_path) as (host,),
        httpx.Client(base_url=host.url, trust_env=False, verify=False) as web,
    ):
        host.start()
        wait_serving(host)
        client = Client(host.redis_port)
        assert web.put("/kv/a%2Fb", content=b"1").status_code == 204
        assert client("INCR", "a/b") == 2
        assert web.get("/kv/a/b").content == b"2"
        client("SET", "soon", 1, "PX", 30)
        client("HSET", "hash", "f", 1)
        time.sleep(0.05)
        assert web.get("/kv/soon").status_code == 404
        answer = web.get("/kv/hash")
        assert (answer.status_code, answer.json()["error"]) == (409, "wrong_type")
        assert "holds a hash" in answer.json()["reason"]
        assert [row["key"] for row in web.get("/kv").json()["items"]] == ["a%2Fb"]
        assert web.put("/kv/hash", content=b"now a string").status_code == 204
        assert client("GET", "hash") == b"now a string"
        client.close()


def test_a_password_is_asked_for(tmp_path: Path) -> None:
    (tmp_path / "password").write_text("open sesame\n")
    with redis_hosts(tmp_path) as (host,):
        port = host.redis_port
        wait_open(port, host.start("--redis-password-file", tmp_path / "password"))
        client = Client(port)
        assert str(client("GET", "a")) == "NOAUTH Authentication required."
        assert str(client("AUTH", "wrong")).startswith("WRONGPASS")
        assert str(client("HELLO", 3)).startswith("NOAUTH HELLO must be called")
        assert client("AUTH", "default", "open sesame") == b"OK"
        while isinstance(client("SET", "a", 1), hiredis.ReplyError):
            time.sleep(0.05)
        again = Client(port)
        assert again("HELLO", 3, "AUTH", "default", "open sesame", "SETNAME", "me")[b"proto"] == 3
        assert again("CLIENT", "GETNAME") == b"me"
        huge = Client(port)
        huge.send(b"*1\r\n$4\r\nPING\r\n*1000000000\r\n")
        assert "NOAUTH" in str(huge.receive())
        assert "unauthenticated multibulk length" in str(huge.receive())


def own_address() -> str | None:
    """One of this machine's that is not its loopback's. Nothing is sent."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            probe.connect(("192.0.2.1", 9))
        except OSError:
            return None
        address = str(probe.getsockname()[0])
    return None if address.startswith("127.") else address


def test_without_a_password_the_port_is_for_this_machine_alone(tmp_path: Path) -> None:
    address = own_address()
    if address is None:
        pytest.skip("this machine has no address but its loopback's")
    with redis_hosts(tmp_path) as (host,):
        port = host.redis_port
        host.redis = f"0.0.0.0:{port}"
        host.start()
        wait_serving(host)
        with socket.create_connection((address, port), 10) as sock:
            assert sock.recv(1000).startswith(b"-DENIED this port has neither a password nor TLS")
        assert Client(port)("PING") == b"PONG"


def ask(sock: socket.socket) -> None:
    sock.sendall(b"PING\r\n")
    if not sock.recv(100):
        raise EOFError


def test_tls_is_that_of_http(tmp_path: Path) -> None:
    """Who has no certificate gets no further than the handshake."""
    authority = trustme.CA()
    server, user = authority.issue_cert("127.0.0.1"), authority.issue_cert("user@example.org")
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    server.private_key_pem.write_to_path(tmp_path / "key.pem")
    for number, blob in enumerate(server.cert_chain_pems):
        blob.write_to_path(tmp_path / "cert.pem", append=bool(number))
    tables = f"""
data_dir = "{tmp_path}/data"
listen = "LISTEN"
http = "HTTP"
tick_interval_s = 0.03
[kv]
redis = "REDIS"
[http_tls]
cert = "{tmp_path}/cert.pem"
key = "{tmp_path}/key.pem"
ca = "{tmp_path}/ca.pem"
"""
    listen, http, redis = free_addresses(3)
    port = int(redis.rpartition(":")[2])
    (tmp_path / "host.toml").write_text(
        tables.replace("LISTEN", listen).replace("HTTP", http).replace("REDIS", redis)
    )
    command = ["serve", "--config", str(tmp_path / "host.toml")]
    context = ssl.create_default_context()
    authority.configure_trust(context)
    with ExitStack() as stack:
        process = Command(command, tmp_path / "log")
        stack.callback(process.kill)
        wait_open(port, process)
        stranger = context.wrap_socket(
            socket.create_connection(("127.0.0.1", port), 10), server_hostname="127.0.0.1"
        )
        with pytest.raises((EOFError, OSError)):  # an alert, a reset, or the end
            ask(stranger)
        stranger.close()
        user.configure_cert(context)
        client = Client(port)
        client.socket = context.wrap_socket(client.socket, server_hostname="127.0.0.1")
        while isinstance(client("SET", "large", b"x" * 700_000), hiredis.ReplyError):
            time.sleep(0.05)
        assert client.many([["GET", "large"]] * 20) == [b"x" * 700_000] * 20


def test_a_host_that_stops_says_what_became_of_commands(tmp_path: Path) -> None:
    """With one of two hosts alone there is no quorum: a reply and never a closed connection."""
    with redis_hosts(tmp_path, 2) as (host, away):
        wait_open(host.redis_port, host.start(peers=[host, away], settings=["leader_wait_s=60"]))
        client = Client(host.redis_port)
        assert str(client("SET", "a", 1)).startswith("LOADING")
        assert client("PING") == b"PONG"
        host.stop(timeout_s=30)


def test_a_host_that_stops_tells_no_blocked_client_that_its_time_is_over(tmp_path: Path) -> None:
    with redis_hosts(tmp_path) as (host,):
        host.start()
        wait_serving(host)
        blocked, other = Client(host.redis_port), Client(host.redis_port)
        blocked.send(packed(["BLPOP", "q", 0]) + packed(["PING"]))
        while b"blocked_clients:1" not in other("INFO"):
            time.sleep(0.01)
        host.stop(timeout_s=30)
        with pytest.raises(EOFError):
            blocked.receive()


def test_a_host_that_stops_breaks_no_command_off(tmp_path: Path) -> None:
    """Clients that send one command after the other find the end of their connection behind a reply."""
    answers = []

    def work() -> None:
        while True:
            try:
                client = Client(host.redis_port)
            except ConnectionRefusedError:
                return  # it goes to another host
            while not select.select([client.socket], [], [], 0)[0]:
                answers.append(client("SET", "a", 1))
            client.close()

    with redis_hosts(tmp_path) as (host,), ThreadPoolExecutor() as pool:
        process = host.start()
        wait_serving(host)
        clients = [pool.submit(work) for _ in range(4)]
        while len(answers) < 100:
            time.sleep(0.01)
        process.signal(signal.SIGTERM)
        for client in clients:
            client.result(30)
        process.wait(30)
    assert set(answers) == {b"OK"}


def test_info_has_what_tools_show(client: Client) -> None:
    """`redis-cli --stat` shows nonsense for each of these that is missing."""
    before, after = (dict(re.findall(r"(\w+):(\w+)\r\n", client("INFO").decode())) for _ in range(2))
    assert int(after["total_commands_processed"]) == int(before["total_commands_processed"]) + 1
    assert int(after["total_connections_received"]) >= int(after["connected_clients"]) > 0
    assert int(after["used_memory"]) > 1 << 20
    assert after["blocked_clients"] == "0"


@needs_redis_tools
def test_redis_benchmark_runs_without_a_word_of_complaint(port: int) -> None:
    command = f"redis-benchmark -p {port} -t ping,set,get,incr,mset,hset -n 300 -c 16 -P 4 -r 1000 --csv"
    done = subprocess.run(command.split(), capture_output=True, text=True, check=True, env={**os.environ})
    assert done.stderr == ""
    lines = done.stdout.splitlines()
    assert [line.partition(",")[0].strip('"') for line in lines[1:]] == [
        "PING_INLINE",
        "PING_MBULK",
        "SET",
        "GET",
        "INCR",
        "HSET",
        "MSET (10 keys)",
    ]


@pytest.mark.parametrize(
    "bad", ["ECHO", "TIME 1", "SELECT", "CONFIG GET", "COMMAND NO", "COMMAND COUNT 1", "GET"]
)
def test_a_malformed_command_aborts_the_transaction(client, bad):
    replies = client.many([["MULTI"], bad.split(), ["SET", "aborted", 1], ["EXEC"], ["GET", "aborted"]])
    assert str(replies[1]).startswith("ERR")
    assert str(replies[3]).startswith("EXECABORT")
    assert replies[4] is None


def test_unread_replies_use_bounded_memory_and_all_arrive(port, client):
    """Small replies first open each client's window, so only deferring can bound the large ones."""

    def memory():
        return int(re.search(rb"used_memory:(\d+)", client("INFO"))[1])

    value = os.urandom(500_000)
    assert client("SET", "page", value) == b"OK"
    before = memory()
    readers = [Client(port) for _ in range(16)]
    for reader in readers:
        reader.many([["GET", "missing"]] * 100)
    for reader in readers:
        reader.send((packed(["GET", "page"]) + packed(["MGET", "page", b"\xf0none"])) * 30)
    assert client("GET", "missing") is None
    assert memory() - before < 150 << 20

    def read(reader):
        return all(reader.receive() == expected for expected in [value, [value, None]] * 30)

    with ThreadPoolExecutor(len(readers)) as pool:
        assert all(pool.map(read, readers))
    assert "exceeds 64 MiB" in str(client("MGET", *["page"] * 140))


def test_incomplete_commands_are_bounded_in_total(port, client):
    senders = [Client(port) for _ in range(5)]
    for sender in senders:
        sender.send(b"*2\r\n$4\r\nECHO\r\n$32000000\r\n" + bytes(30_000_000))
    refused, _, _ = select.select([sender.socket for sender in senders], [], [], 60)
    assert b"pending commands of all clients exceed" in refused[0].recv(200)
    assert client("PING") == b"PONG"
    for sender in senders:
        sender.close()
