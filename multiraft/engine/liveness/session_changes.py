"""What the beginning and the end of a session mean for each of its groups, told to them in pieces.

Two hosts may share a hundred thousand groups. When their session ends nothing of it is believed from that
moment (`Session.over`), but to wake each of its groups takes a second, and to look after all of them that
then are awake, every tick, takes longer than a tick: beats would come too late, and end the next session,
and so on. So they are told in turn: no more than `TURNS_TICK_MAX` of them in a tick, in pieces between
which a pass looks at the clock. docs/liveness.md ("Waking many groups") says why that may be late.
"""

from __future__ import annotations

from collections import deque
from typing import Final

import attrs

from multiraft.engine.groups.group import Group
from multiraft.engine.groups.host_state import HostState
from multiraft.engine.liveness.attachments import Attachments
from multiraft.engine.liveness.sessions import Attachment, Question, Session
from multiraft.engine.raft.core import RaftRole
from multiraft.types import GroupId

TURNS_TICK_MAX: Final = 2000
"""Groups that are told in one tick interval: with what follows from it, some 30 ms of work of each host."""

PIECE_GROUPS: Final = 32
"""Groups between two looks at the clock."""

LOOKS: Final = 16
"""Groups that are looked at for each that may be told: most are led elsewhere, and cost little."""


@attrs.define(eq=False)
class Ending:
    """A session that is over, in whose books some groups still stand."""

    session: Session
    silent: bool
    """It ended because nothing was heard for an election timeout."""
    questions: list[Question]
    """The questions that it leaves without an answer."""


@attrs.define(eq=False)
class Opening:
    """A session that was opened, and groups that have a member on either side."""

    session: Session
    groups: list[GroupId]


class SessionChanges:
    """Sessions that opened or ended, and whose groups were not all told yet.

    Attributes:
        due: Somebody's turn is now.
    """

    def __init__(
        self,
        host: HostState,
        attachments: Attachments,
    ) -> None:
        self._host = host
        self._election_ticks = host.config.election_ticks
        self._groups = host.groups
        self._attachments = attachments
        self._endings: deque[Ending] = deque()
        self._openings: deque[Opening] = deque()
        self._turns = TURNS_TICK_MAX
        """How many groups may still be told in this tick interval."""
        self.due = False

    def _look(self) -> None:
        self.due = self._turns > 0 and bool(self._endings or self._openings)

    @property
    def attached(self) -> int:
        """Attachments here that stand in the books of sessions that are over."""
        return sum(len(ending.session.followed) for ending in self._endings)

    def ended(self, session: Session, silent: bool, questions: list[Question]) -> None:
        """The session is over, and its books are not empty."""
        self._endings.append(Ending(session, silent, questions))
        self._look()

    def opened(self, session: Session) -> None:
        """The session is open: leaders whose members are there are to wake up."""
        self._openings.append(Opening(session, list(session.peer.groups)))
        self._look()

    def tick(self) -> None:
        """A tick interval is over."""
        self._turns = TURNS_TICK_MAX
        for ending in self._endings:
            # Their groups go by it until it is their turn: the time since its last beat goes on.
            ending.session.silent += 1
        self.due = bool(self._endings or self._openings)

    def go_on(self, deadline: float) -> None:
        """Tell groups until `deadline`, and one piece at least. Only if one is `due`."""
        while self.due:
            piece = min(PIECE_GROUPS, self._turns)
            # A group hears that the old session is over before it hears that a new one is open.
            self._turns -= self._go_on_ending(piece) if self._endings else self._go_on_opening(piece)
            self._look()
            if self._host.clock.now() > deadline:
                break

    def _go_on_ending(self, count: int) -> int:
        ending = self._endings[0]
        session, questions = ending.session, ending.questions
        done = 0
        while done < count:
            if questions:
                self._attachments.ask_each([questions.pop()])
            elif session.followed:
                self._set_free(session, session.followed.popitem()[1])
            elif session.led:
                self._detach(session.led.popitem()[1], ending.silent)
            else:
                self._endings.popleft()
                break
            done += 1
        return done

    def _set_free(self, session: Session, group: Group) -> None:
        if group.attached_to is not session:
            return  # it has left since
        # Its time goes on from the last beat or message that was handled.
        self._host.wake(group)
        self._host.count_beats(group)
        group.attached_to = None
        group.attached_term = 0

    def _detach(self, attachment: Attachment, silent: bool) -> None:
        group, progress = attachment.group, attachment.progress
        raft = group.raft
        if group.failed is not None or raft.role is not RaftRole.LEADER or raft.term != attachment.term:
            return  # it has stepped down since, and then counts on nobody
        rested = not group.awake
        self._host.wake(group)
        if progress is None or progress.attachment is not attachment:
            return  # never counted; or the member has given its word again, in the session after this one
        progress.attachment = None
        if silent:
            progress.recent_active = False
            if rested:
                # Is there a quorum without it? Nobody was asked lately: look with the next tick. (One
                # that is awake asks all the time, and gives each a whole timeout to answer.)
                raft.election_elapsed = self._election_ticks - 1

    def _go_on_opening(self, count: int) -> int:
        opening = self._openings[0]
        groups = opening.groups
        done = 0
        for _ in range(LOOKS * count):
            if done == count:
                break
            if not groups or not opening.session.is_open:
                self._openings.popleft()
                break
            group = self._groups.get(groups.pop())
            if group is not None and group.raft.role is RaftRole.LEADER and group.failed is None:
                # Its heartbeats bring the attachment.
                self._host.wake(group)
                # One that is awake for long has been patient with those who were there before.
                group.state_since = self._host.ticks
                done += 1
        return done
