"""Detects that this host is much slower than its peers, and moves leadership away from it.

Each host judges itself, so this needs no planner, and any number of hosts can be slow. One whose syncs or
timers take long tells the hosts that share a group with it, which answer with their own times. Otherwise
nothing is sent. Earlier releases do not answer, and so never count as faster. Nothing here affects safety.
"""

from __future__ import annotations

import struct
from collections import deque
from collections.abc import Callable
from functools import partial
from math import inf
from statistics import fmean, median
from typing import Final, NamedTuple

from multiraft.backoff import Backoff
from multiraft.environment import Totals
from multiraft.groups.group import Group
from multiraft.groups.host_state import HostState
from multiraft.liveness.leader_balance import LAG_ENTRIES_MAX, LeaderBalance
from multiraft.liveness.stalls import transfer_targets
from multiraft.logs import get_logger
from multiraft.messages import Hello
from multiraft.peers.questions import Questions
from multiraft.raft.core import RaftRole
from multiraft.status import SLOW_CPU, SLOW_DISK
from multiraft.types import DIRECTORY, GroupId

ASK: Final = "slow"
ANSWER: Final = "slow-answer"
LOOK_S: Final = 1.0
SAMPLES: Final = 5
"""Looks in a row that must find a host slow. For the disk, only looks that follow a sync count."""
SAMPLE_S_MAX: Final = 30.0
"""Older samples are dropped: an idle disk may have recovered."""
HEARD_S_MAX: Final = 4.0
SYNC_S_MIN: Final = 0.025
LATE_S_MIN: Final = 0.05
"""Less is not slow, however fast others are."""
TIMES: Final = 5
"""How many times as long it takes on a slow host as on a faster one."""
SYNC_S_REPORTED: Final = 0.1
"""Such a disk is reported even if no other is faster."""
STARVED_CPU: Final = 1 / 3
STARVED_CPU_TIMES, STARVED_CPU_TIMES_BUSY = 1.25, 0.7
"""A late host that uses more of a core, or so many times as much as a peer, is busy. Its work would follow
its leaders to the next host. The second is for a peer that has no CPU to spare either."""
BUSY_LATE_S: Final = 0.007
"""A host whose timers are so late has no CPU to spare, however little it uses."""
HOLD_S, HOLD_S_MAX = 30.0, 600.0
"""How long a host must be well before it leads again; twice as long after each relapse. With less to do, it
may seem well too soon."""
RETRY_S, RETRY_S_MAX = 5.0, 300.0
"""Between two transfers of one group. Proposals wait for an election timeout if one fails."""
GROUPS_TICK_MAX: Final = 64

_READING: Final = struct.Struct(">fffI?Bf")

log = get_logger("multiraft")


class Reading(NamedTuple):
    """What a host says of itself."""

    sync_s: float
    """Negative: it has not written lately."""
    late_s: float
    cpu: float
    """Used by its process, as a fraction of a core."""
    groups: int
    leads_none: bool = False
    """It is slow, or was lately."""
    cause: int = 0
    """Why it is slow now: `DISK`, `CPU`, or 0."""
    cause_s: float = 0.0


DISK, CPU = 1, 2


def is_faster(peer: Reading, own: Reading) -> bool:
    """Whether groups would be much better off with a leader on `peer`."""
    times = STARVED_CPU_TIMES if peer.late_s < BUSY_LATE_S else STARVED_CPU_TIMES_BUSY
    is_starved = own.late_s >= LATE_S_MIN and own.cpu < min(STARVED_CPU, times * peer.cpu)
    has_slow_disk = own.sync_s >= SYNC_S_MIN and peer.sync_s >= 0
    own_s = own.sync_s * has_slow_disk + own.late_s * is_starved
    peer_s = max(peer.sync_s, 0.0) + peer.late_s * is_starved
    # A busy peer with a fast disk is better too, unless its lateness costs more than the disk saves.
    return not peer.leads_none and own_s > max(TIMES * peer_s, peer.late_s - own.late_s)


