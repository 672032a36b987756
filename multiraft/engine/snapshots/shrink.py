"""Carries out the log's budget (budget.py): visits the groups in turn, and says which ones hold the log.

It also ends a group's snapshot interval early, where an absent member would take too long over the entries.
"""

from __future__ import annotations

from collections import deque
from heapq import nlargest
from itertools import islice
from typing import Final

from multiraft.counts import count
from multiraft.engine.groups.group import Group
from multiraft.engine.groups.host_state import HostState
from multiraft.engine.snapshots import budget
from multiraft.engine.snapshots.budget import Decision, GroupLogFacts, Pace, Step, decide
from multiraft.engine.snapshots.tails import (
    has_own_interval,
    held,
    is_set,
    last_proposal,
    own_tail,
    tail_start,
)
from multiraft.engine.snapshots.take import Snapshots
from multiraft.interfaces import LogStore
from multiraft.types import GroupId

NAMED_MAX: Final = 3


class LogShrinker:
    """Keeps the memory, disk space and restart time of a host independent of its age."""

    def __init__(self, host: HostState, store: LogStore, snapshots: Snapshots) -> None:
        self._host = host
        self._store = store
        self._snapshots = snapshots
        self.pace = Pace(host.config.election_ticks)
        self._round: deque[GroupId] = deque()
        """The groups that this round has yet to visit."""
        self._holders: dict[GroupId, tuple[int, str]] = {}
        """Groups that kept old entries at their last visit: the weight of their logs, and the reason."""
        self._proposals: dict[Group, tuple[int, int]] = {}
        """The index up to which each group's entries were last to go, and `last_proposal` of that."""
        self._usage = store.usage()
        self._shares: dict[Group, float] = {}
        """Snapshots under way, and their shares of the window (`budget.Costs`)."""
        self._room = 1.0
        """What those leave of it."""

    def tick(self) -> None:
        host, snapshots, usage = self._host, self._snapshots, self._store.usage()
        limit, groups = 0 if host.disk_full else usage.budget, len(host.groups)
        self._usage = usage
        due = self.pace.due(weight=usage.weight, written=usage.written, budget=limit, groups=groups)
        self._shares = {each: share for each, share in self._shares.items() if snapshots.is_shrinking(each)}
        if not (due or snapshots.lacked.grown):
            return
        self._room = 1 - sum(self._shares.values())
        snapshots.logged_bytes_max = budget.logged_bytes_max(usage.budget, groups)
        snapshots.costs.hurries = usage.weight > usage.budget
        horizon = self._store.place_before(int(budget.KEPT_PART * limit))
        visits, fruitful = 0, False
        while visits < due and not self._waits_for_snapshots():
            if not self._round:
                self._round.extend(host.groups)
                self._holders = {id_: each for id_, each in self._holders.items() if id_ in host.groups}
            if (group := host.groups.get(self._round.popleft())) is not None:
                fruitful |= self.visit(group, horizon)
            visits += 1
        self.pace.visited(count=visits, fruitful=fruitful, horizon=horizon, groups=groups)
        if visits < due and snapshots.costs.hurries:
            self._name_next(horizon)
        for group in [*islice(snapshots.lacked.grown, budget.VISITS_MAX)]:
            del snapshots.lacked.grown[group]
            self._shorten_replay(group)

    def _shorten_replay(self, group: Group) -> None:
        """Cut the log, if an absent member is better off with a snapshot.

        It cannot wait for the interval's end: the member may be back by then, and a restart forgets the
        times. A tail that the program has set stays, and so does what readers and answering members need.
        """
        snapshots = self._snapshots
        if group.failed is not None or self._host.disk_full or not snapshots.is_able(group):
            return
        is_busy = self._room <= 0 or snapshots.is_busy(group) or snapshots.is_held(group)
        # The size comes first, as every other cut of this log needs it too, and cannot wait for it.
        if not snapshots.sizes.is_current(group) or is_busy:
            snapshots.lacked.grown[group] = None  # the next tick looks again
            return
        applied = group.applied
        read = applied if group.tail is None else group.tail.read_after(default=applied)
        if read < tail_start(group, applied, group.limit("snapshot_keep_entries")):
            return  # every cut goes at least that far
        index = min(read, applied - (own_tail(group) or 0), *held(group, applied, for_budget=True))
        # A reader that has seen the last proposal has missed nothing, so Raft's own entries after it stay.
        if not snapshots.lacked.plan_cut(group, self._last_proposal(group, index)):
            return
        # Neither call names old entries, so `LackedEntries.spare` decides about all.
        if applied <= group.snapshot_index:
            snapshots.trim(group, 0)
        elif _may_end_interval(group):
            self._shrink(group, 0)

    def _shrink(self, group: Group, index: int) -> None:
        """Begin a snapshot, within the window. The entries up to `index` are old."""
        size = 0 if group.machine.snapshot_on_demand else _state_bytes(group) + group.bytes_since_snapshot
        self._shares[group] = self._snapshots.costs.share(size)
        self._room -= self._shares[group]
        self._snapshots.shrink(group, index)

    def _name_next(self, horizon: int) -> None:
        """The round waits for snapshots. The groups that come next have had their old entries longest."""
        for id_ in islice(self._round or self._host.groups, budget.VISITS_MAX):
            group = self._host.groups.get(id_)
            if id_ not in self._holders and group is not None and group.log.last_before(horizon):
                self._holders[id_] = group.log.weight_after(0), budget.BEHIND

    def _waits_for_snapshots(self) -> bool:
        """Not for stuck ones: the round goes on, so that the collector does."""
        stuck_at = self._snapshots.moved_at + budget.REST_TIMEOUTS * self._host.config.election_ticks
        return self._room <= 0 and self._host.ticks < stuck_at

    def visit(self, group: Group, horizon: int) -> bool:
        """Have the group give up its entries before that place in the log. Returns whether it does."""
        snapshots = self._snapshots
        self._holders.pop(group.id, None)
        if not (old := group.log.last_before(horizon)):
            return False
        reason: str | None
        if group.failed is not None:
            reason, acts = budget.STOPPED, False
        elif snapshots.is_busy(group):
            reason, acts = budget.BUSY, False
        else:
            decision = self._decide(group, self._facts(group, old))
            reason, acts = decision.reason, decision.step is Step.SNAPSHOT
            if acts:
                self._shrink(group, decision.index)
            elif decision.step is Step.CUT:
                acts = snapshots.trim(group, decision.index)
        if acts:
            self._proposals.pop(group, None)
        if reason is not None:
            self._holders[group.id] = group.log.weight_after(0), reason
        return acts

    def _decide(self, group: Group, facts: GroupLogFacts) -> Decision:
        host = self._host
        decision = decide(facts, host.disk_free_bytes if host.disk_full else None)
        if decision.step is Step.KEEP:
            return decision
        weight = group.log.weight_after(0)

        def is_worth_it(index: int) -> bool:
            return bool(host.disk_full) or budget.frees_enough(
                freed=weight - group.log.weight_after(index),
                weight=weight,
                hurries=self._snapshots.costs.hurries,
                budget=self._usage.budget,
                groups=len(host.groups),
            )

        # In this order, as finding the last proposal reads the log.
        if is_worth_it(decision.index):
            index = self._last_proposal(group, decision.index)
            if index == decision.index or (index > facts.base and is_worth_it(index)):
                return Decision(decision.step, index, decision.reason)
        return Decision(Step.KEEP, facts.base, decision.reason)

    def _last_proposal(self, group: Group, old: int) -> int:
        """An idle host that is over its budget asks the same in every round, and must not read it again."""
        asked, found = self._proposals.get(group, (0, 0))
        if asked != old:
            most = budget.own_entries_max(self._usage.budget, len(self._host.groups))
            found = last_proposal(group, old, most)
            self._proposals[group] = old, found
        return found

    def forget(self, group: Group) -> None:
        """The group stopped."""
        self._proposals.pop(group, None)

    def _facts(self, group: Group, old: int) -> GroupLogFacts:
        is_full, durable = self._host.disk_full is not None, group.machine.snapshot_on_demand
        base, tail = group.raft.first_index - 1, 0 if is_full else own_tail(group) or 0
        # Only a sync says where a durable machine stands on disk, and so how much of its tail may go.
        is_unsynced = durable and group.applied > group.snapshot_index
        obstacle = None
        if not self._snapshots.is_able(group):
            obstacle = budget.NO_SNAPSHOTS
        elif has_own_interval(group) and not is_full:
            obstacle = budget.OWN_INTERVAL
        elif self._room <= 0 or self._snapshots.is_held(group):
            obstacle = budget.BUSY
        state_bytes = _state_bytes(group)
        return GroupLogFacts(
            base=base,
            old=old,
            applied=group.applied,
            covered=base if is_unsynced else group.snapshot_index - tail,
            own_tail=tail,
            member_needs=min(
                self._member_needs(group, old, state_bytes), self._snapshots.lacked.spare(group, old)
            ),
            reader_needs=old if is_full or group.tail is None else group.tail.read_after(default=old),
            weight=group.log.weight_after(base if durable else group.snapshot_index),
            state_bytes=0 if durable else state_bytes,
            obstacle=obstacle,
        )

    def _member_needs(self, group: Group, old: int, state_bytes: int) -> int:
        needed, usage = min(held(group, group.applied, for_budget=True), default=old), self._usage
        if needed < old and budget.waits_for_member(
            lacks=group.log.weight_after(needed),
            state_bytes=state_bytes,
            weight=usage.weight,
            budget=usage.budget,
        ):
            return needed
        return old

    def holding(self) -> tuple[GroupId, ...]:
        """The groups that keep the log above its budget, the heaviest few."""
        if self._usage.weight <= self._usage.budget:
            return ()
        return tuple(nlargest(NAMED_MAX, self._holders, key=self._holders.__getitem__))

    def warnings(self) -> list[str]:
        named = [f"group {id_}, because {self._holders[id_][1]}" for id_ in self.holding()]
        if not named:
            return []
        groups = count(len(self._holders), "group")
        return [
            f"the log of {self._host.config.data_dir} is over its budget (max_log_bytes), with old entries "
            f"of at least {groups}. The largest: {'; '.join(named)}"
        ]


def _may_end_interval(group: Group) -> bool:
    """Intervals that the program has set are followed.

    A durable machine is only synced, which it is at the default interval of entries whatever the bytes are.
    """
    if group.machine.snapshot_on_demand:
        return not is_set(group, "snapshot_interval_entries")
    return not has_own_interval(group)


def _state_bytes(group: Group) -> int:
    """Of its last snapshot. 0: it has none."""
    file = group.snapshot_file
    return group.log.state_bytes if file is None else file.file_bytes
