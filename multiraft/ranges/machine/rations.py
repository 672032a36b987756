"""Which calls may run on the event loop, whose time all ranges share. No I/O: the runner has the clock."""

from __future__ import annotations

from collections.abc import Hashable
from math import inf
from typing import Final

import attrs

from multiraft.types import GroupId

TURN_S: Final = 0.05
"""Time for functions in one turn of the event loop."""
SLICE_S: Final = TURN_S / 5
"""A range that uses more in one round is busy. All other ranges together get this much beyond `TURN_S`,
unless the turn has already taken twice that long: any call may turn out to be slow."""
RETURN_S: Final = 0.1
"""How long busy ranges wait for a request that was sent back, whose caller may have left. The time that
functions take does not count."""
PENALTY_S_MAX: Final = 60.0
SLOW_KEYS, SLOW_RANGES = 2, 3
"""Interrupts on so many keys extend a penalty to their range, and in so many ranges to all."""
QUIET_LIMITS: Final = 6
"""Interrupts add up while each follows the last one, or its penalty, within so many times the time limit."""
SCOPES_MAX: Final = 1024


class Turns:
    """Divides the time for functions among ranges.

    A *round* is one turn of the loop, and lasts beyond it while some range is *owed*: its request was sent
    back before the range had its slice. Ranges that have had theirs wait for the next round.

    Attributes:
        spent_s: By functions in this turn. The runner adds to it.
        group: The range that it counts for.
    """

    def __init__(self) -> None:
        self.spent_s, self.group = 0.0, 0
        self._counted_s = 0.0
        self._spare_end_s = inf
        self._used_s: dict[GroupId, float] = {}
        self._were_busy: set[GroupId] = set()
        self._owed: set[GroupId] = set()
        self._owed_until = inf

    def switch(self, group: GroupId) -> None:
        """Count the following calls for this range."""
        if self.spent_s != self._counted_s:
            self._used_s[self.group] = self._used_s.get(self.group, 0.0) + self.spent_s - self._counted_s
            self._counted_s = self.spent_s
        self.group = group

    def admits(self, group: GroupId, now: float, returns: bool) -> bool:
        """Whether a request may start. `returns`: if not, it comes again instead of moving to a worker."""
        if self.spent_s <= TURN_S and not self._owed:
            if group != self.group:
                self.switch(group)
            return True
        self.switch(group)
        has_had = self._used_s.get(group, 0.0) > SLICE_S
        if self.spent_s <= TURN_S:
            may_run = not has_had or now - self.spent_s > self._owed_until
        elif has_had or group in self._were_busy or self.spent_s > 2 * TURN_S:
            may_run = False
        else:
            self._spare_end_s = min(self._spare_end_s, self.spent_s + SLICE_S)
            may_run = self.spent_s <= self._spare_end_s
        if may_run:
            self._owed.discard(group)
        elif returns and not has_had:
            self._owed.add(group)
            self._owed_until = inf  # set when the turn ends, as the request cannot return before
        return may_run

    def next_turn(self, now: float) -> None:
        self.switch(self.group)
        self._owed_until = min(self._owed_until + self.spent_s, now + RETURN_S)
        self.spent_s, self._counted_s, self._spare_end_s = 0.0, 0.0, inf
        if not self._owed or now > self._owed_until:
            self._were_busy = {group for group, used_s in self._used_s.items() if used_s > SLICE_S}
            self._used_s, self._owed, self._owed_until = {}, set(), inf


@attrs.define
class _Strikes:
    """The interrupts on one key, in one range, or anywhere."""

    sources: set[Hashable] = attrs.Factory(set)
    penalty_s: float = 0.0
    until: float = 0.0
    quiet_at: float = 0.0


class Penalties:
    """Where one function starts in a worker, because its calls keep being interrupted on the event loop.

    A penalty grows with each further interrupt. The count starts over after a quiet time, and for a key only
    once a call on it is quick. Quick calls alone prove nothing, as slow ones may come between them.

    Attributes:
        until: From then on the interrupts can be forgotten.
    """

    def __init__(self) -> None:
        self.until = 0.0
        self._scopes: dict[Hashable, _Strikes] = {}
        """By key, by range, and None for all."""

    def covers(self, group: GroupId, key: bytes, now: float) -> bool:
        return any(each and each.until > now for each in map(self._scopes.get, (key, group, None)))

    def interrupted(self, group: GroupId, key: bytes, now: float, limit_s: float) -> None:
        while len(self._scopes) >= SCOPES_MAX:
            del self._scopes[next(iter(self._scopes))]
        for scope, source, needed in ((key, key, 1), (group, key, SLOW_KEYS), (None, group, SLOW_RANGES)):
            strikes = self._scopes.pop(scope, None)
            if strikes is None or (scope is not key and now > strikes.quiet_at):
                strikes = _Strikes()
            self._scopes[scope] = strikes
            if len(strikes.sources) < needed:
                strikes.sources.add(source)
            if len(strikes.sources) == needed:
                strikes.penalty_s = min(2 * needed * (strikes.penalty_s or limit_s), PENALTY_S_MAX)
                strikes.sources.clear()  # or one slow key would keep all others in workers
                strikes.until = now + strikes.penalty_s
            strikes.quiet_at = max(now, strikes.until) + QUIET_LIMITS * limit_s
        self.until = now + 2 * PENALTY_S_MAX

    def finished(self, key: bytes, now: float) -> None:
        if (strikes := self._scopes.get(key)) is not None and now > strikes.quiet_at:
            del self._scopes[key]
