"""Forgets the records of clients that have stopped writing to a range (machine/clients.py)."""

from __future__ import annotations

from contextlib import suppress
from typing import Final

import trio

from multiraft.cluster.machine.standing import leads
from multiraft.errors import MultiraftError
from multiraft.ranges.machine.machine import RangeMachines
from multiraft.ranges.model.commands import Forget
from multiraft.ranges.requests.proposer import Proposer
from multiraft.ranges.requests.tasks import gather

INTERVAL_S: Final = 10.0
KEEP_S: Final = 300.0
"""How long a client that has lost a reply has to ask for it."""
CROWDED_KEEP_S: Final = 40.0
CROWDED: Final = 100_000
"""Records on one host. They take about 200 bytes of memory each."""


async def forget_idle_clients(proposer: Proposer, machines: RangeMachines) -> None:
    host = proposer.router.host
    while True:
        await trio.sleep(INTERVAL_S)
        found = [
            (machine, pending.clients)
            for machine in [*machines.expiring.values()]
            if (pending := machine.keys.pending) is not None and pending.clients is not None
        ]
        keep_s = KEEP_S if sum(len(clients.records) for _, clients in found) < CROWDED else CROWDED_KEEP_S
        before_us = 1000 * host.now_ms() - int(1e6 * keep_s)
        entries = [
            Forget(machine.span.start, before_us)
            for machine, clients in found
            if (group := host.groups.get(machine.group)) is not None
            and leads(group)
            and clients.has_any(before_us)
        ]
        if entries:
            with suppress(MultiraftError):  # the next round, or the next leader, continues
                await gather(proposer.repeatable, entries)
