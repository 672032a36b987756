"""Runs application functions within limits of time, and turns whatever they raise into an outcome.

This is never part of apply, so it may use a clock and differ between hosts.
"""

from __future__ import annotations

import threading
import traceback
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from math import inf
from time import perf_counter
from typing import Any, Final

import attrs
import trio

from multiraft.database_errors import TRACEBACK, Abort
from multiraft.errors import StorageFailed
from multiraft.ranges.machine.keyspace import ReadFailed
from multiraft.ranges.machine.rations import TURN_S, Pace, Turns
from multiraft.ranges.machine.safe_points import forget_partial_imports
from multiraft.ranges.machine.watchdog import TIMEOUT_S_MAX, Interrupted, Watchdog
from multiraft.ranges.model.functions import AnyFunction
from multiraft.ranges.model.item import Item, OverLimit
from multiraft.ranges.model.outcomes import ABORTED, FAILED, SLOW, Rejected
from multiraft.types import GroupId
from multiraft.values import SCALARS, copied, dumps, unshared

TICK_S: Final = 0.05
HOLD_FACTOR, HOLD_S = 1.25, 1.0
"""A function can hold a host for so many times its timeout and so much more, as the watchdog is late."""
SHORT_FACTOR: Final = 4
"""So many times the limit of a quick run are an election timeout."""
ALARM_FACTOR: Final = SHORT_FACTOR / 2
"""A call that blocks the loop is announced after each half of an election timeout, so before any failover."""
ALARMED_FACTOR: Final = 3 * SHORT_FACTOR
"""An announcement holds for three election timeouts: a deposed leader proposes its calls again afterwards."""
OTHER_FIRST_RUN_S: Final = 2.0
"""How long a first run waits for that of another function, which may share its cache or be endless."""
DIVERTED_S: Final = 10.0
MESSAGE_MAX: Final = 1000
FRAMES_MAX: Final = 12
TRACEBACK_MAX: Final = 4000


@attrs.define
class Usage:
    """The runs of one function on one host."""

    calls: int = 0
    failures: int = 0
    seconds: float = 0.0


class Diverted(Rejected):
    """The function has to run in a worker. `untried`: its name, if one quick run would end that."""

    def __init__(self, untried: str | None) -> None:
        super().__init__(SLOW)
        self.untried = untried


