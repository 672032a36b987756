"""Who is awake: only those groups are ticked. A group that sleeps costs nothing until something happens.

Time is told to a core when it matters, not when it passes. A follower, or a candidate, sleeps until its
election timeout is over or a message comes; attached to its leader's host it *rests*: that host's
beats keep its timer (`Session.silent`), whatever the number of groups. A leader rests when it has no
business: nothing of its log is under way, and a quorum's hosts vouch for their members without
being asked.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, cast

from multiraft.engine.groups.group import Group
from multiraft.engine.groups.host_state import HostState
from multiraft.engine.groups.prefetch import TICK, WINDOW, prefetch
from multiraft.engine.liveness.attachments import Attachments
from multiraft.engine.liveness.elections import Elections, timer_is_out
from multiraft.engine.liveness.heartbeats import Heartbeats
from multiraft.engine.liveness.steps import Steps
from multiraft.engine.raft.core import RaftRole
from multiraft.engine.raft.progress import REPLICATE
from multiraft.engine.raft.quorum import VoteResult, joint_vote
from multiraft.engine.raft.runs import UNLIMITED
from multiraft.types import MemberId

if TYPE_CHECKING:
    from multiraft.engine.liveness.sessions import Attachment

_LEADER = RaftRole.LEADER

TURNS_MIN: Final = 32
"""Groups that are told of a tick between two looks at the clock."""

PATIENCE_TIMEOUTS: Final = 2
"""Election timeouts for which a leader waits for the word of a member whose host is there."""


class Quiescence:
    """The groups that are awake, and their ticks; and when the others are to be woken."""

    def __init__(
        self,
        host: HostState,
        attachments: Attachments,
        steps: Steps,
        heartbeats: Heartbeats,
        elections: Elections,
    ) -> None:
        self._host = host
        self._election_ticks = host.config.election_ticks
        self._check_quorum = host.config.check_quorum
        self._attachments = attachments
        self._steps = steps
        self._heartbeats = heartbeats
        self._elections = elections
        self.due: dict[int, list[Group]] = {}
        """By tick: groups whose election timeout is over then, unless something comes in between."""
        self._turns: list[Group] = []
        """Groups that have not been told of the present tick, the last one first."""
        self._rings: list[Group] = []
        """Likewise, groups that sleep until this tick."""

    @property
    def ticking(self) -> bool:
        """Whether some groups have not been told yet that the present tick interval is over."""
        return bool(self._turns or self._rings)

    def count_at_rest(self, attached: int, leading: int) -> int:
        """How many groups rest, given how many are attached and how many lead. Those that are awake do not
        rest."""
        awake = 0
        for group in self._host.awake:
            awake += group.attached_to is not None or group.raft.role is _LEADER
        return max(0, attached + leading - awake)

    # --- ticks -----------------------------------------------------------------------------------

    def begin_tick(self) -> None:
        """A tick interval is over. `go_on` tells those who are awake: thousands may be."""
        assert not self.ticking, "one tick after the other"
        self._host.ticks += 1
        self._turns = list(reversed(self._host.awake))
        self._rings = self.due.pop(self._host.ticks, [])[::-1]

    def go_on(self, deadline: float) -> bool:
        """Go on with the tick until `deadline`, for `TURNS_MIN` groups at least. True: all were told.

        Most of them go to sleep. A group that was not told yet goes by the time of the last tick, so it never
        stands too early. One that wakes meanwhile is told then.
        """
        turns, rings = self._turns, self._rings
        count = 0
        while turns or rings:
            if turns:
                if count % WINDOW == 0:
                    prefetch(turns, max(0, len(turns) - WINDOW), TICK)
                group = turns.pop()
                if group.failed is None:
                    self._tick(group)
                else:
                    self._lie_down(group, self._host.ticks)
            else:
                self._ring(rings.pop())
            count += 1
            if count % TURNS_MIN == 0 and self._host.clock.now() > deadline:
                break
        return not (turns or rings)

    def _ring(self, group: Group) -> None:
        if group.due == self._host.ticks and group.failed is None:
            self._host.wake(group)
            if timer_is_out(group) and self._elections.timed_out(group):
                self._lie_down(group, self._host.ticks)

    def _tick(self, group: Group) -> None:
        raft = group.raft
        if raft.role is _LEADER:
            log = raft.log
            if log.committed == log.last_index and self._may_rest(group):
                self._lie_down(group, self._host.ticks - 1)  # it has not been told of this tick
                return
            if raft.tick():
                self._steps.moved(group)
            if raft.beat_due:
                self._heartbeats.gather(group)
            return
        raft.waited(1)
        session = group.attached_to
        if session is None:
            if not group.dirty:
                self._sleep(group)
            elif timer_is_out(group):
                self._elections.timed_out(group)
        elif session.silent <= raft.election_elapsed:
            # Its leader's host was heard last, not the leader itself: from now on the beats count.
            raft.election_elapsed = session.silent
            if not raft.quiet_ticks and not group.dirty:
                self._lie_down(group, self._host.ticks)

    def _lie_down(self, group: Group, since: int) -> None:
        del self._host.awake[group]
        group.awake = False
        group.state_since = since

    def _sleep(self, group: Group) -> None:
        """Until the election timeout of a member that hears no leader is over, and then in line."""
        raft = group.raft
        left = raft.election_timeout - 1 - raft.election_elapsed
        if left <= 0:
            if self._elections.timed_out(group):
                # Thousands may be in line, for many timeouts. None of them is looked at before its turn.
                self._lie_down(group, self._host.ticks)
                return
            # It stands and gets nowhere, or may not stand. Look again later.
            left = max(1, self._election_ticks // 2)
        self._lie_down(group, self._host.ticks)
        group.due = min(self._host.ticks + left, UNLIMITED)
        self.due.setdefault(group.due, []).append(group)

    # --- a leader's business -----------------------------------------------------------------------

    def _may_rest(self, group: Group) -> bool:
        """Whether a leader can do without ticks. Followers that do not know its commit index yet are told
        here."""
        raft = group.raft
        log = raft.log
        last = log.last_index
        if log.committed != last or log.applied != last or group.unsynced or group.dirty:
            return False
        if log.unstable.offset <= last or log.unstable.snapshot is not None:
            return False
        if raft.lead_transferee or raft.quiet_ticks or raft.tracker.is_joint or raft.reads.waiting:
            return False
        absent: tuple[MemberId, ...] = ()
        for member, progress in raft.tracker.others:
            attachment: Any = progress.attachment
            if attachment is None or attachment.session.over:
                if self._is_awaited(group, member, progress.recent_active):
                    return False
                absent += (member,)
            elif progress.match != last or progress.state is not REPLICATE:
                return False
            elif attachment.told != last:
                self._attachments.tell(attachment, last)
        if not absent:
            return True
        vouched = {member: True for member in (raft.id, *raft.tracker.progress) if member not in absent}
        config = raft.tracker.config
        if joint_vote(config.incoming, config.outgoing, vouched) is not VoteResult.WON:
            return False
        for member in absent:
            raft.tracker.progress[member].recent_active = False  # no tick will age it
        return True

    def _is_awaited(self, group: Group, member: MemberId, active: bool) -> bool:
        """Whether heartbeats may make a member attach: its host is there, so the member may be, too."""
        peer = group.routes.get(member)
        if peer is not None and peer.session is not None:
            given = peer.session.led.get(group.id)
            late = given is not None and given.member == member and given.progress is None
            if late and self._count(group, cast("Attachment", given)):
                return True  # not any more; but what it lacks must be looked at before its leader rests
        if peer is not None and not peer.lanes and peer.up is False:
            return False  # no heartbeat would leave; a new session wakes the leader
        if active and self._check_quorum:
            return True  # it answered within an election timeout or two
        if peer is None or peer.session is None or not peer.session.is_open:
            return False
        # A member that is silent for longer wakes its leader when it speaks again: by a vote request or, as a
        # learner, when it looks for a leader (elections.py).
        return active or self._host.ticks - group.state_since < PATIENCE_TIMEOUTS * self._election_ticks

    @staticmethod
    def _count(group: Group, given: Attachment) -> bool:
        """An attachment that came before its member was bound to that host: is the member bound by now?"""
        progress = group.raft.progress.get(given.member)
        if progress is None or group.hosts.get(given.member) != given.session.host_id:
            return False
        given.since = given.session.acked
        given.progress = progress
        progress.attachment = given
        progress.recent_active = True
        return True
