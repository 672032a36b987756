"""One budget for the log of a host: when each group is looked at, and what it gives up then. No I/O.

Snapshot intervals bound the log of one group, but thousands of groups reach theirs only after days. So the
host also goes by the age of entries. Age is measured in the weight that was written after them, where a
record weighs its bytes and a fixed amount for the memory and the restart time that it costs.

The groups are visited in rounds. A visit drops the entries that are older than `KEPT_PART` of the budget,
after a snapshot if necessary. A round advances with the writes, and takes `ROUND_PART` of the budget. So the
work per write is even, and no entry gets older than the sum of the two. The rest of the budget is for the
segments at the two ends of the log, which are partly empty.

Old entries stay all the same if a member lacks them and the state is larger (`SparedEntries`). The collector
copies them forward, so they take their room from the others and do not lengthen the log. They do not stay if
applying them would take much longer than copying that state (`Replays`).

A full disk is a budget of zero.
"""

from __future__ import annotations

from collections import Counter, deque
from enum import Enum, auto
from typing import Final

import attrs

from multiraft.types import GroupId, Index

KEPT_PART: Final = 0.25
"""Younger entries stay, for a member that was away for a moment."""
SPARED_PART: Final = 0.25
"""Older entries that stay for members that lack them. At worst, copying them makes the log write half as much
again."""
ROUND_PART: Final = 0.5
"""A longer round takes fewer snapshots, and leaves more to replay after a restart."""
VISITS_MAX: Final = 256
"""In one tick: a few milliseconds."""
REST_TIMEOUTS: Final = 10
"""Election timeouts between two rounds that can free nothing of a log that is over its budget."""

SNAPSHOT_WEIGHT: Final = 4096
"""The cost of the smallest snapshot. Lighter logs are cheaper to copy, which the log's collector does."""
REWRITE_TIMES: Final = 2
"""A snapshot may write this multiple of the weight that it frees."""
MEMBER_TIMES: Final = 2
"""Beyond this multiple of the budget, the log is not kept for a member that a snapshot serves as well."""
FULL_DISK_BYTES: Final = 1 << 20
"""On a full disk, so much log is worth any snapshot that fits."""

COPY_S: Final = 0.025
COPY_BYTES_PER_S: Final = 8 << 20
"""What it is taken to cost to write, send and restore a snapshot: a few syncs, and its bytes at this rate.
Links are not measured, so it is low: at half of it, a copy is still no slower than the replay it replaces."""
REPLAY_TIMES: Final = 2
"""A copy is much quicker than a replay that takes this multiple of its time."""
REPLAY_S: Final = 4.0
"""A returning host replays for so long, in all its groups together, although copies would be much quicker.
So a short outage copies nothing, whatever is wrong with the estimate of a copy."""
UNTOLD_REPLAY_S: Final = 2 * REPLAY_S
"""The same for a state of unknown size, where the estimate is a guess."""

OWN_ENTRIES_MIN: Final = 4
OWN_ENTRIES_MAX: Final = 1000
OWN_ENTRY_WEIGHT: Final = 4096
"""A group keeps one of Raft's own entries behind its last proposal for so much of its share of the budget.
They weigh about a tenth of that."""

LOGGED_BYTES_MAX: Final = 16 << 10
LOGGED_PART: Final = 0.125
"""States up to that size are written into the log, as long as all together stay within this part of it."""
CAPTURED_BYTES: Final = 32 << 20
CAPTURE_S: Final = 0.025
"""The snapshots under way may hold so much memory, and take so long in threads that others need too. Twice
as long while the log is over its budget."""

