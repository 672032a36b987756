"""Where the time of a proposal went, for the few that are traced.

The stages report nothing, as they would have to look at each proposal. Instead every pass looks at the traced
proposals, between its groups' turns and the state machines, and notes how far each has come. So other
proposals cost nothing, and a moment is right to within a pass.

    queue    from the call until it was handed to raft
    leader   where another host leads: until the entry came back from there
    disk     until it was on the disk here
    peers    until enough others had it; on a follower: until it heard so
    apply    from then on, until the call returned

`disk` and `peers` go on side by side, and machines wait for the longer one.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

import attrs

from multiraft.engine.raft.core import RaftRole
from multiraft.engine.raft.quorum import INFINITE
from multiraft.interfaces import Clock, Tracer
from multiraft.types import Index

if TYPE_CHECKING:
    from multiraft.engine.groups.group import Group
    from multiraft.engine.groups.proposals import Waiter

AT_ONCE: Final = 64
"""Proposals that are traced at a time. Those above are not."""


class Traces:
    """The proposals of a host that are traced.

    Attributes:
        under_way: Those without an outcome.
        tracer: Gets them. None: no proposal is traced.
    """

    def __init__(self, clock: Clock, tracer: Tracer | None) -> None:
        self.under_way: dict[Trace, None] = {}
        self.tracer = tracer
        self._clock = clock

    def begin(self, group: Group, waiter: Waiter) -> Trace | None:
        """Trace what is about to be proposed with `waiter`, if the tracer wants it."""
        tracer = self.tracer
        if tracer is None or len(self.under_way) >= AT_ONCE:
            return None
        now = self._clock.now()
        context = tracer.context(now)
        if context is None:
            return None
        trace = Trace(group, waiter, context, now)
        self.under_way[trace] = None
        return trace

    def end(self, trace: Trace, error: BaseException | None) -> None:
        """It has an outcome, or nobody waits for it any more."""
        assert self.tracer is not None
        del self.under_way[trace]
        now = self._clock.now()
        stages = {name: (start, now if end is None else end) for name, start, end in trace.stages()}
        self.tracer.ended(trace.context, trace.group.id, trace.tries, (trace.began, now), stages, error)

    def look(self) -> None:
        """Once a pass, before machines are fed."""
        now = self._clock.now()
        for trace in self.under_way:
            trace.look(now)


@attrs.define(eq=False)
class Trace:
    """One proposal, and when it was seen at each stage."""

    group: Group
    waiter: Waiter
    context: object
    began: float
    tries: int = 0
    proposed: float | None = None
    placed: float | None = None
    stored: float | None = None
    agreed: float | None = None
    _entry: int = -1
    """Its number among the proposals of this host (proposals.py)."""
    _index: Index = 0

    def look(self, now: float) -> None:
        group = self.group
        if self.agreed is None:
            entry = group.proposals.entry_of(self.waiter, self._entry)
            if entry is not None:
                # It was proposed, perhaps once more after a change of leader: forget the stages seen before.
                self._entry, self.proposed, self.placed, self.stored = entry, now, None, None
                self.tries += 1
        if self.proposed is None:
            return
        log, leads = group.raft.log, group.raft.role is RaftRole.LEADER
        if self.placed is None:
            # What was appended in this pass is not on disk before the next one, so it is seen here.
            for run in log.unstable.runs:
                if run.origin == group.member_id and 0 <= self._entry - run.sequence < run.count:
                    self._index, self.placed = run.first + self._entry - run.sequence, now
            if self.placed is None:
                return
        if self.stored is None and log.unstable.offset > self._index:
            self.stored = now
        if self.agreed is None:
            enough = log.committed
            if leads:  # a slow disk here must not look like slow peers
                others = {member: progress.match for member, progress in group.raft.tracker.others}
                enough = max(enough, group.raft.tracker.acknowledged(others, INFINITE))
            if enough >= self._index:
                self.agreed = now

    def stages(self) -> Iterator[tuple[str, float, float | None]]:
        """Name, beginning and end of each that has begun; None: it goes on."""
        yield "queue", self.began, self.proposed
        if self.proposed is None:
            return
        if self.placed != self.proposed:
            yield "leader", self.proposed, self.placed
        if self.placed is None:
            return
        yield "disk", self.placed, self.stored
        if len(self.group.raft.progress) > 1:
            yield "peers", self.placed, self.agreed
        if self.stored is not None and self.agreed is not None:
            yield "apply", max(self.stored, self.agreed), None
