"""Rules about what snapshots cost. A host may give right answers, and copy or write far too much for them.

They go by what reaches the logs and the snapshot folders, and share no code or constant with the budget. The
margins allow for a host that knows sizes, and the logs of others, only roughly.
waiting_files.py and idle.py have further rules.
"""

from collections import Counter, defaultdict
from math import inf

import attrs

from multiraft.engine.raft.core import RaftRole
from multiraft.messages import Lane
from multiraft.testing.simulator.world import Violation
from tests.sim.waiting_files import WaitingFiles

ENTRY_WEIGHT = 320
"""Beyond its payload, if it has a record of its own: the record's header, and what `max_log_bytes` adds."""

SNAPSHOT_BYTES_MIN = 4096
"""What the smallest one counts for, and the sync of a durable machine, which writes no file."""
WRITTEN_TIMES = 4
"""Snapshots may write this multiple of the log that they free."""
FREE_SNAPSHOTS = 2
"""For each start: one that shows how large the state is, and the newest, whose log is still to go."""
FULL_DISK_LASTS_S = 5.0
"""What a full disk has begun may end so much later."""

SPARED_PART = 0.25
"""docs/liveness.md: of the budget, for the entries that other members lack."""
KEPT_MARGIN = 2
"""Entries are worth keeping if so many times their weight is within the state, and within that part."""
RIVAL_TIMES = 4
"""A group competes for that part unless its entries save so many times less for their weight."""
SILENT_TIMEOUTS = 2
"""Election timeouts until a host is known to be away."""
UNSURE_TIMEOUTS = 6
"""Nobody knows just what it has got of the entries from so many before."""


@attrs.frozen
class _Entry:
    weight: int = ENTRY_WEIGHT
    written_at: float = 0.0


@attrs.define
class _Account:
    """One group since its host started."""

    snapshots: list[int] = attrs.Factory(list)
    """The bytes of those that nobody asked for."""
    freed: int = 0
    files: set[int] = attrs.Factory(set)
    """The indexes of all that it has written."""


