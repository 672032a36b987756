"""Clients without credentials, who want nothing good: a host goes on, for the others as well."""

from __future__ import annotations

import contextlib
import itertools
import resource
import socket
import threading
import time
from collections.abc import Callable, Iterator

from tests.field.lab import Host, Lab, Wrong
from tests.field.registry import mishap

FILES = 256
"""What a host may open: a thousandth of what servers usually may."""
PIECES = 40
"""What each kind of hostile client tries to send, at least."""


@mishap()
def more_connections_than_files(lab: Lab) -> str:
    """Far more idle connections than a host may open files, to both addresses. Right: it serves others."""
    (host,) = lab.hosts(1)
    host.first = _few_files
    host.start("--groups", 2)
    host.put("key", b"0")
    with contextlib.ExitStack() as stack:
        for number in range(1, 901):
            address = host.http if number % 2 else host.listen
            stack.enter_context(_connect(address))
            if number % 100 == 0:
                _serves(host, number)
        _takes_snapshots(host)
    _serves(host, 0)
    return "keys were written and snapshots taken beside 900 idle connections"


@mishap()
def requests_that_never_end(lab: Lab) -> str:
    """Headers and bodies that come a byte at a time, large ones, and garbage. Right: others are served."""
    (host,) = lab.hosts(1)
    host.first = _few_files
    host.start("--groups", 2)
    host.put("key", b"0")
    stop, turns = threading.Event(), threading.Semaphore(0)

    def is_over() -> bool:
        """Pests take a step for each write: at a fixed rate they would overload a slow machine."""
        turns.acquire()
        return stop.wait(0.05)

    tried = {kind: [] for kind in PESTS}
    threads = [
        threading.Thread(target=_pester, args=(host, kind, is_over, tried[kind])) for kind in PESTS * 20
    ]
    for thread in threads:
        thread.start()
    try:
        for number in itertools.count():
            turns.release(len(threads))
            _serves(host, number)
            if number >= 2 and all(len(each) >= PIECES for each in tried.values()):
                break
            time.sleep(0.05)
    finally:
        stop.set()
        turns.release(len(threads))
        for thread in threads:
            thread.join()
    _serves(host, 0)  # behind the connections that still wait to be accepted
    _takes_snapshots(host)
    return "keys were written all the while"


@mishap()
def bodies_without_end(lab: Lab) -> str:
    """Hundreds of clients send large bodies and never end them. Right: memory stays bounded."""
    (host,) = lab.hosts(1)
    host.start("--groups", 2)
    host.put("key", b"0")
    before = _memory_mib(host)
    head = b"POST /kv HTTP/1.1\r\nhost: localhost\r\ncontent-length: 4000000\r\n\r\n"
    with contextlib.ExitStack() as stack:
        for _ in range(120):
            client = stack.enter_context(_connect(host.http))
            with contextlib.suppress(OSError):
                client.settimeout(5)
                client.sendall(head + b"x" * 3_900_000)
        grown = _memory_mib(host) - before
        _serves(host, 1)
    if grown > 600:
        raise Wrong(f"120 bodies that never end take {grown} MiB")
    return f"120 bodies of 4 MB that never end take {grown} MiB"


def _headers() -> Iterator[bytes]:
    yield b"GET /kv/key HTTP/1.1\r\nhost: localhost\r\n"
    for number in itertools.count():
        yield b"x-%d: y\r\n" % number


def _body() -> Iterator[bytes]:
    yield b"PUT /kv/other HTTP/1.1\r\nhost: localhost\r\ncontent-length: 100000\r\n\r\n"
    yield from itertools.repeat(b"x")


def _large() -> Iterator[bytes]:
    yield b"GET /kv/key HTTP/1.1\r\nhost: localhost\r\nx: " + b"y" * 5_000_000
    yield b"\r\n\r\n"


def _garbage() -> Iterator[bytes]:
    yield b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes(range(256)) * 100


def _half_tls() -> Iterator[bytes]:
    yield b"\x16\x03\x01\x02\x00\x01"


PESTS = (_headers, _body, _large, _garbage, _half_tls)


def _pester(host: Host, kind: object, is_over: Callable[[], bool], tried: list[str]) -> None:
    assert callable(kind)
    for address in itertools.cycle((host.http, host.listen)):
        with contextlib.suppress(OSError), _connect(address, 10) as client:
            for piece in kind():
                tried.append(address)
                client.sendall(piece)
                if is_over():
                    return
        if is_over():
            return


def _serves(host: Host, number: int) -> None:
    """A write and a read, as any client would, which may have to try again once or twice."""
    host.put("key", b"%d" % number)
    if not host.runs:
        raise Wrong(f"the host ended: {host.child.said()}")


def _takes_snapshots(host: Host) -> None:
    """It still gets files for itself."""
    for group in (1, 2):
        done, said = host.call(f"groups/{group}/snapshot")
        if not done:
            raise Wrong(f"no snapshot: {said}")


def _connect(address: str, timeout_s: float = 60) -> socket.socket:
    name, _, port = address.rpartition(":")
    return socket.create_connection((name, int(port)), timeout=timeout_s)


def _few_files() -> None:
    resource.setrlimit(resource.RLIMIT_NOFILE, (FILES, FILES))


def _memory_mib(host: Host) -> int:
    with open(f"/proc/{host.child.pid}/status", encoding="ascii") as status:
        line = next(line for line in status if line.startswith("VmRSS:"))
    return int(line.split()[1]) // 1024
