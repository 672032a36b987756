"""Configurations take effect here when they are applied, or come with a snapshot."""

from __future__ import annotations

from collections.abc import Container
from logging import DEBUG
from types import MappingProxyType

import attrs

from multiraft.engine.groups.forced import Forced
from multiraft.engine.groups.group import Group
from multiraft.engine.groups.host_state import HostState
from multiraft.engine.groups.members import Change, Membership
from multiraft.engine.groups.succession import best_successor
from multiraft.engine.groups.tail import Tail
from multiraft.engine.liveness.steps import Steps
from multiraft.engine.membership.removal import Removals
from multiraft.engine.membership.splits import Splits
from multiraft.engine.membership.staging import Staging
from multiraft.engine.peers.routes import Routes
from multiraft.engine.queues.log_batch import LogBatch
from multiraft.engine.raft.confchange import restore as configuration_of
from multiraft.engine.raft.failures import ConfChangeRefused
from multiraft.engine.raft.progress import REPLICATE
from multiraft.engine.raft.trace import RaftRole
from multiraft.errors import GroupFailed, LaterVersion, MembershipRejected
from multiraft.events import MembersChanged
from multiraft.messages import ConfChange, HardState, Run
from multiraft.types import DIRECTORY, MemberId, Role


@attrs.define(eq=False, slots=False)
class ConfChanges:
    """Gives groups the members that their configurations name."""

    _host: HostState
    _log: LogBatch
    _routes: Routes
    _steps: Steps
    _removals: Removals
    _staging: Staging
    _splits: Splits

    def apply(self, group: Group, run: Run) -> str | None:
        """A configuration change takes effect when it is applied (etcd's rule, not §4.1's).

        Returns why it does not fit, if so: then nothing changes, on any member. The leader saw to it
        that it fits, but a group must not break where it did not (validation.py).

        A change that only a later version knows does take effect on other members: so the group stops here.
        """
        raft = group.raft
        try:
            change = ConfChange.decode(run.payloads[0])
            if change.context and Forced.of(change) is None:
                Change.of(change)
        except MembershipRejected:
            pass  # by all alike, below
        except (LaterVersion, ValueError) as error:
            failure = GroupFailed(f"group {group.id}, entry {run.last}: {error}")
            failure.__cause__ = error
            self._host.stop_group(group, failure)
            return str(error)
        forced = Forced.of(change)
        if forced is not None:
            membership = forced.after(group.membership, run.last)
            raft.install(configuration_of(membership.conf_state()))
            self.members_changed(group, membership, True)
            self._steps.moved(group)
            return None
        before = dict(group.routes)
        led = raft.role is RaftRole.LEADER
        voted = group.successors() if led else {}
        learners = [id_ for id_, progress in raft.progress.items() if progress.is_learner]
        try:
            membership = group.membership.after(change, run.last)
            # While this change waited for a worker the core may have taken a snapshot from behind it, which
            # brought the configuration along. Applying the change to that would give another one.
            if run.last >= raft.first_index:
                raft.apply_conf_change(change)
        except (MembershipRejected, ConfChangeRefused) as error:
            return str(error)
        if membership.has_removed(group.member_id):
            self._splits.merges.leaves(group, run.last)
        # Queries may be ahead of a split or merge in the worker. Their keys must match the state.
        is_early = group.machine.blocking and Change.place_in(run.payloads[0]) is not None
        # Several at once made a joint configuration.
        self.members_changed(group, membership, len(change.changes) <= 1, tell_machine=not is_early)
        # What is in force here must be in force after a restart, too: who was removed stops voting,
        # and a member that knew only the configuration before might need that vote for ever.
        self.record_commit(group)
        if led:
            for id_ in before.keys() & membership.members.keys() - raft.progress.keys():
                self._removals.tell_later(group, id_, before[id_].address)
            _hand_to_new_voter(group, voted, learners)
        self._steps.moved(group)  # called at the end of a pass: the next one handles what follows from it
        return None

    def record_commit(self, group: Group) -> None:
        """Write the commit index, up to where the log is on disk or in a batch."""
        raft = group.raft
        if raft.log.unstable.snapshot is None:
            commit = min(raft.committed, raft.log.unstable.offset_in_progress - 1)
            self._log.batch.hard_state(group.id, HardState(raft.term, raft.vote, commit))

    def members_changed(
        self, group: Group, membership: Membership, complete: bool, *, tell_machine: bool = True
    ) -> None:
        """The group has these members now. `complete`: no joint configuration is in force."""
        leader, version = group.leader, group.membership.version
        keys, group.membership = group.membership.key_range, membership
        if keys is not None and keys != membership.key_range:
            Tail.of(group).reshaped(membership.version, keys.end)
        self._routes.connect(group)
        group.members_changed(leader)
        if self._host.events.on and membership.version != version:
            # Not `group.members`: after a restart a removed member applies again what was before that.
            members = MappingProxyType(dict(membership.members))
            event = MembersChanged(group.id, members, membership.version, complete)
            # The end of a joint change tells the same members. A cluster moves copies all day: leaders log.
            logs = complete and (group.raft.role is RaftRole.LEADER or DIRECTORY not in self._host.groups)
            self._host.events.emit(event, None if logs else DEBUG)
        self._host.tell_leader(group)
        self._staging.watch(group)
        self._splits.watch(group)
        if tell_machine:
            group.tell_keys()  # last, as it may stop the group. A blank member learns them from a snapshot


def _hand_to_new_voter(group: Group, voted: Container[MemberId], learners: Container[MemberId]) -> None:
    """A leader that is to lose its vote found no heir before the change, as all voters go (validation.py).

    Now, in the joint configuration, the new ones may lead. One of them completes the change. If the leader
    did that itself, the group would be without one for an election timeout. So this comes before the core
    hears that the change is applied: then it would propose the end at once.

    Args:
        voted: Who could have taken over before.
        learners: The members that had no vote before.
    """
    raft, own = group.raft, group.membership.members.get(group.member_id)
    if raft.role is RaftRole.LEADER and raft.joint and (own is None or own.role is not Role.VOTER):
        heirs = {id_: match for id_, match in group.successors().items() if id_ not in voted}
        # Each quorum check clears `recent_active`, and the change commits without the new voters. So it may
        # be that none of them has answered since. There is no later chance, so a reachable host has to do.
        heirs = heirs or {
            id_: raft.progress[id_].match
            for id_, member in group.membership.members.items()
            if member.role is Role.VOTER
            and id_ in learners
            and id_ in raft.progress
            and raft.progress[id_].state is REPLICATE
            and group.hears(id_)
        }
        if heirs:
            raft.transfer_leadership(best_successor(group, heirs))
