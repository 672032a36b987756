"""Alarms leave a host whose event loop is blocked."""

import socket
import threading

import httpx
import pytest
import trio
import trustme

from multiraft.transport import handshake
from multiraft.transport.tls import load_tls
from tests.transport.certificates import make_files
from tests.transport.helpers import Recorder, hello, serve


def alarm_threads():
    return [each for each in threading.enumerate() if each.name == "multiraft-alarm"]


async def posted():
    for thread in alarm_threads():
        await trio.to_thread.run_sync(thread.join)


@pytest.mark.parametrize("is_secure", [False, True])
async def test_an_alarm_arrives_beside_a_hung_host_which_holds_one_thread(tmp_path, is_secure):
    tls = load_tls(make_files(tmp_path, trustme.CA())) if is_secure else None
    receiver, heard = Recorder(), []
    async with serve(hello(1), Recorder(), tls=tls) as one, serve(hello(2), receiver, tls=tls) as two:
        two.alarms.on_alarm = heard.append
        with socket.create_server(("127.0.0.1", 0)) as hung:
            hung_address = f"127.0.0.1:{hung.getsockname()[1]}"
            for _ in range(5):
                one.alarms.send([hung_address], "lost")
            assert len(alarm_threads()) == 1
            one.alarms.send([hung_address, two.address], "stuck")
            await receiver.until(lambda _: heard)
        await posted()
    assert heard == ["stuck"]


async def test_alarms_of_other_clusters_and_damaged_ones_are_refused():
    heard = []
    async with serve(hello(1, cluster="other"), Recorder()) as one, serve(hello(2), Recorder()) as two:
        two.alarms.on_alarm = heard.append
        one.alarms.send([two.address], "stuck")
        await posted()
        async with httpx.AsyncClient(verify=False, trust_env=False) as client:
            answer = await client.post(f"http://{two.address}{handshake.ALARM_PATH}", content=b"\x82\x01\x02")
    assert (answer.status_code, heard) == (400, [])
