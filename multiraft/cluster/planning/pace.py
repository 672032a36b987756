"""How fast copies and leaders move while clients are served. Pure: it is told the time.

What a move costs is mostly processor time, of several hosts. Many that begin at one moment keep all clients
waiting until they are done; begun one after the other they keep nobody waiting. So moves take all the time
that they may, and begin at even distances, however many there are.

Copies that are missing, or on a host that is drained, have a time by which they are to be there. Moves that
only improve the balance have none: they go as fast as clients hardly notice (`Brake`).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from itertools import takewhile
from math import ceil, floor, inf
from typing import Final, NamedTuple

import attrs

from multiraft.cluster.model.settings import Settings
from multiraft.types import GroupId

ROOM_LEAST: Final = 5
UNDER_WAY_S: Final = 5.0
"""As many as begin in so long may be under way, or `ROOM_LEAST`. A host that cannot keep up gets no more."""
FASTER: Final = 0.03
"""By what part the pace grows in a second, beyond what busy hosts get in any case."""
AHEAD_S: Final = 1.25
"""Moves are given their times so far ahead: a round of the planner, and what it may be late."""
HEARD_S: Final = 0.15
"""By then all hosts have heard of a plan: they learn with the next beat that it is committed."""
STEP_S: Final = 0.6
"""Between two jobs of a move, about. Two of them are more than an election timeout is by default."""
KEPT_S: Final = 10.0
"""For how long a move keeps to its steps."""
PLANS_KEPT: Final = 8
"""So many plans tell how the planner's clock differs from a host's."""
OTHER_CLOCK_S: Final = 0.5
"""A plan that seems to be under way for so much longer than those before comes from another planner."""
BESIDE_LEADERS: Final = 1 / 3
"""The part of their pace that copies keep in the seconds in which many leaders are handed over."""
APART_S: Final = 0.02
"""Between the beginnings of what one host does for two groups, where no plan says when."""
LEAST: Final = 0.25
"""Copies that begin to move in a second, for each host, however slow the cluster is."""
FIRST: Final = 1.0
"""The same at the beginning, before anybody knows what clients notice of it."""
SLOWER_MAX: Final = 1.15
"""By how many times calls may take longer on the average. The slowest in a hundred suffer far more: at 1.25
they took 2.3 to 2.7 times as long, and are to take less than twice."""
JUDGED_CALLS: Final = 30
JUDGED_S: Final = 1.5
"""So many calls and so much time tell how long calls take."""
SOFTER: Final = 1.2
HARDER: Final = 0.7
"""What the pace is multiplied by, each time that calls were fast enough, or were not."""
WINDOW_LEAST, WINDOW_MAX = 18, 1000
"""The bounds of `Window.size`."""
USUAL_WEIGHT: Final = 0.3
"""Of the last measurement, in what is usual."""


@attrs.define
class Brake:
    """How many copies may begin to move for balance, going by how long calls take.

    What is usual is measured while nothing moves, and at the least pace. So where calls have become slower
    for another reason, that is usual some seconds later, and moves go on. Calls that are faster than usual
    count at any pace.

    Attributes:
        per_host: In a second, for each host.
    """

    per_host: float = FIRST
    _usual_ms: float | None = None
    _since: float | None = None
    _calls: int = 0
    _total_ms: float = 0.0
    _pace: float = 0.0
    """The highest since `_since`."""
    _calm_at: float = -inf
    """From when on the moves that began at a higher pace than the least are over."""

    def hear(self, calls: int, total_ms: float) -> None:
        """So many calls have ended on a host, and took so long together."""
        self._calls += calls
        self._total_ms += total_ms

    def look(self, now: float, pace: float, report_s: float) -> None:
        """Judge what was heard, once that is enough.

        Args:
            pace: Copies that begin to move now, in a second and for each host; 0: none.
            report_s: Each host tells of its calls once in so long.
        """
        self._pace = max(self._pace, pace)
        if pace > LEAST:
            self._calm_at = now + UNDER_WAY_S
        if self._since is None:
            self._since = now
        if now - self._since < max(JUDGED_S, report_s) or self._calls < JUDGED_CALLS:
            return
        took_ms, pace, is_calm = self._total_ms / self._calls, self._pace, self._since >= self._calm_at
        self._since, self._calls, self._total_ms, self._pace = now, 0, 0.0, 0.0
        if is_calm or took_ms < (self._usual_ms or 0.0):
            usual_ms = took_ms if self._usual_ms is None else self._usual_ms
            self._usual_ms = usual_ms + USUAL_WEIGHT * (took_ms - usual_ms)
        if not pace:
            self.per_host = max(self.per_host, FIRST)
        elif self._usual_ms is None or took_ms > SLOWER_MAX * self._usual_ms:
            self.per_host = max(LEAST, HARDER * min(pace, self.per_host))
        else:
            self.per_host = max(min(self.per_host, FIRST), SOFTER * min(pace, self.per_host))


@attrs.define
class Window:
    """How many new replicas rebalancing may have on their way from one leader's host.

    Many new hosts would overwhelm a few old ones: joins time out, and their retries take what time is left.
    So it starts small, and doubles with each round of reports in which all hosts keep up.
    """

    size: int = WINDOW_LEAST
    _since: float = -inf

    def look(self, now: float, report_s: float, *, moving: bool, strained: bool) -> int:
        if strained or not moving:
            self.size, self._since = WINDOW_LEAST, now
        elif now - self._since >= report_s:
            self.size, self._since = min(2 * self.size, WINDOW_MAX), now
        return self.size


class Planned(NamedTuple):
    """Moves that the directory has taken, and when they begin. Times are by the planner's clock."""

    groups: Sequence[GroupId]
    sent_at: float
    first_at: float
    apart_s: float


