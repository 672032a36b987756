"""Starts, stops and crashes of the application in `check_machine`."""

from __future__ import annotations

import inspect
import os
import signal
import sys
import warnings
import weakref
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from types import CodeType, FrameType
from typing import Any, Final, cast

from multiraft.interfaces import MachineFactory, Machines, StateMachine
from multiraft.runtime.signatures import signature_of
from multiraft.types import GroupId, KeyRange

HANG_S: Final = 5


class Application:
    """Opens the same files again and again.

    Attributes:
        closes: Whether what a start has opened is closed before the next, as by a host. Otherwise it is only
            dropped, until a start fails: `close` may close something that the caller keeps for all starts.
        has_hung: A forked process did, as libraries with threads may. No further ones are forked.
    """

    def __init__(self, make: Callable[..., Any], *, closes: bool) -> None:
        self._make, self.closes, self.has_hung = make, closes, False
        self._open: list[Any] = []
        self._dropped: list[weakref.ref[Any]] = []

    def __getstate__(self) -> object:
        return vars(self) | {"_dropped": []}

    def start(self) -> MachineFactory:
        """Returns what the application would pass to `open_host`."""
        self.stop()
        try:
            signature_of(self._make).bind()
        except TypeError:
            return self._make  # it takes the group id
        except ValueError:
            pass  # compiled, without a signature
        made = self._unlocked(self._make)
        if isinstance(made, Machines) or (callable(made) and not isinstance(made, StateMachine | type)):
            self._opened(made)
            return cast("MachineFactory", made)
        return WithoutIds(self._make, made)

    def machine(self, factory: MachineFactory, group: GroupId, keys: KeyRange | None) -> StateMachine:
        make = partial(factory, group)
        machine: object = self._unlocked(make) if group == 1 else make()  # it may know no other group
        if not isinstance(machine, StateMachine):
            raise AssertionError(f"make returned {machine!r}, no StateMachine")  # noqa: TRY004 - as all others
        if keys is not None:
            machine.key_range = keys
        shares_store = isinstance(factory, Machines) and machine.shares_store
        if not shares_store and type(machine).close is not StateMachine.close:
            self._opened(machine)
        return machine

    def _opened(self, thing: Any) -> None:
        if hasattr(thing, "close") and not inspect.iscoroutinefunction(thing.close):
            self._open.append(thing)

    def _unlocked(self, make: Callable[[], Any]) -> Any:
        try:
            return make()
        except Exception:
            if not (left := [thing for each in self._dropped if (thing := each()) is not None]):
                raise
        self.closes, self._dropped = True, []
        for thing in left:
            thing.close()
        return make()

    def stop(self) -> None:
        self._dropped = [] if self._open else self._dropped
        while self._open:
            with suppress(Exception):  # a host only reports it
                if self.closes:
                    self._open.pop().close()
                else:
                    self._dropped.append(weakref.ref(self._open.pop()))

    def crash(self, prepare: Callable[[], Callable[[], object]], lines: int | None = None) -> bool:
        """Run what `prepare` returns in a process that dies after so many different lines, or at the end.

        Returns whether it got to the end.
        """
        self.stop()
        if self.has_hung:
            return False
        with warnings.catch_warnings(action="ignore", category=DeprecationWarning):  # see `has_hung`
            child = os.fork()
        if child:
            status = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
            self.has_hung = status == -signal.SIGALRM
            return status == 0
        try:
            signal.signal(signal.SIGALRM, signal.SIG_DFL)
            signal.alarm(HANG_S)
            action = prepare()
            sys.settrace(Lines(lambda count: _die() if lines is not None and count > lines else None).trace)
            action()
            os._exit(0)
        finally:
            _die()


def _die() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


class WithoutIds:
    """The factory of a `make` that knows no group ids. If its machines are durable, all share their files."""

    def __init__(self, make: Callable[[], StateMachine], first: StateMachine) -> None:
        self._make = make
        self._unused = [first]

    def __call__(self, _: GroupId) -> StateMachine:
        return self._unused.pop() if self._unused else self._make()


class Lines:
    """The lines that ran. A loop's count once, or hardly any crash would come behind a long one."""

    def __init__(self, before_new: Callable[[int], object] = int) -> None:
        self._before_new = before_new
        self.seen: set[tuple[CodeType, int]] = set()
        self.own: list[int] = []
        """For each line outside the standard library, how many lines came before it."""

    def run(self, action: Callable[[], object]) -> None:
        before = sys.gettrace()
        sys.settrace(self.trace)
        try:
            action()
        finally:
            sys.settrace(before)

    def trace(self, frame: FrameType, event: str, _: object) -> Any:
        if event == "line" and (place := (frame.f_code, frame.f_lineno)) not in self.seen:
            if str(frame.f_globals.get("__name__")).partition(".")[0] not in sys.stdlib_module_names:
                self.own.append(len(self.seen))
            self.seen.add(place)
            self._before_new(len(self.seen))
        return self.trace
