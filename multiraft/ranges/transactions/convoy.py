"""A host's transactions that contend for a key run in turn under one attempt's locks, and share its Commit.

1. Each *rider* sees the writes of those before it, so the turns are the serial order.
2. No result or exception of a rider leaves before that Commit: it may rest on writes that never commit.
3. Riders share the version of what they write, and no item may expire between them. A rider that could
   notice, or that is slow or large, *leaves*: its writes are dropped, and it repeats by itself.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

import trio

from multiraft.database_errors import Restart, WatchConflict
from multiraft.engine.groups.later import Later
from multiraft.engine.host.unexpected import failure
from multiraft.errors import HostClosed, MultiraftError, OutcomeUnknown, outcome_unknown
from multiraft.ranges.machine.keyspace import Keyspace
from multiraft.ranges.model.commands import Call
from multiraft.ranges.model.effects import Layer, field_bytes, pack, put_effect, unpack
from multiraft.ranges.model.functions import EFFECT, GET, PUT, UNRETAINED, frees_space
from multiraft.ranges.model.item import Item
from multiraft.ranges.model.limits import TIME_MAX
from multiraft.ranges.model.locks import Footprint
from multiraft.ranges.model.tokens import Replayed, Token, bundle
from multiraft.ranges.requests.sender import Sender
from multiraft.ranges.transactions.attempt import Attempt
from multiraft.ranges.transactions.contention import Contention
from multiraft.ranges.transactions.latches import Holder, Latches
from multiraft.ranges.transactions.reads import read_ranges
from multiraft.ranges.transactions.work import Work
from multiraft.values import dumps

RIDERS_MAX: Final = 128
TURN_S: Final = 0.25
"""A rider whose body takes longer leaves. A round that has taken so long admits no further rider."""
SLOW_S: Final = 0.01
LOST_S_MAX: Final = 0.6
"""A turn above `SLOW_S` that writes nothing is lost time for the others, and so is a failed commit. A convoy
is dissolved when it has lost so much more time than it has used."""
LOCK_FACTOR: Final = 8
"""A rider may wait for further locks for `LOST_S_MAX`, plus this multiple of the first lock's time."""
ROUND_BYTES: Final = 1 << 18


class Seat:
    """One rider's place.

    Attributes:
        turn: Gives the `Round`.
        ended: Resolved when the round has committed. `Restart` if the rider has to repeat by itself.
        reads: In progress. They can wait for locks.
    """

    def __init__(self, key: bytes, age: bytes) -> None:
        self.key, self.age = key, age
        self.turn, self.ended, self.ran = Later(), Later(), trio.Event()
        self.reads = 0
        self.is_aboard = self.writes = False


