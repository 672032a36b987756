"""The port for Redis' clients: one task reads from all of them, and one writes.

A task for each client, woken for each command and again for its reply, would cost more than the command. So
all sockets are polled together. Commands go into the store with an object that waits for their outcome, and
replies that are ready at the same time leave together.
"""

from __future__ import annotations

import errno
import os
import socket
import ssl
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from time import perf_counter
from typing import Final

import trio

from multiraft.admin.memory import MemoryBudget
from multiraft.admin.tokens import NO_TOKENS, Tokens
from multiraft.admin.web import clients_max
from multiraft.compiled import task_entry
from multiraft.engine.host.unexpected import contained, log_unexpected
from multiraft.exposure import is_loopback
from multiraft.kv.redis.budget import Shares
from multiraft.kv.redis.connection import Broken, Connection, has_hung_up
from multiraft.kv.redis.intake import Intake
from multiraft.kv.redis.limits import TOTAL_REPLY_BYTES_HIGH
from multiraft.kv.redis.server import Server
from multiraft.kv.redis.session import ABANDONED_S, Session
from multiraft.kv.redis.wire import error
from multiraft.logs import get_logger
from multiraft.ranges import Database
from multiraft.runtime import system
from multiraft.runtime.forks import close_on_fork
from multiraft.runtime.poller import Standby

CLIENTS_MAX: Final = 10_000
COMMANDS_AT_ONCE: Final = 256
"""Commands of one client, empty ones too, before it is the next one's turn."""
EVENTS_MAX: Final = 128
TURN_S: Final = 0.003
"""Seconds after which other tasks of the host have their turn."""
REPLY_S: Final = 30
"""A command whose outcome is not known by then is answered so."""
ENDED_S: Final = 5
"""A client that has ended its side is answered within that, or not at all. Most of them are gone, and where
nothing is answered they come again and again."""
SLOW_S: Final = 60
"""A client that reads nothing of its replies for so long is cut off."""
SLOW_UNDER_PRESSURE_S: Final = 5
"""Replaces `SLOW_S` while other clients wait for reply memory."""
DRAIN_S: Final = 5.0
"""How long closing waits for outcomes."""
LAST_REPLY_S: Final = 0.1
"""How long closing waits for one more command of each client. Who pauses for longer hardly ever sends one
just when its connection is closed."""

DENIED: Final = (
    "DENIED this port has neither a password nor TLS, so it is for programs on the same machine alone. "
    "Give the host a secret_file, a password (redis_password_file) or certificates (http_tls)"
)

log = get_logger("multiraft.redis")


def _note_hang_up(client: Connection) -> None:
    """A client that ends its side right behind its commands still means them: `printf … | nc -N`."""
    if perf_counter() > client.taken_at + ABANDONED_S:
        client.session.give_up()


def _look_for_hang_up(client: Connection) -> None:
    """Its end is hidden behind commands that are not read. It counts only if the client was seen to wait."""
    if not has_hung_up(client.sock):
        client.seen_at = perf_counter()
    elif client.seen_at > client.taken_at + ABANDONED_S:
        client.session.give_up()


