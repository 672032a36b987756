"""Gets as glances: a stale one, and those of several ranges if this host has a replica of each.

The latter need no transaction. They note the ranges' marks, and then pass a barrier in each range. A key
that then has no lock, and was not written after its mark, had that value when the marks were noted: what
was acknowledged by then has been applied, or has left a lock.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

from multiraft.cluster.routing.batching import Waiter
from multiraft.cluster.routing.range_map import Range
from multiraft.engine.groups.group import Group
from multiraft.errors import MultiraftError
from multiraft.ranges.machine.execution import validate
from multiraft.ranges.machine.machine import RangeMachine
from multiraft.ranges.machine.paging import Effort
from multiraft.ranges.model.calls import ReadBody
from multiraft.ranges.model.commands import Call
from multiraft.ranges.model.functions import GET
from multiraft.ranges.model.limits import TIME_MAX
from multiraft.ranges.model.outcomes import CHANGED, SLOW, Rejected
from multiraft.ranges.requests.modes import STALE
from multiraft.ranges.requests.replica import NO_TIME, NotHere, Replicas, machine_of, read_now
from multiraft.ranges.requests.sender import Sender
from multiraft.ranges.state.rows import STRING

GETS_MAX: Final = 1000
"""As many as a page has rows."""


def _is_get(sender: Sender, call: Call) -> bool:
    return len(call) == 2 and sender.peers.functions[call[0]].returns_value


def start_stale_get(sender: Sender, call: Call, waiter: Waiter) -> bool:
    """Returns False, and does nothing, unless it is a get and this host has a replica."""
    router = sender.router
    group = router.local(router.ranges.find(call[1]), False) if _is_get(sender, call) else None
    if group is None:
        return False
    sender.glances.start(partial(_read_stale, sender.replicas, group, call), waiter, group.id, ())
    return True


def _read_stale(replicas: Replicas, group: Group, call: Call, effort: Effort) -> list[Any]:
    results = read_now(replicas.machine(group, call[1]), ReadBody([call], (), None), NO_TIME, STALE)
    if type(results[0]) is bytes:
        effort.size += len(results[0])  # the general path would be no shorter
    return results


def start_gets(sender: Sender, calls: Sequence[Call], waiter: Waiter) -> bool:
    """Returns False, and does nothing, unless all calls are gets and this host has replicas of their keys."""
    if not 0 < len(calls) <= GETS_MAX:
        return False
    router, parts = sender.router, dict[Range, _Part]()
    for at, call in enumerate(calls):
        if not _is_get(sender, call):
            return False
        range_ = router.ranges.find(call[1])
        part = parts.get(range_)
        if part is None:
            if (group := router.local(range_, False)) is None:
                return False
            try:
                part = parts[range_] = _Part(group, range_)
            except (NotHere, MultiraftError):
                return False
        part.places.append(at)
    # Only now, with all marks noted. An earlier barrier could miss a write that precedes a later mark.
    groups = [part.group for part in parts.values()]
    read = partial(_read_gets, calls, [*parts.values()], sender.host.now_ms)
    sender.glances.start(read, waiter, groups[0].id, groups)
    return True


class _Part:
    """A range as it was before its barrier, and the calls that it is to answer."""

    def __init__(self, group: Group, range_: Range) -> None:
        self.group, self._range = group, range_
        self._machine = self._whole()
        self.mark = self._machine.keys.mark
        self.places: list[int] = []

    def _whole(self) -> RangeMachine:
        machine = machine_of(self.group)
        if machine.span.start != self._range.start or machine.span.end != self._range.end:
            raise NotHere
        return machine

    def machine(self) -> RangeMachine:
        """Raises: NotHere if the range has changed."""
        if self._whole() is not self._machine:
            raise NotHere
        return self._machine


def _read_gets(
    calls: Sequence[Call], parts: list[_Part], now_ms: Callable[[], int], effort: Effort
) -> list[bytes | None]:
    values: list[bytes | None] = [None] * len(calls)
    latest, expiry = now_ms(), TIME_MAX
    for part in parts:
        machine = part.machine()
        keys = machine.keys
        latest = max(latest, keys.time)
        for at in part.places:
            name, key = calls[at]
            head = keys.head(key)
            if keys.is_locked(key) or (head is not None and head.version > part.mark):
                raise Rejected(CHANGED, key)
            if head is None:
                validate(keys, [(key, -1 - part.mark)], lock_free=True)
            elif name == GET or head.tag == STRING:
                values[at], expiry = head.value, min(expiry, head.expires or TIME_MAX)
            else:
                raise Rejected(SLOW)  # the function refuses it
            machine.read.append(key)
            effort.add_row(len(values[at] or b""))
    # By the time of any of the ranges: one that is ahead may have dropped an item that expired later.
    if expiry <= latest:
        raise Rejected(SLOW)
    return values
