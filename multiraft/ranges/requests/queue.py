"""Where requests wait for locks: in memory, on the host that leads their range.

A request waits for conflicting locks and for older conflicting requests. It aborts the holder of a lock that
is younger than itself (wound-wait), so waits only lead from young to old and cannot form a cycle. The queue
gives fairness only. Safety comes from the checks in the log.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final
from weakref import WeakKeyDictionary

import attrs
import trio

from multiraft.ranges.machine.machine import RangeMachines
from multiraft.ranges.model.commands import Prepare, logged_footprint, with_locks
from multiraft.ranges.model.locks import ConflictIndex, Footprint, Lock
from multiraft.ranges.model.outcomes import TIMED_OUT, Rejected
from multiraft.ranges.requests.recovery import Recovery
from multiraft.ranges.requests.samples import Samples

WOUND_S: Final = 0.01
"""How long a younger holder gets to finish. Most do, which is cheaper than aborting them."""
POLL_S: Final = 0.2
"""Between two questions to a holder's coordinator, and two checks that the range is still here."""
ABORT_S: Final = 5.0
ABORT_S_MAX: Final = 60.0


def _abort_after_s(lock: Lock) -> float:
    """How long a running attempt may block younger requests: as long as its earlier attempts took in all.

    With a fixed limit, a transaction that needs longer would be aborted every time, even as the oldest.
    Both ids start with the coordinator's time in microseconds.
    """
    earlier_s = (int.from_bytes(lock.id[:8]) - int.from_bytes(lock.age[:8])) / 1e6
    return min(max(ABORT_S, earlier_s), ABORT_S_MAX)


@attrs.define(eq=False)
class Place:
    """A request in the queue."""

    footprint: Footprint
    age: bytes
    takes_locks: bool
    deadline: float
    admitted: bool = False
    left: trio.Event = attrs.Factory(trio.Event)


class LockQueue:
    def __init__(self, machines: RangeMachines, recovery: Recovery, timeout_s: float) -> None:
        self._machines = machines
        self._recovery = recovery
        self._timeout_s = timeout_s
        self.waits = Samples()
        self._places = ConflictIndex()
        self._first_seen = WeakKeyDictionary[Lock, float]()
        machines.jumps_queue = self._jumps

    def _jumps(self, entry: Prepare) -> bool:
        """Whether a Prepare that has not queued would lock what an older request is waiting for."""
        if not self._places:
            return False
        others = self._places.conflicts(with_locks(logged_footprint(entry.body), entry.locks))
        has_queued = any(each.admitted and each.age == entry.age for each in others)
        return not has_queued and any(each.age < entry.age for each in others)

    def held_s(self, lock: Lock) -> float:
        """For how long this host has known of a lock."""
        now = trio.current_time()
        return now - self._first_seen.setdefault(lock, now)

    @contextmanager
    def enter(self, footprint: Footprint, age: bytes, *, takes_locks: bool = False) -> Iterator[Place]:
        place = Place(footprint, age, takes_locks, trio.current_time() + self._timeout_s)
        self._places.add(place)
        try:
            yield place
        finally:
            self._places.remove(place)
            place.left.set()

    async def wait_turn(self, place: Place, blockers: Callable[[], Sequence[Lock]]) -> None:
        """Return when nothing is in the request's way, without a checkpoint after that was found.

        Call it once per place: a request that is ahead of another must stay so until it leaves.

        Raises:
            Rejected: It has waited for too long. Also whatever `blockers` raises.
        """
        has_waited = False
        ahead: Place | None = None
        while True:
            locks = blockers()
            # If each waiter searched the queue at each poll, a long queue would keep its host busy.
            if ahead is None or ahead.left.is_set():
                ahead = self._ahead_of(place)
            if not locks and ahead is None:
                place.admitted = True
                return
            if not has_waited:
                has_waited, own, other = True, place.footprint, (ahead or locks[0]).footprint
                shared = [
                    key
                    for key, mode in own.points.items()
                    if other.points.get(key) or (mode and key in other)
                ]
                self.waits.note(shared or [key for key in other.points if key in own])
            if trio.current_time() >= place.deadline:
                key = place.footprint.hull()[0] if place.footprint else locks[0].footprint.hull()[0]
                raise Rejected(TIMED_OUT, f"waited {self._timeout_s:g} s for a lock at key {key!r}")
            if ahead is None:
                await self._wait_for_release(place, locks)
            else:
                with trio.move_on_after(POLL_S):
                    await ahead.left.wait()

    def _ahead_of(self, place: Place) -> Place | None:
        """The nearest request that goes first. Two that take no locks do not hinder each other."""
        ahead: list[Place] = [
            other
            for other in self._places.conflicts(place.footprint)
            if (other.admitted and other.takes_locks)
            or (other.age < place.age and (other.takes_locks or place.takes_locks))
        ]
        return max(ahead, key=lambda each: each.age, default=None)

    async def _wait_for_release(self, place: Place, locks: Sequence[Lock]) -> None:
        pause_s = POLL_S
        for lock in {each.id: each for each in locks}.values():
            held_s, limit_s = self.held_s(lock), WOUND_S if place.age < lock.age else _abort_after_s(lock)
            if held_s >= min(limit_s, POLL_S):
                self._recovery.start(lock, ask_first=held_s < limit_s)
            else:
                pause_s = min(pause_s, limit_s)
        released = trio.Event()
        with self._machines.state.unlocked.listening(locks[0].id, released.set), trio.move_on_after(pause_s):
            await released.wait()
