"""Groups that are taken into others: who decides that, and what each host does for it.

The two groups are neighbours on the same hosts. Their logs have each step (groups/unions.py): first the right
group is frozen, for one version of the left group. Then the left group takes it in, unless another change
came first. The leader of the right group drives this, and goes by nothing but both logs here.
docs/invariants.md argues for the rules, and docs/spec/Merge.tla checks them:

- What is behind the freeze reaches no state machine, up to a thaw: whoever waits for it is put back in line.
- The left group is asked to unite when *all* members have the freeze on disk: each host then has all of it.
- The union expects the version that the freeze names. One that comes late does nothing.
- A thaw needs a later version of the left group *here*, which does not say that it took the right one in.
  Hosts recall that when their member of the left group goes (witnesses.py).
- Who gets a snapshot of the left group that says so ends its right member, too (`look`).
- What a host has of the right group goes when the left one's state is durable there (host/unions.py).
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from math import inf
from typing import TYPE_CHECKING, Final, cast

from multiraft.engine.groups.group import Group
from multiraft.engine.groups.guard import shown
from multiraft.engine.groups.host_state import HostState
from multiraft.engine.groups.logged import changes_above, freezes_of, may_merge
from multiraft.engine.groups.members import Change, Step, Verb
from multiraft.engine.groups.proposals import QueuedChange
from multiraft.engine.groups.unions import (
    LEFT_IS_BEHIND,
    MANY_MERGES,
    Freeze,
    Gone,
    Thaw,
    Union,
    Unite,
    joined,
)
from multiraft.engine.membership.validation import Verdict
from multiraft.engine.membership.witnesses import Testimony, Witnesses, generations
from multiraft.engine.queues.log_batch import LogBatch
from multiraft.engine.raft.core import RaftRole
from multiraft.engine.raft.progress import SNAPSHOT, Progress
from multiraft.error_kinds import Kind
from multiraft.errors import GroupFailed, MembershipRejected
from multiraft.events import MergeAborted
from multiraft.interfaces import GroupLog
from multiraft.logs import get_logger
from multiraft.messages import PLACED, ConfChange, Run
from multiraft.types import GroupId, Index, MemberId, Role

if TYPE_CHECKING:
    from multiraft.engine.liveness.sessions import Attachment

logger = get_logger("multiraft")


FROZEN_MAX: Final = 4
"""Groups of one host that may be frozen at once: their callers wait."""

DRIVER_TIMEOUTS: Final = 2
"""Election timeouts after which another member is to lead a frozen group: it may see more."""

STUCK_TIMEOUTS: Final = 30
"""Election timeouts after which a group that is still frozen is warned of."""


class Endings(ABC):
    """Deletes what this host has of groups that were taken in; the registry's side of it."""

    @abstractmethod
    def begin(self, left: Group, right: Group, union: Union) -> None:
        """`left` has taken in `right`: end that, and delete it as soon as the state here is durable."""

    @abstractmethod
    def under_way(self, group_id: GroupId) -> bool:
        """Whether something of a group that has ended may still be here."""

    @abstractmethod
    def tick(self) -> None:
        """Look again whether states are durable."""

    def is_changing(self, group_id: GroupId) -> bool:  # noqa: ARG002 - a default
        """Whether an absent group may be back in a moment, as while it is forced."""
        return False


class _Asked:
    """A change of a group that is asked for until what it is for is so."""

    listening = False
    """Closing a host does not wait for it."""

    def __init__(self, host: HostState) -> None:
        self._host = host
        self._due: float = 0
        """The tick from which it may be asked for. While it is under way that is never."""

    def ask(self, group: Group, change: Change) -> None:
        if self._host.ticks >= self._due and group.failed is None:
            self._due = inf
            group.proposals.changes.append(QueuedChange(change.conf_change().encode(), self))
            self._host.mark_dirty(group)

    def resolve(self, value: object) -> None:  # noqa: ARG002 - the group's members say it
        self._due = self._host.ticks + 1

    def fail(self, error: Exception) -> None:  # noqa: ARG002 - whatever it was, the members say how they are
        self._due = self._host.ticks + 1