class Port:
    """Serves clients until it is closed. Made by `open_port`."""

    def __init__(self, server: Server, listeners: Sequence[int], tls: ssl.SSLContext | None) -> None:
        self.server = server
        self._starved: dict[Connection, None] = {}
        """Clients whose deferred reads wait for reply memory, oldest first."""
        self._tls = tls
        self._nursery = server.nursery
        self._open_to_all = server.password is not None or tls is not None
        self._epoll = system.open_poll()
        self._listeners: dict[int, socket.socket] = {}
        for number in listeners:
            listener = close_on_fork(socket.socket(fileno=os.dup(number)))
            listener.setblocking(False)
            self._listeners[listener.fileno()] = listener
            self._epoll.register(listener, system.READABLE)
        server.about.port = next(iter(self._listeners.values())).getsockname()[1]
        self._shares = Shares(self.server.memory, self.server.buffered)
        self._intake = Intake(self.server.buffered, self._resume)
        self._reserving: set[Connection] = set()
        self._clients_max = clients_max(CLIENTS_MAX)
        self.server.waiting_max = self._clients_max - self._clients_max // 16
        self.server.broker.listen()
        self._clients: dict[int, Connection] = {}
        self._parting = 0
        """Clients that are told why their connections end. They hold files like all others."""
        self._closing = False
        self._ready: list[Connection] = []
        """Clients with replies to send, or commands to go on with."""
        self._reader = Standby(self._read_all)
        self._writer = Standby(self._write_all)

    # --- the tasks ----------------------------------------------------------------------------

    async def read(self) -> None:
        await self._reader.read(self._epoll.fileno())

    def _read_all(self) -> bool:
        """A step, after which the task sleeps on."""
        self._read()
        self._balance()
        self.server.db.flush()
        return False

    def _balance(self) -> None:
        self._shares.exchange()
        if self._intake.paused:
            self._intake.wake()
        if self._starved:
            self._wake_starved()

    def _resume(self, client: Connection) -> None:
        if not client.session.closing:
            self._watch(client, client.events | system.READABLE)

    def _read(self) -> None:
        end = perf_counter() + TURN_S
        for number, events in self._epoll.poll(0, EVENTS_MAX):
            if perf_counter() > end:
                break  # the others are still ready in the next turn
            client = self._clients.get(number)
            if client is None:
                if number in self._listeners:
                    try:
                        self._accept(self._listeners[number])
                    except Exception as unexpected:
                        log_unexpected(unexpected)
                continue
            try:
                self._served(client, events)
            except Broken as broken:
                self._drop(client, str(broken))
            except Exception:
                self._failed(client)

    async def write(self) -> None:
        while True:
            if self._write_all():
                await trio.lowlevel.checkpoint()
            else:
                await self._writer.wait()

    def _write_all(self) -> bool:
        """True: there is more."""
        self._write()
        self._balance()
        self.server.db.flush()
        return bool(self._ready)

    def _write(self) -> None:
        ready, self._ready = self._ready, []
        for client in ready:
            client.queued = False
            # The number of a file that was closed is soon another client's.
            if self._clients.get(client.number) is client:
                try:
                    self._answer(client)
                    if client.held is not None or client.more:
                        self._go_on(client)
                    elif (client.request_bytes or client.running_bytes) and client.count_requests():
                        self._intake.shrank(client)
                except Broken as broken:
                    self._drop(client, str(broken))
                except Exception:
                    self._failed(client)

    async def watch(self) -> None:
        """Once a second: give up on late replies, and drop clients that do not read, or are gone."""
        while True:
            await trio.sleep(1)
            self.server.tick += 1
            self._intake.tick()
            self._balance()
            slow_s = SLOW_UNDER_PRESSURE_S if self._starved or self.server.memory.replies.waiting else SLOW_S
            for client in [*self._clients.values()]:
                client.session.login.look()
                if (
                    client.session.blocked
                    and not client.events & system.READABLE
                    and client.session.is_gone()
                ):
                    client.session.close()
                waits = client.session.open and not (client.session.deferred and client.unsent)
                if waits and not (client.events & system.READABLE or client.ended):
                    _look_for_hang_up(client)
                if waits:
                    client.session.expire(self.server.tick - REPLY_S)
                if waits and client.ended and max(client.ended, client.progress) < self.server.tick - ENDED_S:
                    self._drop(client, "")
                elif client.unsent and client.progress < self.server.tick - slow_s:
                    log.warning("a client does not read its replies", client=client.session.number)
                    self._drop(client, "")

    # --- clients ------------------------------------------------------------------------------

    def _accept(self, listener: socket.socket) -> None:
        while True:
            try:
                sock, address = listener.accept()
            except BlockingIOError:
                return
            except OSError as trouble:
                if trouble.errno in {errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM}:
                    self._pause(listener, trouble)
                    return
                continue  # that client is gone already
            close_on_fork(sock)
            sock.setblocking(False)
            refusal = None
            if len(self._clients) + self._parting >= self._clients_max and not self._evict():
                refusal = "ERR max number of clients reached"
            elif not self._open_to_all and not is_loopback(address[0]):
                refusal = DENIED
            if refusal is not None:
                with suppress(OSError):
                    sock.send(error(refusal))
                sock.close()
                continue
            with suppress(OSError):  # macOS refuses this if the client has reset the connection
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self.server.about.connections += 1
            peer = f"{address[0]}:{address[1]}"
            session = Session(self.server, self.server.about.connections, peer, partial(has_hung_up, sock))
            client = Connection(sock, session, self._tls)
            client.session.wake = partial(self._queue, client)
            session.large_reply.disconnect = partial(self._drop_stalled, client)
            self._clients[client.number] = client
            client.events = system.READABLE
            self._epoll.register(client.number, client.events)

    def _evict(self) -> bool:
        """Disconnect the oldest client that has not authenticated. Returns whether there was one."""
        for client in self._clients.values():
            if not client.session.allowed:
                self._drop(client, "")
                return True
        return False

    def _served(self, client: Connection, events: int) -> None:
        """Something happened to the client's socket. Raises: Broken."""
        if events & system.WRITABLE:
            self._answer(client)
            if client.held is not None or client.more:
                self._queue(client)
        if not events & ~system.WRITABLE:
            return
        if (
            client.held is None
            and not client.more
            and (not (client.request_bytes or client.running_bytes) or self._intake.admits(client))
        ):
            client.receive()
            if client.ended and client.session.open:
                _note_hang_up(client)
            self._go_on(client)
        elif events & system.BROKEN:
            raise Broken("")
        else:
            # It waits for its own commands, or for memory: what it sends meanwhile stays in its socket.
            if client.session.open and not client.session.deferred and has_hung_up(client.sock):
                _note_hang_up(client)
            self._watch(client, client.events & ~system.READABLE)

    def _pause(self, listener: socket.socket, trouble: OSError) -> None:
        """No file is left for another client: come back in a second."""
        log.warning("cannot take another client", reason=str(trouble))
        with suppress(FileNotFoundError):  # it is paused, and the port is closing
            self._epoll.unregister(listener)

        async def resume() -> None:
            await trio.sleep(1)
            if listener.fileno() >= 0:  # else the port was closed meanwhile
                self._epoll.register(listener, system.READABLE)

        self._nursery.start_soon(contained, resume)

    def _queue(self, client: Connection) -> None:
        if not client.queued:
            client.queued = True
            self._ready.append(client)
            self._writer.wake()

    def _go_on(self, client: Connection) -> None:
        """Begin commands of a client, as many as may go on."""
        session = client.session
        client.taken_at = perf_counter()
        end = client.taken_at + TURN_S
        for _ in range(COMMANDS_AT_ONCE):
            if session.closing or not session.has_capacity():
                break
            words = client.next() if client.held is None else client.held
            if words is None:
                break
            sets = session.open_sets
            if not session.open:
                session.next_key = client.peek_key() if client.more else b""
            if words:
                client.held = None if session.take(words) else words
            if client.held is not None or not client.more:
                break
            # Plain SETs and postponed commands are cheap, and a break would cost each range another entry.
            if session.open_sets <= sets and not session.is_postponing() and perf_counter() > end:
                break
        if client.count_requests():
            self._intake.shrank(client)
        if len(session.replies) > session.open:  # else none is ready
            self._answer(client)
        session.has_more = (
            client.more and client.held is None and not session.closing and session.has_capacity()
        )
        if session.has_more:
            self._queue(client)
        else:
            session.start_if_due()
        if session.closing:
            self._watch(client, client.events & ~system.READABLE)
        elif not client.more and client.held is None:
            self._watch(client, client.events | system.READABLE)

    def _answer(self, client: Connection) -> None:
        """Send the replies that are ready. Raises: Broken."""
        if client.session.overflowed:
            log.warning("disconnecting a subscriber that reads too slowly", client=client.session.number)
            raise Broken("")
        client.send(client.session.ready())
        if self._starved:
            self._wake_starved()
        if client.unsent:
            self._watch(client, client.events | system.WRITABLE)
            return
        self._watch(client, client.events & ~system.WRITABLE)
        session = client.session
        if session.large_reply.sent or (
            session.large_reply.size and not (session.deferred or session.reply_bytes)
        ):
            session.large_reply.sent = 0
            if client not in self._reserving:
                self.server.memory.replies.release(session.large_reply)
        if session.deferred and client not in self._reserving:
            if session.wanted_bytes:
                self._reserving.add(client)
                self._nursery.start_soon(contained, self._reserve, client)
            elif self.server.buffered.replies - session.reply_bytes > TOTAL_REPLY_BYTES_HIGH:
                self._starved[client] = None
            else:
                session.repeat_deferred()
        if not session.replies and (
            session.closing or (self._closing and client.held is None and not client.more)
        ):
            raise Broken("")

    async def _reserve(self, client: Connection) -> None:
        session = client.session
        if session.deferred:  # otherwise it has left, and nothing would release the reservation
            await self.server.memory.replies.reserve(session.large_reply, session.wanted_bytes)
        session.wanted_bytes = 0
        self._reserving.remove(client)
        self._queue(client)

    def _drop_stalled(self, client: Connection) -> None:
        if client.unsent:
            self._drop(client, "")

    def _wake_starved(self) -> None:
        if self.server.buffered.replies <= TOTAL_REPLY_BYTES_HIGH:
            for client in self._starved:
                self._queue(client)
            self._starved.clear()

    def _watch(self, client: Connection, events: int) -> None:
        if events != client.events:
            client.events = events
            self._epoll.modify(client.number, events)

    def _failed(self, client: Connection) -> None:
        """A bug of ours. It ends this connection and not the host, whatever bytes led to it."""
        log.exception("a client's connection was ended by an error", client=client.session.number)
        self._drop(client, "internal error")

    def _drop(self, client: Connection, reason: str) -> None:
        """End a connection; `reason` is for the client."""
        if self._clients.get(client.number) is not client:
            return
        del self._clients[client.number]
        self._epoll.unregister(client.number)
        client.session.login.note_if_stranger()
        if not client.ended:
            _note_hang_up(client)
        if reason:
            with suppress(Broken):
                client.send(client.session.ready() + error(f"ERR {reason}"))
            self._parting += 1
            self._nursery.start_soon(contained, self._part, client)
        else:
            client.close()
        client.release()
        self._intake.forget(client)
        self._starved.pop(client, None)
        self._wake_starved()

    async def _part(self, client: Connection) -> None:
        try:
            await client.part()
        finally:
            self._parting -= 1

    async def close(self) -> None:
        """Take nothing more. Commands under way may end, for a while; then all clients are told.

        A client whose connection ends while it sends a command cannot know what became of that. So each first
        has a moment for one more command, and its connection ends together with the reply.
        """
        self._closing = True
        for listener in self._listeners.values():
            self._accept(listener)  # the system has let them in already, and would reset them
            with suppress(OSError):  # it was paused
                self._epoll.unregister(listener)
            with suppress(OSError):
                listener.shutdown(socket.SHUT_RD)  # others have the same socket open
            listener.close()
        for client in self._clients.values():
            # The end comes in one packet with the reply, before the client can send anything more.
            system.cork(client.sock)
        with trio.move_on_after(LAST_REPLY_S):
            while self._clients:  # noqa: ASYNC110 - once
                await trio.sleep(0.01)
        self._read_all()  # a busy host may not have come to what was sent by now
        for client in self._clients.values():
            self._watch(client, client.events & ~system.READABLE)
            client.session.close()
        with trio.move_on_after(DRAIN_S):
            while any(client.session.open for client in self._clients.values()):  # noqa: ASYNC110 - once
                await trio.sleep(0.01)
        for client in [*self._clients.values()]:
            client.session.expire(self.server.tick + 1)
            with suppress(Broken):
                client.send(client.session.ready())
            self._drop(client, "")
        self._reader.resume()
        self._epoll.close()


