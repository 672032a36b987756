"""The fuzz targets, on seeded mutations of valid inputs."""

import pytest
import trio.testing

from multiraft.transport import accepted, http2
from tests.fuzz.mutations import mutations
from tests.fuzz.targets import TARGETS


@pytest.mark.slow
@pytest.mark.parametrize("name", TARGETS)
def test_mutated_input_is_parsed_or_refused(name):
    target, seeds = TARGETS[name]
    for data in mutations(seeds, 500 if name == "http" else 3000):
        target(data)


async def test_a_lane_ends_when_the_http_server_stops_taking_its_other_frames(monkeypatch):
    monkeypatch.setattr(accepted, "BACKLOG_BYTES_MAX", 100)
    peer, ours = map(trio.SocketStream, trio.socket.socketpair())
    async with peer, ours:
        stream = accepted.AcceptedStream(ours, 1000, 1000)
        await peer.send_all(http2.PREFACE + http2.frame(http2.HEADERS, 4, 1))
        await stream.receive_some()
        assert stream.take(0)
        for _ in range(10):
            await peer.send_all(http2.frame(http2.PING, 0, 0, bytes(8)))
            data = await stream.read_data(lambda _: True)
    assert data is None
