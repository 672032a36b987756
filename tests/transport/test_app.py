"""The app that answers other hosts, as its server calls it."""

from __future__ import annotations

from collections import Counter
from functools import partial
from typing import Any

import trio

from multiraft.messages import Lane
from multiraft.transport import handshake
from multiraft.transport.app import Body
from multiraft.transport.server import Server
from multiraft.transport.starts import KnownStarts
from tests.transport.helpers import BULK, QUICK, Recorder, hello


def server() -> Server:
    def crash(error: Exception) -> None:
        raise error

    return Server(hello(2), Recorder(), QUICK, crash, KnownStarts())


async def ask(
    server: Server, method: str, path: str, body: bytes = b"", *, stays: bool = True, headers=()
) -> list[dict[str, Any]]:
    """What a client is sent. One that does not stay is gone before that."""
    sent: list[dict[str, Any]] = []
    coming = [{"type": "http.request", "body": body, "more_body": False}]

    async def receive() -> dict[str, Any]:
        if coming:
            return coming.pop()
        if stays:
            await trio.sleep_forever()
        return {"type": "http.disconnect"}

    async def send(message: dict[str, Any]) -> None:
        if not stays:
            await trio.sleep_forever()
        sent.append(message)

    with trio.fail_after(5):
        await server.app({"type": "http", "method": method, "path": path, "headers": headers}, receive, send)
    return sent


async def test_a_client_that_leaves_before_its_answer_leaves_no_session() -> None:
    two = server()
    opening = handshake.lane_request(hello(1), BULK)
    assert await ask(two, "POST", handshake.HELLO_PATH, opening, stays=False) == []
    two.close()
    with trio.fail_after(5):
        await two.drained()


async def test_other_paths_and_methods_are_refused() -> None:
    """Their content type says that no host was asked for anything (client.py)."""
    for method, path, status in (
        ("GET", handshake.HELLO_PATH, 405),
        ("POST", "/", 404),
        ("POST", f"{handshake.HELLO_PATH}/more", 404),
        ("POST", f"{handshake.STREAM_PATH}/a/b", 404),
    ):
        start, body = await ask(server(), method, path)
        assert (start["status"], dict(start["headers"])[b"content-type"]) == (status, b"text/plain")
        assert body["body"]


async def test_a_browser_is_refused() -> None:
    opening, page = handshake.lane_request(hello(1), Lane.BULK), [(b"origin", b"https://example.org")]
    start, _ = await ask(server(), "POST", handshake.HELLO_PATH, opening, headers=page)
    assert start["status"] == 403


async def test_few_unfinished_openings_hold_more_than_a_hello(autojump_clock) -> None:  # noqa: ARG001
    two, taken = server(), Counter()

    async def receive(sent):
        if sent[0] == 200:
            await trio.sleep_forever()
        sent[0] += 1
        return {"type": "http.request", "body": bytes(4096), "more_body": True}

    async def open_(may_be_large):
        body = Body(partial(receive, sent := [0]))
        with trio.move_on_at(0.1):
            await two.read_opening(body, handshake.read_lane_request, may_be_large=may_be_large)
        taken[may_be_large, sent[0]] += 1

    async with trio.open_nursery() as nursery:
        for may_be_large in [False, True] * 50:
            nursery.start_soon(open_, may_be_large)
    assert taken == {(False, 5): 50, (True, 5): 34, (True, 200): 16}