OWN_INTERVAL: Final = "its snapshot interval is set"
OWN_TAIL: Final = "its snapshot_keep_entries is set"
NO_SNAPSHOTS: Final = "its state machine cannot take or restore snapshots"
LARGE_STATE: Final = "its state is much larger than its log"
NO_ROOM: Final = "its snapshot would not fit on the disk"
UNAPPLIED: Final = "its entries are not applied yet"
MEMBER: Final = "a member is catching up"
READER: Final = "its entries are being read"
STOPPED: Final = "it is stopped"
BUSY: Final = "its snapshot is waiting or being written"
BEHIND: Final = "the host's snapshots take too long to keep up with the writes"


@attrs.frozen
class GroupLogFacts:
    """What decides about one group that has old entries."""

    base: Index
    """The entries up to here are gone."""
    old: Index
    """The last of the old entries."""
    applied: Index
    covered: Index
    """The entries up to here can go without another snapshot."""
    own_tail: int
    """`snapshot_keep_entries` if the program has set it, else 0."""
    member_needs: Index
    """A member lacks the entries above this, and they are worth keeping."""
    reader_needs: Index
    """A reader of `entries` has asked for those above this of late."""
    weight: int
    """Of the entries that another snapshot would cover."""
    state_bytes: int
    """What that snapshot would write, going by the last one."""
    obstacle: str | None
    """Why the budget may not ask for one."""


class Step(Enum):
    KEEP = auto()
    CUT = auto()
    """Drop entries that the last snapshot covers."""
    SNAPSHOT = auto()
    """Take a snapshot, then drop entries."""


@attrs.frozen
class Decision:
    step: Step
    index: Index
    """The entries up to here are to go."""
    reason: str | None
    """Why old entries stay. None: none do, or too few to matter."""


def decide(facts: GroupLogFacts, free_bytes: int | None) -> Decision:
    """`free_bytes` is the room on a full disk, and None while it is not full."""
    index, reason = facts.old, None
    for limit, why in (
        (facts.applied, UNAPPLIED),
        (facts.applied - facts.own_tail, OWN_TAIL),
        (facts.member_needs, MEMBER),
        (facts.reader_needs, READER),
    ):
        if limit < index:
            index, reason = limit, why
    if index > max(facts.base, facts.covered):
        obstacle = facts.obstacle or _why_too_large(facts, free_bytes)
        if facts.weight >= SNAPSHOT_WEIGHT:
            if obstacle is None:
                return Decision(Step.SNAPSHOT, index, reason)
            reason = obstacle
        index = facts.covered
    return Decision(Step.CUT if index > facts.base else Step.KEEP, index, reason)


def _why_too_large(facts: GroupLogFacts, free_bytes: int | None) -> str | None:
    if free_bytes is None:
        return LARGE_STATE if facts.state_bytes > REWRITE_TIMES * facts.weight else None
    # A file that does not fit would take the last room for a while, and free none.
    if facts.state_bytes and facts.state_bytes >= free_bytes // 2:
        return NO_ROOM
    return LARGE_STATE if facts.weight < min(FULL_DISK_BYTES, 2 * facts.state_bytes) else None


def frees_enough(*, freed: int, weight: int, hurries: bool, budget: int, groups: int) -> bool:
    """Whether dropping so much of a group's log, which has `weight`, is worth a snapshot or a record.

    A host that cannot get within its budget, because of long tails, visits each group several times a second.
    That must cost no more than the rounds that its writes call for.
    """
    least = max(SNAPSHOT_WEIGHT, ROUND_PART * budget / groups if hurries else 0)
    return freed >= min(weight / 2, least)


