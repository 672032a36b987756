"""Results of large runs, on their way to those who wait for them.

A task that is woken runs in the next turn of trio's loop, together with all others that are, in any
order. Where one group has a thousand results at once, everybody else's frames and results wait for its
thousand tasks, at each of the turns that they take: two from a pass to the socket, two from a socket
to the inbox. So beside others results of large runs leave in pieces, and between two of them there are
passes without, in which the others get on. What the group proposes meanwhile waits until all its results
are out and who was woken last had a turn, and makes one run, as it would have otherwise.

It takes all three. Pieces without passes between them only spread the thousand tasks over as many turns
as the others need; and runs as small as the pieces cost the group more than the pauses do.

A group that is alone gets very many results in halves, and proposes in between. Its leader then runs the
tasks of one half while the other half is replicated, instead of idling for each round trip.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from multiraft.engine.groups.group import Group
from multiraft.engine.groups.host_state import HostState
from multiraft.types import GroupId

PIECE_WAITERS: Final = 256
"""Those of one group that are woken in a pass beside others: one to three milliseconds, with their turn. A
run that no more wait for is not large. Of each group: where many have large runs none of them is quiet, and
to have them wait for each other would cost a third of their throughput."""

PAUSE_PASSES: Final = 3
"""Passes between two pieces: about what a frame takes, out or in."""

HALVED_PIECES: Final = 3
"""A group that is alone gets more results than so many pieces in halves. Smaller runs would cost too much."""

COMPANY_TICKS: Final = 10
"""Ticks for which a group has company after another one was seen to have business."""


class Results:
    """The groups of a host with results to hand out."""

    def __init__(self, host: HostState) -> None:
        self._host = host
        self.piece = PIECE_WAITERS
        """Fewer in a simulator, whose groups never have that many."""
        self.groups: dict[Group, None] = {}
        """Those with large runs that were applied, until a pass after the last piece."""
        self._pause = 0
        """Passes left until the next piece."""
        self._latest: GroupId = 0
        """The first of the groups that had business last, and when that was."""
        self._latest_at = -COMPANY_TICKS
        self._company_until = 0

    def see(self, groups: Collection[Group], tick: int) -> None:
        """These groups have business in this pass. There is at least one."""
        first = next(iter(groups)).id
        if len(groups) > 1 or (first != self._latest and tick < self._latest_at + COMPANY_TICKS):
            self._company_until = tick + COMPANY_TICKS
        self._latest, self._latest_at = first, tick

    def has_company(self, tick: int) -> bool:
        return tick < self._company_until

    def hand_out(self, tick: int) -> None:
        """Called once a pass. Hand out each group's next piece, if one is due."""
        groups = self.groups
        for group in [*groups]:
            if not group.proposals.outcomes:
                self._done(group)
        if not self.has_company(tick):
            for group in [*groups]:
                count = len(group.proposals.outcomes or ())
                group.proposals.hand_out(count if count <= HALVED_PIECES * self.piece else count // 2)
                if not group.proposals.outcomes:
                    self._done(group)
        elif self._pause:
            self._pause -= 1
        elif groups:
            self._pause = PAUSE_PASSES
            for group in groups:
                group.proposals.hand_out(self.piece)
        if not groups:
            self._pause = 0

    def _done(self, group: Group) -> None:
        """The group may propose again in the next pass. By then all tasks that were woken have had their
        turn."""
        del self.groups[group]
        table = group.proposals
        table.outcomes = None
        if table.queued:
            self._host.mark_dirty(group)