class _Attempt:
    """A group that is frozen here."""

    def __init__(self, host: HostState, freeze: Freeze) -> None:
        self.freeze = freeze
        self.since = host.clock.now()
        self.union, self.change, self.thaw = _Asked(host), _Asked(host), _Asked(host)
        self.term, self.led_since = 0, 0
        """Since when the member that leads has had its chance, by the tick, and in which term."""


class Merges:
    """The groups of one host that are taken into others, or take others in."""

    endings: Endings
    """Set by the registry, which deletes groups and stands above."""

    def __init__(self, host: HostState, log: LogBatch) -> None:
        self._host = host
        self._witnesses = Witnesses(log)
        self._election_ticks = host.config.election_ticks
        self._patience_s = host.config.heartbeat_ticks * host.config.tick_interval_s
        self._stuck_s = STUCK_TIMEOUTS * self._election_ticks * host.config.tick_interval_s
        self.frozen: dict[Group, _Attempt] = {}
        self.freezing: dict[Group, Index] = {}
        """Groups led here whose log may have a freeze that is not applied yet, and up to where. They take no
        proposals: what is behind a freeze takes no effect."""
        self._united: dict[Group, dict[GroupId, _Asked]] = {}
        """Groups that remember groups which they took in. For each of those: the change that says that it is
        gone here."""
        self._replayed: dict[Group, tuple[tuple[GroupId, Index], ...]] = {}
        """For `may_be_emptied`: the left groups whose machines were past a union of this one, and where."""

    def watch(self, group: Group) -> None:
        """The group's membership has changed: freeze it, or let it go on, as that says."""
        membership, attempt = group.membership, self.frozen.get(group)
        if membership.frozen is not None:
            if attempt is None:
                self.frozen[group] = _Attempt(self._host, membership.frozen)
                group.frozen = True
                group.reads.put_back()
                self._witnesses.note(group)
        elif attempt is not None:
            del self.frozen[group]
            group.warnings.pop("frozen", None)
            self._witnesses.thawed(group)
            self._go_on(group)
            if self._host.events.on:
                self._host.events.emit(MergeAborted(attempt.freeze.left, group.id, membership.version))
        if membership.unions:
            self._united.setdefault(group, {})
        else:
            self._united.pop(group, None)

    def _go_on(self, group: Group) -> None:
        """Let the group's callers go on, unless there is another reason to wait."""
        group.frozen = group in self.frozen or group in self.freezing
        self._host.mark_dirty(group)

    def leader_changed(self, group: Group) -> None:
        """The group has another leader, or none."""
        log = group.raft.log
        if self.freezing.pop(group, None) is not None:
            self._go_on(group)
        if group.raft.role is RaftRole.LEADER and log.has_conf_change(log.applied + 1, log.last_index):
            self._hold(group, log.last_index)

    def _hold(self, group: Group, index: Index) -> None:
        self.freezing[group] = index
        group.frozen = True

    def forget(self, group: Group) -> None:
        """The group stopped."""
        self.frozen.pop(group, None)
        self.freezing.pop(group, None)
        self._united.pop(group, None)
        self._replayed.pop(group, None)
        self._witnesses.recall(group, None, self.frozen)

    def leaves(self, group: Group, index: Index) -> None:
        """The group is about to apply the removal of its member here, which is at `index`."""
        self._witnesses.recall(group, index, self.frozen)

    # --- before a merge ------------------------------------------------------------------------

    def objection(self, group: Group, step: Freeze | Unite) -> Verdict | str | None:
        """Why the group's leader does not take a step that fits the members; None: it does."""
        if self._host.disk_full is not None:
            return self._host.disk_full
        lacking = lagging(group)
        if lacking is not None or isinstance(step, Unite):
            return lacking
        left = self._host.groups.get(step.left)
        if left is None or left.failed is not None or left.removed is not None:
            return f"group {step.left} does not run on the host that leads group {group.id}"
        before = left.membership
        if before.sealed:
            return f"group {step.left} is being dropped"
        if before.version < step.version or left.restoring:  # its machine may have yet to take in another
            return LEFT_IS_BEHIND
        if before.version != step.version or left.generation != step.generation or left.raft.joint:
            return Kind.MEMBERS_CHANGED.text(f"the members of group {step.left}")
        waiting = {*self.frozen, *self.freezing} - {group}  # or all that are asked for at once would pass
        if before.frozen is not None or len(waiting) >= FROZEN_MAX:
            return MANY_MERGES
        objection = _apart(left, group) or _silent(group) or _refusal(left, group)
        if objection is None:
            self._hold(group, group.raft.last_index + 1)
        return objection

    def is_awaited(self, group: Group, member: MemberId) -> bool:
        """Whether a member that answers still has to take in a group, or to delete its copy of that."""
        progress = group.raft.progress.get(member)
        if progress is None or not (progress.recent_active or member == group.member_id):
            return False
        return any(member in union.members for union in group.membership.unions)

    # --- while a group is frozen ---------------------------------------------------------------

    def drive(self) -> None:
        """Take on the merges whose right group is led here. Called in each pass while there are any."""
        for group, index in [*self.freezing.items()]:
            if group.raft.log.applied >= index or group.raft.last_index < index:
                del self.freezing[group]
                self._go_on(group)
        for right, attempt in [*self.frozen.items()]:
            if right.failed is None and right.raft.role is RaftRole.LEADER:
                self._drive(right, attempt)

    def _drive(self, right: Group, attempt: _Attempt) -> None:
        freeze, raft, at = attempt.freeze, right.raft, attempt.freeze.index
        if self._is_left_alone(right, freeze):
            # One that is late must not end the next attempt, of which nothing is known.
            attempt.thaw.ask(right, Change(expected=right.membership.version, merging=Thaw()))
            return
        left = self._host.groups.get(freeze.left)
        if left is None or left.failed is not None or left.removed is not None:
            self._hand_over(right, attempt, 1)
            return
        self._hand_over(right, attempt, DRIVER_TIMEOUTS)
        if left.membership.version != freeze.version:
            return
        if self._is_everywhere(right, at):
            keys = right.membership.key_range
            unite = Unite(right.id, right.generation, at, raft.log.term(at), keys)
            attempt.union.ask(left, Change(expected=freeze.version, merging=unite))
        own = left.membership.members.get(left.member_id)  # None: it is new, and has yet to hear of that
        if own is not None and self._host.clock.now() - attempt.since >= self._patience_s:
            # Callers wait. A change that changes nothing decides it, unless the union is there first.
            same = Step(Verb.UPDATE, own.id, own.address)
            attempt.change.ask(left, Change((same,), freeze.version))

    def _is_everywhere(self, right: Group, index: Index) -> bool:
        """Whether all members have the log up to `index` on disk, learners, too."""
        return all(progress.match >= index for progress in right.raft.progress.values())

    def _is_left_alone(self, right: Group, freeze: Freeze) -> bool:
        """Whether it is certain here that the right group was not taken in, nor ever will be."""
        if right.meta.spared == freeze.index:
            return True
        left = self._host.groups.get(freeze.left)
        if left is None:
            if right.meta.forced_at > freeze.index and not self.endings.is_changing(freeze.left):
                return True  # people have decided that it goes on from what is here
            # So they have by dropping it without a quorum. With one, its seal waits for a merge to end.
            if self._host.keeper is not None and self._host.keeper.outlives(right.id, freeze.left):
                return True
            # It was taken in itself. Before that it had nothing left to do with any union of its own.
            gone = self._host.merged.get(freeze.left)
            return gone is not None and gone.member in freeze.members and gone.version > freeze.version
        return left.failed is None and Testimony.of(left).spares(right, freeze)

    def _hand_over(self, right: Group, attempt: _Attempt, timeouts: int) -> None:
        """Have another member lead, now and then: where the left one stopped or lags, nothing is seen."""
        ticks, raft = self._host.ticks, right.raft
        if raft.term != attempt.term:
            attempt.term, attempt.led_since = raft.term, ticks
        if ticks - attempt.led_since < timeouts * self._election_ticks or raft.lead_transferee:
            return
        attempt.led_since = ticks
        voters = sorted(right.successors())
        if voters:
            next_ = next((id_ for id_ in voters if id_ > right.member_id), voters[0])
            raft.transfer_leadership(next_, PLACED)
            self._host.mark_dirty(right)

    def check_may_go(self, right: Group) -> None:
        """Before a group is deleted here. Raises: MembershipRejected when another is about to take it in."""
        freeze = right.membership.frozen
        if freeze is None or (left := self._host.groups.get(freeze.left)) is None:
            return
        if not (left.failed is left.removed is right.removed is None and may_merge(left, [freeze])):
            return
        # A replica that has missed the thaw may never hear of it: the others go when the group is dropped.
        freezes = (
            freezes_of(right) if right.failed is None else [freeze]
        )  # a stopped one's log may be damaged
        if not all(Testimony.of(left).spares(right, each) for each in freezes):
            raise MembershipRejected(
                f"group {right.id} is merging into group {left.id}, which needs this replica"
            )

    def may_be_emptied(self, right: Group) -> bool:
        """Whether its machine may have been merged before a restart, while both logs are still replayed."""
        if right.failed is not None:
            return False
        unions = self._replayed.get(right)
        if unions is None:  # that was settled before the start, so the logs are read only once
            lefts = (self._host.groups.get(freeze.left) for freeze in freezes_of(right))
            unions = self._replayed[right] = tuple(
                (left.id, index)
                for left in lefts
                if left is not None and left.applied < left.machine_at
                for unite, index in _unions_above(left.log, left.applied)
                if unite.group == right.id and index <= left.machine_at
            )
        for id_, index in unions:
            left = self._host.groups.get(id_)
            if left is not None and left.applied < index <= left.machine_at:
                return True
        return False

    def check_forced(self, left: Group, stands: Index = 0) -> None:
        """Before all that the log of `left` has here is taken for committed, unions among it.

        `stands`: the index of its new machine, if its log is damaged.

        Raises: GroupFailed when one of those may never have been decided, and the right group went on.
        """
        for unite, index in _unions_above(left.log, left.applied):
            right = self._host.groups.get(unite.group)
            is_applied = index <= max(left.machine_at, stands)
            if is_applied or (right is not None and _is_still_frozen(right.log, unite)):
                continue
            raise GroupFailed(
                f"the log of group {left.id} ends by merging group {unite.group}, which has since continued "
                "separately or is missing here, so acknowledged writes would be lost. Restore the group "
                "from a snapshot file with restore_group, and copy that file elsewhere first"
            )

    # --- at the union's place in the left log --------------------------------------------------------

    def right_of(self, left: Group, run: Run, unite: Unite) -> Group | None:
        """The group that `left` takes in, here. None: it does not fit, or the state has it already.

        Raises: GroupFailed when it is not here, or stopped.
        """
        right = self._host.groups.get(unite.group)
        try:
            left.membership.after(ConfChange.decode(run.payloads[0]), run.last)
        except MembershipRejected:
            return None
        if right is not None and unite.generation in generations(right):
            if right.failed is None or run.last <= left.machine_at:
                return right
            trouble = f"is stopped here ({right.failed})"
        elif run.last <= left.machine_at:
            return None
        else:
            trouble = "is not here"
        raise GroupFailed(
            f"group {left.id} must merge group {unite.group}, which {trouble}. Fix that and restart the "
            "host. Only if other hosts run the merged group, remove both groups here and join again"
        ) from (None if right is None else right.failed)

    def has_reached(self, right: Group, unite: Unite) -> bool:
        """Whether the right group has applied all that counts, here: the left one's log says what that is."""
        if right.failed is not None:
            return True  # and it need not: the state has it
        log = right.raft.log
        if log.committed < unite.index and log.matches(unite.index, unite.term):
            log.commit_to(unite.index)
            self._host.mark_dirty(right)
        return right.applied >= unite.index and not right.applying

    # --- afterwards ----------------------------------------------------------------------------

    def end(self, left: Group, right: Group, union: Union, *, reached: bool) -> None:
        """`left` has all that `right` has. `reached`: that was applied here up to where it was frozen."""
        if reached:
            right.proposals.put_back_all()  # none of them took effect, nor ever will
        self.endings.begin(left, right, union)

    def look(self, group: Group) -> None:
        """The group's state here came as a snapshot, or from before a restart: end what it has taken in."""
        for union in group.membership.unions:
            right = self._host.groups.get(union.group)
            if right is None or union.index > group.log.snapshot_point.index:
                continue
            if union.generation in generations(right):
                self.end(group, right, union, reached=False)

    def tick(self) -> None:
        """A tick interval is over."""
        for right, attempt in self.frozen.items():
            if right.raft.role is RaftRole.LEADER:
                self._host.mark_dirty(right)  # it has business, so it does not rest
            if self._host.clock.now() - attempt.since >= self._stuck_s and "frozen" not in right.warnings:
                _warn_of(right, attempt.freeze)
        if self._united:
            self.endings.tick()
        if self._united and self._host.ticks % self._election_ticks == 0:
            for left in self._united:
                self.settle(left)

    def settle(self, left: Group) -> None:
        """Tell the group of what it took in that is gone here."""
        asked = self._united.get(left)
        if asked is None or left.removed is not None or not left.raft.leader:
            return
        for union in left.membership.unions:
            here = union.group in self._host.groups or self.endings.under_way(union.group)
            if left.member_id in union.members and not here:
                gone = Change(merging=Gone(union.group, left.member_id))
                asked.setdefault(union.group, _Asked(self._host)).ask(left, gone)


