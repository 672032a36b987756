"""Runs application functions within limits of time, and turns whatever they raise into an outcome.

This is never part of apply, so it may use a clock and differ between hosts.
"""

from __future__ import annotations

import traceback
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import closing
from math import inf
from time import perf_counter
from typing import Any, Final

import attrs
import trio

from multiraft.errors import StorageFailed
from multiraft.ranges.machine.keyspace import ReadFailed
from multiraft.ranges.machine.rations import PENALTY_S_MAX, TURN_S, Penalties, Turns
from multiraft.ranges.machine.safe_points import forget_partial_imports
from multiraft.ranges.machine.watchdog import TICKS_MIN, Interrupted, Watchdog
from multiraft.ranges.model.errors import TRACEBACK, Abort
from multiraft.ranges.model.functions import AnyFunction
from multiraft.ranges.model.item import Item, OverLimit
from multiraft.ranges.model.outcomes import ABORTED, FAILED, SLOW, Rejected
from multiraft.ranges.model.values import SCALARS, copied, dumps, unshared
from multiraft.types import GroupId

TICK_S: Final = 0.05
MESSAGE_MAX: Final = 1000
FRAMES_MAX: Final = 12
TRACEBACK_MAX: Final = 4000


@attrs.define
class Usage:
    """The runs of one function on one host."""

    calls: int = 0
    failures: int = 0
    seconds: float = 0.0


class Runner:
    """For one thread. It has no limits until `start`, which keeps a simulation repeatable.

    Attributes:
        limit_s: For one request on the event loop. Infinite in a worker.
    """

    def __init__(self) -> None:
        self.usage = defaultdict[str, Usage](Usage)
        self.host = "this host"
        """Its address, for errors."""
        self.turns, self.limit_s = Turns(), inf
        self._watchdog: Watchdog | None = None
        self._penalties: dict[str, Penalties] = {}
        self._slow_until: dict[str, float] = {}
        """Functions that were interrupted in an import, which blocks the loop for much longer."""
        self._loop: trio.lowlevel.TrioToken | None = None

    def start(self, limit_s: float) -> None:
        """Protect the current event loop until `close`."""
        self.limit_s, self._loop = limit_s, trio.lowlevel.current_trio_token()
        self._watchdog = Watchdog(min(max(limit_s / TICKS_MIN, 0.01), TICK_S))

    def close(self) -> None:
        if self._watchdog is not None:
            self._watchdog.close()

    def in_worker(self, job: Callable[[Runner], Any]) -> Any:
        """Return `job(runner)`, with a runner for the current thread."""
        runner = Runner()
        runner.usage, runner.host = self.usage, self.host
        if self._watchdog is None:
            return job(runner)
        with closing(Watchdog(TICK_S)) as runner._watchdog:
            return job(runner)

    def admits(self, group: GroupId, *, returns: bool = False) -> bool:
        """Whether a range may start a request on the event loop now. See `Turns.admits`."""
        return self.turns.admits(group, perf_counter(), returns)

    def _next_turn(self) -> None:
        self.turns.next_turn(perf_counter())

    @trio.lowlevel.enable_ki_protection  # Ctrl-C is for the application's main task
    def call(self, function: AnyFunction, item: Item, arguments: Sequence[Any]) -> Any:
        """Raises: Rejected, OverLimit, ReadFailed."""
        name, key, watchdog, began = function.name, item.key, self._watchdog, perf_counter()
        if self._slow_until and self._slow_until.get(name, 0.0) > began:
            raise Rejected(SLOW)
        turns, penalties = self.turns, self._penalties.get(name)
        if penalties is not None:
            if penalties.covers(turns.group, key, began):
                raise Rejected(SLOW)
            if began > penalties.until:
                del self._penalties[name]
        usage, failed_reads = self.usage[name], ReadFailed.count
        usage.calls += 1
        try:
            try:
                if arguments:  # the function may change them, and the request may run or be sent again
                    arguments = unshared(arguments)
                if watchdog is None:
                    result = function.run(item, *arguments)
                else:
                    limit_s = min(function.timeout_s, self.limit_s)
                    result = watchdog.run(function.run, item, arguments, limit_s, function.timeout_s)
                if ReadFailed.count != failed_reads:
                    raise StorageFailed("a read failed while the function ran")
                if item._touched is not None:
                    item._touch(())  # the function may have swallowed `OverLimit`
                if type(item._expires_ms) is not int or type(item._written_bytes) is not int:
                    raise TypeError("the private attributes of an Item must not be changed")
                return result if type(result) in SCALARS else _sendable(result)
            except Abort as abort:
                outcome = ABORTED, dumps(copied(abort.value))
        except (OverLimit, ReadFailed):
            raise
        except BaseException as error:
            raise self._failure(function, key, error, perf_counter() - began) from None
        finally:
            took_s = perf_counter() - began
            usage.seconds += took_s
            if self._loop is not None:
                if penalties is not None and took_s < self.limit_s / 2:
                    penalties.finished(key, began)
                before_s = turns.spent_s
                turns.spent_s += took_s
                if before_s < TURN_S / 10 <= turns.spent_s:  # not in every turn: it costs a system call
                    self._loop.run_sync_soon(self._next_turn)
        raise Rejected(*outcome)

    def _failure(self, function: AnyFunction, key: bytes, error: BaseException, took_s: float) -> Rejected:
        if not isinstance(error, Interrupted):
            text = describe(function.name, key, error)
        else:
            was_importing, may_move = forget_partial_imports(error), function.timeout_s > self.limit_s
            if was_importing and self._loop is not None:
                self._slow_until[function.name] = perf_counter() + PENALTY_S_MAX
            # Without a timeout, one long call says nothing about the next.
            elif may_move and function.timeout_s < inf:
                penalties = self._penalties.setdefault(function.name, Penalties())
                penalties.interrupted(self.turns.group, key, perf_counter(), self.limit_s)
            if may_move and not (was_importing and took_s >= function.timeout_s):
                return Rejected(SLOW)
            text = f"{function.name}({key!r:.100}) ran for more than timeout_s ({function.timeout_s:g} s)"
        self.usage[function.name].failures += 1
        return Rejected(FAILED, text + _traceback(error))


def _sendable(result: object) -> object:
    if type(result) is list and SCALARS.issuperset(map(type, result)):
        return result.copy()
    if (
        type(result) is dict
        and SCALARS.issuperset(map(type, result.values()))
        and {*map(type, result)} == {bytes}
    ):
        return result.copy()
    result = copied(result)
    dumps(result)  # some values survive one copy through CBOR but not a second one
    return result


def describe(name: str, key: bytes, error: BaseException) -> str:
    try:
        reason = f"{type(error).__name__}: {error}"
    except Exception:  # `__str__` is the application's code too
        reason = type(error).__name__
    return f"{name}({key!r:.100}) raised {reason}"[:MESSAGE_MAX].encode(errors="replace").decode()


def _traceback(error: BaseException) -> str:
    own = (__name__, Watchdog.__module__)
    frames = [
        each
        for each in traceback.walk_tb(error.__traceback__)
        if each[0].f_globals.get("__name__") not in own
    ]
    if len(frames) > FRAMES_MAX:
        del frames[FRAMES_MAX // 2 : -FRAMES_MAX // 2]
    lines = "".join(traceback.StackSummary.extract(iter(frames)).format())[-TRACEBACK_MAX:].rstrip()
    return lines and (TRACEBACK + lines).encode(errors="replace").decode()
