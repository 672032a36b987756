"""Finds the ranges that one host writes nearly alone. Pure: it is told the time.

Led by that host, a write is not forwarded, and all of the host's writes share frames and syncs. But a leader
does more work than a follower, so this pays only while the host has CPU to spare. Every limit has a band and
a delay, so that leaders do not go back and forth.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Mapping
from collections.abc import Set as AbstractSet
from math import inf
from typing import Final, NamedTuple

import attrs

from multiraft.backoff import Backoff
from multiraft.types import GroupId

HOST_RATE_MIN: Final = 100
"""Entries a second. A host that sends fewer has little to gain."""
SHARE_TO_GAIN, SHARE_TO_KEEP = 0.9, 0.6
"""Of a range's entries."""
CPU_TO_GAIN, CPU_TO_KEEP = 0.8, 0.95
LATE_MS_TO_GAIN, LATE_MS_TO_KEEP = 4.0, 7.0
"""A host that is throttled, or shares its core, uses little CPU but wakes its tasks late."""
OVERLOAD_S: Final = 3.0
"""How long it must exceed a limit before it loses its ranges."""
STEADY_S: Final = 8.0
"""How long a host must write a range before it gains it, or share it before it loses it."""
IDLE_S: Final = 60.0
"""How long it keeps a range that it does not write."""
BACKOFF_S, BACKOFF_S_MAX = 60.0, 3600.0
"""An overloaded host gains nothing for so long; twice as long each time that it happens again soon."""
SOLE_S, SOLE_S_MAX = 1.2, 60.0
"""How long a host must be the only one with busy clients before it keeps them, and for how long it does."""


class Writing(NamedTuple):
    """Part of a host's report."""

    rates: Mapping[GroupId, int]
    """Entries a second that its own clients have caused since the last report, rounded up."""
    cpu: float
    """Of its event loop, as a fraction of a core."""
    placed: Collection[GroupId]
    """Ranges whose leadership an operator has given to this host, or taken from it."""


NOTHING: Final = Writing({}, 0.0, ())


def unguided(written: Mapping[GroupId, int], guided: Mapping[GroupId, int]) -> dict[GroupId, int]:
    """Leave out the ranges whose writers follow the leader. Any leader would look like their only writer."""
    return {g: count for g, count in written.items() if guided.get(g, 0) <= (1 - SHARE_TO_GAIN) * count}


def _overload_backoff() -> Backoff:
    return Backoff(BACKOFF_S, BACKOFF_S_MAX, reset_after=BACKOFF_S_MAX)


class SoleHost:
    """Whether a host with a replica of every range keeps its clients, instead of sending them to leaders.

    If all busy clients have dialled this host, the leaders then follow them here, which is faster still.
    Clients of other hosts show themselves by calling the leaders here. They cannot while their own host
    keeps them, so a host lets go sooner than it takes hold, and now and then for no reason.
    """

    def __init__(self) -> None:
        self.keeps_clients = False
        self._since = self._overloaded_since = inf
        self._kept_at = -inf
        self._barred = _overload_backoff()

    def hear(self, own_rate: float, other_rate: float, cpu: float, now: float) -> None:
        """The calls a second of clients that dialled this host, and of those that were sent here."""
        self._kept_at = now if self.keeps_clients else self._kept_at
        self._overloaded_since = min(self._overloaded_since, now) if cpu > CPU_TO_KEEP else inf
        if self.keeps_clients and now - self._overloaded_since >= OVERLOAD_S:
            self._barred.failed(now)
        is_shared = own_rate < SHARE_TO_GAIN * (own_rate + other_rate)
        is_unfit = now > self._kept_at + STEADY_S and (own_rate < HOST_RATE_MIN or cpu >= CPU_TO_GAIN)
        if is_shared or is_unfit or now < self._barred.until or now > self._since + SOLE_S_MAX:
            self._since = inf
        else:
            self._since = min(self._since, now)
        self.keeps_clients = now >= self._since + SOLE_S


@attrs.define
class _Host:
    writing: Writing = NOTHING
    since: dict[GroupId, float] = attrs.Factory(dict)
    """Ranges that it may gain."""
    overloaded_since: float = inf
    barred: Backoff = attrs.Factory(_overload_backoff)


class Writers:
    """Kept by the directory group's leader, or without one by each host."""

    def __init__(self, gain_s: float = STEADY_S) -> None:
        self._gain_s = gain_s
        self._hosts = defaultdict[int, _Host](_Host)
        self._totals = Counter[GroupId]()
        self._writers: dict[GroupId, tuple[int, float]] = {}
        """Each range's writer, and when it last wrote."""

    def hear(self, number: int, writing: Writing, late_ms: float, now: float) -> None:
        host = self._hosts[number]
        self._totals.update(writing.rates)
        self._totals -= Counter(host.writing.rates)
        host.writing, before, host.since = writing, host.since, {}
        is_overloaded = writing.cpu > CPU_TO_KEEP or late_ms > LATE_MS_TO_KEEP
        host.overloaded_since = min(host.overloaded_since, now) if is_overloaded else inf
        if now - host.overloaded_since >= OVERLOAD_S:
            self._relieve(number, now)
        may_gain = (
            writing.cpu < CPU_TO_GAIN
            and late_ms < LATE_MS_TO_GAIN
            and now >= host.barred.until
            and sum(writing.rates.values()) >= HOST_RATE_MIN
        )
        for group, rate in writing.rates.items():
            share = rate / self._totals[group]
            if group in self._writers and self._writers[group][0] == number:
                if share >= SHARE_TO_KEEP:
                    self._writers[group] = number, now
                elif now - self._writers[group][1] >= STEADY_S:
                    del self._writers[group]
            elif may_gain and share >= SHARE_TO_GAIN and rate > 1:
                host.since[group] = before.get(group, now)
                if now - host.since[group] >= self._gain_s:
                    self._writers[group] = number, now

    def took_over(self, number: int, groups: AbstractSet[GroupId]) -> None:
        """A writer that has lost a range to another host, for whatever reason, must gain it again."""
        for group in groups & self._writers.keys():
            if self._writers[group][0] != number:
                self._hosts[self._writers.pop(group)[0]].since.pop(group, None)

    def _relieve(self, number: int, now: float) -> None:
        host, kept = self._hosts[number], {g: each for g, each in self._writers.items() if each[0] != number}
        if len(kept) < len(self._writers):
            self._writers = kept
            host.barred.failed(now)

    def by_host(self, reachable: AbstractSet[int], now: float) -> Mapping[int, AbstractSet[GroupId]]:
        """The ranges that each host should lead."""
        for number in self._hosts.keys() - reachable:
            self._totals -= Counter(self._hosts.pop(number).writing.rates)
        placed = {group for host in self._hosts.values() for group in host.writing.placed}
        found = defaultdict[int, set[GroupId]](set)
        for group, (number, at) in [*self._writers.items()]:
            if number in reachable and now - at < IDLE_S and group not in placed:
                found[number].add(group)
            else:
                del self._writers[group]
        return found
