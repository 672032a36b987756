"""A streamed response waits for an HTTP/2 client that grants no flow-control window."""

from contextlib import asynccontextmanager

import pytest
import trio
from h2.connection import H2Connection
from h2.events import DataReceived, PingAckReceived, ResponseReceived, StreamEnded
from quart import Response
from quart.wrappers.response import ResponseBody

from multiraft.admin.web import HttpApp
from multiraft.transport.asgi import UNSENT_BYTES_MAX, HttpServer
from multiraft.transport.listening import listen_on

WINDOW_BYTES, TOTAL_BYTES = 65_535, 2_000_000


class Parts(ResponseBody):
    def __init__(self, size):
        self.size, self.made, self.closed = size, 0, trio.Event()

    async def __aenter__(self):
        return self

    async def __aexit__(self, *_):
        self.closed.set()

    def __aiter__(self):
        return self

    async def __anext__(self):
        if self.made == TOTAL_BYTES:
            raise StopAsyncIteration
        self.made += self.size
        return bytes(self.size)


class Client:
    def __init__(self, stream):
        self.stream, self.http, self.received = stream, H2Connection(), 0
        self.http.initiate_connection()
        self.http.increment_flow_control_window(2 * TOTAL_BYTES)  # only the streams' windows close

    def get(self, stream_id, path):
        head = {":method": "GET", ":scheme": "http", ":authority": "localhost", ":path": path}
        self.http.send_headers(stream_id, [*head.items()], end_stream=True)

    async def wait_for(self, kind):
        events = []
        while kind not in map(type, events):
            await self.stream.send_all(self.http.data_to_send())
            events = self.http.receive_data(await self.stream.receive_some())
            self.received += sum(len(each.data) for each in events if type(each) is DataReceived)


@asynccontextmanager
async def paused(parts):
    app = HttpApp("test", body_bytes_max=100, body_timeout_s=60)

    @app.get("/")
    async def respond():
        return Response(parts)

    listeners = await listen_on("127.0.0.1:0")
    server = HttpServer(app, listeners, max_connections=8, idle_timeout_s=60)
    with trio.fail_after(60):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(server.serve)
            async with await trio.open_tcp_stream(*listeners[0].socket.getsockname()) as stream:
                client = Client(stream)
                client.get(1, "/")
                await client.wait_for(ResponseReceived)
                for _ in range(100):  # each gives the server's tasks several turns
                    client.http.ping(bytes(8))
                    await client.wait_for(PingAckReceived)
                yield client
            await server.wait_idle()
            nursery.cancel_scope.cancel()


@pytest.mark.parametrize("size", [1000, 400_000])
async def test_it_waits_and_then_continues(size):
    async with paused(parts := Parts(size)) as client:
        assert parts.made <= WINDOW_BYTES + UNSENT_BYTES_MAX + size
        client.http.increment_flow_control_window(TOTAL_BYTES, 1)
        await client.wait_for(StreamEnded)
        assert client.received == TOTAL_BYTES


@pytest.mark.parametrize("resets", [False, True])
async def test_it_delays_no_other_request_and_ends_with_its_stream_or_connection(resets):
    async with paused(parts := Parts(100_000)) as client:
        if resets:
            client.http.reset_stream(1)
        client.get(3, "/other")
        await client.wait_for(StreamEnded)
        if resets:
            await parts.closed.wait()
    assert parts.closed.is_set()
    assert parts.made < TOTAL_BYTES
