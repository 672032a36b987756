"""One client of a benchmark with `--served` or `--connect`: `python -m multiraft.cli.lab.client`.

It takes commands as bench_host.py does, and ends when its standard input does. The load goes through the
ordinary asyncio client.
"""

from __future__ import annotations

import asyncio
import json
import os
import sys
import threading
from collections.abc import Callable, Mapping
from functools import partial
from time import perf_counter
from typing import Any

from multiraft import aio
from multiraft.cli.lab.aging import Aging, Write
from multiraft.cli.lab.bench_config import WORKLOAD, WRITE_EVERY
from multiraft.cli.lab.client_calls import calls_of
from multiraft.cli.lab.client_load import ClientLoad, TimedSelector
from multiraft.config import TlsConfig
from multiraft.database_errors import Abort
from multiraft.errors import MultiraftError, ProposalDropped
from multiraft.runtime.exception_groups import bare


class Client:
    """Carries out what the parent asks for."""

    def __init__(self, client: Any, told: Mapping[str, Any], selector: TimedSelector) -> None:
        self._calls, self._selector = calls_of(client, told), selector
        self._is_users = told["mode"] == WORKLOAD
        self._load = ClientLoad(
            self._calls.operate, counts_aborts=told["mode"] in WRITE_EVERY, is_users=self._is_users
        )
        self._aging, self._filling = Aging(), asyncio.Lock()
        self._background: asyncio.Task[None] | None = None
        """Aging, and later the ticks of the window."""
        self._marked_at = self._idle_s = 0.0

    async def fill(self, _: dict[str, Any]) -> dict[str, Any]:
        async with self._filling:
            await self._calls.fill()
        return {}

    async def settle(self) -> bool:
        """Stop writing. Returns whether no write can still be applied, such as by a host that hangs now."""
        self._calls.is_leaving = True
        async with self._filling:
            await self._load.finish()
        return self._load.has_settled

    async def age(self, request: dict[str, Any]) -> dict[str, Any]:
        self._aging = Aging(
            (partial(self._aging_attempt, self._calls.aging_write(group)), writes)
            for group, writes in request["quotas"]
        )
        self._background = asyncio.create_task(self._aging.run())
        return {}

    async def _aging_attempt(self, write: Write) -> None:
        """`Aging` repeats a dropped proposal, and ends the run if nothing else comes for long."""
        try:
            await write()
        except Exception as error:
            if isinstance(error, Abort) and not self._is_users:
                raise
            raise ProposalDropped(f"{type(error).__name__}: {error}") from None
        await asyncio.sleep(0)

    async def aged(self, _: dict[str, Any]) -> dict[str, Any]:
        if self._background is not None and self._background.done():
            self._background.result()
        return {"done": self._aging.done, "error": self._aging.last_error}

    async def load(self, request: dict[str, Any]) -> dict[str, Any]:
        self._load.start(request["inflight"], request["rate"])
        return {}

    async def count(self, _: dict[str, Any]) -> dict[str, Any]:
        return {"operations": self._load.operations, "failures": self._load.failures}

    async def mark(self, request: dict[str, Any]) -> dict[str, Any]:
        self._load.begin()
        self._marked_at, self._idle_s = perf_counter(), self._selector.idle_s
        self._background = asyncio.create_task(self._tick_on(request["step_s"]))
        return {}

    async def _tick_on(self, step_s: float) -> None:
        while True:
            await asyncio.sleep(step_s - (perf_counter() - self._marked_at) % step_s)  # without drift
            self._load.tick()

    async def stop(self, _: dict[str, Any]) -> dict[str, Any]:
        idle = (self._selector.idle_s - self._idle_s) / (perf_counter() - self._marked_at)
        await (load := self._load).finish()
        if load.aborts and not load.operations:
            raise MultiraftError(f"every proposal aborts: {load.last_abort}. Give others with --proposal")
        return {**load.measured(), "busy": 1 - idle, "next_number": next(self._calls.numbers)}

    async def applied(self, request: dict[str, Any]) -> dict[str, Any]:
        """The final check. A cluster that is down must not cost the run its results."""
        try:
            return {"found": await self._calls.check(bool(request["earlier"]))}
        except MultiraftError as error:
            return {"error": str(error)}


async def serve(reply: Callable[[dict[str, Any]], None], selector: TimedSelector) -> None:
    """Connect as the first line says, and then do what the other lines say."""
    loop, requests = asyncio.get_running_loop(), asyncio.Queue[dict[str, Any]]()
    lines = open(os.dup(0), "rb")  # noqa: ASYNC230, SIM115 - for the thread, as long as the process runs
    client: Client | None = None

    def listen() -> None:
        """A thread, so that the process also ends while a workload blocks the event loop."""
        for line in lines:
            loop.call_soon_threadsafe(requests.put_nowait, json.loads(line))
        if client is not None and told["settles"]:
            os._exit(0 if asyncio.run_coroutine_threadsafe(client.settle(), loop).result() else 1)
        os._exit(0)

    threading.Thread(target=listen, name="parent", daemon=True).start()
    told = await requests.get()
    connect = aio.connect if told["is_database"] else aio.connect_cluster
    tls = told["tls"] and TlsConfig(**told["tls"])
    async with connect(told["addresses"], token=told["token"], tls=tls) as connected:
        client = Client(connected, told, selector)
        reply({})
        while True:
            request = await requests.get()
            reply(await getattr(client, request["do"])(request))


def main() -> None:
    """Take over standard output for the replies; what a workload prints goes to standard error."""
    answers = os.fdopen(os.dup(1), "w", encoding="utf-8", buffering=1)
    os.dup2(2, 1)
    sys.stdout = sys.stderr

    def reply(message: dict[str, Any]) -> None:
        answers.write(json.dumps(message) + "\n")

    selector = TimedSelector()
    try:
        # Not asyncio.run, which would wait at the end for a workload that ignores its cancellation.
        asyncio.SelectorEventLoop(selector).run_until_complete(serve(reply, selector))
    except* (MultiraftError, OSError) as errors:
        reply({"failed": str(bare(errors))})
        os._exit(1)


if __name__ == "__main__":
    main()
