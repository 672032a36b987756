"""Where messages of a pass wait for its end: one list per peer and lane, so one frame each.

Grouping by host is what makes a thousand groups as cheap on the wire as one.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from multiraft.config import ENTRY_BYTES_MAX
from multiraft.interfaces import Transport
from multiraft.messages import (
    APPEND_ACK_FIELDS,
    APPEND_FIELDS,
    BEAT_ACK_FIELDS,
    BEAT_FIELDS,
    AppendAcks,
    Appends,
    BeatAcks,
    Beats,
    Envelope,
    HostMessage,
    Lane,
    MessageType,
    by_owner,
)
from multiraft.native import Table, new_table
from multiraft.types import GroupId

if TYPE_CHECKING:
    from multiraft.engine.liveness.sessions import Session

_LIVENESS = {
    MessageType.VOTE,
    MessageType.VOTE_RESP,
    MessageType.PRE_VOTE,
    MessageType.PRE_VOTE_RESP,
    MessageType.HEARTBEAT,
    MessageType.HEARTBEAT_RESP,
    MessageType.TIMEOUT_NOW,
}

BULK, LIVENESS, APPEND, PROPOSAL = range(4)

WAYS: list[int] = [
    LIVENESS
    if kind in _LIVENESS
    else {
        MessageType.APP: APPEND,
        MessageType.PROP: PROPOSAL,
    }.get(kind, BULK)
    for kind in MessageType
]
"""How a message leaves, by its type: one look-up for each message sent.

