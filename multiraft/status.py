"""What groups and hosts tell of themselves: frozen objects, as of one moment."""

from __future__ import annotations

import enum
from collections.abc import Mapping
from typing import Literal

import attrs

from multiraft.types import GroupId, Index, Member, MemberId, Term


@attrs.frozen
class PeerStatus:
    """How far the leader knows one member to be."""

    match: Index
    """The last index that it is known to have on disk."""
    next: Index
    """What is to be sent to it next."""
    state: str
    """`probe`, `replicate` or `snapshot`."""
    active: bool
    """It was heard from lately."""


@attrs.frozen
class StagingStatus:
    """Why a staging member is not promoted yet, as its leader sees it."""

    match: Index
    """The last index it is known to have on disk."""
    needed: Index
    """What it needs to have now to count as caught up."""
    caught_up_for_s: float
    """How long it has been caught up without a break."""
    reason: str
    """What it, or the leader, is waiting for."""


@attrs.frozen
class GroupStatus:
    """A group as this host sees it, at one moment."""

    id: GroupId
    member_id: MemberId
    """Of this host's member."""
    term: Term
    leader: Member | None
    """Who leads in this term, as far as this host knows."""
    role: str
    """This member's part in the term: `follower`, `pre_candidate`, `candidate` or `leader`."""
    commit: Index
    """The last index that is known to be committed."""
    applied: Index
    """The last index that the state machine here has."""
    first_index: Index
    """Where the log here begins: below there is a snapshot."""
    last_index: Index
    last_term: Term
    """Of the entry at `last_index`. The log with the highest (last_term, last_index) has the most."""
    snapshot_index: Index
    """Where the newest snapshot stands."""
    members: Mapping[MemberId, Member]
    version: Index
    """Of the members: the index of the last configuration change applied here; 0: none was."""
    frozen: GroupId | None = None
    """The group that this one is about to be taken into: until that is decided, calls wait. None: no merge is
    under way."""
    progress: Mapping[MemberId, PeerStatus] = attrs.field(factory=dict)
    """Empty unless this host leads the group."""
    staging: Mapping[MemberId, StagingStatus] = attrs.field(factory=dict)
    """Staging members; empty unless this host leads the group."""
    at_rest: bool = False
    """It has no business here and costs nothing: its leader's host vouches for it, or it leads with nothing
    under way."""
    failed: str | None = None
    """Why the group is stopped here; None: it runs."""
    generation: int = 0
    """0, or a random number since `force_new_group` or `restore_group`; the same on all members."""
    warnings: tuple[str, ...] = ()
    """What was seen since the host was opened that somebody should look after, up to 16; newest last."""


@attrs.frozen
class SnapshotInfo:
    """A snapshot that was taken: its file, and where in the log it stands."""

    path: str
    index: Index
    term: Term
    bytes: int


TROUBLES_MAX = 100
"""Groups that are named as not well, the worst first. All are counted."""


RANGES_MAX = 1000
"""Of ids of groups that are not well."""


class Trouble(enum.IntEnum):
    """What a group lacks, the worst first."""

    NO_LEADER = 0
    """It answers nothing, as far as this host knows."""
    STOPPED = 1
    """This host's member failed; others go on."""
    AT_RISK = 2
    """A member is missing, and one more voter that is lost stops the group."""
    UNDER_REPLICATED = 3
    """A member is missing, or far behind."""
    BEHIND = 4
    """This host's member has not caught up."""


@attrs.frozen
class GroupTrouble:
    """One group that is not well."""

    group: GroupId
    what: Trouble
    """The worst of it."""
    since_s: float | None
    """Without a leader: for how long."""
    missing: tuple[str, ...]
    """Addresses of its members that are not heard, or far behind."""


@attrs.frozen
class TroubleRange:
    """Groups with neighbouring ids that are not well in the same way."""

    what: Trouble
    first: GroupId
    last: GroupId


@attrs.frozen
class HostShare:
    """What a host carries of the groups that are on the host that was asked."""

    address: str
    copies: int
    leading: int
    silent_s: float | None
    """For how long it was not heard. None: it is heard, or is the one that was asked."""
    refused: str | None = None
    """Why it is not heard although it runs: its certificate has expired, or it does not reach this host, for
    instance. None: otherwise."""


@attrs.frozen
class HostHealth:
    """How the groups of a host are, as that host knows. Leaders know best: for the whole, ask several."""

    groups: int
    without_leader: int
    without_leader_s: float
    """The longest wait."""
    stopped: int
    at_risk: int
    """Groups that lack a member, and stop when one more voter is lost."""
    under_replicated: int
    """Groups that lack a member, those at risk among them."""
    behind: int
    hosts: tuple[HostShare, ...]
    """This one, and all with members of its groups, by address."""
    worst: tuple[GroupTrouble, ...]
    """The worst first, 100 at most."""
    ranges: tuple[TroubleRange, ...]
    """All that are not well, up to 1,000 ranges."""
    lags: Mapping[float, int]
    """Of groups led here: members by how many entries they lack at the most, each counted once."""
    lag_entries: int
    """What all of them lack together."""
    disk: str | None = None
    """Why the host takes no writes: its disk is full; with what to do. None: there is room."""
    serves_nothing: str | None = None
    """Why the host's program answers no requests yet, or no more, however its groups are. None: it does."""
    clock_outliers: Mapping[str, float] = attrs.field(factory=dict)
    """Hosts whose wall clock disagrees with the majority: seconds ahead (negative: behind), by address."""
    stalled: str | None = None
    """Which storage of this host has stopped responding. None: all of it works."""
    stalled_peers: tuple[str, ...] = ()
    """Addresses of other hosts that report stalled storage."""
    certificates: Mapping[str, float] = attrs.field(factory=dict)
    """Seconds until each certificate file expires, by setting such as `tls.cert`. Negative: it has."""
    warnings: tuple[str, ...] = ()
    """What an operator should fix, such as expiring certificates or ports without credentials."""
    directory: HostHealth | None = None
    """The directory group's share of the counts above, or None if this host has no such group."""

    @property
    def verdict(self) -> Literal["healthy", "degraded", "failing"]:
        """In a word: `failing`: groups answer nothing, or are stopped, or the host is stalled or not serving.
        `degraded`: some lack a copy, the disk is full, a peer is stalled, a clock is wrong, or this host's
        certificate has expired."""
        if self.without_leader or self.stopped or self.serves_nothing or self.stalled:
            return "failing"
        degraded = self.under_replicated or self.behind or self.disk or self.clock_outliers
        expired = any(left <= 0 for name, left in self.certificates.items() if name.endswith(".cert"))
        return "degraded" if degraded or expired or self.stalled_peers else "healthy"


@attrs.frozen
class GroupLoad:
    """What one group did in a short while."""

    group: GroupId
    leader: str | None
    """The address of its leader's host."""
    writes_per_s: float
    """Entries committed."""
    bytes_per_s: float
    """What they weigh in the log here."""
    lag: int
    """Entries that the slowest member lacks; 0 where this host does not lead."""