class Round:
    """One attempt, and what its riders have written so far."""

    def __init__(self, sender: Sender, attempt: Attempt) -> None:
        self._sender, self.attempt = sender, attempt
        self.layers: dict[bytes, Layer] = {}
        self._values: dict[bytes, bytes | None] = {}
        self._combined: dict[bytes, None] = {}
        """Keys that several riders have written. They must have no change feed, which shows each write."""
        self._tokens: dict[bytes, Token] = {}
        self._expiry, self._frees_space, self._time = TIME_MAX, True, 0
        self._most = self.room = min(ROUND_BYTES, sender.small_bytes)

    def time(self) -> int | None:
        """The time for a rider. None if an item has expired by then."""
        window = self.attempt.window
        self._time = max(self._time, window.start, self._sender.host.now_ms())
        return self._time if self._time < min(window.end, self._expiry) else None

    def _replica(self, key: bytes) -> Keyspace | None:
        """One that has this attempt's lock on the key also has its last write, so it needs no barrier."""
        machine = self._sender.proposer.local_machine(key)
        if machine is None or (pending := machine.keys.pending) is None:
            return None
        holders = pending.blocking_write(Footprint({key: True}), b"")
        return machine.keys if any(lock.id == self.attempt.id for lock in holders) else None

    async def lock(self, keys: Sequence[bytes]) -> None:
        if new := [key for key in keys if not self.attempt.window.holds(key)]:
            await self.attempt.lock(new)
            if far := [(GET, key) for key in new if self._replica(key) is None]:
                work = Work(dict(enumerate(far)))  # its barrier also lets a local replica catch up
                found, _ = await read_ranges(self._sender, work, self.attempt.age, self.attempt.window)
                self._values |= {key: found[at] for at, (_, key) in enumerate(far)}
                self.room -= sum(len(value or b"") for value in found.values())

    def value(self, key: bytes) -> bytes | None:
        if key in self.layers:
            return self.layers[key].last.value
        return self._values[key] if key in self._values else self.load(key)[1].value

    def load(self, key: bytes) -> tuple[Keyspace, Item]:
        if (keys := self._replica(key)) is None:
            # If a replica is here, the round has probably been aborted. Later riders wait for the next one.
            self.attempt.failed |= self._sender.proposer.local_machine(key) is not None
            raise Restart("this host has no replica with the lock")
        item = keys.load(key)
        return keys, self.layers[key].cover(item) if key in self.layers else item

    def add(self, calls: Sequence[Call], token: Token | None) -> None:
        """Take a rider's puts and effects, all or none. Raises: Restart."""
        effects = [
            put_effect(*call[1:]) if call[0] == PUT else unpack([call[1], *call[3:]]) for call in calls
        ]
        size = sum([16 + len(each.key) + len(each.value or b"") + sum(field_bytes(each)) for each in effects])
        size += 0 if token is None else len(dumps([*token]))
        if size > self._most or (
            token and (token.anchor != self.attempt.anchor or token.key in self._tokens)
        ):
            raise Restart("it cannot share a commit")
        for each in effects:
            if (
                each.value is None
                and each.key in self.layers
                and self.layers[each.key].last.value is not None
            ):
                raise Restart("a watch would miss an item that came and went within one commit")
        # If something raises from here on, the round has a part of these writes and must not commit.
        has_failed, self.attempt.failed = self.attempt.failed, True
        self.room -= size
        self._combined |= {each.key: None for each in effects if each.key in self.layers}
        if token is not None:
            self._tokens[token.key] = token
        for call, effect in zip(calls, effects, strict=True):
            self._frees_space &= frees_space(call, {})
            self._expiry = min(self._expiry, effect.expires_ms or TIME_MAX)
            if effect.key in self.layers:
                self.layers[effect.key].add(effect)
            else:
                self.layers[effect.key] = Layer(effect)
        self.attempt.failed = has_failed

    async def commit(self) -> None:
        calls = [
            [EFFECT, key, self._frees_space, *pack(each.total())[1:]] for key, each in self.layers.items()
        ]
        calls += [[UNRETAINED, key] for key in self._combined]
        token = bundle([*self._tokens.values()]) if self._tokens else None
        if isinstance(await self.attempt.commit(calls, (), token), Replayed):
            raise Restart("one of the transactions is a repeat")


