"""The hosts of one `multiraft serve --hosts`, which share their ports and must look like one server there."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import cbor2
import trio

from multiraft.admin import metrics
from multiraft.engine.host.asking import ask_each
from multiraft.engine.host.host import Host

READY: Final = "machine-ready"
METRICS: Final = "machine-metrics"
ANSWER_S: Final = 2.0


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
        return [*(await ask_each(self._host, others, name, request, ANSWER_S)).values()]

    def _reachable(self) -> list[str]:
        return [each for each in self._addresses if not self._host.is_silent(each)]

    async def readiness(self) -> tuple[Sequence[str], Sequence[str]]:
        """The reasons and notes of `/ready`."""
        answers = await ask_each(self._host, self._reachable(), READY, None, ANSWER_S)
        reasons, notes = list[str](), list[str]()
        for address in self._addresses:
            its_reasons, its_notes, *_ = answers.get(address, (["it is starting or does not answer"], []))
            reasons += (f"{address}: {each}" for each in its_reasons)
            notes += (f"{address}: {each}" for each in its_notes)
        return reasons, notes

    async def metrics(self, accept: str) -> tuple[bytes, str]:
        """The page and its content type. A host with stalled storage counts as silent, yet it answers."""
        answers = await ask_each(self._host, self._addresses, METRICS, None, ANSWER_S)
        by_process = {address: answers.get(address) for address in self._addresses}
        return await trio.to_thread.run_sync(metrics.combined, by_process, accept)
