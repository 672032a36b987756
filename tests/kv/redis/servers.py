"""Servers that speak Redis' protocol, as processes; and the plainest client there is."""

from __future__ import annotations

import re
import shutil
import socket
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple

import hiredis
import pytest

from tests.cluster.forked import Command
from tests.kv.hosts import free_addresses

needs_redis_server = pytest.mark.skipif(
    shutil.which("redis-server") is None,
    reason="redis-server is not installed (apt-get install redis-server)",
)
needs_redis_tools = pytest.mark.skipif(
    shutil.which("redis-benchmark") is None,
    reason="redis-benchmark is not installed (apt-get install redis-tools)",
)

Word = bytes | str | int


class Client:
    """A connection. Replies are what hiredis makes of them; errors are returned, and not raised."""

    def __init__(self, port: int, *, resp3: bool = False, timeout: float = 30) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port), timeout)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._reader = hiredis.Reader()
        if resp3:
            assert self("HELLO", 3)

    def __call__(self, *words: Word) -> Any:
        return self.many([words])[0]

    def many(self, commands: Sequence[Sequence[Word]]) -> list[Any]:
        """In one pipeline."""
        self.send(b"".join(map(packed, commands)))
        return [self.receive() for _ in commands]

    def send(self, data: bytes) -> None:
        self.socket.sendall(data)

    def receive(self) -> Any:
        """Raises: EOFError when the server has closed the connection."""
        while (reply := self._reader.gets()) is False:
            data = self.socket.recv(65536)
            if not data:
                raise EOFError
            self._reader.feed(data)
        return reply

    def close(self) -> None:
        self.socket.close()

    def __del__(self) -> None:
        with suppress(AttributeError):  # a test that fails leaves its clients to the collector
            self.close()


def packed(words: Sequence[Word]) -> bytes:
    parts = [word if isinstance(word, bytes) else str(word).encode() for word in words]
    return b"*%d\r\n" % len(parts) + b"".join(b"$%d\r\n%b\r\n" % (len(part), part) for part in parts)


def wait_for(port: int, ended: Callable[[], object]) -> None:
    """Return when the server there serves keys. `ended`: whether its process has."""
    end = time.monotonic() + 60
    while True:
        assert not ended(), "the server has ended"
        assert time.monotonic() < end, "the server does not serve"
        with suppress(OSError, EOFError):
            client = Client(port)
            try:
                if not isinstance(client("GET", "nothing"), hiredis.ReplyError):
                    return
            finally:
                client.close()
        time.sleep(0.05)


def wait_open(port: int, process: Command) -> None:
    end = time.monotonic() + 60
    while True:
        assert process.status is None, "the server has ended"
        assert time.monotonic() < end, "the server does not listen"
        with suppress(OSError), socket.create_connection(("127.0.0.1", port), 5) as first:
            # A starting host binds the port briefly to check it, and resets those who connect then.
            first.settimeout(1)
            try:
                first.recv(1)
            except TimeoutError:
                return
        time.sleep(0.05)


@contextmanager
def running(arguments: Sequence[str], port: int, log: Path, open_port: int = 0) -> Iterator[Command]:
    """`multiraft <arguments>`, once it serves keys on `port`, or only takes connections on `open_port`."""
    process = Command(arguments, str(log))
    try:
        if open_port:
            wait_open(open_port, process)
        else:
            wait_for(port, lambda: process.status is not None)
        yield process
    finally:
        process.kill()


@contextmanager
def real_redis(folder: Path) -> Iterator[int]:
    """Debian's own server; its port."""
    port = int(free_addresses(1)[0].rpartition(":")[2])
    command = ["redis-server", "--port", str(port), "--dir", str(folder), "--save", "", "--bind", "127.0.0.1"]
    with (
        open(folder / "redis-server.log", "w") as log,
        subprocess.Popen(command, stdout=log, stderr=log) as process,
    ):
        try:
            wait_for(port, lambda: process.poll() is not None)
            yield port
        finally:
            process.kill()


def serve_arguments(listen: str, http: str, redis: str, data: Path, *more: str) -> list[str]:
    where = ["--listen", listen, "--http", http, "--redis", redis, "--data-dir", str(data)]
    return ["serve", *where, "--set", "tick_interval_s=0.03", *more]


@contextmanager
def one_host(folder: Path, *more: str) -> Iterator[int]:
    """A host of the store; the port for Redis' clients."""
    listen, http, redis = free_addresses(3)
    port = int(redis.rpartition(":")[2])
    with running(serve_arguments(listen, http, redis, folder / "data", *more), port, folder / "host.log"):
        yield port


def plain(text: object) -> str:
    return re.sub(r"\s+", " ", str(text)).strip()


class Served(NamedTuple):
    process: Command
    http: str
    port: int


@contextmanager
def three_hosts(folder, *more):
    addresses = free_addresses(9)
    with ExitStack() as stack:
        hosts = []
        for number in range(3):
            listen, http, redis = addresses[number::3]
            command = ["serve", "--listen", listen, "--http", http, "--redis", redis, *more]
            command += ["--data-dir", str(folder / str(number)), "--peers", ",".join(addresses[:3])]
            process = Command(command, str(folder / f"{number}.log"))
            stack.callback(process.kill)
            hosts.append(Served(process, http, int(redis.rpartition(":")[2])))
        for host in hosts:
            wait_for(host.port, lambda: any(each.process.status is not None for each in hosts))
        yield hosts


def until(condition, seconds=60, pause_s=0.02):
    end = time.monotonic() + seconds
    while not (found := condition()):
        assert time.monotonic() < end, "timed out"
        time.sleep(pause_s)
    return found
