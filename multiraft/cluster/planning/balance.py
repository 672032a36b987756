"""The last step of a plan: ranges move into copysets, and between them to even out replicas and load.

Pure. Each move between copysets lowers the imbalance of the hosts by more than it costs, so moves end.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from itertools import chain
from statistics import fmean
from typing import Final

from multiraft.cluster.planning.copysets import Copyset
from multiraft.cluster.planning.layout import UP, GroupView, Measure, crowding
from multiraft.cluster.planning.occupancy import first_and_some
from multiraft.cluster.planning.presence import Burden
from multiraft.cluster.planning.rounds import Round
from multiraft.types import GroupId

LOOKS_MAX: Final = 64
"""Ranges of one copyset that are compared for a move, and ranges in none that may fail to find a place."""
PAIRS_MAX: Final = 64
"""Pairs of copysets that are looked at in a round, for each measure."""
COLLECT: Final = "move a range into a copyset"


class Balance:
    """Adds its moves to the plan of one round."""

    def __init__(self, round_: Round) -> None:
        self.round, self.sets = round_, round_.sets
        self.hosts, self.groups, self.wanted = round_.hosts, round_.groups, round_.wanted
        self.uniting = {group for row in round_.small for group in row}

    def may_go(self, group: GroupId, copyset: Copyset) -> tuple[int, ...] | None:
        """`arranged`, for a move that mends nothing."""
        row, hosts = self.groups[group], self.hosts
        # With a member silent, another one's move is a risk that mere balance is not worth.
        full = [h for h in row.hosts if hosts[h].burden is Burden.FULL and h not in copyset]
        if not all(hosts[h].takes_part or h in full for h in row.hosts):
            return None
        after = self.round.arranged(group, copyset, crowding(hosts, row.hosts))
        if after is None or any(hosts[h].burden is not Burden.NONE for h in after if h not in row.hosts):
            return None
        leaves_zones = self.round.leaves_zones(row.hosts, after)
        if row.is_alone and row.leader not in after:  # its vote goes with it
            after = tuple(sorted(after, key=row.hosts.__contains__))
            leaves_zones |= self.round.leaves_zones([row.leader], after[:1])
            if not self.round.may_lead(after[0]):
                return None
        return None if leaves_zones and not full else after

    def is_free(self, group: GroupId) -> bool:
        """Whether nothing more urgent is to be done for the group. Small neighbours must not part again."""
        row = self.groups[group]
        return (
            row.settled
            and row.leader in row.hosts
            and len(row.hosts) == self.wanted
            and group not in self.round.plan.hosts
            and group not in self.round.plan.leaders
            and group not in self.uniting
            and row.leader not in self.round.repairing
            and self.round.sending[row.leader] < self.hosts[row.leader].sends
            and all(self.hosts[h].state is UP for h in row.hosts)
        )

    def is_placed(self, group: GroupId) -> bool:
        """Whether its leader is with its writer, or where an operator wants it."""
        return group in self.round.followed or not self.hosts[self.groups[group].leader].balances_leaders

    def takes(self, new: Iterable[int]) -> bool:
        return all(self.round.open_to(h) and h not in self.round.repairing for h in new)

    def benefit(self, row: GroupView, after: Sequence[int]) -> float:
        """By how much a move lowers the imbalance of replicas, less what it has to be worth."""
        going = sorted((h for h in row.hosts if h not in after), key=lambda h: h != row.leader)
        gain = self.evens(tuple(sorted(row.hosts)), tuple(sorted(after)))
        for source, target in zip(going, (h for h in after if h not in row.hosts), strict=True):
            leads = row.is_alone and source == row.leader
            gain += self.round.by_served.gain(source, target, row.load * (1 if leads else self.round.part))
            gain += self.round.by_leaders.gain(source, target, leads)
        return gain

    def evens(self, source: Copyset, target: Copyset) -> float:
        """The part of `benefit` that is due to the number of replicas."""
        measure, used, due = self.round.by_copies, self.sets.used, self.sets.due
        if self.sets.leads_unevenly and due.get(source) and due[target]:  # even hosts are not enough then
            differ = (used[source] - 0.5) / due[source] - (used[target] + 0.5) / due[target]
            return self.wanted * (differ - measure.band) / measure.mean
        going, new = (h for h in source if h not in target), (h for h in target if h not in source)
        return sum(measure.gain(*pair, 1) for pair in zip(going, new, strict=True))

    def collect_strays(self, *, always: bool) -> None:
        """Ranges in no copyset go to one with room. Unless `always`, only those that improve the balance."""
        failed = 0
        for group in filter(self.is_free, self.sets.strays()):
            if failed >= LOOKS_MAX or len(self.round.plan.hosts) >= self.round.most:
                return
            row = self.groups[group]
            for after in self.homes(group, always=always):
                if self.takes({*after} - {*row.hosts}) and (always or self.benefit(row, after) > 0):
                    self.round.move(group, after, COLLECT)
                    break
            else:
                failed += 1

    def homes(self, group: GroupId, *, always: bool) -> Iterator[tuple[int, ...]]:
        """Targets in copysets with room. Others only if `always`, and if it may go to none of those."""
        choices = partial(self.sets.choices, group, fullness=self.round.fullness)
        led = choices({self.groups[group].leader}) if self.is_placed(group) else ()
        for each in chain((each for each in led if self.sets.excess(each) < 0), choices(set())):
            has_room = self.sets.excess(each) < 0
            if not has_room and not always:
                return
            if (after := self.may_go(group, each)) is not None:
                always &= not has_room
                yield after

    def balance_copysets(self) -> None:
        """Between copysets that differ by more than a move costs, those with most hosts in common first."""
        measures = [self.round.by_copies, self.round.by_served]
        if self.wanted == 2:  # one votes: a leader moves only with its copy
            measures.append(self.round.by_leaders)
        for measure in measures:
            tilt = partial(self.tilt, measure)
            ranked = sorted(self.sets.due, key=lambda each: -sum(map(measure.share, each)))
            pairs = self.sets.pairs(
                ranked, [each for each in reversed(ranked) if any(map(self.round.open_to, each))]
            )
            pairs = [pair for pair in pairs if tilt(*pair) > 0]
            pairs.sort(key=lambda pair: (len({*pair[1]} - {*pair[0]}), -tilt(*pair)))
            for source, target in first_and_some(pairs, PAIRS_MAX, self.round.random):
                self.shift(measure, source, target)

    def tilt(self, measure: Measure, source: Copyset, target: Copyset) -> float:
        """By how much more than the band the hosts of `source` are fuller. 0: nothing should move now."""
        going, new = [h for h in source if h not in target], [h for h in target if h not in source]
        if not self.takes(new):
            return 0.0
        if measure is self.round.by_copies:
            # Only towards what the copysets are due. Any other way would have to be undone in part.
            is_due = self.sets.excess(source) > 0 > self.sets.excess(target)
            return measure.mean * self.evens(source, target) / len(new) if is_due else 0.0
        high, low = (max, min) if self.wanted == 2 else (fmean, fmean)
        return high([*map(measure.share, going)]) - low([*map(measure.share, new)]) - measure.band

    def shift(self, measure: Measure, source: Copyset, target: Copyset) -> None:
        """Move ranges for as long as that pays, next to those that `target` has if possible."""
        border = self.sets.border(source, target)
        while len(self.round.plan.hosts) < self.round.most and self.tilt(measure, source, target) > 0:
            is_last = not border
            groups = self.sets.some(source, LOOKS_MAX) if is_last else [border.pop()]
            groups = [each for each in groups if self.sets.is_in(each, source) and self.is_free(each)]
            loose = [
                each for each in groups if self.groups[each].leader in target or not self.is_placed(each)
            ]
            # A leader that was placed stays, unless the target could get no range otherwise.
            if loose or not is_last or not {*source}.isdisjoint(target):
                groups = loose
            if (found := self.best_of(groups, target)) is not None:
                self.round.move(*found, "rebalance replicas")
                border += self.sets.neighbours(found[0])
            elif is_last:
                return

    def best_of(self, groups: list[GroupId], target: Copyset) -> tuple[GroupId, tuple[int, ...]] | None:
        best, found = 0.0, None
        for group in groups:
            if (after := self.may_go(group, target)) and (
                gain := self.benefit(self.groups[group], after)
            ) > best:
                best, found = gain, (group, after)
        return found