class Runner:
    """For one thread. It has no limits until `start`, which keeps a simulation repeatable.

    Attributes:
        limit_s: After this, a request on the event loop starts no further call. Infinite in a worker.
        on_blocked: Gets the name of a function that is blocking the event loop, repeatedly and in another
            thread. Other hosts need it for `blocks_a_peer`.
    """

    def __init__(self) -> None:
        self.usage = defaultdict[str, Usage](Usage)
        self.host = "this host"
        """Its address, for errors."""
        self.turns, self.limit_s = Turns(), inf
        self._watchdog: Watchdog | None = None
        self._quick_s = inf
        self.on_blocked: Callable[[str], None] = lambda _name: None
        self._last_called: AnyFunction | None = None
        self.on_trial: set[str] = set()
        """Functions that are being run only to time them."""
        self._diverted_at = -inf
        self._paces: dict[str, Pace] = {}
        self._first_runs: dict[str | None, threading.Lock] = {}
        self._loop: trio.lowlevel.TrioToken | None = None

    def start(self, limit_s: float) -> None:
        """Protect the current event loop until `close`."""
        self.limit_s, self._loop = limit_s, trio.lowlevel.current_trio_token()
        self._watchdog, self._quick_s = Watchdog(TICK_S, ALARM_FACTOR * limit_s, self._announce), limit_s

    def _announce(self) -> None:
        if (function := self._last_called) is not None and not function._is_ours:
            self.on_blocked(function.name)

    def blocks_a_peer(self, function: AnyFunction) -> None:
        """Run a function in workers while it blocks another host.

        That host's callers fail over with the same call, and two blocked hosts can be a quorum.
        """
        pace = self._paces.setdefault(function.name, Pace(is_ours=function._is_ours))
        pace.blocks_a_peer(perf_counter() + ALARMED_FACTOR * self._quick_s)

    def close(self) -> None:
        if self._watchdog is not None:
            self._watchdog.close()

    def in_worker(self, job: Callable[[Runner], Any]) -> Any:
        """Return `job(runner)`, with a runner for the current thread."""
        runner = Runner()
        runner.usage, runner.host = self.usage, self.host
        if self._watchdog is None:
            return job(runner)
        runner._paces, runner._first_runs, runner._quick_s = self._paces, self._first_runs, self._quick_s
        with closing(Watchdog(TICK_S)) as runner._watchdog:
            return job(runner)

    def admits(self, group: GroupId, *, returns: bool = False) -> bool:
        """Whether a range may start a request on the event loop now. See `Turns.admits`."""
        return self.turns.admits(group, perf_counter(), returns)

    def switch(self, group: GroupId) -> None:
        """Count the following calls for this range. Any of its replicas may run them."""
        self.turns.switch(group)

    def has_diverted(self) -> bool:
        """Whether locks may be those of calls that were `Diverted`."""
        return perf_counter() < self._diverted_at + DIVERTED_S

    def _next_turn(self) -> None:
        self.turns.next_turn(perf_counter())

    @trio.lowlevel.enable_ki_protection  # Ctrl-C is for the application's main task
    def call(self, function: AnyFunction, item: Item, arguments: Sequence[Any]) -> Any:
        """Raises: Rejected, OverLimit, ReadFailed."""
        name, key, watchdog, first_run = function.name, item.key, self._watchdog, None
        pace = self._paces.get(name) or self._paces.setdefault(name, Pace(is_ours=function._is_ours))
        if self._loop is not None:
            if not pace.is_quick:
                now = self._diverted_at = perf_counter()
                raise Diverted(None if now < pace.until else name)
            self._last_called = function
        elif watchdog is not None and not pace.has_run:
            first_run = self._await_first_run(function, pace)
        turns, began = self.turns, perf_counter()
        usage, failed_reads = self.usage[name], ReadFailed.count
        usage.calls += 1
        try:
            try:
                if arguments:  # the function may change them, and the request may run or be sent again
                    arguments = unshared(arguments)
                if watchdog is None:
                    result = function.run(item, *arguments)
                else:
                    result = watchdog.run(function.run, item, arguments, function.timeout_s)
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
            raise self._failure(function, key, error) from None
        finally:
            took_s = perf_counter() - began
            usage.seconds += took_s
            if took_s >= self._quick_s or not pace.is_quick:
                self._note_run(function, pace, took_s)
            if first_run is not None:
                first_run.close()
            if self._loop is not None:
                before_s = turns.spent_s
                turns.spent_s += took_s
                if before_s < TURN_S / 10 <= turns.spent_s:  # not in every turn: it costs a system call
                    self._loop.run_sync_soon(self._next_turn)
        raise Rejected(*outcome)

    def _await_first_run(self, function: AnyFunction, pace: Pace) -> ExitStack | None:
        """No other run may see a cache that the first has half filled. The first gets locks to release."""
        with ExitStack() as held:
            for name, wait_s in ((function.name, _longest_s(function)), (None, OTHER_FIRST_RUN_S)):
                lock = self._first_runs.setdefault(name, threading.Lock())
                if lock.acquire(timeout=min(wait_s, threading.TIMEOUT_MAX)):
                    held.callback(lock.release)
                if pace.has_run:
                    return None
            return held.pop_all()

    def _note_run(self, function: AnyFunction, pace: Pace, took_s: float) -> None:
        if pace.is_quick and self._watchdog is not None:
            took_s -= self._watchdog.suspended_s()
        if took_s < self._quick_s:
            pace.ran_quickly(perf_counter())
        else:
            on_loop, timed_out = self._loop is not None, took_s >= function.timeout_s
            is_short = on_loop and not timed_out and took_s < SHORT_FACTOR * self._quick_s
            if is_short and pace.forgives(perf_counter(), took_s):
                return
            took_s = min(took_s, _longest_s(function))  # the process may have been suspended
            pace.ran_slowly(perf_counter(), took_s, on_loop=on_loop, timed_out=timed_out)

    def _failure(self, function: AnyFunction, key: bytes, error: BaseException) -> Rejected:
        if not isinstance(error, Interrupted):
            text = describe(function.name, key, error)
        else:
            forget_partial_imports(error)
            text = f"{function.name}({key!r:.100}) ran for more than timeout_s ({function.timeout_s:g} s)"
        self.usage[function.name].failures += 1
        return Rejected(FAILED, text + _traceback(error))


def _longest_s(function: AnyFunction) -> float:
    return TIMEOUT_S_MAX if function.timeout_s == inf else HOLD_FACTOR * function.timeout_s + HOLD_S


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
