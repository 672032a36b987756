"""What the calls of a connected database share on one event loop."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from multiraft.ranges.backend import LockWaiters
from multiraft.ranges.model.calls import first_key
from multiraft.ranges.model.commands import Call
from multiraft.ranges.model.functions import VERSION
from multiraft.ranges.model.limits import FIRST_KEY
from multiraft.ranges.remote.requests import (
    Read,
    Stamp,
)
from multiraft.ranges.transactions.contention import KEYS_NOTED, Contention
from multiraft.remote.driver import Driver, Semaphore
from multiraft.remote.hosts import Hosts
from multiraft.remote.settings import Remote
from multiraft.stamps import Stamps

WRITES_MAX: Final = 1024
"""Each takes a slot, for which ranges keep a record."""
TRANSACTIONS_MAX: Final = 64


class DatabaseHosts(Hosts):
    def __init__(self, remote: Remote, driver: Driver) -> None:
        super().__init__(remote, driver, lambda key: Read([(VERSION, key or FIRST_KEY)], [], True))
        self.writes, self.transactions = Semaphore(driver, WRITES_MAX), Semaphore(driver, TRANSACTIONS_MAX)
        self.leases = Semaphore(driver, WRITES_MAX)
        """For the writes of locks, which must not wait behind others."""
        self.stamps, self.lock_waiters, self._contention = Stamps(), LockWaiters(), Contention()

    def stamp(self, anchor: bytes, calls: Sequence[Call]) -> Stamp:
        """It names another anchor if one of the calls' keys is busier: the anchor's range takes no locks."""
        stamp = self.stamps.take(self.remote.clock_offset_us)
        if 0 < len(calls) <= KEYS_NOTED and (len(calls) > 1 or first_key(calls) != anchor):
            keys = dict.fromkeys([anchor, *[call[1] for call in calls]])
            if (busiest := self._contention.anchor_among([*keys])) != anchor:
                stamp.append(busiest)
        return stamp