@attrs.define
class Timetable:
    """When a host's reconciler begins its jobs. Nothing but how long clients wait depends on it.

    A move is several jobs, on different hosts, and each keeps most hosts of its group busy. All hosts hear of
    a plan at one moment, and each look finds all that has become due. So jobs would come in heaps.

    Instead every host knows when each move begins, and works on it only whole steps later. Moves take the
    same number of steps, so their later jobs are as evenly apart as their first ones. Jobs for other groups
    begin one after the other.

    Attributes:
        within_s: None of those other jobs waits for longer.
    """

    within_s: float
    _next_at: float = 0.0
    _moves: dict[GroupId, tuple[float, float]] = attrs.field(factory=dict)
    """When each began by this host's clock, and how long its steps are. The oldest comes first."""
    _late_s: deque[float] = attrs.field(factory=lambda: deque(maxlen=PLANS_KEPT))
    """This host's clock less the planner's, as the last plans arrived. The least was hardly under way."""

    def __contains__(self, group: GroupId) -> bool:
        return group in self._moves

    def hear(self, planned: Planned, now: float) -> None:
        """A plan has arrived."""
        late_s = now - planned.sent_at
        if late_s > min(self._late_s, default=inf) + OTHER_CLOCK_S:
            self._late_s.clear()  # if it was only late, the next plan puts that right
        self._late_s.append(late_s)
        first_at = planned.first_at + min(self._late_s) + HEARD_S
        # The third step changes the members. It falls halfway between the beginnings of two later moves.
        slot_s = min(planned.apart_s, STEP_S / 3)
        step_s = (round(STEP_S / slot_s) + 1 / 6) * slot_s
        for place, group in enumerate(planned.groups):
            self._moves.pop(group, None)
            self._moves[group] = first_at + place * planned.apart_s, step_s

    def forget_old(self, now: float) -> None:
        """Moves that take so long wait for something else than their turn."""
        for group in [*takewhile(lambda each: self._moves[each][0] < now - KEPT_S, self._moves)]:
            del self._moves[group]

    def take(self, group: GroupId, now: float) -> float:
        """When the next job for a group begins."""
        if group in self._moves:
            began_at, step_s = self._moves[group]
            return began_at + step_s * max(0, floor((now - began_at) / step_s) + 1)
        begins_at = min(max(now, self._next_at), now + self.within_s)
        self._next_at = begins_at + APART_S
        return begins_at


@attrs.define
class Pace:
    """Of one kind of moves.

    Attributes:
        within_s: When all that are to be made have begun.
        least: How many begin a second in any case, for each host that there is.
        enough: More than that begin only as long as all hosts have time for them: beyond it clients go first.
        per_host: How many begin a second now, for each host.
        room: How many may be under way to one host. All may go to the same one.
        next_at: When the next move begins.
        apart_s: And how much later each further one.
    """

    within_s: float
    least: float
    enough: float
    per_host: float = attrs.field(init=False)
    room: int = attrs.field(default=ROOM_LEAST, init=False)
    next_at: float = attrs.field(default=-inf, init=False)
    apart_s: float = attrs.field(default=0.0, init=False)
    _left: int = 0
    """The most that were left to be made, since nothing moved."""
    _at: float | None = None

    def __attrs_post_init__(self) -> None:
        self.per_host = self.least

    def look(
        self, now: float, hosts: int, left: int, *, late: bool, brake: float = inf, share: float = 1.0
    ) -> int:
        """How many may begin within `AHEAD_S`. `began` has to be told of those that do.

        Args:
            now: In seconds; looks come one after the other.
            hosts: How many there are.
            left: How many are to be made, as far as is known. 0: nothing moves.
            late: Whether a host has no time for more.
            brake: No more than so many begin in a second, for each host.
            share: Only this part of them begins, as other moves take the time.
        """
        since_s = 0.0 if self._at is None else now - self._at
        self._at = now
        self._left = max(self._left, left) if left else 0
        hosts = max(1, hosts)
        most = self.enough if late else max(self.enough, self.per_host * (1 + FASTER * since_s))
        self.per_host = min(max(self.least, self._left / self.within_s / hosts), most, brake)
        a_second = self.per_host * hosts
        self.room = max(ROOM_LEAST, int(a_second * UNDER_WAY_S))
        self.next_at, self.apart_s = max(self.next_at, now), 1 / (share * a_second)
        return max(0, ceil((now + AHEAD_S - self.next_at) / self.apart_s))

    def began(self, count: int) -> None:
        """So many have been given their times."""
        self.next_at += count * self.apart_s


def pace_of_copies() -> Pace:
    """By default those of a host that is gone are there again a minute later. Settings may say otherwise."""
    return Pace(within_s=Settings().spread_s, least=LEAST, enough=2.5)


def pace_of_leaders() -> Pace:
    """They cost less, and are awaited: a drained host is to lead nothing after ten seconds."""
    return Pace(within_s=7.0, least=1.0, enough=12.5)