def is_outlier(own: Reading, peers: list[Reading]) -> bool:
    """Whether most peers are faster, and two at least: leaders gain nothing without a faster quorum."""
    # Beside idle or nearly empty hosts, every busy one would be slow.
    peers = [each for each in peers if each.groups >= own.groups / 10]
    faster = sum(is_faster(each, own) for each in peers)
    return faster >= 2 and 2 * faster > sum(each.sync_s >= 0 or is_faster(each, own) for each in peers)


def _described(cause: int, seconds: float) -> str:
    if cause == DISK:
        return f"{SLOW_DISK}: a sync takes {1e3 * seconds:.0f} ms"
    return f"{SLOW_CPU}: timers are {1e3 * seconds:.0f} ms late"


class _Series:
    """The last samples of a duration."""

    def __init__(self) -> None:
        self._samples: deque[tuple[float, float]] = deque(maxlen=SAMPLES)
        self._count, self._total_s = 0, 0.0

    def look(self, now: float, count: int, total_s: float) -> None:
        """Add the mean since the last look, from counters that only grow."""
        if count > self._count:
            self._samples.append((now, (total_s - self._total_s) / (count - self._count)))
            self._count, self._total_s = count, total_s
        while self._samples and self._samples[0][0] < now - SAMPLE_S_MAX:
            self._samples.popleft()

    @property
    def latest(self) -> float:
        return self._samples[-1][1] if self._samples else inf

    @property
    def least(self) -> float:
        """What a host judges itself by."""
        return min(each for _, each in self._samples) if len(self._samples) == SAMPLES else 0.0

    @property
    def typical(self) -> float:
        """What it tells others, or -1. This rises before `least` and falls after it, so no host is an outlier
        while all become slow or recover together."""
        values = [each for _, each in self._samples]
        return max(median(values), values[-1]) if values else -1.0