class Convoys:
    """`shared` counts the transactions that have committed together with another."""

    def __init__(
        self,
        sender: Sender,
        new_attempt: Callable[[bytes], Attempt],
        contention: Contention,
        latches: Latches,
    ) -> None:
        self._sender, self._new_attempt, self.contention = sender, new_attempt, contention
        self._latches = latches
        self._waiting: dict[bytes, dict[Seat, None]] = {}
        self._lost_s: dict[bytes, float] = {}
        self.shared = 0

    def join(self, key: bytes, age: bytes) -> Seat:
        """Queue for a turn. A seat has no time limit: each round either serves riders or fails them all."""
        self._sender.tasks.check_open()
        if key not in self._waiting:
            self._waiting[key], self._lost_s[key] = {}, 0.0
            self._sender.tasks.try_soon(self._drive, key)
        self._waiting[key][seat := Seat(key, age)] = None
        return seat

    def check_apart(self, seat: Seat, keys: Sequence[bytes]) -> None:
        """Two convoys that lock each other's keys abort each other, so one of them is dissolved."""
        if any(key != seat.key and self._waiting.get(key) for key in keys):
            self._dissolve(seat.key)

    def _dissolve(self, key: bytes) -> None:
        self.contention.exempt(key, trio.current_time(), self._lost_s.get(key, 0.0))
        _turn_away(self._waiting.get(key, {}), Restart("the transactions on its key cannot share commits"))

    def leave(self, seat: Seat) -> None:
        self._waiting.get(seat.key, {}).pop(seat, None)
        if not seat.turn.is_known:  # another of its reads may be waiting for that
            seat.turn.fail(Restart("it has left the convoy"))
        seat.ran.set()

    async def _drive(self, key: bytes) -> None:
        waiting, riders = self._waiting[key], list[Seat]()
        try:
            while waiting:
                try:
                    await self._round(key, waiting, riders)
                except Exception as raised:
                    error = failure(raised, may_be_applied=True)
                    if isinstance(error, WatchConflict):
                        self._dissolve(key)
                    if not riders:  # the lock was refused
                        _turn_away(
                            waiting, Restart(str(error)) if isinstance(error, OutcomeUnknown) else error
                        )
                    _end(riders, error)
                else:
                    if (writers := sum(seat.writes for seat in riders)) > 1:
                        self.shared += writers
                        self.contention.heat(key, trio.current_time())
                    _end(riders, None)
                if self._lost_s[key] > LOST_S_MAX:
                    self._dissolve(key)
        finally:
            del self._waiting[key], self._lost_s[key]
            _turn_away(waiting, HostClosed("the database is closed"))
            _end(riders, outcome_unknown(HostClosed(), "the transaction was interrupted"))

    def _count_time(self, key: bytes, began: float, is_used: bool) -> None:
        took_s = trio.current_time() - began
        self._lost_s[key] = max(0.0, self._lost_s[key] + (-took_s if is_used or took_s < SLOW_S else took_s))

    async def _round(self, key: bytes, waiting: dict[Seat, None], riders: list[Seat]) -> None:
        # Not the same age: if that rider leaves and meets this round's locks, one of them must be the older.
        age = min(seat.age for seat in waiting) + b"\0"
        await self._sender.replicas.pause.wait([key])
        # It queues last for the latches, so that those who are waiting there can still join it.
        with (
            Holder(self._latches, self._sender.proposer.new_id()) as holder,
            self._new_attempt(age) as attempt,
        ):
            attempt.holder, keys = holder, sorted(self.contention.partners(key))
            self._latches.note_contended(keys)
            await holder.acquire(dict.fromkeys(keys, True))
            round_, asked = Round(self._sender, attempt), trio.current_time()
            await round_.lock([key])
            began = trio.current_time()
            while waiting and len(riders) < RIDERS_MAX and not attempt.failed:
                now = trio.current_time()
                if riders and (now > began + TURN_S or round_.room <= 0 or round_.time() is None):
                    break
                riders.append(seat := next(iter(waiting)))
                del waiting[seat]
                seat.turn.resolve(round_)
                await _wait_for_body(seat, now + LOST_S_MAX + LOCK_FACTOR * (began - asked))
                attempt.failed |= seat.reads > 0  # it could take a lock that the Commit does not name
                self._count_time(key, now, seat.writes)
            if any(seat.is_aboard for seat in riders):
                now = trio.current_time()
                try:
                    await round_.commit()
                except MultiraftError as error:
                    self._count_time(key, now, isinstance(error, Restart))
                    raise
                except Exception as error:
                    raise failure(error, may_be_applied=attempt.may_have_committed) from error


async def _wait_for_body(seat: Seat, deadline: float) -> None:
    while not seat.ran.is_set():
        with trio.move_on_after(TURN_S):
            await seat.ran.wait()
        if not seat.reads or trio.current_time() > deadline:
            seat.ran.set()


def _turn_away(waiting: dict[Seat, None], error: MultiraftError) -> None:
    for seat in waiting:
        seat.turn.fail(error)
    waiting.clear()


def _end(riders: list[Seat], error: MultiraftError | None) -> None:
    for seat in riders:
        if error is None:
            seat.ended.resolve(None)
        else:  # a definite error may be another rider's
            seat.ended.fail(
                error if seat.writes and isinstance(error, OutcomeUnknown) else Restart(str(error))
            )
    riders.clear()
