"""Groups that divide: what a leader looks at before, and what each host sees to afterwards.

A split is a membership change that changes no member (groups/halves.py), so it has its place in the log, and
every member carries it out there: its state machine gives up a part, which a new machine takes over; that is
made durable; then the new group is in the log of this host, and opens (host/halves.py). The rules, which
docs/invariants.md argues for:

- Only the old group's own log makes a member of the new one, never a message.
- Where the new group is here, or was, the part is dropped: a restart replays the split.
- While the new group has committed nothing of its own, as far as this host knows, no snapshot of the old one
  is taken from behind the split, and it does not divide again (`holds`).
- Who gets a snapshot from behind a split makes the member that it missed, blank, and says that it is there
  (`look`). So does whoever finds at a start that one is missing.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import Final

import attrs

from multiraft.engine.environment import Departed
from multiraft.engine.groups.checks import mismatch_reason
from multiraft.engine.groups.group import Group
from multiraft.engine.groups.guard import shown
from multiraft.engine.groups.halves import AWAITS_ITS_PART, NOT_AT_WORK, NOT_EVERYWHERE, Half, Split
from multiraft.engine.groups.host_state import HostState
from multiraft.engine.groups.members import Change, Membership, Verb
from multiraft.engine.groups.proposals import QueuedChange
from multiraft.engine.groups.unions import TAKES_IN, Freeze, Gone, Unite
from multiraft.engine.groups.waiters import Nobody
from multiraft.engine.membership.founders import Founders
from multiraft.engine.membership.merges import Merges, lagging
from multiraft.engine.membership.validation import Verdict
from multiraft.engine.peers.questions import Questions
from multiraft.engine.queues.log_batch import LogBatch
from multiraft.engine.raft.core import RaftRole
from multiraft.errors import MultiraftError
from multiraft.interfaces import StateMachine
from multiraft.messages import ConfChange
from multiraft.types import GroupId, Index, MemberId

KEY_SHARE: Final = 4
"""A key that divides has at most one part in so many of a proposal: a cluster reports two of them in one."""

YOUNG_MAX: Final = 4
"""New groups led by one host that some hosts lack which do answer. It splits no more until they have them."""

YOUNG_TIMEOUTS: Final = 10
"""Election timeouts after which such a group counts no more: who lacks it may lack it for long."""


class Births(ABC):
    """Makes the members of new groups; the registry's side of it."""

    @abstractmethod
    def machine(self, group: Group, split: Split, founding: Membership, index: Index) -> StateMachine | None:
        """A machine for the new half; None: its member is here, or was. `born` or `stillborn` has to follow.

        Raises: MultiraftError when the group cannot go on here.
        """

    @abstractmethod
    def born(self, new: GroupId) -> None:
        """The machine has the state of the new half: make the member that goes with it."""

    @abstractmethod
    def stillborn(self, new: GroupId, error: MultiraftError) -> None:
        """It has not, and the old group stops."""

    @abstractmethod
    def make_blank(self, group: Group, half: Half) -> None:
        """Make the member of a new half whose split was missed here, unless it is here, or was."""

    @abstractmethod
    def has_left(self, new: GroupId, group: Group) -> bool:
        """Whether the new half's member was here, and is not to come back."""

    @abstractmethod
    def under_way(self, group_id: GroupId) -> bool:
        """Whether the group has just divided, or is being made, so that not all of that is durable."""

    @abstractmethod
    def tick(self) -> None:
        """Try again what a full disk kept from being done."""


@attrs.define(eq=False)
class _Young:
    """A group that was made here by a split."""

    parent: Group
    since: int
    """The tick at which it was made."""
    index: Index
    """Where its log begins."""


