"""Requests to other hosts for which no answer is an ordinary outcome."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from typing import TYPE_CHECKING, Any, cast

import cbor2
import trio

from multiraft import cbor
from multiraft.engine.groups.waiters import TaskWaiter
from multiraft.engine.peers.questions import Questions
from multiraft.errors import HostClosed, MultiraftError
from multiraft.runtime.tasks import run_each

if TYPE_CHECKING:
    from multiraft.engine.host.host import Host


async def try_call(host: Host, address: str, name: str, body: bytes, timeout_s: float) -> bytes | None:
    """The answer. None: the call failed or timed out. Raises: HostClosed."""
    with trio.move_on_after(timeout_s):
        try:
            return await host.call(address, name, body)
        except HostClosed:
            raise
        except MultiraftError:
            pass
    return None


async def ask_each(
    host: Host, addresses: Iterable[str], name: str, request: object, timeout_s: float
) -> dict[str, Any]:
    """Call hosts concurrently, in CBOR, and return the answers that arrive in time, by address."""
    answers, body = {}, cbor2.dumps(request)

    async def ask(address: str) -> None:
        with suppress(MultiraftError):
            answers[address] = cbor.loads(await host.call(address, name, body))

    await run_each(ask, addresses, timeout_s)
    return answers


async def ask_once(
    questions: Questions, address: str, topic: str, body: bytes, timeout_s: float
) -> bytes | None:
    """The answer to a question. None: it timed out. Raises: MultiraftError if this host stops."""
    waiter = TaskWaiter()
    number = questions.ask(address, topic, body, waiter)
    try:
        with trio.move_on_after(timeout_s):
            return cast("bytes", await waiter.wait())
    finally:
        questions.forget(number)
    return None
