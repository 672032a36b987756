"""Adds up all hosts' key samples and function counters, for `top --keys` and the web UI."""

from __future__ import annotations

from collections import Counter, defaultdict
from typing import Any, Final

import attrs
import cbor2

from multiraft.cluster.range_list import HOT
from multiraft.ranges.display import key_text
from multiraft.ranges.machine.runner import Runner
from multiraft.ranges.requests.samples import Samples
from multiraft.ranges.requests.sender import Sender
from multiraft.ranges.requests.tasks import gather

SAMPLES: Final = "ranges-samples"
SHOWN: Final = 10
TIMEOUT_S: Final = 2.0


class HotKeys:
    def __init__(self, sender: Sender, runner: Runner, waits: Samples) -> None:
        self._host, self._peers, self._runner = sender.host, sender.peers, runner
        self._samples = {
            "reads_per_s": sender.reads,
            "writes_per_s": sender.writes,
            "conflicts_per_s": sender.proposer.conflicts,
            "waits_per_s": waits,
        }
        self._host.answer(SAMPLES, self._own)
        self._host.answer(HOT, self._all)

    def next_second(self) -> None:
        for each in self._samples.values():
            each.next_second()

    async def _own(self, _: bytes) -> bytes:
        functions = {name: attrs.asdict(each) for name, each in [*self._runner.usage.items()]}
        return cbor2.dumps([{name: each.rates() for name, each in self._samples.items()}, functions])

    async def _ask(self, address: str) -> Any:
        answer = await self._peers.others.ask(address, SAMPLES, timeout_s=TIMEOUT_S)
        return None if answer is None else cbor2.loads(answer)

    async def _all(self, _: bytes) -> bytes:
        addresses = [self._host.address, *self._peers.others.addresses()]
        answers = await gather(self._ask, addresses)
        rates, functions = defaultdict[str, Counter[bytes]](Counter), defaultdict[str, Counter[str]](Counter)
        for samples, usage in filter(None, answers):
            for name, pairs in samples.items():
                rates[name].update(dict(pairs))
            for name, counters in usage.items():
                functions[name].update(counters)

        def ranking(*names: str) -> list[dict[str, object]]:
            first = sum((rates[name] for name in names), Counter[bytes]()).most_common(SHOWN)
            return [
                {"key": key_text(key)} | {name: round(rates[name][key], 2) for name in names}
                for key, _ in first
            ]

        by_calls = sorted(functions.items(), key=lambda each: -each[1]["calls"])
        return cbor2.dumps(
            {
                "used": ranking("reads_per_s", "writes_per_s"),
                "contended": ranking("conflicts_per_s", "waits_per_s"),
                "functions": [{"name": name, **counters} for name, counters in by_calls],
                "missing": [each for each, answer in zip(addresses, answers, strict=True) if answer is None],
            }
        )