def lagging(group: Group) -> str | None:
    """Whom a leader waits for before its group divides, or merges."""
    raft = group.raft
    for id_, progress in raft.progress.items():
        behind = progress.state is SNAPSHOT or progress.next < raft.first_index
        if id_ != raft.id and progress.recent_active and behind:
            return f"member {id_} needs a snapshot first"
    return None


def _unions_above(log: GroupLog, index: Index) -> list[tuple[Unite, Index]]:
    return [
        (change.merging, at) for change, at in changes_above(log, index) if isinstance(change.merging, Unite)
    ]


def _is_still_frozen(log: GroupLog, unite: Unite) -> bool:
    """Whether a log has the freeze that a union names, and nothing that ended it."""
    if not log.first_index() - 1 <= unite.index <= log.last_index() or log.term(unite.index) != unite.term:
        return False
    return not any(isinstance(change.merging, Thaw) for change, _ in changes_above(log, unite.index))


def _warn_of(right: Group, freeze: Freeze) -> None:
    text = (
        f"group {right.id} is frozen until it merges into group {freeze.left}; both need a majority. If "
        f"group {freeze.left} has left all of this group's hosts, check whether it has this group's state. "
        "Only if it has, remove this group; if not, force_new_group ends the wait"
    )
    right.warn("frozen", text)
    logger.warning("a merge is stuck", group=right.id, reason=text)


