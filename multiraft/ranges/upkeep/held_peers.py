"""Tells the runner when a peer stops answering on an open link, as it does while a function holds it.

That host can warn nobody, and its call comes to the others in many ways: from the router, from a client's
failover, or from the application. A host whose process has ended closes its links, and does not count.
"""

from __future__ import annotations

from contextlib import suppress
from math import inf
from typing import Final

import trio

from multiraft.errors import MultiraftError
from multiraft.host.host import Host
from multiraft.ranges.machine.runner import Runner
from multiraft.ranges.requests.peers import OUTDATED

LOOKS: Final = 4
"""In one election timeout, so that a held leader is noticed before it has a successor."""
RETURN_LOOKS: Final = 2 * LOOKS
"""A deposed peer counts for so long after its return, because it then proposes its calls again."""
FORGET_S: Final = 3600.0


async def watch_held_peers(host: Host, runner: Runner) -> None:
    """Time is counted in looks, so that a pause of this host is not held against the others."""
    config = host.config
    look_s = config.election_ticks * config.tick_interval_s / LOOKS
    late_ticks = min(max(config.election_ticks // 2, config.heartbeat_ticks + 2), config.election_ticks)
    asked, answering, silent, returned = set[str](), set[str](), dict[str, int](), 0

    async def ask(address: str) -> None:
        with suppress(MultiraftError):
            await host.call(address, OUTDATED, b"")  # any cheap call would do
        asked.remove(address)

    async with trio.open_nursery() as nursery:
        while True:
            await trio.sleep(look_s)
            silent = {address: looks + 1 for address, looks in silent.items() if looks * look_s < FORGET_S}
            before, answering, returned = answering, set(), max(0, returned - 1)
            for address, ticks in host.missed_ticks().items():
                is_late = (
                    address in asked or host.is_silent(address) if ticks is None else ticks >= late_ticks
                )
                if not is_late:
                    answering.add(address)
                    if silent.pop(address, 0) >= LOOKS // 2:
                        returned = RETURN_LOOKS
                elif address in before:
                    silent[address] = 0
                if ticks is None and address not in asked:
                    asked.add(address)
                    nursery.start_soon(ask, address)
            runner.peer_silent_s = 0.0 if returned else look_s * min(silent.values(), default=inf)
            led_s = runner.led_s
            runner.led_s = {
                each.id: led_s.get(each.id, -RETURN_LOOKS * look_s) + look_s for each in host.leading
            }
