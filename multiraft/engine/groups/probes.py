"""Latency as callers see it, measured on a few calls. The others pay one comparison.

Some of the measured calls may be traced, too: see traces.py.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final, cast

import trio

from multiraft.engine.groups.proposals import Waiter, listens
from multiraft.engine.groups.traces import Traces
from multiraft.engine.groups.waiters import QueryWaiter, TaskWaiter
from multiraft.interfaces import Clock
from multiraft.statistics import Histogram

if TYPE_CHECKING:
    from multiraft.engine.groups.group import Group

AT_ONCE: Final = 8
"""Calls that are measured at a time. With a single one, a call that waits for a quorum would hide how the
others fare."""

GAVE_UP: Final = TimeoutError("the caller stopped waiting for the outcome")


class Probe:
    """What was measured of one kind of call on a host.

    Attributes:
        free: How many more calls may be measured now.
        traces: Of proposals, if any may be traced.
    """

    __slots__ = ("clock", "free", "histogram", "traces")

    def __init__(self, clock: Clock, traces: Traces | None = None) -> None:
        self.clock = clock
        self.traces = traces
        self.free = AT_ONCE
        self.histogram = Histogram()


class _Measured:
    """The time between two moments of one call. Ends once, whatever happens."""

    __slots__ = ("_began", "_probe", "_trace")

    def __init__(self, probe: Probe, group: Group, waiter: Waiter) -> None:
        probe.free -= 1
        self._probe: Probe | None = probe
        self._trace = None if probe.traces is None else probe.traces.begin(group, waiter)
        self._began = probe.clock.now()

    def end(self, error: BaseException | None) -> None:
        probe, self._probe = self._probe, None
        if probe is not None:
            probe.free += 1
            if error is None:
                probe.histogram.add(probe.clock.now() - self._began)
            if self._trace is not None and probe.traces is not None:
                probe.traces.end(self._trace, error)


class _Ends:
    """A waiter with a `_measured` that ends when the waiter does."""

    __slots__ = ()
    _measured: _Measured

    def abort(self, reason: object) -> trio.lowlevel.Abort:
        self._measured.end(GAVE_UP)
        return cast("trio.lowlevel.Abort", super().abort(reason))  # type: ignore[misc]  # of the waiter beside it

    def resolve(self, value: object) -> None:
        self._measured.end(None)
        super().resolve(value)  # type: ignore[misc]  # likewise

    def fail(self, error: Exception) -> None:
        self._measured.end(error)
        super().fail(error)  # type: ignore[misc]  # likewise


class MeasuredTask(_Ends, TaskWaiter):
    """A `TaskWaiter` that is measured."""

    __slots__ = ("_measured",)

    def __init__(self, probe: Probe, group: Group) -> None:
        super().__init__()
        self._measured = _Measured(probe, group, self)


class MeasuredQuery(_Ends, QueryWaiter):
    """A `QueryWaiter` whose barrier is measured."""

    __slots__ = ("_measured",)

    def __init__(self, probe: Probe, group: Group, request: object) -> None:
        super().__init__(group, request)
        self._measured = _Measured(probe, group, self)


class MeasuredCall:
    """Anybody's waiter, measured."""

    __slots__ = ("_measured", "_waiter")

    def __init__(self, probe: Probe, group: Group, waiter: Waiter) -> None:
        self._waiter = waiter
        self._measured = _Measured(probe, group, self)

    @property
    def listening(self) -> bool:
        return listens(self._waiter)

    @property
    def hand_back(self) -> Callable[[], None] | None:
        """See `ProposalTable.hand_back`."""
        return self._hand_back if hasattr(self._waiter, "hand_back") else None

    def _hand_back(self) -> None:
        self.give_up()
        cast("Any", self._waiter).hand_back()

    def give_up(self) -> None:
        self._measured.end(GAVE_UP)

    def resolve(self, value: object) -> None:
        self._measured.end(None)
        self._waiter.resolve(value)

    def fail(self, error: Exception) -> None:
        self._measured.end(error)
        self._waiter.fail(error)
