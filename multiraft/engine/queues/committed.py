"""What is committed and waits for its state machine: what a pass has learned, and what a restart left to do.

What a pass learns to be committed is queued for the pass's end. The other is long.

A machine that is not durable gets its whole log again, and a host may have a million entries to read
back for its groups. If that were done where entries are usually applied, in each group's turn, the host would
do nothing else until the end: votes would come too late, and thousands of elections be held again and again.
So the log of a group that was found with entries to apply is *replayed* (raft/log.py): what is committed of
it waits here, and is taken in pieces.

Order and bounds. At the end of each pass, what is left of its time, but at least one piece: so
it never starves, whatever the load. A piece is what `RaftLog.take_committed` hands out at once: up to
`READ_RECORDS_MAX` records (storage/group.py) and `max_apply_bytes` of one group; the next follows when it is
applied, after those of all others. Groups in which a proposal or a read waits go first. While groups
of this host wait for a leader, and as long as one of them gets one now and then, elections go first:
then the others have no more than one piece for each pass that there is anyway, and nobody runs for them.

Nothing hangs on when this happens: a state machine may always be behind, and what waits for it to have
applied (results, reads, snapshots) waits. There is one exception: a member does not stand before it has
applied the configuration changes that it knows to be committed. A group whose log may have any is fed like
all others.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from multiraft.engine.groups.group import Group
from multiraft.engine.groups.host_state import HostState
from multiraft.engine.raft.steady import take_committed
from multiraft.messages import Run

HOPE_TIMEOUTS: Final = 10
"""Elections lose their precedence after this many election timeouts in which no group got a leader."""


class Committed:
    """The groups of a host whose machines have something to do.

    Attributes:
        inline: Groups with something to apply, or to capture, in the host's thread.
        blocking: The same for the worker.
        awaited, others: Groups whose machines were behind their logs when the host started, and that have
            something to take now, in order; in the first of them somebody waits.
    """

    def __init__(self, host: HostState) -> None:
        self._clock = host.clock
        self.inline: dict[Group, None] = {}
        self.blocking: dict[Group, None] = {}
        self._hope_ticks = HOPE_TIMEOUTS * host.config.election_ticks
        self.awaited: dict[Group, None] = {}
        self.others: dict[Group, None] = {}
        self._leaderless: set[Group] = set()
        """Groups that are replayed and have had no leader yet."""
        self._hope = 0
        """How many more ticks elections have precedence, unless another group gets a leader."""

    # --- what passes learn ---------------------------------------------------------------------

    def add(self, group: Group, runs: list[Run]) -> None:
        """Queue committed runs to be applied at the end of the pass."""
        group.apply_queue += runs
        (self.blocking if group.machine.blocking else self.inline)[group] = None

    def take(self, group: Group) -> None:
        """Queue what may be applied of the entries that the group's core knows to be committed."""
        runs = take_committed(group.raft)
        if runs:
            self.add(group, runs)
        elif group.replay_to:
            self.want_replay(group)

    def want_capture(self, group: Group) -> None:
        """Have the group's state captured as soon as its queue allows."""
        group.asked_snapshot = True
        self.add(group, [])

    # --- what a restart left to do -------------------------------------------------------------

    def restarted(self, groups: Iterable[Group]) -> None:
        """Groups found in the log: hold those that have something to apply."""
        for group in groups:
            log, group.catching_up = group.raft.log, True
            if log.last_index > log.applied and group.log.changed_at() <= log.applied:
                group.replay_to = log.last_index
                log.replaying = True
                self._leaderless.add(group)
        self._hope = self._hope_ticks

    def want_replay(self, group: Group) -> None:
        """Something of a group that is replayed may be committed."""
        log = group.raft.log
        if log.committed <= log.applying:
            self._let_go(group)
            return
        if group.proposals or group.reads:
            self.others.pop(group, None)
            self.awaited[group] = None
        elif group not in self.awaited:
            self.others[group] = None

    def forget(self, group: Group) -> None:
        """The group stopped: nobody waits for its leader."""
        self._leaderless.discard(group)

    def leader_changed(self, group: Group) -> None:
        """The group's leader is another."""
        if group in self._leaderless and group.raft.leader:
            self._leaderless.discard(group)
            self._hope = self._hope_ticks

    def tick(self) -> None:
        """A tick interval is over."""
        if self._hope:
            self._hope -= 1
            if not self._hope:
                self._leaderless.clear()

    @property
    def replays(self) -> bool:
        """Whether another pass is to follow at once."""
        return bool(self.awaited or (self.others and not self._leaderless))

    def replay(self, deadline: float) -> None:
        """Queue pieces to be applied until `deadline`, and at least one."""
        awaited, others = self.awaited, self.others
        while awaited or others:
            first = bool(awaited)
            queue = awaited if first else others
            group = next(iter(queue))
            del queue[group]
            self._replay_piece(group)
            if (self._leaderless and not first) or self._clock.now() > deadline:
                break

    def _replay_piece(self, group: Group) -> None:
        if group.failed is not None:
            self._leaderless.discard(group)
            return
        raft = group.raft
        log = raft.log
        log.replaying = False
        runs = take_committed(raft)
        if runs:
            self.add(group, runs)
        log.replaying = True  # it is asked for again when this is applied, or more is committed
        self._let_go(group)

    def _let_go(self, group: Group) -> None:
        """End the replay of the group if nothing is left from before the start."""
        log = group.raft.log
        # A new leader may have replaced the end of what was there.
        if log.applying >= min(group.replay_to, log.last_index):
            group.replay_to = 0
            log.replaying = False
            self._leaderless.discard(group)