def _places(group: Group) -> dict[str, Role]:
    members = group.membership.members.values()
    return {each.address: each.role for each in members if each.role is not Role.REMOVED}


def _apart(left: Group, right: Group) -> str | None:
    """Whether they are on other hosts, or have other roles there."""
    places = _places(left)
    if places != _places(right):
        return f"groups {left.id} and {right.id} are not on the same hosts in the same roles"
    if Role.STAGING in places.values():
        return f"a member of group {left.id} is not a voter yet"
    return None


def _silent(group: Group) -> Verdict | str | None:
    """Which member does not answer. WAIT: its host does, and it had no time yet, as after an election."""
    raft = group.raft
    for id_, progress in raft.progress.items():
        if id_ != group.member_id and not _answers(progress):
            if raft.election_elapsed <= raft.config.heartbeat_ticks and group.hears(id_):
                return Verdict.WAIT
            return Kind.REPLICA_UNREACHABLE.text(f"member {id_} of group {group.id}")
    return None


def _answers(progress: Progress) -> bool:
    attached = cast("Attachment | None", progress.attachment)
    return progress.recent_active or (attached is not None and not attached.session.over)


def _refusal(left: Group, right: Group) -> str | None:
    """What the keys have against it, and the state machine."""
    try:
        joined(left.membership.key_range, right.membership.key_range)
        left.host.guard.call(left.id, "check_merge", left.machine.check_merge, right.machine)
    except Exception as error:
        return shown(error, str)
    return None
