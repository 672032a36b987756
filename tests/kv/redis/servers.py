"""Servers that speak Redis' protocol, as processes; and the plainest client there is."""

from __future__ import annotations

import re
import shutil
import socket
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path
from typing import Any

import hiredis
import pytest

from tests.kv.hosts import free_addresses
from tests.processes.forked import Command
from tests.processes.launcher import ServeHost, serve_hosts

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


def wait_serving(*hosts: ServeHost) -> None:
    for host in hosts:
        wait_for(host.redis_port, lambda: not all(each.runs for each in hosts))


def wait_open(port: int, process: Command) -> None:
    """Return when it takes connections, though it may not serve keys to them."""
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


def redis_hosts(folder: Path, count: int = 1) -> AbstractContextManager[list[ServeHost]]:
    """Hosts with a Redis listener and fast ticks, not yet started."""
    return serve_hosts(folder, count, settings=["tick_interval_s=0.03"], redis=True)


@contextmanager
def one_host(folder: Path, *more: str) -> Iterator[int]:
    """A host of the store; the port for Redis' clients."""
    with redis_hosts(folder) as (host,):
        host.start(*more)
        wait_serving(host)
        yield host.redis_port


def plain(text: object) -> str:
    return re.sub(r"\s+", " ", str(text)).strip()


@contextmanager
def three_hosts(folder, *more):
    with serve_hosts(folder, 3, redis=True) as hosts:
        for host in hosts:
            host.start(*more, peers=hosts)
        wait_serving(*hosts)
        yield hosts


def until(condition, seconds=180, pause_s=0.02):
    end = time.monotonic() + seconds
    while not (found := condition()):
        assert time.monotonic() < end, "timed out"
        time.sleep(pause_s)
    return found
