"""A client's TCP, TLS and HTTP/1.1 connections, on any driver. No method calls back before it returns."""

from __future__ import annotations

import errno
import math
import os
import socket
import ssl
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

import h11

from multiraft.failover import NEXT_ADDRESS_S, Failover, address_of, name_of, split
from multiraft.remote import wire
from multiraft.remote.driver import Callback, Driver
from multiraft.runtime.forks import close_on_fork
from multiraft.secret import why_mistrusted

READ_BYTES: Final = 1 << 16


class Mistrusted(OSError):
    """The other side is not a host of the token's cluster, so it was sent nothing."""


class Target:
    """The one address that all connections of a link go to.

    Attributes:
        host: As `Failover` has it. A lookup, which precedes the first connection, can replace it.
        error: Why the name has no address.
    """

    def __init__(self, driver: Driver, failover: Failover, host: str) -> None:
        self.host, self.failover, self._driver = host, failover, driver
        self.error: OSError | None = None
        self._waiting: list[Callback] | None = None
        self._cancel_timer: Callable[[], object] = lambda: None
        if failover.take_lookup(host):
            self._waiting = []
            if host != name_of(host):
                self._cancel_timer = driver.later(NEXT_ADDRESS_S, self._release)
            threading.Thread(target=self._look_up, name="multiraft-dns", daemon=True).start()

    def when_known(self, callback: Callback) -> None:
        if self._waiting is None:
            self._driver.soon(callback)
        else:
            self._waiting.append(callback)

    def _look_up(self) -> None:
        try:
            found = socket.getaddrinfo(*split(name_of(self.host)), type=socket.SOCK_STREAM)
        except (OSError, UnicodeError) as error:
            self._driver.from_thread(partial(self._found, (), str(error)))
        else:
            self._driver.from_thread(partial(self._found, found, "the name has no address"))

    def _found(self, found: Sequence[tuple[Any, ...]], otherwise: str) -> None:
        host = self.failover.resolved(self.host, found)
        if self._waiting is not None:
            self.host, self.error = host, OSError(otherwise) if host == name_of(host) else None
            self._release()

    def _release(self) -> None:
        self._cancel_timer()
        waiting, self._waiting = self._waiting, None
        for callback in waiting or ():
            callback()


class Stream:
    """Connects in the background. What is written meanwhile is sent afterwards.

    Attributes:
        was_open: The peer may have received something.
    """

    def __init__(
        self,
        driver: Driver,
        target: Target,
        tls: ssl.SSLContext | None,
        on_data: Callable[[bytes], None],
        on_end: Callable[[OSError | None], None],
    ) -> None:
        self.on_data, self.on_end = on_data, on_end
        self.was_open = self.is_closed = self._is_blocked = False
        self._driver, self._target = driver, target
        self._socket: socket.socket | None = None
        self._cancel_timer: Callable[[], object] = lambda: None
        self._early, self._unsent = b"", bytearray()
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._context = tls
        self._tls: ssl.SSLObject | None = None
        target.when_known(self._dial)

    def write(self, data: bytes) -> None:
        if not self.was_open:
            self._early += data
        elif self._tls is None:
            self._send(data)
        elif not self.is_closed:
            self._tls.write(data)
            self._send(self._outgoing.read())

    def ends(self) -> list[Any]:
        """The peer's address and this end's, each as `(IP address, port)`."""
        with suppress(OSError):
            if self._socket is not None:
                return [self._socket.getpeername()[:2], self._socket.getsockname()[:2]]
        return [("", 0), ("", 0)]

    def close(self) -> None:
        self.is_closed = True
        # The callbacks keep this object in a cycle, which a host in the same process may have frozen.
        self._tls, self._incoming, self._outgoing = None, ssl.MemoryBIO(), ssl.MemoryBIO()
        self._cancel_timer()
        if (sock := self._socket) is not None:
            self._socket = None
            self._driver.watch(sock, False, None)
            self._driver.watch(sock, True, None)
            self._driver.close(sock)

    def _end(self, error: OSError | None) -> None:
        if not self.is_closed:
            self.close()
            self.on_end(error)

    def _dial(self) -> None:
        target = self._target
        if self.is_closed or target.error is not None:
            self._end(target.error)
            return
        ip, port = split(address_of(target.host))
        ip, _, scope = ip.partition("%")
        try:
            sock = self._socket = socket.socket(socket.AF_INET6 if ":" in ip else socket.AF_INET)
            close_on_fork(sock)  # or a child would keep the locks of its killed parent
            sock.setblocking(False)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            with suppress(BlockingIOError):
                sock.connect((ip, port, 0, int(scope)) if scope else (ip, port))
        except OSError as refused:
            self._end(refused)
            return
        self._driver.watch(sock, True, partial(self._connected, sock))
        if (seconds := target.failover.connect_s(target.host)) < math.inf:
            self._cancel_timer = self._driver.later(seconds, partial(self._end, OSError("timed out")))

    def _connected(self, sock: socket.socket) -> None:
        if number := sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
            self._end(OSError(number, os.strerror(number)))
            return
        self._cancel_timer()
        self._driver.watch(sock, True, None)
        self._driver.watch(sock, False, partial(self._read, sock))
        if self._context is None:
            self._opened()
        else:
            name = split(name_of(self._target.host))[0]
            self._tls = self._context.wrap_bio(self._incoming, self._outgoing, server_hostname=name)
            self._decrypt(self._tls)

    def _opened(self) -> None:
        self.was_open, early, self._early = True, self._early, b""
        self.write(early)

    def _read(self, sock: socket.socket) -> None:
        try:
            data = sock.recv(READ_BYTES)
        except OSError as error:
            if error.errno is None:  # a signal handler's TimeoutError
                raise
            if error.errno != errno.EAGAIN:
                self._end(error)
            return
        if self._tls is not None:
            self._incoming.write(data)
            self._decrypt(self._tls)
        elif data and not self.is_closed:
            self.on_data(data)
        if not data:
            self._end(None)

    def _decrypt(self, tls: ssl.SSLObject) -> None:
        try:
            if not self.was_open:
                tls.do_handshake()
                self._opened()
            while not self.is_closed and (data := tls.read(READ_BYTES)):
                self.on_data(data)
        except ssl.SSLWantReadError:
            self._send(self._outgoing.read())
        except ssl.SSLError as error:
            reason = why_mistrusted(error, self._context)
            self._end(error if reason is None else Mistrusted(reason))
        else:
            self._end(None)

    def _send(self, data: bytes = b"") -> None:
        sock, unsent = self._socket, self._unsent
        unsent += data
        if sock is None or not unsent:
            return
        try:
            del unsent[: sock.send(unsent)]
        except OSError as error:
            if error.errno is None:
                raise
            if error.errno != errno.EAGAIN:
                unsent.clear()
                with suppress(OSError):  # the reader reports it, after the peer's last words
                    sock.shutdown(socket.SHUT_RDWR)
        if self._is_blocked != bool(unsent):
            self._is_blocked = bool(unsent)
            self._driver.watch(sock, True, self._send if unsent else None)


