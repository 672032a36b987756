"""Linearizable reads on a leader: which wait, and what confirms them (thesis §6.4).

A read is answered with the commit index of the moment it arrived, once a quorum has said,
after that moment, that the leader still leads. Reads are numbered by a *position* of ours that
travels in heartbeats: a caller's own context may come back (a retry) and must not confirm
anything but the read it belongs to. One answer confirms its position and all before it.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import attrs

from multiraft.engine.raft.tracker import Tracker
from multiraft.types import Index, MemberId

__all__ = ["ReadQueue", "ReadRequest", "decode_position", "encode_position"]

_POSITION_BYTES = 8
_NOBODY: Final[dict[MemberId, int]] = {}
"""Who has acknowledged anything before the first read; never changed."""
_NOTHING: Final[dict[int, int]] = {}
"""What was sent before the first heartbeat of a lease; never changed."""


@attrs.define
class ReadRequest:
    """A read that waits. `sender` is the member that asked, which may be the leader itself."""

    position: int
    index: Index
    sender: MemberId
    context: bytes


def encode_position(position: int) -> bytes:
    """As the context of a heartbeat; empty for none."""
    return position.to_bytes(_POSITION_BYTES, "big") if position else b""


def decode_position(context: bytes) -> int:
    """0 for anything that is no position."""
    return int.from_bytes(context, "big") if len(context) == _POSITION_BYTES else 0


class ReadQueue:
    """Reads of one leadership, in order of arrival. Nothing is allocated before there is one.

    Attributes:
        postponed: (sender, context) of reads that arrived before the first commit of the term:
            until then the leader may not know of entries that were acknowledged before (§6.4).
    """

    __slots__ = ("_acknowledged", "_position", "_promised", "_sent_ticks", "_waiting", "postponed")

    def __init__(self) -> None:
        self._position = 0
        self._waiting: list[ReadRequest] | None = None
        self._acknowledged = _NOBODY
        self._sent_ticks: dict[int, int] = _NOTHING
        """When each numbered heartbeat was sent, oldest first, as long as a lease may count from it."""
        self._promised = _NOBODY
        """Per member: the first tick at which it may help to elect somebody else."""
        self.postponed: Sequence[tuple[MemberId, bytes]] = ()

    def clear(self) -> None:
        """The role changed: callers have to ask again, the postponed ones too.

        Positions go on counting, so that no answer to an old heartbeat can ever fit a new read.
        """
        self._waiting = None
        self._sent_ticks = _NOTHING
        self.postponed = ()
        self._acknowledged = self._promised = _NOBODY

    def postpone(self, sender: MemberId, context: bytes) -> None:
        self.postponed = [*self.postponed, (sender, context)]

    @property
    def waiting(self) -> bool:
        """Whether anybody waits for an answer."""
        return bool(self._waiting) or bool(self.postponed)

    @property
    def last_position(self) -> int:
        """Of the newest read that still waits; 0: none does."""
        return self._waiting[-1].position if self._waiting else 0

    def add(self, index: Index, sender: MemberId, context: bytes) -> int:
        """A read arrived while `index` was committed. Returns its position, to be beaten for."""
        self._position += 1
        if self._waiting is None:
            self._waiting = []
        self._waiting.append(ReadRequest(self._position, index, sender, context))
        return self._position

    def acknowledge(self, member: MemberId, position: int, tracker: Tracker) -> list[ReadRequest]:
        """`member` answered a heartbeat that named `position`. Returns reads confirmed by that.

        A position that was never given out is somebody's mistake and confirms nothing.
        """
        if not 0 < position <= self._position or position <= self._acknowledged.get(member, 0):
            return []
        if self._acknowledged is _NOBODY:
            self._acknowledged = {}
        self._acknowledged[member] = position
        return self._confirmed(tracker)

    def recheck(self, tracker: Tracker) -> list[ReadRequest]:
        """Who counts has changed. Returns reads that are confirmed now."""
        return self._confirmed(tracker)

    def _confirmed(self, tracker: Tracker) -> list[ReadRequest]:
        reached = tracker.acknowledged(self._acknowledged, self._position)
        waiting = self._waiting
        if not waiting or waiting[0].position > reached:
            return []
        done = len(waiting)
        while waiting[done - 1].position > reached:
            done -= 1
        confirmed = waiting[:done]
        del waiting[:done]
        return confirmed

    # --- leases ------------------------------------------------------------------------------

    def beat(self, tick: int, lease_ticks_max: int) -> int:
        """A heartbeat is sent to everybody at `tick`: number it, for `sent_at`."""
        self._position += 1
        if self._sent_ticks is _NOTHING:
            self._sent_ticks = {}
        sent = self._sent_ticks
        while sent and sent[next(iter(sent))] < tick - lease_ticks_max:
            del sent[next(iter(sent))]  # no lease counts from there any more
        sent[self._position] = tick
        return self._position

    def sent_at(self, position: int) -> int | None:
        """The tick at which the heartbeat of `position`, or the last one before it, was sent."""
        if position > self._position:
            return None  # never given out: somebody's mistake
        return next((tick for at, tick in reversed(self._sent_ticks.items()) if at <= position), None)

    def promise(self, member: MemberId, until: int) -> None:
        """`member` certainly helps to elect nobody else before tick `until`.

        Each member counts in its own way, and may have been restarted with other settings: its answer says
        for how long, and that counts from when it was asked (§6.4.1).
        """
        if until > self._promised.get(member, 0):
            if self._promised is _NOBODY:
                self._promised = {}
            self._promised[member] = until

    def leased(self, tick: int, tracker: Tracker) -> bool:
        """Whether a quorum helps to elect nobody else at `tick`."""
        return tracker.acknowledged(self._promised, tick + 1) > tick
