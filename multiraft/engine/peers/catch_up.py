"""Lets the followers on a returning host catch up a few groups at a time.

Raft sends a follower its whole backlog as soon as it answers a probe. Thousands of followers answer together
when their host returns, and reading all those backlogs takes many seconds. The acknowledgements that commit
new writes would wait behind them, and the returning host would have to hold them all in memory.

So such an answer waits in a queue for its host, and the core sees it when earlier backlogs have been
acknowledged. That is safe: to Raft, the answer was only delayed on the network.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import Final, Protocol

import attrs

from multiraft.engine.groups.group import Group
from multiraft.engine.groups.host_state import HostState
from multiraft.engine.peers.arrears import Arrears
from multiraft.engine.peers.peer import Peer
from multiraft.engine.raft.progress import PROBE, SNAPSHOT, Progress
from multiraft.engine.raft.trace import RaftRole
from multiraft.messages import Message
from multiraft.types import Index, MemberId

WINDOW_WEIGHT: Final = 8 << 20
"""Backlogs in flight to one host, in bytes. Half of a link's outbox, so that new entries still fit."""
ENTRY_WEIGHT: Final = 64
"""What an entry weighs beside its bytes. Small ones cost CPU time, not bandwidth."""
GROUP_WEIGHT_MIN: Final = WINDOW_WEIGHT // 1024
"""Bounds the backlogs that each pass checks."""
GROUP_WEIGHT_MAX: Final = WINDOW_WEIGHT // 4
"""So that one large backlog does not hold up all others."""
YIELD_TIMES: Final = 3
"""A busy host gives its other work this multiple of the time that it took to read backlogs."""

Follower = tuple[Group, MemberId]


class Steps(Protocol):
    """The way into the cores (liveness/steps.py)."""

    def step(self, group: Group, message: Message) -> None: ...


@attrs.frozen
class _Backlog:
    """The entries on their way to one follower."""

    progress: Progress
    last: Index
    weight: int
    until_tick: int
    """It leaves the window then, even if unacknowledged: that follower may have stopped."""

    def is_in_flight(self, ticks: int) -> bool:
        progress = self.progress
        return progress.match < self.last and progress.state is not SNAPSHOT and ticks < self.until_tick


@attrs.define
class _Queue:
    """The followers on one host that are behind."""

    waiting: OrderedDict[Follower, None] = attrs.Factory(OrderedDict)
    window: dict[Follower, _Backlog] = attrs.Factory(dict)


class CatchUp:
    """Holds back the answers that would start a catch-up, and releases them in turn."""

    def __init__(self, host: HostState, arrears: Arrears) -> None:
        self._host = host
        self._arrears = arrears
        self.queues: dict[Peer, _Queue] = {}
        """Empty while no follower is catching up."""
        self.probe_answered: Callable[[], None] = lambda: None
        """Set by the scheduler, for the queue of snapshots, which stands above."""
        self.yields_until = 0.0
        """Until then other work goes first. A write needs several passes, and each would start a backlog."""

    def holds(self, group: Group, peer: Peer, answer: Message) -> bool:
        """Whether a follower's answer to an append has to wait. Only its latest answer is kept."""
        raft = group.raft
        progress = raft.progress.get(answer.sender)
        if progress is None or progress.state is not PROBE:
            return False
        if raft.role is not RaftRole.LEADER or answer.term != raft.term:
            return False
        if not answer.reject and answer.index < progress.next - 1:
            return False  # it does not end the probe
        self.probe_answered()
        # An answer that may commit something never waits. Snapshots have a queue of their own.
        if not raft.first_index - 1 <= _log_end(answer) < raft.committed:
            return False
        queue = self.queues.setdefault(peer, _Queue())
        if (group, answer.sender) in queue.window:
            return False
        queue.waiting[group, answer.sender] = None
        self._arrears.lacks_entries(group, answer.sender, _log_end(answer))
        progress.held_answer, progress.recent_active = answer, True
        return True

    def release(self, steps: Steps, deadline: float) -> bool:
        """Start catch-ups until `deadline`, and at least one for each host whose window has room.

        Returns whether more could start now.
        """
        host, has_more = self._host, False
        began = host.clock.now()
        for peer, queue in [*self.queues.items()]:
            queue.window = {key: each for key, each in queue.window.items() if each.is_in_flight(host.ticks)}
            room = WINDOW_WEIGHT - sum(each.weight for each in queue.window.values())
            while queue.waiting and room > 0:
                follower, _ = queue.waiting.popitem(last=False)
                if (backlog := self._start(*follower, steps)) is not None:
                    queue.window[follower] = backlog
                    room -= backlog.weight
                if host.clock.now() > deadline:
                    has_more = True
                    break
            if not queue.waiting and not queue.window:
                del self.queues[peer]
        now = host.clock.now()
        self.yields_until = now + YIELD_TIMES * (now - began)
        return has_more

    def _start(self, group: Group, member: MemberId, steps: Steps) -> _Backlog | None:
        host, raft = self._host, group.raft
        progress = raft.progress.get(member)
        if group.failed is not None or progress is None or progress.held_answer is None:
            return None  # the link broke, or the group has another leader or other members
        answer, progress.held_answer = progress.held_answer, None
        end = _log_end(answer)
        weight = group.log.bytes_after(end) + ENTRY_WEIGHT * (raft.last_index - end)
        weight = min(max(GROUP_WEIGHT_MIN, weight), GROUP_WEIGHT_MAX)
        steps.step(group, answer)
        host.mark_dirty(group)
        return _Backlog(progress, raft.last_index, weight, host.ticks + host.config.election_ticks)


def _log_end(answer: Message) -> Index:
    """How far the follower's log may match the leader's."""
    return answer.reject_hint if answer.reject else answer.index
