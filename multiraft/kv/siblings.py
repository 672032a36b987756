"""The hosts of one `multiraft serve --hosts`, which share their ports and must look like one server there."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Any, Final

import cbor2
import trio

from multiraft.admin import metrics
from multiraft.cbor import loads
from multiraft.errors import MultiraftError
from multiraft.host.host import Host

READY: Final = "machine-ready"
METRICS: Final = "machine-metrics"
ANSWER_S: Final = 2.0


async def ask_each(
    host: Host, addresses: Iterable[str], name: str, request: object, timeout_s: float = ANSWER_S
) -> dict[str, Any]:
    """Call hosts concurrently, in CBOR, and return the answers that arrive in time, by address."""
    answers, body = {}, cbor2.dumps(request)

    async def ask(address: str) -> None:
        with suppress(MultiraftError):
            answers[address] = loads(await host.call(address, name, body))

    with trio.move_on_after(timeout_s):
        async with trio.open_nursery() as nursery:
            for address in addresses:
                nursery.start_soon(ask, address)
    return answers


class Siblings:
    """Readiness and metrics of a whole machine.

    Args:
        addresses: Of all its hosts, including this one. The caller drops those that leave the cluster.
    """

    def __init__(self, host: Host, addresses: Sequence[str]) -> None:
        self._host, self._addresses = host, addresses
        host.answer(READY, self._own_readiness)
        host.answer(METRICS, self._own_metrics)

    async def _own_readiness(self, _: bytes) -> bytes:
        return cbor2.dumps([await self._host.not_ready(), [*filter(None, [self._host.disk_full])]])

    async def _own_metrics(self, _: bytes) -> bytes:
        return cbor2.dumps(await metrics.exported(self._host))

    async def ask_others(self, name: str, request: object) -> list[Any]:
        """Return the answers of the other hosts that are running."""
        others = [each for each in self._reachable() if each != self._host.address]
        return [*(await ask_each(self._host, others, name, request)).values()]

    def _reachable(self) -> list[str]:
        return [each for each in self._addresses if not self._host.is_silent(each)]

    async def readiness(self) -> tuple[Sequence[str], Sequence[str]]:
        """The reasons and notes of `/ready`."""
        answers = await ask_each(self._host, self._reachable(), READY, None)
        reasons, notes = list[str](), list[str]()
        for address in self._addresses:
            its_reasons, its_notes, *_ = answers.get(address, (["it is starting or does not answer"], []))
            reasons += (f"{address}: {each}" for each in its_reasons)
            notes += (f"{address}: {each}" for each in its_notes)
        return reasons, notes

    async def metrics(self, accept: str) -> tuple[bytes, str]:
        """The page and its content type. A host with stalled storage counts as silent, yet it answers."""
        answers = await ask_each(self._host, self._addresses, METRICS, None)
        by_process = {address: answers.get(address) for address in self._addresses}
        return await trio.to_thread.run_sync(metrics.combined, by_process, accept)
