"""Alarms: short messages to other hosts that need no event loop on the sending side.

A host whose loop is blocked can send nothing on its lanes. Its other threads still run, so one of them posts
the alarm on a connection of its own. Nothing confirms an alarm, so its sender repeats it while it matters.
"""

from __future__ import annotations

import ssl
import threading
from collections.abc import Callable, Collection
from contextlib import suppress

import cbor2
import httpx

from multiraft.messages import Hello
from multiraft.transport import handshake
from multiraft.transport.app import Answer, Body
from multiraft.transport.client import NETWORK_ERRORS, NO_TLS, UNDIALABLE, Dialer
from multiraft.transport.frames import WireError, loads
from multiraft.transport.server import Server
from multiraft.transport.tls import NOT_TLS, why_refused


class Alarms:
    """Sends this host's alarms, and receives those of others.

    Attributes:
        on_alarm: Gets the text of another host's alarm, on the event loop. It must not raise.
    """

    def __init__(self, server: Server, dialer: Dialer) -> None:
        self._server, self._dialer = server, dialer
        self.on_alarm: Callable[[str], None] = lambda _text: None
        self._posting: set[str] = set()
        """Addresses with an alarm in flight. They get no second one, so a hung host holds one thread."""
        server.app.route(handshake.ALARM_PATH, self._receive)

    def send(self, addresses: Collection[str], text: str) -> None:
        """Start posting to these hosts. For one thread at a time, which need not be the event loop's."""
        body = cbor2.dumps((handshake.hello_row(self._dialer.hello), text))
        for address in {*addresses} - self._posting:
            self._posting.add(address)
            thread = threading.Thread(None, self._post, "multiraft-alarm", (address, body), daemon=True)
            try:
                thread.start()
            except RuntimeError:  # the process may start no further thread
                self._posting.discard(address)

    def _post(self, address: str, body: bytes) -> None:
        try:
            with suppress(*NETWORK_ERRORS, *UNDIALABLE):
                try:
                    self._request(address, body, self._dialer.ssl_context)
                except httpx.ConnectError as error:
                    if self._dialer.may_fall_back and why_refused(error) == NOT_TLS:
                        self._request(address, body, None)
        finally:
            self._posting.discard(address)

    def _request(self, address: str, body: bytes, context: ssl.SSLContext | None) -> None:
        with httpx.HTTPTransport(context or NO_TLS, http1=False, http2=True, trust_env=False) as transport:
            request = httpx.Request(
                "POST",
                f"{'http' if context is None else 'https'}://{address}{handshake.ALARM_PATH}",
                headers={"content-type": handshake.CONTENT_TYPE},
                content=body,
                extensions={"timeout": httpx.Timeout(self._dialer.bounds.handshake_timeout_s).as_dict()},
            )
            transport.handle_request(request).close()

    async def _receive(self, body: Body, _: str) -> Answer:
        opening = await self._server.read_opening(body, _read_alarm)
        if isinstance(opening, Answer):
            return opening
        _sender, text = opening
        self.on_alarm(text)
        return Answer(200, handshake.CONTENT_TYPE, b"")


def _read_alarm(body: bytes) -> tuple[Hello, str]:
    """Raises: WireError."""
    row = loads(body)
    if type(row) is not list or len(row) != 2 or type(row[1]) is not str:
        raise WireError("an alarm is an array of a host and a text")
    return handshake.read_hello(row[0]), row[1]