class Response(NamedTuple):
    status: int
    headers: dict[str, str]
    body: bytearray


Outcome = Response | Exception


class HttpConnection:
    """One request at a time. After status 101, the caller takes over `stream`."""

    def __init__(self, driver: Driver, target: Target, tls: ssl.SSLContext | None, path: str) -> None:
        self._path = path
        self.stream = Stream(driver, target, tls, self._receive, self._ended)
        self._http, self._address = h11.Connection(h11.CLIENT), name_of(target.host)
        self._done: Callable[[Outcome], None] | None = None

    def request(
        self, headers: Mapping[str, str], body: bytes | None, done: Callable[[Outcome], None]
    ) -> None:
        """POST a body, or GET without one."""
        http, self._done = self._http, done
        fields = [("Host", self._address), *headers.items()]
        if body is not None:
            fields += ("Content-Type", wire.MEDIA_TYPE), ("Content-Length", str(len(body)))
        encoded = [(name.encode(), value.encode()) for name, value in fields]
        head = h11.Request(method="GET" if body is None else "POST", target=self._path, headers=encoded)
        self.stream.write(http.send(head) + http.send(h11.Data(body or b"")) + http.send(h11.EndOfMessage()))

    def _ended(self, error: OSError | None) -> None:
        if error is None and self._http.their_state is h11.SEND_BODY:
            self._receive(b"")  # a body without a length ends here
        self._finish(error or EOFError("the connection was closed"))

    def _receive(self, data: bytes) -> None:
        if self._done is None:
            self.stream.close()
            return
        self._http.receive_data(data)
        outcome: Outcome | None
        try:
            outcome = self._parse()
        except h11.ProtocolError as error:
            self.stream.close()
            outcome = error
        if outcome is not None:
            self._finish(outcome)

    def _parse(self) -> Response | None:
        http = self._http
        while True:
            match http.next_event():
                case h11.Response() | h11.InformationalResponse() as head:
                    headers = {name.decode(): value.decode("latin-1") for name, value in head.headers}
                    self._response = Response(head.status_code, headers, bytearray())
                    if head.status_code == 101:
                        self._response.body.extend(http.trailing_data[0])
                        break
                case h11.Data(data=data):
                    self._response.body.extend(data)
                    if len(self._response.body) > wire.REPLY_BYTES_MAX:
                        raise h11.RemoteProtocolError("the response is too long")
                case h11.EndOfMessage():
                    if http.our_state is http.their_state is h11.DONE and not http.trailing_data[0]:
                        http.start_next_cycle()
                    else:
                        self.stream.close()
                    break
                case _:
                    return None
        response = self._response
        del self._response
        return response

    def _finish(self, outcome: Outcome) -> None:
        done, self._done = self._done, None
        if done is not None:
            done(outcome)