class Slowness:
    """Maintains `HostState.slow`.

    Args:
        syncs: The durations of the log's writes.
        cpu_clock: The CPU time of the process.
    """

    def __init__(
        self,
        host: HostState,
        questions: Questions,
        balance: LeaderBalance,
        syncs: Totals | None,
        cpu_clock: Callable[[], float],
    ) -> None:
        self._host, self._questions, self._balance = host, questions, balance
        self._syncs, self._cpu_clock = syncs, cpu_clock
        self._wakes, self._late_s = 0, 0.0
        self._sync, self._late = _Series(), _Series()
        self._looked = host.clock.now(), cpu_clock()
        self._cpu: deque[float] = deque(maxlen=SAMPLES)
        self._own = Reading(0.0, 0.0, 0.0, 0)
        self._asked_at = -inf
        self._heard: dict[str, tuple[Reading, float]] = {}
        self._hold = Backoff(HOLD_S, HOLD_S_MAX, reset_after=HOLD_S_MAX)
        self._hold_s = 0.0
        self._still_slow_s = inf
        """While syncs take this long, the disk has not recovered, even if others have become as slow."""
        self._faster: set[str] = set()
        self._round: list[Group] = []
        self._retries: dict[GroupId, Backoff] = {}
        questions.hears[ASK] = partial(self._hear, True)
        questions.hears[ANSWER] = partial(self._hear, False)

    def woken(self, late_s: float) -> None:
        """A timer was served so much too late."""
        self._wakes += 1
        self._late_s += late_s

    @property
    def is_late(self) -> bool:
        return self._late.typical >= BUSY_LATE_S

    def tick(self, now: float) -> None:
        """A tick interval is over."""
        if now >= self._looked[0] + LOOK_S:
            self._measure(now)
            self._judge(now)
            if self._own.sync_s >= SYNC_S_MIN or self._own.late_s >= LATE_S_MIN or self._host.slow:
                self._asked_at, body = now, self._encoded()
                for peer in self._questions.neighbours():
                    if peer.is_heard:
                        self._questions.tell(peer.address, ASK, body)
        for _ in range(min(len(self._round), GROUPS_TICK_MAX)):
            self._transfer(self._round.pop(), now)

    def slow_hosts(self, address: str) -> dict[str, str]:
        """See `HostHealth.slow_hosts`. `address`: this host's."""
        readings = {at: reading for at, (reading, _) in self._heard.items()} | {address: self._own}
        return {
            at: _described(each.cause, each.cause_s) for at, each in sorted(readings.items()) if each.cause
        }

    def _measure(self, now: float) -> None:
        (since, cpu_s), self._looked = self._looked, (now, self._cpu_clock())
        self._cpu.append((self._looked[1] - cpu_s) / (now - since))
        if self._syncs is not None:
            self._sync.look(now, self._syncs.count, self._syncs.total_s)
        self._late.look(now, self._wakes, self._late_s)
        self._own = Reading(self._sync.least, self._late.least, fmean(self._cpu), len(self._host.groups))
        self._heard = {address: each for address, each in self._heard.items() if now < each[1]}

    def _judge(self, now: float) -> None:
        host, own = self._host, self._own
        is_slow = is_outlier(own, [reading for reading, _ in self._heard.values()])
        # Syncs also seem to take long while a process gets no CPU.
        if is_slow and own.cpu < STARVED_CPU and own.late_s >= max(LATE_S_MIN, own.sync_s):
            own = self._own = own._replace(cause=CPU, cause_s=self._late.typical)
        elif is_slow or own.sync_s >= SYNC_S_REPORTED:
            own = self._own = own._replace(cause=DISK, cause_s=self._sync.typical)
        if is_slow:
            reason = _described(own.cause, own.cause_s)
            if host.slow is None:
                self._hold_s = self._hold.failed(now)
                log.warning("this host is much slower than its peers", reason=reason)
            host.slow, self._still_slow_s = reason, max(SYNC_S_MIN, own.sync_s / 2)
        if is_slow or own.sync_s >= self._still_slow_s:
            self._hold.until = now + self._hold_s
        elif host.slow is not None and (now >= self._hold.until or self._is_needed(host.slow)):
            host.slow, self._still_slow_s = None, inf
            self._balance.ask_now()
            self._retries.clear()
            log.warning("this host is no longer slow")
        self._faster = {at for at, (each, _) in self._heard.items() if is_slow and is_faster(each, own)}
        # Without forwarding, the old leader's clients would fail.
        if self._faster and not self._round and host.config.balance_leaders and host.config.forward_proposals:
            self._round = list(host.leading)

    def _is_needed(self, reason: str) -> bool:
        """Whether the hold does more harm than a first relapse would, because most peers are short of CPU.

        A follower syncs as much as a leader, so its disk has shown that it is well. Its CPU has not.
        """
        is_well = reason.startswith(SLOW_DISK) and self._sync.latest < self._still_slow_s / 2
        busy = sum(each.late_s >= BUSY_LATE_S for each, _ in self._heard.values())
        return is_well and 2 * busy > len(self._heard) and self._hold.failures == 1

    def _transfer(self, group: Group, now: float) -> None:
        raft = group.raft
        if group.failed is not None or raft.role is not RaftRole.LEADER or raft.lead_transferee:
            return
        # The planner names the directory group's leader by the same call as an operator does.
        if group.id != DIRECTORY and self._balance.is_pinned(group):
            return
        targets = transfer_targets(group, self._faster, LAG_ENTRIES_MAX)
        targets = [each for each in targets if raft.last_index - raft.progress[each].match <= LAG_ENTRIES_MAX]
        if not targets:
            return
        retry = self._retries.setdefault(group.id, Backoff(RETRY_S, RETRY_S_MAX, reset_after=RETRY_S_MAX))
        if now >= retry.until:
            raft.transfer_leadership(targets[(group.id + retry.failures) % len(targets)])
            self._host.mark_dirty(group)
            retry.failed(now)

    def _encoded(self) -> bytes:
        typical = self._own._replace(sync_s=self._sync.typical, late_s=max(0.0, self._late.typical))
        return _READING.pack(*typical._replace(leads_none=self._host.slow is not None))

    def _hear(self, asks: bool, peer: Hello, body: bytes) -> None:
        if len(body) < _READING.size:
            return
        now = self._host.clock.now()
        self._heard[peer.address] = Reading(*_READING.unpack_from(body)), now + HEARD_S_MAX
        if asks and now > self._asked_at + 2 * LOOK_S:  # otherwise its own question is the answer
            self._questions.tell(peer.address, ANSWER, self._encoded())
