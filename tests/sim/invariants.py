"""What must hold after every step, whatever happens. One method for each rule, with its source.

References are to Ongaro's thesis ("Consensus: Bridging Theory and Practice", 2014), above all
Figure 3.2, and to promises that the engine makes to programs. Only groups and entries that a step
touched are looked at, so that checking costs about as much as running.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from typing import TYPE_CHECKING

import attrs

from multiraft.engine.groups.group import Group
from multiraft.engine.groups.members import Change, Membership, Verb
from multiraft.engine.groups.proposals import LEADERSHIP_CHANGED
from multiraft.engine.raft.core import RaftRole
from multiraft.errors import LogCompacted, MemberForgotten, MemberRemoved, StateMachineFailed
from multiraft.events import MembersChanged
from multiraft.messages import ConfChange, Envelope, Message, MessageType, ProposalRefused, Run
from multiraft.testing.simulator.world import Violation, World
from multiraft.types import Entry, GroupId, Index, Member, MemberId, Role, Term
from tests.sim import state_rules
from tests.sim.machines import ID_BYTES, Chain, State

if TYPE_CHECKING:
    from tests.sim.host import SimHost


@attrs.frozen
class Configuration:
    """Who belongs to a group, and whose majorities it takes. `outgoing`: empty unless it is joint."""

    members: Mapping[MemberId, Member]
    outgoing: frozenset[MemberId] = frozenset()

    @property
    def present(self) -> frozenset[MemberId]:
        """Those that were not removed."""
        return frozenset(id_ for id_, member in self.members.items() if member.role is not Role.REMOVED)

    @property
    def voters(self) -> frozenset[MemberId]:
        return frozenset(id_ for id_, member in self.members.items() if member.role is Role.VOTER)

    def __str__(self) -> str:
        roles = " ".join(f"{id_} {member.role.value}" for id_, member in sorted(self.members.items()))
        return roles + (f" from {sorted(self.outgoing)}" if self.outgoing else "")


@attrs.define(eq=False)
class GroupHistory:
    """All that any host ever showed of one group."""

    leaders: dict[Term, MemberId] = attrs.field(factory=dict)
    entries: dict[tuple[Index, Term], tuple[bytes, Term]] = attrs.field(factory=dict)
    """Payload, and the term of the entry before: by induction that is the whole log before."""
    committed: dict[Index, tuple[Term, Term]] = attrs.field(factory=lambda: {0: (0, 0), 1: (1, 0)})
    """By index: the entry's term, and the term of whoever was first seen to know it committed.
    A group starts at index 1, or a created range behind the dropped ones."""
    applied: dict[Index, bytes] = attrs.field(factory=dict)
    states: dict[Index, State] = attrs.field(factory=lambda: {0: State()})
    """After the proposal at that index."""
    index_of: dict[bytes, Index] = attrs.field(factory=dict)
    """Of each proposal that was applied, by its id."""
    proposed_on: dict[bytes, str] = attrs.field(factory=dict)
    """The host, by proposal."""
    latest_of: dict[str, bytes] = attrs.field(factory=dict)
    """By host: the newest proposal made there that was applied."""
    dropped: dict[bytes, str] = attrs.field(factory=dict)
    """Proposals that a caller was told will never be applied."""
    refused_runs: set[tuple[MemberId, int]] = attrs.field(factory=set)
    """Forwarded runs that a leader refused, by origin and sequence number."""
    vouched: Index = 0
    """The newest proposal that somebody was told is done, or saw in a read."""
    configurations: dict[Index, Configuration] = attrs.field(factory=dict)
    """By version: the index of the entry that made it; 0: as the group was made."""
    places: dict[MemberId, SimHost] = attrs.field(factory=dict)
    """Which host each member lives on, or was meant to."""
    divisions: dict[Index, State] = attrs.field(factory=dict)
    """By the index of a split: what the new group began with."""
    unions: set[Index] = attrs.field(factory=set)
    """Where it has taken in other groups."""
    handed_over: set[Term] = attrs.field(factory=set)
    """Terms in which a leader has ordered somebody to stand."""
    last_state: State | None = None
    """With which it was taken into another group, once that is so."""

    @property
    def last_committed(self) -> Index:
        return next(reversed(self.committed))


@attrs.define(eq=False)
class Seen:
    """One group on one host, as the last step left it."""

    term: Term
    role: RaftRole
    commit: Index
    version: Index = 0
    """Of the members."""
    stable: Index = 0
    """Up to where the core took its log for durable."""


class StoppedByScene(StateMachineFailed):
    """A failure that a scene has injected."""


class Invariants:
    """The rules, and the history that they are about."""

    def __init__(self, world: World) -> None:
        self._world = world
        self.groups: dict[GroupId, GroupHistory] = {}
        self._seen: defaultdict[str, dict[GroupId, Seen]] = defaultdict(dict)
        """By host."""
        self._member_of: dict[tuple[str, GroupId], MemberId] = {}
        """The last member that was made on each host."""
        self.checked = 0

    def add_group(self, group: GroupId, membership: Membership) -> None:
        self.groups[group] = GroupHistory()
        self.groups[group].configurations[0] = Configuration(membership.members)

    def place(self, host: SimHost, group: GroupId, member: MemberId) -> None:
        """A member is about to be made on `host`."""
        self.groups[group].places[member] = host
        self._member_of[host.name, group] = member
        self._seen[host.name].pop(group, None)

    def forget(self, host: SimHost, group: GroupId) -> None:
        """The group is about to be deleted from `host`."""
        self._seen[host.name].pop(group, None)

    def host_up(self, host: SimHost) -> None:
        self._seen[host.name].clear()

    # --- after a pass ------------------------------------------------------------------------

    def after_pass(self, host: SimHost) -> None:
        scheduler = host.scheduler
        assert scheduler is not None
        self.hear(host)
        if scheduler.failure is not None:
            return
        state_rules.books_are_true(host)
        installs = scheduler._snapshots.files.pinned or scheduler._installer.installing
        known = self._seen[host.name]
        rests_since = scheduler.ticks - state_rules.TOLD_TIMEOUTS * host.plan.election_ticks
        leader = RaftRole.LEADER
        for group in scheduler.groups.values():
            if group.failed is not None:
                told = MemberRemoved if host.lost is None else (MemberRemoved, MemberForgotten)
                if isinstance(group.failed, (told, StoppedByScene)):
                    continue
                raise Violation(f"{host.name}: group {group.id} stopped: {group.failed!r}") from group.failed
            raft = group.raft
            log, term, role = raft.log, raft.term, raft.role
            # Most rules have nothing to say of most groups: a call for each would be half of a long run.
            word = group.attached_term
            if word and (word != term or group.attached_leader != raft.leader):
                self.a_word_is_broken(host, group)
            if role is leader:
                history = self.groups[group.id]
                if history.handed_over:
                    state_rules.who_hands_over_has_no_lease(host, group, history)
                if group.state_since <= rests_since and not group.awake:
                    state_rules.who_rests_has_told_all(host, group, history)
            if installs:
                state_rules.nothing_disturbs_an_install(host, group)
            seen = known.get(group.id)
            stable = log.unstable.offset - 1
            if seen is not None and stable != seen.stable:
                seen.stable = stable
                state_rules.stable_is_on_disk(host, group, stable)
            if seen is None:
                seen = known[group.id] = Seen(term, RaftRole.FOLLOWER, 0)
            elif (
                seen.term == term
                and seen.role is role
                and seen.commit == log.committed
                and seen.version == group.membership.version
            ):
                continue
            self._check_group(host, group, seen)
            seen.term, seen.role, seen.commit = term, role, raft.committed
            seen.version = group.membership.version

    def hear(self, host: SimHost) -> None:
        """Take in the configurations that the host has applied, each of them, in order."""
        assert host.events is not None
        queue = host.events._queue
        while queue:
            event = queue.popleft()
            if isinstance(event, MembersChanged):
                self.configurations_agree(host, event)

    def _check_group(self, host: SimHost, group: Group, seen: Seen) -> None:
        raft = group.raft
        self.checked += 1
        self._world.log(
            host.name,
            f"group {group.id} {raft.role.name.lower()} term {raft.term} commit {raft.committed} "
            f"applied {group.applied} last {raft.last_index}",
        )
        self.the_core_has_the_same_members(host, group)
        self.term_never_falls(host, group, seen)
        self.commit_never_falls(host, group, seen)
        state_rules.the_snapshot_is_there(host, group)
        state_rules.snapshots_are_known(host, group)
        state_rules.leaders_know_what_others_have(host, group, self.groups[group.id])
        leads = raft.role is RaftRole.LEADER
        if leads and (seen.role is not RaftRole.LEADER or seen.term != raft.term):
            self.election_safety(host, group)
            self.leader_completeness(host, group)
        if raft.committed > seen.commit:
            if leads and seen.role is RaftRole.LEADER and seen.term == raft.term:
                self.leaders_commit_their_own_term(host, group)
            self.committed_entries_never_change(host, group, seen)

    def a_word_is_broken(self, host: SimHost, group: Group) -> None:
        """docs/liveness.md: a host's beats vouch for no member beyond the term and leader of its word."""
        raft = group.raft
        raise Violation(
            f"{host.name}: group {group.id} is attached to {group.attached_leader} in term "
            f"{group.attached_term}, and its core has leader {raft.leader} in term {raft.term}"
        )

    def term_never_falls(self, host: SimHost, group: Group, seen: Seen) -> None:
        """Figure 3.1: the current term "increases monotonically"."""
        if group.raft.term < seen.term:
            raise Violation(f"{host.name}: term of group {group.id} fell from {seen.term}")

    def commit_never_falls(self, host: SimHost, group: Group, seen: Seen) -> None:
        """Figure 3.1: the commit index "increases monotonically" within an incarnation."""
        if group.raft.committed < seen.commit:
            raise Violation(
                f"{host.name}: commit of group {group.id} fell from {seen.commit} to {group.raft.committed}"
            )

    def election_safety(self, host: SimHost, group: Group) -> None:
        """Figure 3.2, Election Safety: at most one leader can be elected in a given term."""
        term, member = group.raft.term, group.member_id
        other = self.groups[group.id].leaders.setdefault(term, member)
        if other != member:
            raise Violation(
                f"{host.name}: group {group.id} has leaders {other} and {member} in term {term} "
                "(Election Safety)"
            )

    def leader_completeness(self, host: SimHost, group: Group) -> None:
        """Figure 3.2, Leader Completeness: an entry committed in a term is in the logs of the
        leaders of all higher terms."""
        raft = group.raft
        for index, (term, known_in) in self.groups[group.id].committed.items():
            if index >= raft.first_index and known_in < raft.term:
                found = raft.log.term_or_zero(index)
                if found != term:
                    raise Violation(
                        f"{host.name}: the leader of term {raft.term} of group {group.id} has term {found} "
                        f"at {index}, where {term} is committed (Leader Completeness)"
                    )

    def leaders_commit_their_own_term(self, host: SimHost, group: Group) -> None:
        """§3.6.2: only entries of the leader's own term are committed by counting replicas.

        The leader of a frozen group counts nobody for what the log of the group that takes it in says of it:
        an earlier leader has committed that.
        """
        raft = group.raft
        term = raft.log.term(raft.committed)
        told = group.frozen and raft.committed <= self.groups[group.id].last_committed
        if term != raft.term and not told:
            raise Violation(
                f"{host.name}: the leader of term {raft.term} of group {group.id} committed up to "
                f"{raft.committed}, an entry of term {term} (§3.6.2)"
            )

    def committed_entries_never_change(self, host: SimHost, group: Group, seen: Seen) -> None:
        """§3.6.2, and Figure 3.2, State Machine Safety: one entry for each committed index."""
        raft = group.raft
        history = self.groups[group.id]
        for index in range(max(seen.commit + 1, raft.first_index), raft.committed + 1):
            try:
                term = raft.log.term(index)
            except LogCompacted:
                continue  # a snapshot replaced the log within the pass
            if index <= history.last_committed:
                known = history.committed[index][0]
                if known != term:
                    raise Violation(
                        f"{host.name}: group {group.id} committed term {term} at {index}, where {known} is "
                        "committed (State Machine Safety)"
                    )
            else:
                if index != history.last_committed + 1:
                    raise Violation(f"{host.name}: group {group.id}: nobody committed before {index}")
                history.committed[index] = term, raft.term
                self.hear(host)
                self.committed_means_on_a_majority(group, seen, index, term)

    def committed_means_on_a_majority(self, group: Group, seen: Seen, index: Index, term: Term) -> None:
        """§3.3: an entry is committed once it is *stored* on a majority, durably (§3.8).

        Of the configuration in force on its leader, which may have changed within the pass; of both
        its halves if it is joint (§4.3).
        """
        history = self.groups[group.id]
        stored = {id_ for id_, host in history.places.items() if self._has(host, group.id, id_, index, term)}
        versions = [v for v in history.configurations if seen.version <= v <= group.membership.version]
        if not any(_decides(history.configurations[version], stored) for version in versions):
            shown = "; ".join(f"{version}: {history.configurations[version]}" for version in versions)
            raise Violation(
                f"group {group.id}: ({index}, {term}) counts as committed but is durable on {sorted(stored)} "
                f"alone; the members are {shown} (§3.3)"
            )

    def _has(self, host: SimHost, group: GroupId, member: MemberId, index: Index, term: Term) -> bool:
        if self._member_of.get((host.name, group)) != member:
            return False  # that one was deleted
        # What was on a folder that is lost was there once, and the member that had it never comes back.
        log = (host.journal.durable if host.lost is None else host.lost).get(group)
        return log is not None and (log.base > index or log.term(index) == term)

    # --- members -----------------------------------------------------------------------------

    def configurations_agree(self, host: SimHost, event: MembersChanged) -> None:
        """§4.1: the configuration at an index is the same on every member that has applied it."""
        history = self.groups[event.group]
        known = history.configurations
        before = known[max(version for version in known if version < event.version)]
        outgoing = before.voters if not event.complete else frozenset()
        found = Configuration(dict(event.members), outgoing)
        if event.version not in known:
            self.majorities_overlap(host, event, before, found)
            self.ids_are_used_once(host, event, found)
            known[event.version] = found
            self._world.log(host.name, f"group {event.group} has members {found} at {event.version}")
        elif known[event.version] != found:
            raise Violation(
                f"{host.name}: the members of group {event.group} at {event.version} are {found}, where "
                f"others have {known[event.version]} (§4.1)"
            )

    def majorities_overlap(
        self, host: SimHost, event: MembersChanged, before: Configuration, found: Configuration
    ) -> None:
        """§4.1: one voter at a time, or through a joint configuration (§4.3)."""
        steps = before.voters ^ found.voters
        if (before.outgoing and steps) or (not before.outgoing and not found.outgoing and len(steps) > 1):
            raise Violation(
                f"{host.name}: group {event.group} went from {before} to {found} at {event.version}: "
                "majorities need not overlap (§4.1)"
            )

    def ids_are_used_once(self, host: SimHost, event: MembersChanged, found: Configuration) -> None:
        """Who was removed may have forgotten what it promised under its id."""
        known = self.groups[event.group].configurations
        before = known[max(version for version in known if version < event.version)]
        for id_ in found.present - before.present:
            if any(id_ in each.members for version, each in known.items() if version < event.version):
                raise Violation(
                    f"{host.name}: member {id_} of group {event.group} was removed, and is back at "
                    f"{event.version}: {found}"
                )

    def the_core_has_the_same_members(self, host: SimHost, group: Group) -> None:
        """What programs are shown is what raft counts by, but while a snapshot is being installed."""
        assert host.scheduler is not None
        installing = group in host.scheduler._installer.installing
        if installing or group.restoring or group.raft.log.unstable.snapshot is not None:
            return
        state, members = group.raft.conf_state(), group.membership.members
        voters = {id_ for id_, member in members.items() if member.role is Role.VOTER}
        others = {id_ for id_, member in members.items() if member.role in (Role.LEARNER, Role.STAGING)}
        if set(state.voters) != voters or {*state.learners, *state.learners_next} != others:
            raise Violation(f"{host.name}: group {group.id} counts by {state} and shows {dict(members)}")

    def staging_members_catch_up_first(self, host: SimHost, group_id: GroupId, run: Run) -> None:
        """§4.2.1: a promotion that no program asked for is of a member that has nine tenths of the log."""
        if host.scheduler is None or not run.kind or run.origin or not run.payloads[0]:
            return
        raft = host.scheduler.groups[group_id].raft
        if raft.role is not RaftRole.LEADER or raft.term != run.term:
            return
        for step in Change.of(ConfChange.decode(run.payloads[0])).steps:
            member = self.groups[group_id].places[step.id]
            log = member.journal.durable.get(group_id)
            has = 0 if log is None else log.last
            if step.verb is not Verb.PROMOTE or 10 * has < 9 * (run.first - 1):
                raise Violation(
                    f"{host.name}: group {group_id} promotes {step.id} by itself, which has {has} of "
                    f"{run.first - 1} entries (§4.2.1)"
                )

    # --- the log -----------------------------------------------------------------------------

    def appended(self, host: SimHost, group_id: GroupId, run: Run) -> None:
        """`run` goes into a host's log (it is not durable yet)."""
        log = host.journal.newest[group_id]
        if (run.origin, run.sequence) in self.groups[group_id].refused_runs:
            raise Violation(f"{host.name}: group {group_id} appends a run of {run.origin} that was refused")
        self.leader_append_only(host, group_id, run)
        self.staging_members_catch_up_first(host, group_id, run)
        self.log_matching(host, group_id, run, log.term(run.first - 1))

    def leader_append_only(self, host: SimHost, group_id: GroupId, run: Run) -> None:
        """Figure 3.2, Leader Append-Only: a leader never overwrites or deletes its entries."""
        if host.scheduler is None:
            return
        raft = host.scheduler.groups[group_id].raft
        last = host.journal.newest[group_id].last
        if raft.role is RaftRole.LEADER and run.term == raft.term and run.first <= last:
            raise Violation(
                f"{host.name}: the leader of group {group_id} overwrites {run.first} to {last} "
                "(Leader Append-Only)"
            )

    def log_matching(self, host: SimHost, group_id: GroupId, run: Run, before: Term | None) -> None:
        """Figure 3.2, Log Matching: logs that agree on an entry's index and term agree on all
        entries before it."""
        entries = self.groups[group_id].entries
        previous = 0 if before is None else before
        for index, payload in enumerate(run.payloads, run.first):
            known = entries.setdefault((index, run.term), (payload, previous))
            if known[0] != payload or (previous and known[1] and known[1] != previous):
                raise Violation(
                    f"{host.name}: group {group_id} has two entries ({index}, {run.term}), or two entries "
                    f"before it: {known[1]} and {previous} (Log Matching)"
                )
            previous = run.term

    def sent(self, host: SimHost, item: Envelope) -> None:
        """§3.8: whatever a message promises is durable before the message leaves."""
        group_id, _, message = item
        if type(message) is ProposalRefused and message.reason != LEADERSHIP_CHANGED:
            self.groups[group_id].refused_runs.add((message.to, message.sequence))
        if type(message) is not Message or message.reject:
            return
        if message.type is MessageType.TIMEOUT_NOW:
            self.groups[group_id].handed_over.add(message.term)
        if message.type is MessageType.VOTE_RESP:
            self.votes_are_durable(host, group_id, message)
        elif message.type is MessageType.APP_RESP:
            self.acknowledgements_are_durable(host, group_id, message)

    def acknowledgements_are_durable(self, host: SimHost, group_id: GroupId, message: Message) -> None:
        """§3.8: entries are on disk before they are acknowledged, and so is the term they came in.

        In a later term they may have been replaced since, which is no lie.
        """
        log = host.journal.durable.get(group_id)
        if log is None:
            return  # the group was deleted since
        if log.hard.term < message.term or (log.hard.term == message.term and log.last < message.index):
            raise Violation(
                f"{host.name}: group {group_id} acknowledged {message.index} in term {message.term}; "
                f"durable are {log.last} and term {log.hard.term} (§3.8)"
            )

    def votes_are_durable(self, host: SimHost, group_id: GroupId, message: Message) -> None:
        """§3.8: a server persists its term and vote before it answers."""
        log = host.journal.durable.get(group_id)
        if log is None:
            return  # the group was deleted since
        hard = log.hard
        if hard.term < message.term or (hard.term == message.term and hard.vote != message.to):
            raise Violation(
                f"{host.name}: group {group_id} voted for {message.to} in term {message.term}; durable is "
                f"a vote for {hard.vote} in term {hard.term} (§3.8)"
            )

    # --- state machines ----------------------------------------------------------------------

    def applied(self, host: SimHost, machine: Chain, entry: Entry, state: State) -> None:
        """A machine is being fed `entry`, which takes it to `state`."""
        history = self.groups[machine.group]
        where = f"{host.name}: group {machine.group}"
        if entry.index > history.last_committed and host.scheduler is not None:
            # Applied in the very pass that committed it: that pass is looked at from here.
            seen = self._seen[host.name].setdefault(
                machine.group, Seen(0, RaftRole.FOLLOWER, history.last_committed)
            )
            self.committed_entries_never_change(host, host.scheduler.groups[machine.group], seen)
        state_rules.applied_is_on_disk(host, machine.group, entry)
        self._applied_in_order(where, history, machine, entry)
        self.state_machine_safety(where, history, machine, entry, state)
        self._proposals_are_applied_once(where, history, entry)

    def _applied_in_order(self, where: str, history: GroupHistory, machine: Chain, entry: Entry) -> None:
        """§3.3: entries are applied in log order, once they are committed; each one once."""
        if entry.index <= machine.fed_to:
            raise Violation(f"{where} was fed {entry.index} after {machine.fed_to}")
        if entry.index > history.last_committed:
            raise Violation(f"{where} was fed {entry.index}, which nobody has committed")
        if history.committed[entry.index][0] != entry.term:
            raise Violation(f"{where} was fed ({entry.index}, {entry.term}), which is not what is committed")

    def state_machine_safety(
        self, where: str, history: GroupHistory, machine: Chain, entry: Entry, state: State
    ) -> None:
        """Figure 3.2, State Machine Safety: no two servers apply different entries at an index.

        The state's digest covers all that was applied before, so nothing can be missing either.
        """
        turns = (*history.divisions, *history.unions)
        missed = [index for index in turns if machine.fed_to < index < entry.index]
        if missed:
            raise Violation(f"{where} was fed {entry.index}, and has not divided, or merged, at {missed}")
        if history.last_state is not None and entry.index > history.last_state.index:
            raise Violation(f"{where} was fed {entry.index} after it was taken into another group")
        known = history.applied.setdefault(entry.index, entry.data)
        if known != entry.data:
            raise Violation(f"{where} applied another entry at {entry.index} (State Machine Safety)")
        before = history.states.setdefault(entry.index, state)
        if before != state:
            raise Violation(
                f"{where} is in another state after {entry.index} than others were: "
                f"{state.count} proposals instead of {before.count} (State Machine Safety)"
            )

    def _proposals_are_applied_once(self, where: str, history: GroupHistory, entry: Entry) -> None:
        """§6.3: a proposal takes effect exactly once, and never after its caller was told no."""
        name = entry.data[:ID_BYTES]
        if name not in history.index_of:
            self._calls_keep_their_order(where, history, name)
        index = history.index_of.setdefault(name, entry.index)
        if index != entry.index:
            raise Violation(f"{where} applied proposal {name.hex()} at {index} and at {entry.index}")
        if name in history.dropped:
            raise Violation(
                f"{where} applied proposal {name.hex()} at {entry.index}; its caller was told: "
                f"{history.dropped[name]}"
            )

    @staticmethod
    def _calls_keep_their_order(where: str, history: GroupHistory, name: bytes) -> None:
        """docs/api.md: what is proposed on one host takes effect in the order of the calls."""
        proposer = history.proposed_on.get(name)
        if proposer is None:
            return
        latest = history.latest_of.get(proposer, b"")
        if name < latest:
            raise Violation(f"{where} applied {name.hex()} of {proposer} after {latest.hex()}")
        history.latest_of[proposer] = name

    def restored(self, host: SimHost, machine: Chain, state: State) -> None:
        """§5.1: a snapshot replaces exactly the entries that it covers."""
        known = self.groups[machine.group].states.get(state.index)
        if known != state:
            raise Violation(
                f"{host.name}: group {machine.group} was restored to a state that nobody had after "
                f"{state.index}"
            )

    # --- callers -----------------------------------------------------------------------------

    def nobody_waits(self, host: SimHost) -> None:
        """docs/operations.md: closing ends every call, if only by `HostClosed`."""
        clients, members = host.cluster.clients, host.cluster.members
        left = [f"call {call.name.hex()}" for call in clients.pending.values() if call.host is host]
        left += [f"a change in group {call.group.id}" for call in members.pending if call.host is host]
        if left:
            raise Violation(f"{host.name} is closed, and nobody told who waits for {', '.join(left)}")

    def done(self, group: GroupId, name: bytes, value: object) -> None:
        """§6.3: what was acknowledged is in the history, and the answer is its own."""
        history = self.groups[group]
        index = history.index_of.get(name)
        if value != (index, name):
            raise Violation(
                f"group {group}: proposal {name.hex()} was answered with {value!r}; it is at {index}"
            )
        assert index is not None
        history.vouched = max(history.vouched, index)

    def refused(self, group: GroupId, name: bytes, reason: str) -> None:
        """A proposal whose caller was told that it is certainly not applied."""
        history = self.groups[group]
        history.dropped[name] = reason
        if name in history.index_of:
            raise Violation(
                f"group {group}: proposal {name.hex()} is applied at {history.index_of[name]}; its caller "
                f"was told: {reason}"
            )

    def answered(self, group: GroupId, floor: Index, state: State) -> None:
        """§6.4: a read sees every write that was acknowledged, and every state that another read
        saw, before it was asked."""
        history = self.groups[group]
        if state.index < floor:
            raise Violation(
                f"group {group}: a read saw {state.index}, but {floor} was acknowledged or read before it "
                "was asked (linearizable reads, §6.4)"
            )
        if history.states.get(state.index) != state:
            raise Violation(f"group {group}: a read saw a state that never was, after {state.index}")
        history.vouched = max(history.vouched, state.index)


def _decides(configuration: Configuration, stored: set[MemberId]) -> bool:
    """Whether `stored` is a majority of each half."""
    halves = (configuration.voters, configuration.outgoing)
    return all(2 * len(half & stored) > len(half) for half in halves if half)
