"""A cluster that still has a host of the first release says so, whichever side dials."""

import cbor2
import httpx
from hypercorn.config import Config
from hypercorn.trio import serve as serve_app
from quart import request
from quart_trio import QuartTrio

from multiraft.transport.frames import framed
from multiraft.transport.handshake import CONTENT_TYPE, HELLO_PATH
from tests.transport.helpers import Recorder, hello, serve
from tests.transport.test_strangers import reason_of


async def test_its_hello_gets_a_refusal_that_it_can_read():
    async with (
        serve(hello(1), Recorder()) as host,
        httpx.AsyncClient(http1=False, http2=True, trust_env=False) as client,
    ):
        body = cbor2.dumps([["orders", 2, 1, "old:7001", 1], 0])
        answer = await client.post(f"http://{host.address}{HELLO_PATH}", content=body)
    kind, reason, retry = cbor2.loads(answer.content[4:])
    assert (kind, retry) == (3, False)
    assert reason.startswith("old:7001 runs multiraft release 4801187")


async def test_its_refusal_is_explained(nursery):
    app, config = QuartTrio(__name__), Config.from_mapping(bind=["127.0.0.1:0"], errorlog=None)

    @app.post(HELLO_PATH)
    async def refuse():
        await request.get_data()
        event = cbor2.dumps([3, "a hello has fields of the wrong number or types", False])
        return framed(event), 400, {"content-type": CONTENT_TYPE}

    address = (await nursery.start(serve_app, app, config))[0].removeprefix("http://")
    assert (await reason_of(address)).startswith(f"{address} runs multiraft release 4801187")
