"""Clients of a simulated cluster, with the real links and connections. Only their sockets are simulated."""

import os
from collections import Counter
from math import inf
from types import SimpleNamespace

import trio
from websockets.utils import accept_key

from multiraft import stamps
from multiraft.admin.memory import MemoryBudget
from multiraft.admin.upgrade import Upgraded
from multiraft.ranges import Database
from multiraft.ranges.remote.client import client, keys, transaction
from multiraft.ranges.remote.client.client import RemoteBackend
from multiraft.ranges.remote.client.hosts import DatabaseHosts
from multiraft.ranges.remote.server.service import Service
from multiraft.remote import driver, hosts, lanes, leaders, link
from multiraft.remote.driver import TrioDriver
from multiraft.remote.frames import SUBPROTOCOL
from multiraft.remote.settings import configure
from multiraft.remote.sockets import Response
from multiraft.served import hints
from multiraft.served.connection import Connection
from multiraft.testing.simulator.world import between

CLIENT = ("10.1.0.1", 1)


def address_of(process):
    return f"10.0.0.{process.number}:80"


class Network:
    """Between the clients and the hosts of a fleet.

    Attributes:
        sockets: Those that are open.
        requests: How many messages each host has been sent.
        held: Hosts to which nothing is delivered until `release`.
        refusals: The HTTP status with which a host answers every request.
    """

    def __init__(self, fleet, patch):
        self.fleet, self.world, self.random = fleet, fleet.world, fleet.world.random("client network")
        self.sockets, self.requests, self.held, self.refusals, self.dialled = [], Counter(), {}, {}, Counter()
        self._services, self.processes = {}, {}
        clock = SimpleNamespace(monotonic=lambda: self.world.now, time_ns=lambda: int(1e9 * self.world.now))
        for module in (client, driver, hosts, keys, lanes, leaders, link, stamps, transaction):
            patch.setattr(module, "time", clock)
        for module in (keys, stamps, transaction):
            patch.setattr(module, "os", SimpleNamespace(**vars(os) | {"urandom": self.random.randbytes}))
        patch.setattr(hints, "thread_time", float)
        patch.setattr(link, "HttpConnection", lambda _driver, target, *_: _Socket(self, target.host))

    def serve(self):
        """Give each running host a service, also after a restart."""
        for process in self.fleet.hosts:
            self.processes[address_of(process)] = process  # it stays when the fleet has lost it
            if process.ready and self.service(process) is None:
                db, named = process.server, {each.name: each for each in process.functions}
                db.cluster.host.upper.http_address = address_of(process)
                self._services[process] = db, Service(db, named, lambda: None, MemoryBudget(), 1 << 24)

    def service(self, process):
        db, service = self._services.get(process, (None, None))
        return service if process.ready and db is process.server else None

    def connect(self, processes, **options):
        """Returns a database. Its `links` are its `Hosts`."""
        self.serve()
        remote = configure([*map(address_of, processes)], **options)
        links = DatabaseHosts(remote, _Driver(self.world))
        db = Database(RemoteBackend(remote, lambda: links))
        db.links = links
        return db

    def release(self, process):
        for event in self.held.pop(process):
            event()


class _Driver(TrioDriver):
    def __init__(self, world):
        self._world = world

    def soon(self, callback):
        self._world.after(0, callback)

    def later(self, seconds, callback):
        pending = [callback]
        self._world.after(seconds, lambda: pending and callback())
        return pending.clear


class _Socket:
    """The client's `HttpConnection` and `Stream`."""

    was_open = is_closed = False

    def __init__(self, network, address):
        self.stream, self._network, self._arrives_at = self, network, [0.0, 0.0]
        self.process = network.processes[address]
        self._incarnation, self._here = self.process.incarnation, (address.partition(":")[0], 80)
        self._inbox, self._received = trio.open_memory_channel(inf)

    def ends(self):
        return [self._here, CLIENT]

    def _travel(self, way, event):
        world = self._network.world
        at = max(self._arrives_at[way] + 1e-9, world.now + between(self._network.random, 0.0001, 0.0005))
        self._arrives_at[way] = at
        world.at(at, event)

    def _to_host(self, event):
        def arrive():
            if self.process in self._network.held:
                self._network.held[self.process].append(event)
            else:
                event()

        self._travel(0, arrive)

    def _to_client(self, event):
        self._travel(1, lambda: self.is_closed or event())

    def request(self, headers, body, done):
        def accept():
            process, service = self.process, self._network.service(self.process)
            if service is None or process.incarnation != self._incarnation:
                self._to_client(lambda: done(ConnectionRefusedError()))
                return
            self.was_open = True
            if (status := self._network.refusals.get(process)) or body is not None:
                self._to_client(lambda: done(Response(status or 503, {}, bytearray())))
                return
            fields = {"sec-websocket-accept": accept_key(headers["Sec-WebSocket-Key"])}
            fields["sec-websocket-protocol"] = SUBPROTOCOL
            self._to_client(lambda: done(Response(101, fields, bytearray())))
            process.tasks.start_soon(self._serve, service)

        self._network.dialled[self.process] += 1
        self._to_host(accept)

    async def _serve(self, service):
        sock = SimpleNamespace(fileno=int, getsockname=lambda: self._here, getpeername=lambda: CLIENT)
        visit = SimpleNamespace(stream=SimpleNamespace(socket=sock), kept=0, visits=None)
        self._network.sockets.append(self)
        try:
            await Connection(Upgraded(self, visit, 620), service, service.sessions.memory, True).run()
        finally:
            self._network.sockets.remove(self)
            if self.process.incarnation == self._incarnation or self.process.ended:  # else it is silent
                self._to_client(lambda: self.on_end(None))

    def write(self, data):
        if data and not self.is_closed:
            self._network.requests[self.process] += 1
            self._to_host(lambda: self._inbox.send_nowait(data))

    def close(self):
        if not self.is_closed:
            self.is_closed = True
            self._to_host(lambda: self._inbox.send_nowait(b""))

    def cut(self):
        """The client sees a reset. What it has sent may still arrive."""
        self._to_client(lambda: self.on_end(ConnectionResetError()))

    # The host's end.

    async def receive_some(self, _):
        return await self._received.receive()

    async def send_all(self, data):
        if self.process.incarnation == self._incarnation:
            self._to_client(lambda: self.on_data(bytes(data)))
        await trio.lowlevel.checkpoint()
