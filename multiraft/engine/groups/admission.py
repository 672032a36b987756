"""The one rule for overload: a busy host has only as many requests in progress as it finishes soon.

Further requests wait here, before they are proposed, where one whose caller has left costs nothing. Each
waits in the line of its *owner*, a group, and owners take turns. Nothing is refused. Work that frees
resources does not pass here at all. There is no I/O.

A host that is not busy raises its limit until nothing waits: its requests wait for locks, distant hosts or
elections, and fewer of them would be no quicker.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import OrderedDict, deque
from collections.abc import Set
from itertools import islice
from math import inf
from operator import itemgetter
from typing import Final, Protocol

from multiraft.engine.groups.slack import Slack
from multiraft.interfaces import Clock
from multiraft.runtime.patience import NEWEST, OLDEST, RATE_S, Patience
from multiraft.types import GroupId

DELAY_S_MIN, DELAY_S_MAX, TIMEOUT_PART = 0.05, 0.32, 0.23
"""The target: how long requests may be in progress. While callers give up, this part of their timeout."""
BASE_FACTOR: Final = 2.5
"""The target is at least this multiple of the best latency. Fewer requests would not be much quicker."""
LOT_PART: Final = 0.1
"""On a busy event loop, requests with several steps start when only this part of the limit is in progress."""
LIMIT_MIN, LIMIT_FIRST, NO_LIMIT = 3, 256, 1 << 40
LOOK_S, LATE_S = 0.01, 0.003
"""The event loop counts as busy while a timer of the first length is late by the second."""
BUSY_PART, BUSY_S = 0.6, 0.15
"""The host is busy if it was for this part of about so long."""
HEADROOM: Final = 1.75
"""The limit is at most this multiple of what ends within the target."""
WARM_S: Final = 2.0
"""After so long without requests, as on a host that has just got its leaders, the rate lags for as long."""
LAPSE_S: Final = 2.0
"""A request that takes longer no longer counts. It waits for something else, perhaps for one in a line."""
IDLE_S: Final = 5.0
"""After this long without requests, the limit says nothing about the next ones."""
SLOW_OWNER_S: Final = 1.0
"""How long an owner counts as the cause of a backlog."""
OVERLOAD_S: Final = 3.0
STANDING_S: Final = 0.2
"""A queue with a shorter delay is only a burst."""
SWEEP_S, SWEEP_PART = 0.05, 0.03
"""The least time between two searches for callers that have left, and the most of the time that they take."""
SAMPLED_OWNERS: Final = 16
STEPS_STRETCH: Final = 1.6
"""For a request with several steps. It needs more company for batches of the same size."""
TOO_BUSY: Final = "the host was too busy to answer before the caller's deadline"
GAVE_UP: Final = "its caller has given up"


class Queued(Protocol):
    """Exactly one of its methods is called, once, at the start of a pass. They must not raise."""

    @property
    def listening(self) -> bool: ...

    def start(self, room: int, /) -> None:
        """Its turn has come: `enter` for at most `room` requests."""

    def drop(self) -> None:
        """Its caller has left."""


class Host(Protocol):
    @property
    def clock(self) -> Clock: ...

    def need_pass(self) -> None: ...

    def need_pass_in(self, seconds: float, /) -> None: ...

    def waits_for_worker(self, group: GroupId, /) -> bool: ...

    def shares_worker(self, group: GroupId, /) -> bool: ...


class Ticket:
    """Requests in progress that started together. They may take `stretch` times the target."""

    __slots__ = (
        "_admission",
        "_age_s",
        "_aged_at",
        "_among",
        "_count",
        "_is_exempt",
        "_owner",
        "_owner_since",
        "_since",
        "_waited_s",
        "stretch",
    )

    def __init__(self, admission: Admission, owner: GroupId | None) -> None:
        self._admission, self._owner, self._since = admission, owner, admission._now
        self._count, self.stretch, self._age_s, self._aged_at = 0, 1.0, 0.0, -inf
        self._among = min(admission.limit, admission.running + admission.waiting + 1)
        """About how many are in progress with them."""
        self._waited_s, self._is_exempt = admission._waited_s, False
        self._owner_since = self._since
        """Since when it has waited for its owner. Infinite while it waits for its caller."""

    def waits_for_caller(self) -> None:
        """As a transaction does in its body. If the caller gives up there, no group is to blame."""
        self._owner_since = inf

    def waits_for_owner(self) -> None:
        self._owner_since = self._admission._now

    def end(self, count: int = NO_LIMIT) -> None:
        """So many have ended, or all."""
        if self._count:
            self._admission._leave(self, min(count, self._count))

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is None or issubclass(kind, Exception):
            self.end()
        else:
            self.abandon()

    def abandon(self) -> None:
        """The caller has left, but the work goes on. It has ended once a later request of its owner has."""
        if self._count:
            self._admission._linger(self)


class Admission:
    """Of one host.

    Attributes:
        lines: The waiting requests with their arrival times. The first owner's turn is next.
        due_at: `look` belongs in the first pass after this time.
        latency_s: How long requests are in progress. Slow ones weigh more, so cheap ones do not hide them.
        delay_s: How long the oldest request has waited.
        is_batching: The event loop is busy, mostly with requests that have several steps.
        unavailable: Owners that cannot answer at all. Their requests are no load: they neither wait here nor
            count, and their timeouts say nothing about this host.
    """

    def __init__(self, host: Host) -> None:
        self._host, self._read_clock = host, host.clock.now
        self.patience = Patience()
        self.lines: OrderedDict[GroupId, deque[tuple[float, Queued]]] = OrderedDict()
        self.limit: float = LIMIT_FIRST
        self.unavailable: Set[GroupId] = frozenset()
        self.running = self.waiting = self._ended = 0
        self.due_at = self._timer_at = inf
        self.latency_s = self.delay_s = 0.0
        self._waited_s = 0.0
        """How long the request that is just starting has waited."""
        self._tickets: dict[Ticket, None] = {}
        self._held: dict[GroupId, int] = {}
        self._slow: dict[GroupId, float] = {}
        """Owners with a backlog, perhaps on another host, and when that was last seen."""
        self._abandoned: dict[GroupId | None, list[Ticket]] = {}
        self._now = self._looked_at = self._swept_at = self._filled_at = self._ended_at = host.clock.now()
        self._ages = self._squares = self._among = 0.0
        """Sums over the requests that have ended since the last look."""
        self._rate, self._stretch, self._slack = 0.0, 1.0, Slack()
        self._overload: tuple[str | None, float] = None, 0.0
        self._overload_until = self._timeouts_until = self._warm_at = -inf
        self._standing_since = self._stood_at = -inf
        self._shared: Ticket | None = None
        self._last_owner: GroupId = 0
        self.is_batching, self._sweep_s = False, SWEEP_S
        self._base_s = LAPSE_S
        """The best latency."""
        self._loop_load = self._worker_load = self._disk_load = 0.0

    # --- requests ---------------------------------------------------------------------------------

    def room(self, owner: GroupId) -> int:
        """How many of the owner's requests may start now. If none, they must `wait`."""
        if self.unavailable and owner in self.unavailable:
            return LIMIT_FIRST
        if self.waiting:
            return 0 if owner in self.lines else self._extra(owner)
        return int(self.limit) - self.running if self.running + 1 <= self.limit else self._extra(owner)

    def enter(self, owner: GroupId | None, count: int = 1) -> Ticket:
        if self.due_at == inf:
            self._wake()
        ticket = Ticket(self, owner)
        if self.unavailable and owner in self.unavailable:
            return ticket
        ticket._count = count
        self._tickets[ticket] = None
        if owner is not None:
            self._held[owner] = self._held.get(owner, 0) + count
        self.running += count
        return ticket

    def join(self, owner: GroupId, count: int) -> Ticket:
        """A cheaper `enter`, if exactly `count` are ended later. While nothing waits, tickets are shared."""
        if self.unavailable and owner in self.unavailable:
            return Ticket(self, owner)
        self._last_owner = owner
        if self.waiting or self._now < self._swept_at + SLOW_OWNER_S:
            return self.enter(owner, count)
        if self._shared is None or not self._shared._count:
            self._shared = self.enter(None, count)
        else:
            self._shared._count += count
            self.running += count
        return self._shared

    def wait(self, owner: GroupId, request: Queued) -> None:
        if (line := self.lines.get(owner)) is None:
            line = self.lines[owner] = deque()
        line.append((self._read_clock(), request))
        self.waiting += 1
        if self._timer_at == inf:
            self._host.need_pass()
            self.due_at = 0.0

    def exempt(self, ticket: Ticket) -> None:
        """A request from `enter` has turned out to need an unavailable owner too."""
        if ticket in self._tickets:
            self._release(ticket, ticket._count, True)
        ticket._count, ticket._is_exempt = 0, True

    def gives_up_after(self, seconds: float, count: int = 1) -> None:
        self.patience.gave_up(seconds, self._now, count)

    def open(self) -> None:
        """The host stops: start everything, so that it ends as other requests do."""
        self.limit, self.is_batching = NO_LIMIT, False
        self._fill()

    def _wake(self) -> None:
        now = self._read_clock()
        if now > self._now + IDLE_S and self.limit < NO_LIMIT:
            self.limit, self._base_s, self._rate, self.latency_s = LIMIT_FIRST, LAPSE_S, 0.0, 0.0
            self._slack, self._ended_at = Slack(), now
        if now > self._now + WARM_S:
            self._warm_at = now + WARM_S
        self._now, self.due_at = now, now + LOOK_S

    def _leave(self, ticket: Ticket, count: int) -> None:
        if ticket._aged_at != self._now:
            age_s = min(LAPSE_S, self._read_clock() - ticket._since)
            ticket._aged_at, ticket._age_s = self._now, age_s / ticket.stretch
        self._ages += count * ticket._age_s
        self._squares += count * ticket._age_s * ticket._age_s
        self._among += count * ticket._among
        self._stretch += (ticket.stretch - self._stretch) / 16
        self._ended += count
        ticket._count -= count
        if ticket in self._tickets:
            self._release(ticket, count, not ticket._count)
        elif self.due_at == inf:
            self._wake()

    def _release(self, ticket: Ticket, count: int, is_last: bool) -> None:
        self.running -= count
        if is_last:
            del self._tickets[ticket]
        if ticket._owner is not None:
            if left := self._held[ticket._owner] - count:
                self._held[ticket._owner] = left
            else:
                del self._held[ticket._owner]
        if self._abandoned and ticket._owner in self._abandoned:
            self._end_abandoned(ticket)
        if self.due_at and self.waiting:
            self.due_at = 0.0
            self._host.need_pass()

    def _end_abandoned(self, ticket: Ticket) -> None:
        later = []
        for each in self._abandoned.pop(ticket._owner):
            if each._since <= ticket._since:
                each.end()
            else:
                later.append(each)
        if later:
            self._abandoned[ticket._owner] = later

    def _linger(self, ticket: Ticket) -> None:
        if (
            ticket not in self._tickets
            or ticket in (abandoned := self._abandoned.setdefault(ticket._owner, []))[-1:]
        ):
            return  # it has lapsed, or a connection's task has the ticket of the call within it
        abandoned.append(ticket)
        self.was_in_vain(ticket, ticket._owner or 0)

    def was_in_vain(self, ticket: Ticket, owner: GroupId) -> None:
        """Its caller has left while it was in progress. If its group is led elsewhere, nothing else tells."""
        age_s = self._now - ticket._since
        if age_s < DELAY_S_MIN or ticket._is_exempt or owner in self.unavailable:
            return
        if self._now - ticket._owner_since >= DELAY_S_MIN:
            self._slow[owner] = self._now
        self.patience.was_in_vain(self._now)
        self.gives_up_after(ticket._waited_s + age_s)

    def _drop(self, owner: GroupId, request: Queued, since: float) -> None:
        if owner in self._slow:
            self._slow[owner] = self._now
        self.gives_up_after(self._now - since)
        request.drop()

    def _extra(self, owner: GroupId) -> int:
        """Room beyond the limit, so that a slow group's requests do not keep out those of the others."""
        if max(self._loop_load, self._disk_load) < BUSY_PART <= self._worker_load and not (
            owner in self._slow or self._host.shares_worker(owner) or self._host.waits_for_worker(owner)
        ):
            return LIMIT_FIRST
        held = self._held.get(owner, 0)
        if self._abandoned and 0 < held <= self._count_abandoned(owner):
            return 1  # only the end of a later request shows that these have ended
        return max(0, self._share() - held)

    def _count_abandoned(self, owner: GroupId) -> int:
        return sum([each._count for each in self._abandoned.get(owner, ())])

    def _share(self) -> int:
        if not self.waiting or (self._tickets and next(iter(self._tickets))._owner is None):
            return 0  # who has the shared tickets is not known
        return int(self.limit) // (len(self._held) + len(self.lines) + 1)

    # --- in passes --------------------------------------------------------------------------------

    def look(self, now: float, disk_is_behind: bool) -> None:
        """Adjust the limit, and start what it allows."""
        passed_s, self._now, self._shared = now - self._now, now, None
        while self._tickets and (oldest := next(iter(self._tickets)))._since < now - LAPSE_S:
            self._release(oldest, oldest._count, True)
        if now >= min(self._timer_at, self._looked_at + BUSY_S):
            self._measure_load(now, disk_is_behind)
        self._adjust(passed_s)
        if self.waiting:
            if now >= self._swept_at + self._sweep_s:
                self._sweep(now)
            self._fill()
        if not self.waiting:
            self.delay_s = 0.0
        if self._timer_at == inf and (self.waiting or self.running > max(LIMIT_MIN, self._finishes() / 2)):
            self._timer_at, self._looked_at = self._read_clock() + LOOK_S, now
            self._host.need_pass_in(LOOK_S)
        self.due_at = min(self._timer_at, now + LOOK_S if self.running else inf)

    def _measure_load(self, now: float, disk_is_behind: bool) -> None:
        is_late = now >= self._timer_at + LATE_S
        if self._slow:
            for owner in [owner for owner, at in self._slow.items() if now >= at + SLOW_OWNER_S]:
                del self._slow[owner]
        workers_are_behind = self._host.waits_for_worker(self._last_owner)
        workers_are_behind |= bool(self._slow) and self._timeout_s() < inf
        for owner in islice(self._held, SAMPLED_OWNERS):
            if self._host.waits_for_worker(owner):
                workers_are_behind = True
                if 2 * self._held[owner] > self.limit:
                    self._slow[owner] = now
        weight = min(1.0, (now - self._looked_at) / BUSY_S)
        self._loop_load += weight * (is_late - self._loop_load)
        self._worker_load += weight * (workers_are_behind - self._worker_load)
        self._disk_load += weight * (disk_is_behind - self._disk_load)
        self._looked_at, self._timer_at = now, inf
        self.is_batching = self._loop_load >= BUSY_PART and self._stretch > (1 + STEPS_STRETCH) / 2
        if self.waiting and not (is_late or workers_are_behind or disk_is_behind or self._is_busy()):
            self.limit = max(self.limit, 1.25 * self.running + LIMIT_MIN)

    def _is_busy(self) -> bool:
        return max(self._loop_load, self._worker_load, self._disk_load) >= BUSY_PART

    def _timeout_s(self) -> float:
        """That of the callers, if more than a few give up."""
        return self.patience.seconds(self._now)

    def _target_s(self) -> float:
        timeout_s = self._timeout_s()
        target_s = max(BASE_FACTOR * self._base_s, min(DELAY_S_MAX, timeout_s * TIMEOUT_PART), DELAY_S_MIN)
        # Slack is of no use if the results then come too late.
        return max(target_s, min(self._slack.factor * target_s, timeout_s / 2 / self._stretch))

    def _finishes(self) -> float:
        """How many requests end within the target."""
        return self._rate * self._target_s() * self._stretch

    def _adjust(self, passed_s: float) -> None:
        ended, self._ended = self._ended, 0
        self.patience.ended += ended
        self.patience.update_rate(self._now)
        if ended:  # and not meanwhile: a long batch would look like a high rate when it ends
            since_s = self._now - self._ended_at
            self._rate += (ended - self._rate * since_s) / (max(RATE_S, self.latency_s) + since_s)
            self._ended_at = self._now
        is_busy, callers_give_up = self._is_busy(), self._timeout_s() < inf
        self._slack.observe(
            passed_s, ended, self.latency_s, is_limited=self.waiting > 0, callers_give_up=callers_give_up
        )
        if self.limit == NO_LIMIT:
            return
        if ended:
            self._follow_latency(ended, is_busy=is_busy, callers_give_up=callers_give_up)
        if is_busy:
            least = LIMIT_FIRST if self._now < self._warm_at and not callers_give_up else 0
            self.limit = min(self.limit, max(least, 2 * LIMIT_MIN + HEADROOM * self._finishes()))

    def _follow_latency(self, ended: int, *, is_busy: bool, callers_give_up: bool) -> None:
        """Each request that has ended moves the limit, so that it takes about one latency to be right."""
        latest_s, self._ages, self._squares = self._squares / (self._ages or 1), 0.0, 0.0
        among, self._among = self._among / ended, 0.0
        self.latency_s += (latest_s - self.latency_s) * min(1.0, 4 * ended / (self.running + ended))
        self._base_s = min(self._base_s, latest_s)
        # Among cheap requests, slow ones can exceed the target. That matters only if their callers give up.
        used = self.latency_s / self._target_s() if callers_give_up else 0.0
        if used > 1 and is_busy:
            limit = self.limit if self.waiting else min(self.limit, self.running + ended)
            # Requests that started under a higher limit say nothing against one that has fallen since.
            enough = min(limit, among / used)
            self.limit = max(LIMIT_MIN, enough, limit - ended * min(0.5, 1 - 1 / used))
        elif used <= 1 and (self.waiting or self.limit < LIMIT_FIRST):
            # The last term favours small limits, so hosts that share a bottleneck come to equal ones.
            self.limit += ended * min(1.0, 1 - used + 1 / self.limit)

    def _sweep(self, now: float) -> None:
        """Callers leave without telling this class."""
        self._swept_at, self.delay_s, began = now, 0.0, self._read_clock()
        gone: list[tuple[GroupId, Queued, float]] = []
        for owner, line in [*self.lines.items()]:
            for _ in range(len(line)):
                if line[0][1].listening:
                    line.rotate(-1)
                else:
                    since, request = line.popleft()
                    gone.append((owner, request, since))
            if line:
                self.delay_s = max(self.delay_s, now - line[0][0])
            else:
                del self.lines[owner]
        self.waiting -= len(gone)
        self._sweep_s = min(SLOW_OWNER_S / 2, max(SWEEP_S, (self._read_clock() - began) / SWEEP_PART))
        if self.delay_s > STANDING_S:
            if now > self._stood_at + OVERLOAD_S:
                self._standing_since = now
            self._stood_at = now
        if self.delay_s >= DELAY_S_MIN and self._is_busy():
            self._note_overload()
        for each in gone:  # last, as they may queue others
            self._drop(*each)

    def _fill(self) -> None:
        """Owners take turns. Those with only hopeless requests get one when no other owner wants it."""
        lines, now, patience = self.lines, self._now, self.patience
        passed, is_choosy, limit = 0, True, int(self.limit)
        # Requests that start together share passes, frames and syncs at each of their steps.
        if (
            self.is_batching
            and self.running > LOT_PART * limit
            and 2 * self.waiting >= limit
            and now < self._filled_at + 3 * self._target_s()
        ):
            return
        if self.running < limit:
            self._filled_at = now
        while lines and (
            self.running < limit or self._share() or self._abandoned or self._worker_load >= BUSY_PART
        ):
            if passed >= len(lines):
                if not is_choosy or self.running >= limit:
                    return
                passed, is_choosy = 0, False
            owner = next(iter(lines))
            line, free = lines[owner], limit - self.running
            room = max(1, free // len(lines)) if free > 0 else self._extra(owner)
            lines.move_to_end(owner)
            oldest_s, newest_s = now - line[0][0], now - line[-1][0]
            ahead = min(self.waiting, len(line) * len(lines))
            most_s = patience.choose(oldest_s, newest_s, ahead, limit, now) if room else NEWEST
            if not room or (is_choosy and most_s < newest_s and patience.is_hopeless(newest_s, now)):
                passed += 1
                continue
            since, request = line.popleft() if most_s == OLDEST else _take_first_since(line, now - most_s)
            passed = 0
            self.waiting -= 1
            if not line:
                del lines[owner]
            if request.listening:
                self._waited_s = now - since
                request.start(room)
                self._waited_s = 0.0
            else:
                self._drop(owner, request, since)

    def _note_overload(self) -> None:
        owner = max(self.lines, key=lambda each: len(self.lines[each]))
        is_alone = (
            4 * len(self.lines[owner]) > 3 * self.waiting and 2 * self._held.get(owner, 0) > self.running
        )
        limit = f"group {owner}" if owner and is_alone else "cpu"
        self._overload = "disk" if self._disk_load >= BUSY_PART else limit, self.delay_s
        self._overload_until = self._now + OVERLOAD_S
        if self.patience.has_losses(self._now):
            self._timeouts_until = self._overload_until

    def causes_timeouts(self) -> bool:
        """Whether more than a few callers give up in the `overload`. A queue of patient ones harms none."""
        return self._read_clock() < self._timeouts_until

    def may_wait_in_vain(self) -> bool:
        """Otherwise the lines are the best place to wait: they leave the host no gaps.

        The callers of a new queue have not shown yet whether they are patient.
        """
        is_new = self.delay_s > STANDING_S and self._now < self._standing_since + OVERLOAD_S
        return is_new or self.patience.seconds(self._now) < inf or self.delay_s > LAPSE_S

    def overload(self) -> tuple[str | None, float]:
        """What requests wait for, and for how long: "cpu", "disk", a group, or None if they hardly wait.

        It lasts a little, because the queue comes and goes when clients hold requests back.
        """
        return self._overload if self._read_clock() < self._overload_until else (None, self.delay_s)


def _take_first_since(line: deque[tuple[float, Queued]], time: float) -> tuple[float, Queued]:
    """Remove the oldest request that has arrived since then; without one, the newest."""
    if line[-1][0] < time:
        return line.pop()
    at = bisect_left(line, time, key=itemgetter(0))
    taken = line[at]
    del line[at]
    return taken
