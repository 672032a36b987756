"""The one way into the application's code: its machine factory, and the hooks of its state machines.

Whatever a hook raises comes out as an ordinary exception, which the caller turns into one group's trouble.
Calls are registered with their group and hook while they run, so that status can name a slow one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from math import inf
from threading import current_thread, get_ident, main_thread
from typing import Final, TypeVar, TypeVarTuple

from multiraft.errors import StateMachineFailed
from multiraft.interfaces import Clock
from multiraft.logs import get_logger
from multiraft.types import GroupId

T = TypeVar("T")
Ts = TypeVarTuple("Ts")

FACTORY: Final = "the machine factory"
WRITING: Final = "writing its snapshot"
SLOW_S: Final = 1.0
"""A call is slow once it has taken this long."""
NOTED_S: Final = 60.0
"""How long status shows a fault that stops no group."""
NOTES_MAX: Final = 256
TEXT_CHARACTERS: Final = 500

log = get_logger("multiraft")


class PromiseBroken(Exception):
    """A state machine does not do what it has to. The text is for its author."""


class Abort(BaseException):
    """Passes the guard. The simulator ends a run with it."""


def shown(error: BaseException, form: Callable[[object], str] = repr) -> str:
    """An exception's text as one short line without control characters. It may quote a client's data."""
    try:
        text = form(error) or repr(error)
    except Exception:  # `__repr__` and `__str__` are the application's code too
        text = type(error).__name__
    text = "".join(each if each.isprintable() else ascii(each)[1:-1] for each in text[: TEXT_CHARACTERS + 1])
    return text if len(text) <= TEXT_CHARACTERS else text[: TEXT_CHARACTERS - 3] + "..."


def caught(hook: str, error: BaseException) -> Exception:
    """What a hook raised, as an `Exception`. An exit in the main thread may be a signal's, and is raised."""
    if isinstance(error, Exception):
        return error
    is_exit = isinstance(error, (KeyboardInterrupt, SystemExit)) and current_thread() is main_thread()
    if is_exit or isinstance(error, Abort):
        raise error
    broken = PromiseBroken(f"{hook} raised {shown(error)}")
    broken.__cause__ = error
    return broken


def failure_in(group: GroupId, hook: str, error: BaseException) -> StateMachineFailed:
    """What a group stops with when `hook` of its machine raised `error`, or broke a promise."""
    if type(error) is StateMachineFailed:  # usually made here, but a hook can raise one too
        text = str(error)
        if len(text) <= 2 * TEXT_CHARACTERS and text.isprintable():
            return error
    said = shown(error, str) if isinstance(error, PromiseBroken) else f"{hook} raised {shown(error)}"
    failure = StateMachineFailed(f"group {group}: {said}")
    failure.__cause__ = error
    return failure


class Call:
    """A call that has not returned yet. `Stalls` counts `ran_s`."""

    __slots__ = ("group", "hook", "ran_s")

    def __init__(self, group: GroupId, hook: str) -> None:
        self.group, self.hook, self.ran_s = group, hook, 0.0


class Guard:
    """Of one host. Only `watch`, `call` and `require` may be used in other threads.

    Attributes:
        running: The calls in worker threads.
        queued: The groups of queries, splits and merges that wait for a worker or are in one, by an object
            that stands for that one job. Whoever adds an item removes it.
        timed: The host's thread was held up lately. Otherwise its most frequent calls need only `caught`.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._thread = get_ident()
        self.timed, self._ticked_at, self._timed_until = False, inf, -inf
        self.running: dict[Call, None] = {}
        self.queued: dict[object, Iterable[GroupId]] = {}
        self._notes: dict[tuple[GroupId, str], tuple[str, float]] = {}
        """Texts and their expiry times, the oldest first."""

    def tick(self, now: float) -> None:
        """A tick that is this late may have waited for a hook."""
        if now - self._ticked_at >= SLOW_S:
            self._timed_until = now + NOTED_S
        self._ticked_at, self.timed = now, now < self._timed_until

    def watch(self, group: GroupId, hook: str, function: Callable[[*Ts], T], *arguments: *Ts) -> T:
        """Only name it if it is slow. For the host's own work around a hook, such as reading a snapshot."""
        if get_ident() == self._thread:
            call, began = None, self._clock.now()
        else:
            call, began = Call(group, hook), 0.0
            self.running[call] = None
        try:
            return function(*arguments)
        finally:
            if call is not None:
                del self.running[call]
            elif (took_s := self._clock.now() - began) >= SLOW_S:
                self.held_up(group, hook, took_s)

    def call(self, group: GroupId, hook: str, function: Callable[[*Ts], T], *arguments: *Ts) -> T:
        """Call the application. Raises: What it raises, through `caught`."""
        try:
            return self.watch(group, hook, function, *arguments)
        except Exception:
            raise
        except BaseException as error:
            raise caught(hook, error) from error

    def require(self, group: GroupId, hook: str, function: Callable[[*Ts], T], *arguments: *Ts) -> T:
        """As `call`, where an `OSError` of the hook must not pass for the host's own.

        Raises: StateMachineFailed.
        """
        try:
            return self.call(group, hook, function, *arguments)
        except Exception as error:
            failure = failure_in(group, hook, error)
            raise failure from failure.__cause__

    def held_up(self, group: GroupId, hook: str, took_s: float) -> None:
        """Report a slow call in the host's thread."""
        text = (
            f"group {group} is slow: {hook} took {took_s:.1f} s in the host's thread, and delayed all groups"
        )
        self.note(group, f"slow {hook}", text)

    def failed(self, group: GroupId, hook: str, error: BaseException, effect: str) -> None:
        """Report a hook's error that does not stop its group, and what follows from it."""
        self.note(group, hook, f"{failure_in(group, hook, error)}; {effect}")

    def note(self, group: GroupId, key: str, text: str) -> None:
        """Show a warning for `NOTED_S`. It is logged unless it renews one with the same key."""
        now = self._clock.now()
        if self._notes.pop((group, key), ("", now))[1] <= now:
            log.warning("a state machine needs attention", group=group, error=text)
        self._notes[group, key] = text, now + NOTED_S
        if len(self._notes) > NOTES_MAX:
            del self._notes[next(iter(self._notes))]

    def recovered(self, group: GroupId, hook: str) -> None:
        """A hook that had failed has succeeded."""
        self._notes.pop((group, hook), None)

    def warnings(self, group: GroupId | None = None) -> list[str]:
        """The current ones, of one group or of all."""
        if not self._notes:
            return []
        now = self._clock.now()
        self._notes = {key: note for key, note in self._notes.items() if note[1] > now}
        return [text for (id_, _), (text, _) in self._notes.items() if group in (None, id_)]