class Splits:
    """The groups of one host that have divided."""

    births: Births
    """Set by the registry, which makes groups and stands above."""

    def __init__(self, host: HostState, log: LogBatch, questions: Questions, departed: Departed) -> None:
        self._host = host
        self.merges = Merges(host, log)
        self._founders = Founders(host, questions, departed)
        self._election_ticks = host.config.election_ticks
        self._divided: dict[Group, None] = {}
        """Those that remember halves."""
        self._young: dict[Group, _Young] = {}
        self._settling: dict[Group, Index] = {}
        """By group led here: where its last change is that only forgets halves."""
        self._reserved: dict[Group, Index] = {}
        """Where the state was last captured before a split."""

    def watch(self, group: Group) -> None:
        """The group's members, or what it remembers of its halves, may have changed."""
        if group.membership.halves and group.failed is None:
            self._divided[group] = None
        else:
            self._divided.pop(group, None)
        self.merges.watch(group)

    def forget(self, group: Group) -> None:
        """The group stopped."""
        self.merges.forget(group)
        for table in (self._divided, self._young, self._settling, self._reserved):
            table.pop(group, None)
        for young in [each for each, found in self._young.items() if found.parent is group]:
            del self._young[young]

    # --- before a split ------------------------------------------------------------------------

    def objection(self, group: Group, payload: bytes) -> Verdict | str | None:
        """Why the leader does not take a change that fits the members, or that it waits; None: it takes it.

        These bounds are the leader's own affair. Nothing is unsafe without them: whoever lags would wait for
        longer, and a host that is busy with halves would get more of them.
        """
        change = Change.of(ConfChange.decode(payload))
        if change.settled or isinstance(change.merging, Gone):
            self._settling[group] = group.raft.last_index + 1
        reshapes = change.split is not None or isinstance(change.merging, (Freeze, Unite))
        grows = any(step.verb is Verb.ADD for step in change.steps)
        if (reshapes or grows) and (reason := mismatch_reason(group)):
            return reason
        left = self._host.groups.get(change.merging.left) if isinstance(change.merging, Freeze) else None
        if left is not None and (reason := mismatch_reason(left)):
            return reason
        if change.keys is not None:
            return group.objection_to_keys()
        for step in change.steps:
            if step.verb is Verb.REMOVE and self._is_founding(group, step.id):
                return AWAITS_ITS_PART
            if step.verb is Verb.REMOVE and self.merges.is_awaited(group, step.id):
                return TAKES_IN
        if isinstance(change.merging, (Freeze, Unite)):
            return NOT_AT_WORK if self.holds(group) else self.merges.objection(group, change.merging)
        split = change.split
        if split is None:
            return None
        if len(split.at or b"") > (longest := self._host.config.max_proposal_bytes // KEY_SHARE):
            return f"a split key can have {longest} bytes at most: use a prefix of this one"
        if self._host.disk_full is not None:
            return self._host.disk_full
        if split.group in self._host.groups or self.births.under_way(split.group):
            return f"there is a group {split.group} already"
        if self.births.has_left(split.group, group):
            # Each host where it was would drop its part of the state, and that might be all of them.
            return f"there was a group {split.group}: ids are never used twice"
        if self.holds(group):
            return NOT_AT_WORK
        return self._lacking(group) or _refusal(group, split)

    def _is_founding(self, group: Group, member: MemberId) -> bool:
        """Whether a new group would lack a member for ever if this one, which answers, left now."""
        progress = group.raft.progress.get(member)
        if progress is None or not progress.recent_active or member == group.member_id:
            return False
        for half in group.membership.halves:
            new = self._host.groups.get(half.group)
            known = None if new is None or new.raft.role is not RaftRole.LEADER else new.raft.progress
            there = known is not None and (member not in known or known[member].match >= half.index)
            if member in half.founders and not there and not self._founders.had_part(group, half, member):
                return True
        return False

    def is_settling(self, group: Group) -> bool:
        """Whether the change under way only forgets halves: for that nobody is sent away."""
        return self._settling.get(group) == group.raft.pending_conf_index

    def _lacking(self, group: Group) -> str | None:
        lacking = lagging(group)
        if lacking is not None:
            return lacking
        if sum(self._is_awaited(each) for each in self._young) >= YOUNG_MAX:
            return NOT_EVERYWHERE
        return None

    def _is_awaited(self, new: Group) -> bool:
        """Whether a new group led here lacks a member whose host answers."""
        young = self._young[new]
        if new.raft.role is not RaftRole.LEADER or new.failed is not None:
            return False
        if self._host.ticks - young.since > YOUNG_TIMEOUTS * self._election_ticks:
            return False
        answers = young.parent.raft.progress
        return any(
            progress.match < young.index and (known := answers.get(id_)) is not None and known.recent_active
            for id_, progress in new.raft.progress.items()
        )

    def wants_reserve(self, group: Group, index: Index) -> bool:
        """Whether to capture the state at `index`, before a split. True once at most.

        A member that is away may need a snapshot while `holds` allows none, and the new group may need its
        vote.
        """
        raft, now = group.raft, self._host.ticks
        if self._reserved.get(group) == index:
            return False
        peers = (peer for id_, peer in group.routes.items() if id_ != raft.id)
        is_away = any(not peer.connected or peer.is_silent(now) for peer in peers)
        lags = raft.role is RaftRole.LEADER and any(
            each.match < raft.first_index - 1 for each in raft.progress.values()
        )
        if is_away or lags:
            self._reserved[group] = index
        return is_away or lags

    # --- after it ------------------------------------------------------------------------------

    def born(self, parent: Group, new: Group) -> None:
        """The new half of `parent` is in the log here, and open."""
        if parent.failed is None and new.failed is None:
            self._young[new] = _Young(parent, self._host.ticks, new.log.snapshot_point.index)

    def holds(self, group: Group) -> bool:
        """Whether the group must not be captured now, nor divide, nor be merged.

        A snapshot from behind the split takes the place of everything before it where it is installed. Were
        the new half on this host alone, its last other copy would go with that: one lost disk would do.
        """
        if self.births.under_way(group.id) or group.membership.frozen is not None:
            return True
        if self.merges.may_be_emptied(group):
            return True
        for half in group.membership.halves:
            if half.index <= group.snapshot_index:
                continue
            if self.births.under_way(half.group):
                return True
            new = self._host.groups.get(half.group)
            if new is None or new.removed is not None or not new.log.snapshot_point.index:
                continue  # it left this host, or was made blank
            if new.raft.committed <= half.index:
                return True
        return False

    def look(self, group: Group) -> None:
        """The group's state here came as a snapshot: make the members of halves that it was split before, and
        end those of groups that it took in."""
        self.watch(group)
        self.merges.look(group)
        for half in group.membership.halves:
            if group.member_id in half.founders and half.index <= group.log.snapshot_point.index:
                self.births.make_blank(group, half)

    def tick(self) -> None:
        """A tick interval is over."""
        self.merges.tick()
        if not (self._divided or self._young) or self._host.ticks % self._election_ticks:
            return
        self.births.tick()
        oldest = self._host.ticks - YOUNG_TIMEOUTS * self._election_ticks
        for new in [new for new, young in self._young.items() if young.since < oldest]:
            del self._young[new]
        for group in self._divided:
            self._settle(group)
        self._founders.keep({half.group for group in self._divided for half in group.membership.halves})

    def _settle(self, group: Group) -> None:
        """Have halves forgotten that each founder has, if they are led here, and the log cut behind them."""
        if not group.machine.snapshot_on_demand and not self.holds(group):
            last = max(half.index for half in group.membership.halves)
            if group.snapshot_index < last <= group.applied:
                # The log of a machine in memory is not replayed in pieces while it has such changes.
                self._host.want_snapshot(group, None)
        settled = tuple(half.group for half in group.membership.halves if self._is_everywhere(group, half))
        if settled and not group.proposals.changes and group.raft.leader and group.removed is None:
            change = Change(settled=settled)
            group.proposals.changes.append(QueuedChange(change.conf_change().encode(), Nobody()))
            self._host.mark_dirty(group)

    def _is_everywhere(self, group: Group, half: Half) -> bool:
        new = self._host.groups.get(half.group)
        if new is None and half.group in self._host.merged:
            return True  # it was everywhere, or it could not have been taken into another group
        if new is not None and new.failed is None and new.raft.role is RaftRole.LEADER:
            progress = new.raft.progress
            return new.raft.commit_to_current_term() and all(
                id_ not in progress or progress[id_].match >= half.index for id_ in half.founders
            )
        if group.raft.role is not RaftRole.LEADER:
            return False
        # Forgetting a half ends what `holds` sees to. That is safe: each founder has its part on disk, or
        # was made blank by a snapshot from behind the split: none is taken until the new group has committed.
        if all(self._founders.had_part(group, half, id_) for id_ in half.founders):
            return True
        self._founders.ask(group, half)
        return False


def _refusal(group: Group, split: Split) -> str | None:
    """What the state machine has against it."""
    try:
        group.host.guard.call(group.id, "check_split", group.machine.check_split, split.request)
    except Exception as error:
        return shown(error, str)
    return None