Liveness messages are small, and an election hangs on their being in time, so they never wait
behind appends. A list, because hashing an enum member is a Python call.
"""

PASSED_ON = (MessageType.READ_INDEX, MessageType.TRANSFER_LEADER)
"""Members pass this on in the name of the member it is about, so the host it comes from proves nothing. It
makes no promise either: anybody may ask."""

FRAME_MESSAGES_MAX = 1024
FRAME_BYTES_MAX = 512 * 1024
"""Weight of entries after which a frame is full. One message may weigh more by itself."""

BEAT_GROUPS_MAX = 8192
"""Groups in one message of beats: at most about 400 KB."""

REFUSALS_MAX = 1024
"""Refusals that are told again when a link is back. Older ones have long arrived."""

REFUSALS_AWAY_MAX = 1 << 16
"""The same while there is no link: none of these was told. Beyond that the oldest are forgotten, and who
waits for one hears of it when the leader changes."""

PIECE_GROUPS: Final = 128
"""Groups that are told at once that a link opened or broke: a millisecond of work."""


def pieces_of(groups: Iterable[GroupId]) -> list[list[GroupId]]:
    """Groups in pieces, between which a pass may end: two hosts may share a hundred thousand groups."""
    ids = list(groups)
    return [ids[start : start + PIECE_GROUPS] for start in range(0, len(ids), PIECE_GROUPS)]


@dataclass(eq=False, repr=False)
class Peer:
    """Another host, by address, with what this pass has for it."""

    address: str
    liveness: list[Envelope] = field(default_factory=list)
    beats: list[int] = field(default_factory=list)
    beat_acks: list[int] = field(default_factory=list)
    bulk: list[Envelope] = field(default_factory=list)
    bulk_bytes: int = 0
    appends: Table | None = None
    """Rows of the `Appends` in `bulk` that can still take more; None: there is none."""
    acks: Table | None = None
    """Likewise, of `AppendAcks`."""
    max_proposal_bytes: int = ENTRY_BYTES_MAX
    """The largest proposal that it takes, as it said last; unknown before that."""
    protocol: int = 0
    """The newest version of the protocol that it knows, as it said last; 0: it was never met."""
    connected: bool = False
    """Our bulk lane to it is open."""
    host_id: int = 0
    """Who answers there, while it is connected."""
    left_for: int = 0
    """The host that was last known here, if it was found at another address since."""
    misfit: bool = False
    """Some group lists a member at this address, but the host that answers is not that member's."""
    listed: bool = False
    """Some group lists a member here."""
    kept: bool = False
    """Keep the link although no group needs it: a host that moved may be found here."""
    groups: set[GroupId] = field(default_factory=set)
    """Groups that have a member there, or list one there that was found elsewhere."""
    idle: bool = False
    """No group had a member there, and nothing was sent there, since the last look."""
    lost: list[Envelope] = field(default_factory=list)
    """Bulk messages that the transport would not take."""
    refusals: deque[Envelope] = field(default_factory=deque)
    """The last refusals: of forwarded proposals, as somebody waits for each; and of whole members."""
    queued: bool = False
    session: Session | None = None
    """What the liveness lanes to and from it make together."""
    silent_since: float = 0.0
    """While no session is open: since when, by the host's clock."""
    liveness_lost: bool = False
    """The transport would not take something of the liveness lane."""
    lanes: set[Lane] = field(default_factory=set)
    """Our lanes to it that are open."""
    up: bool | None = None
    """Whether all our lanes to it are open. None: it is not known yet."""

    @property
    def is_heard(self) -> bool:
        """Whether it answers, as far as is known."""
        return self.session is not None and self.session.is_open

    def is_silent(self, tick: int) -> bool:
        """Whether it is not heard, or has left a probe unanswered."""
        return self.session is None or not self.session.is_open or self.session.is_overdue(tick)

    @property
    def is_elsewhere(self) -> bool:
        """The host that answers here may be at home in groups that look for it at another address."""
        return self.host_id != 0 and (self.misfit or not self.listed)

    def lane_up(self, lane: Lane) -> bool:
        """Our stream opened. Returns whether the host counts as up by that."""
        self.lanes.add(lane)
        if self.up or len(self.lanes) < len(Lane):
            return False
        self.up = True
        return True

    def lane_down(self, lane: Lane) -> bool:
        """Our stream broke, or could not be opened. Returns whether the host counts as down by that."""
        self.lanes.discard(lane)
        before, self.up = self.up, False
        return before is not False

    def add_bulk(self, item: Envelope) -> None:
        """Queue one message. What comes after it must not overtake it, so it ends the rows before."""
        self.bulk.append(item)
        self.appends = self.acks = None

    def keep_refusal(self, item: Envelope) -> None:
        """Remember what is to be told again when there is a link (again)."""
        self.refusals.append(item)
        most = REFUSALS_MAX if self.connected else REFUSALS_AWAY_MAX
        while len(self.refusals) > most:
            self.refusals.popleft()

    def open_appends(self) -> Table:
        rows = self.appends = new_table(APPEND_FIELDS, True)
        self.bulk.append((0, 0, Appends(rows)))
        return rows

    def open_acks(self) -> Table:
        rows = self.acks = new_table(APPEND_ACK_FIELDS, False)
        self.bulk.append((0, 0, AppendAcks(rows)))
        return rows

    def flush(self, transport: Transport) -> None:
        """Hand the pass's messages over. What the bulk lane refuses is left in `lost`."""
        self.queued = False
        if self.beats or self.beat_acks:
            self._coalesce()
        if self.liveness:
            items, self.liveness = self.liveness, []
            # Refused liveness messages are gone: the next tick makes new ones.
            for start in range(0, len(items), FRAME_MESSAGES_MAX):
                if not transport.send(self.address, Lane.LIVENESS, items[start : start + FRAME_MESSAGES_MAX]):
                    self.liveness_lost = True
        if self.bulk:
            self.flush_bulk(transport)

    def _coalesce(self) -> None:
        """Turn the rows into messages, each well within a frame: behind pulses, which must be in time."""
        beats, self.beats = self.beats, []
        acks, self.beat_acks = self.beat_acks, []
        step = BEAT_FIELDS * BEAT_GROUPS_MAX
        messages: list[HostMessage] = [
            Beats(beats[start : start + step]) for start in range(0, len(beats), step)
        ]
        step = BEAT_ACK_FIELDS * BEAT_GROUPS_MAX
        messages += [BeatAcks(acks[start : start + step]) for start in range(0, len(acks), step)]
        self.liveness += [(0, 0, message) for message in messages]

    def flush_bulk(self, transport: Transport) -> None:
        items, self.bulk = self.bulk, []
        self.bulk_bytes = 0
        self.appends = self.acks = None
        if not transport.send(self.address, Lane.BULK, items):
            self._send_apart(transport, items)

    def _send_apart(self, transport: Transport, items: list[Envelope]) -> None:
        """A link that one group has filled still takes the messages of the others."""
        shares = [*by_owner(items).values()] if self.connected else [items]
        for share in shares:
            if len(shares) == 1 or not transport.send(self.address, Lane.BULK, share):
                self.lost.extend(share)