@asynccontextmanager
async def open_port(
    db: Database,
    listeners: Sequence[int],
    *,
    password: str | None = None,
    tokens: Tokens = NO_TOKENS,
    tls: ssl.SSLContext | None = None,
    split_transactions: bool = False,
    not_ready: Callable[[], str | None] = lambda: None,
    memory: MemoryBudget | None = None,
) -> AsyncIterator[Port]:
    """Serve the store there as long as the block runs.

    Args:
        listeners: Files of listening sockets; they stay open, and listen until this port closes.
        password: What clients have to say in AUTH. Default: nothing.
        tokens: What they can say in its place. With these, cleartext is served beside TLS.
        tls: A server's context, from `transport.tls`. Default: cleartext.
        split_transactions: MULTI without WATCH is atomic only within each range, which is cheaper.
        not_ready: Why keys cannot be served just now; None: they can.
        memory: The budget that is shared with other front ends. Default: its own.
    """
    async with trio.open_nursery() as nursery:
        server = Server(
            db,
            nursery,
            password=password,
            tokens=tokens,
            split_transactions=split_transactions,
            not_ready=not_ready,
            memory=memory,
        )
        port = Port(server, listeners, tls)
        for task in (port.read, port.write, port.watch):
            nursery.start_soon(task_entry, task)
        try:
            yield port
        finally:
            with trio.CancelScope(shield=True):
                await port.close()
            nursery.cancel_scope.cancel()
            port.server.sandboxes.close()
