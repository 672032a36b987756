"""Which calls may run on the event loop, whose time all ranges share. No I/O: the runner has the clock."""

from __future__ import annotations

from math import inf
from typing import Final

from multiraft.types import GroupId

TURN_S: Final = 0.05
"""Time for functions in one turn of the event loop."""
SLICE_S: Final = TURN_S / 5
"""A range that uses more in one round is busy. All other ranges together get this much beyond `TURN_S`,
unless the turn has already taken twice that long: any call may turn out to be slow."""
RETURN_S: Final = 0.1
"""How long busy ranges wait for a request that was sent back, whose caller may have left. The time that
functions take does not count."""
PENALTY_FACTOR: Final = 12
"""A slow run keeps its function in workers for so many times as long as it took."""
PENALTY_S_MAX: Final = 3600.0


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


class Pace:
    """Whether one function may run on this host's event loop, where nothing ends it before its timeout.

    Attributes:
        is_quick: It may.
        has_run: A run has ended.
        until: Before this, a quick run proves nothing: slow ones may come between quick ones.
    """

    def __init__(self, *, is_ours: bool = False) -> None:
        self.is_quick = self.has_run = self._is_ours = is_ours
        self.until = self._forgives_at = -inf
        self._holds = 0

    def ran_quickly(self, now: float) -> None:
        self.has_run = True
        if now >= self.until:
            self.is_quick = True

    def blocks_a_peer(self, until: float) -> None:
        """Another host is blocked in this function. Its call may come here next."""
        self.is_quick, self.until = False, max(self.until, until)

    def forgives(self, now: float, took_s: float) -> bool:
        """Whether a short hold of the loop is a lone one, as from a garbage collection or a busy machine."""
        is_lone, self._forgives_at = now >= self._forgives_at, now + PENALTY_FACTOR * took_s
        return is_lone

    def ran_slowly(self, now: float, took_s: float, *, on_loop: bool, timed_out: bool) -> None:
        # A first run may fill caches. A quick function is in a worker because that call is large.
        is_excused = not (on_loop or timed_out) and (self.is_quick or not self.has_run)
        self.has_run = True
        if is_excused or self._is_ours:
            return
        penalty_s = PENALTY_FACTOR * took_s
        if on_loop:
            is_repeat = now < self.until + penalty_s * 2 ** (self._holds + 1)
            self._holds = min(self._holds + 1, 10) if is_repeat else 0
        self.until = max(self.until, now + min(penalty_s * 2**self._holds, PENALTY_S_MAX))
        self.is_quick = False