def own_entries_max(budget: int, groups: int) -> int:
    """How many of Raft's own entries a group keeps for readers, behind its last proposal."""
    return max(OWN_ENTRIES_MIN, min(OWN_ENTRIES_MAX, budget // groups // OWN_ENTRY_WEIGHT))


def waits_for_member(*, lacks: int, state_bytes: int, weight: int, budget: int) -> bool:
    """Whether a log of `weight` is kept for a connected member that `lacks` so much of one group's.

    A member may be slower than the writes for ever. But one that lacks less than the state would gain
    nothing from another snapshot, and might never catch up.
    """
    return weight <= MEMBER_TIMES * budget or lacks <= max(SNAPSHOT_WEIGHT, REWRITE_TIMES * state_bytes)


def logged_bytes_max(budget: int, groups: int) -> int:
    """The largest state that rides in the log. The smallest always do: a file would take more room."""
    return max(256, min(LOGGED_BYTES_MAX, int(LOGGED_PART * budget) // groups))


def share_of_spared(budget: int, groups: int, state_bytes: int) -> int:
    """The weight that a group may keep for a member that may lack it, and may just as well not."""
    return min(state_bytes // 4, int(SPARED_PART * budget) // (2 * groups))


@attrs.frozen
class _Claim:
    old: Index
    weight: int
    rank: int


class SparedEntries:
    """A member that lacks one entry that is gone needs the whole state. This decides which entries stay.

    They must weigh no more than the state, and all groups share `SPARED_PART` of the budget for them. Those
    that save the most bytes for their weight come first, so one large state outranks thousands of tiny ones.
    Those that the member probably has by now come last. A group that is pushed out finds that at its next
    claim.
    """

    def __init__(self) -> None:
        self._claims: dict[GroupId, _Claim] = {}
        self._weights: Counter[int] = Counter()
        """Of the claims, by rank: the number of times that their entries can double within their state."""

    def claim(
        self,
        group: GroupId,
        old: Index,
        *,
        weight: int,
        lacks: int,
        state_bytes: int,
        budget: int,
        is_doubtful: bool = False,
    ) -> bool:
        """Whether a group without a claim may keep its old entries up to `old`, which have `weight`.

        `lacks`: the weight of all that the member lacks, young entries included.
        `is_doubtful`: its host is back, and only the leader knows whether it has caught up.
        """
        if lacks > state_bytes:
            return False
        rank = 0 if is_doubtful else (state_bytes // max(1, lacks)).bit_length()
        ahead = sum(each for other, each in self._weights.items() if other >= rank)
        if ahead + weight > SPARED_PART * budget:
            return False
        self._claims[group] = _Claim(old, weight, rank)
        self._weights[rank] += weight
        return True

    def release(self, group: GroupId) -> Index:
        """End the group's claim. Returns up to where its entries were old; 0: it had none."""
        claim = self._claims.pop(group, None)
        if claim is None:
            return 0
        self._weights[claim.rank] -= claim.weight
        return claim.old


def copy_seconds(state_bytes: int, measured_s: float) -> float:
    """How long a member takes to get the state. `measured_s`: the steps of that which this host has timed."""
    return COPY_S + max(state_bytes / COPY_BYTES_PER_S, measured_s)


class Replays:
    """A few bytes of entries can take minutes to apply. This decides which an absent host is not to replay.

    It will need about as long for them as this host has. A group's replay is too long if a copy is much
    quicker, and the other such groups have left too little of `REPLAY_S`. So all replays together take at
    most that (or `UNTOLD_REPLAY_S`), and `REPLAY_TIMES` as long as copying everything.
    """

    def __init__(self) -> None:
        self._seconds: dict[GroupId, float] = {}
        """The replay of what this host has applied since the other left."""
        self._shares: dict[GroupId, float] = {}
        """The replays that stay although a copy is much quicker."""
        self._shared_s = 0.0
        """Their sum."""
        self._cut_s: dict[GroupId, float] = {}
        """How long a replay was when its log was last to be cut for it."""

    def add(self, group: GroupId, seconds: float) -> bool:
        """The group has applied for so much longer. Returns whether it is worth a look.

        A cut may leave the entries, for example for another member. The next one then waits until the replay
        has doubled, so that few snapshots are taken in vain.
        """
        total_s = self._seconds[group] = self._seconds.get(group, 0.0) + seconds
        return total_s > max(REPLAY_TIMES * COPY_S, 2 * self._cut_s.get(group, 0.0))

    def is_too_long(self, group: GroupId, copy_s: float, allowed_s: float = REPLAY_S) -> bool:
        """Whether the group's entries are to go. If not, it may take a share of `allowed_s`."""
        replay_s = self._seconds.get(group, 0.0)
        if replay_s <= REPLAY_TIMES * copy_s:
            return False
        self._shared_s -= self._shares.pop(group, 0.0)
        if self._shared_s + replay_s > allowed_s:
            return True
        self._shares[group] = replay_s
        self._shared_s += replay_s
        return False

    def note_cut(self, group: GroupId) -> None:
        """The group's log is about to be cut, because its replay is too long."""
        self._cut_s[group] = self._seconds[group]

    def forget(self, group: GroupId) -> None:
        self._shared_s -= self._shares.pop(group, 0.0)
        self._seconds.pop(group, None)
        self._cut_s.pop(group, None)


class Costs:
    """Says how many snapshots may be under way at once: hundreds of small ones, or two large ones.

    Each takes a share of a window of 1. Its cost shows only when it is taken, so the share is a guess,
    from the group's last state and from the host's recent snapshots.
    """

    SHARE_MAX: Final = 0.5
    DECAY: Final = 0.75
    """Some twenty cheap snapshots make up for a costly one."""

    def __init__(self) -> None:
        self.hurries = False
        """The log is over its budget."""
        self._recent = self.SHARE_MAX

    def note(self, state_bytes: int, seconds: float) -> None:
        """A snapshot took so long in its machine's `sync` and `snapshot`, and in making its chunks."""
        window_s = 2 * CAPTURE_S if self.hurries else CAPTURE_S
        share = max(state_bytes / CAPTURED_BYTES, seconds / window_s, self.DECAY * self._recent)
        self._recent = min(self.SHARE_MAX, share)

    def share(self, state_bytes: int) -> float:
        return min(self.SHARE_MAX, max(1 / VISITS_MAX, state_bytes / CAPTURED_BYTES, self._recent))


class Pace:
    """Spreads the visits of a round over the writes, and hurries while the log is over its budget.

    Attributes:
        settled: A place in the log. Every group was visited when the entries before it were old, so what is
            left there will stay for a while, and is worth copying.
    """

    def __init__(self, election_ticks: int) -> None:
        self.settled = 0
        self._election_ticks = election_ticks
        self._written = 0
        self._owed = 0.0
        """Visits that the writes have called for."""
        self._visits = 0
        self._marks: deque[tuple[int, int]] = deque()
        """For each tick of the last round: the visits before it, and its `horizon`."""
        self._fruitless = 0
        """Visits since one has dropped anything."""
        self._rest_ticks = 0

    def due(self, *, weight: int, written: int, budget: int, groups: int) -> int:
        """How many groups to visit in this tick. `written` is all that the log has ever taken."""
        fresh, self._written = written - self._written, written
        if weight <= KEPT_PART * budget:
            self._owed = 0.0
            return 0
        self._owed = min(groups, self._owed + groups * fresh / max(1, ROUND_PART * budget))
        if self._fruitless >= groups:
            self._rest_ticks += 1
            if self._rest_ticks >= self._election_ticks * (REST_TIMEOUTS if budget else 1):
                self._fruitless = self._rest_ticks = 0
        hurries = weight > budget and self._fruitless < groups
        return min(VISITS_MAX, groups if hurries else int(self._owed))

    def visited(self, *, count: int, fruitful: bool, horizon: int, groups: int) -> None:
        """So many groups were visited, for their entries before the place `horizon`."""
        if not count:
            return
        self._owed = max(0.0, self._owed - count)
        self._fruitless = 0 if fruitful else self._fruitless + count
        self._marks.append((self._visits, horizon))
        self._visits += count
        while self._marks and self._marks[0][0] + groups <= self._visits:
            self.settled = self._marks.popleft()[1]