class HostCosts:
    """Watches the log and the snapshots of one data directory."""

    def __init__(self, host):
        self._host, self._cluster = host, host.cluster
        self.waiting = WaitingFiles(host)
        self._entries = defaultdict(lambda: defaultdict(_Entry))
        """By group and index."""
        self._accounts = defaultdict(_Account)
        self._requests = Counter()
        """By group: snapshots that programs have asked for, and that were not written yet."""
        self._files_owed = Counter()
        """Likewise, where the program waits for a file. One for a transfer may be written first."""
        self.full_until = -FULL_DISK_LASTS_S
        self._started_at = 0.0
        self.dropped_too_soon = {}
        """By group and the host of a member: the index up to which it lacked them, and a description."""

    # --- what the host does ----------------------------------------------------------------------

    def started(self):
        self._accounts.clear()
        self._started_at = self._host.world.now

    def requested(self, group, *, wants_file=False):
        self._requests[group] += 1
        self._files_owed[group] += wants_file

    def appended(self, group, run):
        entries, now = self._entries[group], self._host.world.now
        for index, payload in enumerate(run.payloads, run.first):
            entries[index] = _Entry(len(payload) + ENTRY_WEIGHT, now)

    def begins_file(self, group, path):
        """A program's file is its own from the rename on, also if the host dies before the write returns."""
        if self._files_owed[group]:
            self.waiting.of_programs.add(path)

    def wrote(self, file):
        group = file.group
        self._accounts[group].files.add(file.snapshot.index)
        is_budgets = file.for_budget and not self.waiting.is_durable(group)
        is_requested = self._requests[group] > 0 and not is_budgets
        self._requests[group] -= is_requested
        if (is_requested or self._files_owed[group]) and not file.for_budget:
            self._files_owed[group] = max(0, self._files_owed[group] - 1)
            self.waiting.of_programs.add(file.path)
        else:
            self.waiting.add(file)
        if is_budgets or not (is_requested or self._needs_snapshot(group)):
            self.snapshots_pay_for_themselves(group, file.file_bytes)

    def compacts(self, group, point, base, state):
        """The log is about to stand on a snapshot at `point`, and to drop its entries up to `base`."""
        log, account = self._host.journal.newest[group], self._accounts[group]
        account.freed += self._weight(group, log.base, base)
        if base > log.base:
            self._note_who_is_left_behind(group, base)
        if point <= log.point[0] or point in account.files:
            return
        if state is not None:
            self.snapshots_pay_for_themselves(group, sum(map(len, state.chunks)))
        elif not self._needs_snapshot(group):
            self.snapshots_pay_for_themselves(group, 0)

    def installs(self, group):
        """The log is about to be replaced by a snapshot from the leader."""
        log = self._host.journal.newest[group]
        self._accounts[group].freed += self._weight(group, log.base, log.last)
        self.entries_worth_keeping_are_kept(group)

    # --- the rules -------------------------------------------------------------------------------

    def entries_worth_keeping_are_kept(self, group):
        """docs/liveness.md: no member gets a snapshot in place of a few entries that its leader once had."""
        host = self._host
        leader = self._cluster.invariants.groups[group].places.get(host.scheduler.groups[group].raft.leader)
        if leader is not None:
            last, what = leader.costs.dropped_too_soon.pop((group, host), (0, ""))
            if host.journal.newest[group].last < last:
                raise Violation(f"{host.name} gets a snapshot of group {group}, because {what}")

    def _note_who_is_left_behind(self, group, base):
        """That is no fault yet: another leader may serve the member, or it may never return.

        Exempt are a tail that the program has set, a full disk, a member that has no log yet, and a host that
        cannot know what the member lacks.
        """
        host = self._host
        log, state = host.journal.newest[group], host.plan.unstored_bytes(group)
        if host.plan.sets_tail or self._was_full() or not state:
            return
        for place, has in self._others_have(group).items():
            if not log.base <= has < base or not self._can_know(group, place, has):
                continue
            lacks = self._may_lack(group, place, has)
            if KEPT_MARGIN * lacks > state:
                continue
            needed = max(lacks, self._rivals_weight(state / lacks, place))
            if KEPT_MARGIN * needed <= SPARED_PART * host.plan.log_sizes[2]:
                self.dropped_too_soon[group, place] = (
                    base,
                    f"{host.name} dropped its entries {has + 1} to {base} at {host.world.now:.6f} s. "
                    f"All that it may have lacked weighed {lacks} bytes, and the state {state}",
                )

    def snapshots_pay_for_themselves(self, group, size):
        """docs/deploy.md: snapshots that nobody asks for stay in proportion to the log that they free.

        Exempt are an interval that the program has set, and a full disk.
        """
        if self._host.plan.sets_interval or self._was_full():
            return
        account = self._accounts[group]
        account.snapshots.append(max(size, SNAPSHOT_BYTES_MIN))
        written = sum(sorted(account.snapshots)[:-FREE_SNAPSHOTS])
        self._cluster.judged["snapshot written"] += written > 0
        if written > WRITTEN_TIMES * account.freed:
            raise Violation(
                f"{self._host.name}: group {group} has written snapshots of {account.snapshots} bytes to "
                f"free {account.freed} bytes of log"
            )

    # --- what an observer knows ------------------------------------------------------------------

    def _weight(self, group, after, last):
        entries = self._entries[group]
        return sum(entries[index].weight for index in range(after + 1, last + 1))

    def _heard_at(self, place):
        return self._cluster.network.link(place, self._host.address, Lane.LIVENESS).arrived_at

    def _timeout_s(self):
        return self._cluster.plan.election_s / 2

    def _can_know(self, group_id, place, has):
        """A leader knows from the member's answers. Others only know since when its host is silent."""
        group, heard_at = self._host.scheduler.groups[group_id], self._heard_at(place)
        places = self._cluster.invariants.groups[group_id].places
        progress = [each for id_, each in group.raft.progress.items() if places.get(id_) is place]
        if not progress:
            return False  # this replica has not heard of the member yet
        if group.raft.role is RaftRole.LEADER and progress[0].match:
            return True
        is_away = self._host.world.now > heard_at + SILENT_TIMEOUTS * self._timeout_s()
        return is_away and self._entries[group_id][has + 1].written_at > heard_at - self._timeout_s()

    def _may_lack(self, group, place, has):
        """The weight of what a member lacks, with all that this host cannot be sure of."""
        log, entries = self._host.journal.newest[group], self._entries[group]
        since = self._heard_at(place) - UNSURE_TIMEOUTS * self._timeout_s()
        while has > log.base and (entries[has].written_at > since or self._started_at > since):
            has -= 1
        return self._weight(group, max(has, log.base), log.last)

    def _rivals_weight(self, saving, behind):
        """Of the lacked entries of all groups that save about as many bytes for their weight, or more.

        A leader knows at once what the host `behind` lacks, in its other groups as in the one that is judged.
        """
        host, total = self._host, 0
        for group, log in host.journal.newest.items():
            is_guessed = self.waiting.is_durable(group) and not host.tells_sizes
            state = inf if is_guessed else host.plan.state_bytes(group) + SNAPSHOT_BYTES_MIN
            weights = [0]
            for place, has in self._others_have(group).items():
                if RIVAL_TIMES * state < saving * self._weight(group, has, log.last):
                    continue
                if self._may_keep_for(group, place, has):
                    weights.append(self._may_lack(group, place, has))
                elif place is behind and has >= log.base and self._leads(group):
                    weights.append(self._weight(group, has, log.last))
            total += max(weights)
        return total

    def _leads(self, group_id):
        group = self._host.scheduler.groups.get(group_id)
        return group is not None and group.raft.role is RaftRole.LEADER

    def _may_keep_for(self, group, place, has):
        """Whether a member is not plainly up to date, and this host may believe that its log can serve it."""
        log, timeout_s = self._host.journal.newest[group], self._timeout_s()
        entries, noticed_at = self._entries[group], self._heard_at(place) + SILENT_TIMEOUTS * timeout_s
        is_behind = has < log.last and entries[has + 1].written_at < self._host.world.now - timeout_s
        is_away = noticed_at < self._host.world.now
        has_just_returned = has < log.last and entries[has + 1].written_at < place.costs._started_at
        can_be_served = has >= log.base or entries[log.base].written_at <= noticed_at
        return (is_behind or is_away or has_just_returned) and can_be_served

    def _was_full(self):
        return self._host.world.now < self.full_until + FULL_DISK_LASTS_S

    def _needs_snapshot(self, group):
        """For a split, a merge or a new member, or for a member that this log cannot serve."""
        log = self._host.journal.newest.get(group)
        if log is None or group not in self._cluster.invariants.groups:
            return True  # it is being made from a file, or deleted
        if any(index > log.point[0] for index in log.changes):
            return True
        return any(has < log.base for has in self._others_have(group).values())

    def _others_have(self, group):
        """By the hosts of the other members: up to where they have the committed entries on disk."""
        history = self._cluster.invariants.groups[group]
        found = {}
        for member in sorted(history.configurations[max(history.configurations)].present):
            place = history.places.get(member)
            if place is not None and place is not self._host:
                log = place.journal.durable.get(group)
                has = 0 if log is None else min(log.last, history.last_committed)
                while has and has > log.base and log.term(has) != history.committed[has][0]:
                    has -= 1
                found[place] = has
        return found
