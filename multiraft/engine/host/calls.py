"""Calls from host to host: a name and bytes there, bytes back, on the links that the groups use.

The caller must know whether the other side may have acted on a call. So a call leaves as one message that the
link takes or refuses at once, and is never sent twice. An answer may get lost with the other host's link to
this one. So while a call has no answer, its host is asked now and then whether it still works on it.

A handler that only passes a call on needs no task for it: it returns a `Later`. Then the call begins with its
frame, and its answer leaves within the turn of the loop that has the result. A lone call or answer leaves at
once; where several are under way they share frames (call_frames.py).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Hashable
from functools import partial
from typing import Any, Final, Protocol, cast

import attrs
import cbor2
import trio

from multiraft import cbor
from multiraft.config import ENTRY_BYTES_MAX, dialable
from multiraft.engine.groups.later import Later
from multiraft.engine.groups.proposals import Waiter
from multiraft.engine.groups.waiters import TaskWaiter
from multiraft.engine.host.call_frames import BYTES_MAX, CallFrames
from multiraft.engine.host.farewell import Farewell
from multiraft.engine.host.upper import UpperLayers
from multiraft.engine.scheduler.scheduler import Scheduler
from multiraft.error_kinds import Kind
from multiraft.errors import (
    ClusterMismatch,
    ConfigError,
    HostUnreachable,
    MultiraftError,
    OutcomeUnknown,
    outcome_unknown,
)
from multiraft.logs import get_logger
from multiraft.messages import Hello
from multiraft.runtime.shares import Limiter
from multiraft.types import GroupId

CALL: Final = "call"
ANSWER: Final = "call-answer"
LOOK: Final = "call-look"
"""Topics (questions.py): the call, its outcome, and the question whether it is still worked on."""

ANSWERED, FAILED, REFUSED, AT_WORK, UNKNOWN = range(5)
"""What an answer says. REFUSED: nothing was done. UNKNOWN: the answer was lost, or is on its way."""
NO_MACHINE: Final = b"\0"
"""The body of an AT_WORK for a group whose state machine is not what the call waits for (machine_work.py).
A host of 0.7 never says so, and its calls count as being worked on."""

CALLS_MAX: Final = 4096
"""Calls of this host that may be under way; further ones wait. This host works on as many calls of others,
and refuses further ones."""
RESERVE_PART: Final = 4
"""On both sides, a reserve of `CALLS_MAX` divided by this is shared out among the owners of further calls."""
WINDOW_BYTES: Final = 4 << 20
"""Of one group's unanswered calls to one host; further ones wait here. More would only fill the link, and
delay other groups where the group replicates it."""
WINDOW_LOOKS: Final = 4
"""Looks after which a call no longer counts: it may be waiting for one that is behind it."""
SMALL_BYTES: Final = 1 << 10
"""Calls up to this size do not count, as `CALLS_MAX` bounds their bytes."""
NAME_CHARACTERS_MAX: Final = 64
REACH_S: Final = 5.0
"""How long a call waits for a link to open, or to have room."""
LOOK_S: Final = 0.5
LOOKS_MAX: Final = 10
"""Looks without an answer after which the outcome is unknown."""
MUTE_LOOKS: Final = 3
"""The same after which further calls better go elsewhere. Not all hosts that call each other hear beats."""
STALLED_LOOKS: Final = 3
"""Looks after which a call to a stalled host is given up. It would otherwise stay in progress forever."""
SILENT_S: Final = 1.0
"""It also is once the other host has been silent for so long, and said nothing of the call: its groups have
other leaders by then, and what waits behind the call could go there."""
PATIENT_LOOKS: Final = 60
"""A call that cannot be repeated is given up for none of these reasons before it is so many looks old."""
FULL_PAUSE_S: Final = 0.01

Handler = Callable[[bytes], Awaitable[bytes]]
Owner = Callable[[bytes], Hashable]
"""Tells from a call's body whose share it uses. It must be quick, and not raise."""

log = get_logger("multiraft")


class Links(Protocol):
    """The transport, as far as is asked here."""

    def refusal(self, address: str) -> str:
        """Why the host at `address` is none of ours, where that is known."""

    def stop_meeting(self) -> list[str]:
        """See `Farewell`."""


class _Call:
    """A call that leaves this host, and who waits for its answer."""

    __slots__ = (
        "_calls",
        "_waiter",
        "address",
        "age_looks",
        "is_patient",
        "load",
        "looks",
        "number",
        "owner",
        "share",
    )

    def __init__(
        self, calls: Calls, address: str, number: int, waiter: Waiter, share: Hashable, owner: Hashable
    ) -> None:
        self.share = share
        self.owner = owner
        self.load: tuple[Hashable, int] | None = None
        """Its window, and the bytes that it holds of that."""
        self._calls = calls
        self._waiter = waiter
        self.address = address
        self.number = number
        self.age_looks = 0
        self.is_patient = False
        self.looks = 0
        """Looks since the other host last said that it works on the call."""

    def resolve(self, value: object) -> None:
        self._calls.ended(self)
        self._waiter.resolve(value)

    def fail(self, error: Exception) -> None:
        assert isinstance(error, MultiraftError)
        self._calls.ended(self)
        known = isinstance(error, (HostUnreachable, OutcomeUnknown))
        self._waiter.fail(
            error if known else outcome_unknown(error, f"{error}, with a call to {self.address} in flight")
        )


class Calls:
    """Both sides of a host's calls.

    Args:
        scheduler: Its questions carry the messages.
        own: This host, as others know it.
        nursery: Calls of other hosts are worked on there.
    """

    def __init__(
        self,
        scheduler: Scheduler,
        own: Hello,
        transport: Links,
        nursery: trio.Nursery,
    ) -> None:
        self.own = own
        self.upper = UpperLayers()
        self._scheduler = scheduler
        self._questions = questions = scheduler.questions
        self._pending = scheduler.pending_calls
        self._refusal = transport.refusal
        self._nursery = nursery
        self._handlers: dict[str, Handler] = {}
        self._owners: dict[str, Owner] = {}
        """By name. All calls of any other name have one owner."""
        self.groups_of: dict[str, Callable[[Any], GroupId | None]] = {}
        """For names whose calls go to a group: tells the group from what the name's `Owner` returns."""
        self._in_machines: dict[_Call, GroupId] = {}
        """Those of this host's calls whose group was at work at their last look."""
        self._places = Limiter(CALLS_MAX, reserve=CALLS_MAX // RESERVE_PART)
        self._work_places = Limiter(CALLS_MAX, reserve=CALLS_MAX // RESERVE_PART)
        """Divided here too: a caller that gives up frees its own place, but not this one."""
        self._windows = Limiter(share=WINDOW_BYTES)
        self._number = own.first_number()
        self._calls: dict[int, _Call] = {}
        self._looking = False
        """A task looks after them."""
        self._mute: set[str] = set()
        """Addresses whose hosts have not answered for `MUTE_LOOKS`, and said nothing since."""
        self._at_work: dict[tuple[int, int], tuple[Hashable, Hashable]] = {}
        """Calls of other hosts that are worked on here, by host id and number: their share and owner."""
        self._sending: dict[str, int] = {}
        """By address, how many words wait for a link or for room in it."""
        self.late_bytes = 0
        """Of the answers among them."""
        self._lines = Limiter(share=1)
        self._links_changed = trio.lowlevel.ParkingLot()
        self._frames = CallFrames(questions)
        nursery.start_soon(self._frames.run)
        self.farewell = Farewell(
            questions,
            self._frames,
            lambda: bool(self._at_work),
            transport.stop_meeting,
            scheduler.probation.closes,
        )
        questions.hears.update({CALL: self._called, ANSWER: self._answered, LOOK: self._looked_for})

    @property
    def nursery(self) -> trio.Nursery:
        """For work that a handler leaves behind. It is cancelled when the host closes."""
        return self._nursery

    def answer(self, name: str, handler: Handler, owner: Owner | None = None) -> None:
        if not callable(handler):
            raise ConfigError("handler", f"{handler!r} cannot be called")
        if name in self._handlers:
            raise ConfigError("name", f"a handler for {name!r} is already registered")
        self._handlers[_checked_name(name)] = handler
        if owner is not None:
            self._owners[name] = owner

    async def call(self, address: str, name: str, body: bytes, is_patient: bool = False) -> bytes:
        if type(address) is not str or not self._questions.met(address):  # else it was looked at before
            address = dialable(address, "address")
        _checked_name(name)
        if not isinstance(body, bytes):  # the other host would pass it over
            raise TypeError(f"a body must be bytes, not {type(body).__name__}")
        if len(body) > ENTRY_BYTES_MAX:
            raise ConfigError("body", f"{len(body)} bytes are more than {ENTRY_BYTES_MAX}")
        owner, waiter = self._owner(name, body), TaskWaiter()
        load = self._load(address, name, owner, body)
        is_held_up = False
        if load is not None and (is_held_up := self._windows.try_take(*load) is None):
            await self._windows.take(*load)
        try:
            call = self._new_call(address, waiter, await self._places.take(owner), owner)
        except BaseException:
            if load is not None:
                self._windows.give_back(*load)
            raise
        call.load, call.is_patient = load, is_patient
        try:
            self._scheduler.check_call()
            if address == self.own.address:
                return await self._call_own(name, body)
            if is_held_up and self.is_silent(address):
                raise HostUnreachable(f"the host at {address} stopped responding to earlier calls")
            self._check_callee(address, name)
            await self._send(address, CALL, [call.number, name, body], owner)
            self._has_left(call)
            return cast("bytes", await waiter.wait())
        finally:
            self._pending.pop(call, None)
            self.ended(call)

    def start(self, address: str, name: str, body: bytes) -> Later | None:
        """See `Host.start_call`."""
        scheduler = self._scheduler
        if scheduler.closing or scheduler.failure is not None or address in self._sending:
            return None
        if len(body) > ENTRY_BYTES_MAX or address == self.own.address or self.farewell.closes(address):
            return None
        if self.upper.is_barred(self._questions.link(address), name):
            return None
        owner = self._owner(name, body)
        share = self._places.try_take(owner)
        if share is None:
            return None
        load = self._load(address, name, owner, body)
        if load is not None and self._windows.try_take(*load) is None:
            self._places.give_back(share)
            return None
        later = Later()
        call = self._new_call(address, later, share, owner)
        call.load = load
        word = cbor2.dumps([call.number, name, body])
        if len(self._calls) > 1 and self._questions.met(address):
            self._has_left(call)
            self._frames.add(address, CALL, word, owner, partial(self._call_left, call))
        elif self._say(address, CALL, word, owner):
            self._has_left(call)
        else:
            self.ended(call)
            return None
        return later

    def _check_callee(self, address: str, name: str) -> None:
        """Just before a call leaves, as the link may lead to another host after any wait."""
        self.farewell.check(address)
        if self.upper.is_barred(self._questions.link(address), name):
            raise HostUnreachable(
                f"the host at {address} has a data directory that the cluster does not know"
            )

    def _owner(self, name: str, body: bytes) -> Hashable:
        owner = self._owners.get(name)
        return name if owner is None else (name, owner(body))

    def _group(self, owner: Hashable) -> GroupId | None:
        """The group that this owner's calls are for, if any."""
        match owner:
            case (str(name), within) if name in self.groups_of:
                return self.groups_of[name](within)
        return None

    def groups_at_work(self) -> set[GroupId]:
        """The groups whose state machines on other hosts keep calls of this host waiting."""
        return {*self._in_machines.values()}

    def _load(self, address: str, name: str, owner: Hashable, body: bytes) -> tuple[Hashable, int] | None:
        counts = len(body) > SMALL_BYTES and name in self._owners
        return ((address, owner), len(body)) if counts else None

    def _unload(self, call: _Call) -> None:
        if call.load is not None:
            self._windows.give_back(*call.load)
            call.load = None

    def _call_left(self, call: _Call, left: bool) -> None:
        if not left:
            self._pending.fail(call, HostUnreachable(f"the link to {call.address} is full, or broken"))

    def _say(self, address: str, topic: str, body: bytes, owner: Hashable) -> bool:
        """Have a word leave now, behind its owner's earlier ones. False: it certainly has not."""
        if address in self._frames.waiting:
            self._frames.send(address)
        return self._questions.tell(address, topic, body, owner)

    def _new_call(self, address: str, waiter: Waiter, share: Hashable, owner: Hashable) -> _Call:
        """It takes the place that its caller has acquired."""
        self._number += 1
        call = self._calls[self._number] = _Call(self, address, self._number, waiter, share, owner)
        return call

    def _has_left(self, call: _Call) -> None:
        self._pending[call] = True
        if not self._looking:
            self._looking = True
            self._nursery.start_soon(self._look)

    def ended(self, call: _Call) -> None:
        """The call has its outcome, or nobody waits for that any more. Only the first time counts."""
        if self._calls.pop(call.number, None) is not None:
            self._places.give_back(call.share)
            self._in_machines.pop(call, None)
            self._unload(call)

    async def _call_own(self, name: str, body: bytes) -> bytes:
        handler = self._handlers.get(name)
        if handler is None:
            raise HostUnreachable(Kind.NO_HANDLER.text(repr(name)))
        kind, answer = await _work(name, _begin(handler, body))
        if kind == FAILED:
            raise OutcomeUnknown(answer.decode())
        return answer

    async def _look(self) -> None:
        """While calls are under way, ask now and then whether they are still worked on."""
        while self._calls:
            await trio.sleep(LOOK_S)
            for call in [*self._calls.values()]:
                if call not in self._pending:
                    continue  # it has not left, or has its answer
                call.looks += 1
                call.age_looks += 1
                if call.age_looks > WINDOW_LOOKS:
                    self._unload(call)
                is_silent = min(call.looks * LOOK_S, self._questions.silent_s(call.address)) > SILENT_S
                if MUTE_LOOKS < call.looks <= LOOKS_MAX:
                    self._mute.add(call.address)
                if call.is_patient and call.age_looks <= PATIENT_LOOKS:
                    if call.looks <= LOOKS_MAX or not call.looks % LOOKS_MAX:  # they pile up at a busy host
                        self._ask_about(call)
                elif call.looks > LOOKS_MAX or is_silent:
                    silent = OutcomeUnknown(
                        f"the host at {call.address} stopped responding to a call: it is busy, or cannot "
                        f"reach this host at {self.own.address}"
                    )
                    self._pending.fail(call, silent)
                elif call.address in self._scheduler.stalled_peers and call.age_looks > STALLED_LOOKS:
                    self._pending.fail(call, OutcomeUnknown(f"the storage of {call.address} is stalled"))
                else:
                    self._ask_about(call)
        self._looking = False

    def _ask_about(self, call: _Call) -> None:
        # With the call's owner, so that it cannot overtake the call: that would be unknown there.
        self._frames.add(call.address, LOOK, cbor2.dumps([call.number]), call.owner, _said_again)

    async def _send(self, address: str, topic: str, row: list[Any], owner: Hashable) -> None:
        """Put it on the link to `address`. Raises: HostUnreachable, ClusterMismatch: it did not leave."""
        body = cbor2.dumps(row)
        # A link that is too full for the large words of others has room for a small one.
        may_pass = len(body) <= BYTES_MAX and self._lines.has_room((address, owner))
        if (may_pass or address not in self._sending) and self._say(address, topic, body, owner):
            return
        self._sending[address] = self._sending.get(address, 0) + 1
        doubts_at = trio.current_time() + SILENT_S
        try:
            # Calls are tried one at a time, as each try encodes the whole body. Their owners take turns.
            with trio.move_on_after(REACH_S):
                async with self._lines.hold((address, owner)), self._lines.hold((address,)):
                    await self._send_in_turn(address, topic, row, body, owner, doubts_at)
                    return
        finally:
            if left := self._sending.pop(address) - 1:
                self._sending[address] = left
        raise HostUnreachable(f"no call to the host at {address} could leave within {REACH_S:g} s")

    async def _send_in_turn(
        self, address: str, topic: str, row: list[Any], body: bytes, owner: Hashable, doubts_at: float
    ) -> None:
        """From `doubts_at` on, a call waits for no link to a host that is silent by hearsay."""
        while True:
            if topic == CALL:
                self._check_callee(address, name=row[1])
            if self._say(address, topic, body, owner):
                return
            link = self._questions.link(address)
            if link.connected:
                await trio.sleep(FULL_PAUSE_S)
            elif refusal := self._refusal(address):
                raise ClusterMismatch(refusal)
            elif link.up is False or (
                topic == CALL
                and address in (self._questions.hearsay or ())
                and trio.current_time() >= doubts_at
            ):
                raise HostUnreachable(f"the host at {address} cannot be reached")
            else:
                with trio.move_on_after(LOOK_S):
                    await self._links_changed.park()

    def met(self, address: str) -> int:
        """As `Questions.met`."""
        return self._questions.met(address)

    def is_silent(self, address: str) -> bool:
        """See `Host.is_silent`."""
        is_stalled = address in self._scheduler.stalled_peers
        is_mute = address in self._mute and self._questions.knows(address)  # else nothing would end that
        return is_stalled or is_mute or self._questions.silent_s(address) > 0

    def silent_s(self, address: str) -> float:
        return self._questions.silent_s(address)

    async def wait_links(self) -> None:
        """Return when a link opens or breaks."""
        await self._links_changed.park()

    def link_up(self, peer: Hello) -> None:
        """Another host can be reached now."""
        self._mute.discard(peer.address)
        self.farewell.link_up(peer)
        self._links_changed.unpark_all()

    def link_down(self, address: str) -> None:
        """The link to `address` broke. Calls under way there may be lost, and nobody would say so: fail
        them."""
        self.farewell.link_down(address)
        self._frames.send(address)  # which fails: of these calls it is certain that nothing was done
        self._links_changed.unpark_all()
        for call in [*self._calls.values()]:
            if call.address == address:
                self._pending.fail(call, OutcomeUnknown(f"the link to {address} broke with a call in flight"))

    # --- what others send; nothing here waits or raises ----------------------------------------------

    def _called(self, peer: Hello, body: bytes) -> None:
        self._mute.discard(peer.address)
        row = _row(body, (int, str, bytes))
        if row is None:
            return
        number, name, asked = row
        handler, owner = self._handlers.get(name), self._owner(name, asked)
        place = (peer.host_id, number)
        if handler is None:
            refusal = [number, REFUSED, Kind.NO_HANDLER.text(repr(name)).encode()]
            self._nursery.start_soon(self._give, peer.address, refusal, owner)
        elif (share := self._work_places.try_take(owner)) is None:
            # This does not even take a task for each. If there is no room for the refusal, the caller finds
            # out when it asks.
            self._tell(peer, number, REFUSED, b"the host has too many calls to work on")
        else:
            self._done(place)  # a faulty caller may repeat a number
            self._at_work[place] = share, owner
            if self.farewell.said:
                self.answered(peer, place, REFUSED, b"the host is closing", gathers=True)
                return
            found = _begin(handler, asked)
            if type(found) is Later:
                found.tell(_Answer(self, peer, place, name, found.is_known))
            else:
                self._nursery.start_soon(self._work, peer, place, name, found)

    async def _work(self, peer: Hello, place: tuple[int, int], name: str, found: Awaitable[bytes]) -> None:
        try:
            kind, answer = await _work(name, found)
        except BaseException:
            self._done(place)
            raise
        self.answered(peer, place, kind, answer)

    def answered(
        self, peer: Hello, place: tuple[int, int], kind: int, answer: bytes, gathers: bool = False
    ) -> None:
        """The call of that place has its answer: send it, within this turn or as soon as it can leave.

        `gathers`: it waits for others in any case, as the frame of its call may have more calls.
        """
        word = cbor2.dumps([place[-1], kind, answer])
        _, owner = self._at_work.get(place, (None, None))
        if gathers or len(self._at_work) > 1:
            self._frames.add(
                peer.address, ANSWER, word, owner, partial(self._answer_left, peer, place, kind, answer)
            )
        else:
            self._answer_left(peer, place, kind, answer, self._say(peer.address, ANSWER, word, owner))

    def _answer_left(self, peer: Hello, place: tuple[int, int], kind: int, answer: bytes, left: bool) -> None:
        if left or self.farewell.has_left(peer):
            self._done(place)
        else:
            self._nursery.start_soon(self._give_late, peer, place, kind, answer)

    async def _give_late(self, peer: Hello, place: tuple[int, int], kind: int, answer: bytes) -> None:
        _, owner = self._at_work.get(place, (None, None))
        self.late_bytes += len(answer)
        try:
            await self._give(peer.address, [place[-1], kind, answer], owner)
        finally:
            self.late_bytes -= len(answer)
            self._done(place)

    def _done(self, place: tuple[int, int]) -> None:
        if (found := self._at_work.pop(place, None)) is not None:
            self._work_places.give_back(found[0])

    async def _give(self, address: str, row: list[Any], owner: Hashable) -> None:
        """Send an answer. The call may be the first word between the two hosts, so the link may be just
        opening."""
        with trio.move_on_after(REACH_S) as scope:
            while not scope.cancel_called:
                try:
                    await self._send(address, ANSWER, row, owner)
                except (HostUnreachable, ClusterMismatch):
                    await trio.sleep(FULL_PAUSE_S * 10)
                else:
                    break

    def _tell(self, peer: Hello, number: int, kind: int, answer: bytes = b"") -> None:
        # Without an owner it stays behind all answers. UNKNOWN must, or a call would fail that has one.
        owner = None if kind == UNKNOWN else LOOK
        self._frames.add(peer.address, ANSWER, cbor2.dumps([number, kind, answer]), owner, _said_again)

    def _looked_for(self, peer: Hello, body: bytes) -> None:
        self._mute.discard(peer.address)
        row = _row(body, (int,))
        if row is None:
            return
        if (found := self._at_work.get((peer.host_id, row[0]))) is None:
            self._tell(peer, row[0], UNKNOWN)
            return
        _, owner = found
        group = self._group(owner)
        is_idle = group is not None and group not in self._scheduler.machine_work.groups
        self._tell(peer, row[0], AT_WORK, NO_MACHINE if is_idle else b"")

    def _answered(self, peer: Hello, body: bytes) -> None:
        self._mute.discard(peer.address)
        row = _row(body, (int, int, bytes))
        call = None if row is None else self._calls.get(row[0])
        if row is None or call is None:
            return
        kind, answer = row[1:]
        if kind == ANSWERED:
            self._pending.resolve(call, answer)
        elif kind == AT_WORK:
            call.looks = 0
            if answer != NO_MACHINE and (group := self._group(call.owner)) is not None:
                self._in_machines[call] = group
            else:
                self._in_machines.pop(call, None)
        elif kind == REFUSED:
            self._pending.fail(call, HostUnreachable(f"{call.address}: {answer.decode(errors='replace')}"))
        elif kind == FAILED:
            self._pending.fail(call, OutcomeUnknown(f"{call.address}: {answer.decode(errors='replace')}"))
        else:
            self._pending.fail(call, OutcomeUnknown(f"what {call.address} answered was lost"))


@attrs.define(eq=False)
class _Answer:
    """Waits for what a handler returns later, and sends it."""

    _calls: Calls
    _peer: Hello
    _place: tuple[int, int]
    _name: str
    _gathers: bool

    def resolve(self, value: Any) -> None:
        self._calls.answered(self._peer, self._place, ANSWERED, value, self._gathers)

    def fail(self, error: Exception) -> None:
        self._calls.answered(self._peer, self._place, *_failed(self._name, error), self._gathers)


def _said_again(_: bool) -> None:
    """Whether the word has left does not matter: the caller asks again."""


def _begin(handler: Handler, body: bytes) -> Awaitable[bytes]:
    """What `handler` returns; if it raises at once, that comes later."""
    try:
        return handler(body)
    except Exception as error:
        later = Later()
        later.fail(error)
        return later


async def _work(name: str, found: Awaitable[bytes]) -> tuple[int, bytes]:
    try:
        answer: object = await found
    except Exception as error:
        return _failed(name, error)
    if not isinstance(answer, bytes | bytearray | memoryview):
        return _failed(name, TypeError(f"a handler must return bytes, not {type(answer).__name__}"))
    return ANSWERED, bytes(answer)


def _failed(name: str, error: Exception) -> tuple[int, bytes]:
    log.error("a call failed", name=name, exc_info=error)
    return FAILED, f"{type(error).__name__}: {error}".encode(errors="replace")


def _row(body: bytes, shape: tuple[type, ...]) -> list[Any] | None:
    try:
        row = cbor.loads(body)
    except (cbor2.CBORDecodeError, TypeError, ValueError):
        return None
    return row if type(row) is list and tuple(map(type, row)) == shape else None


def _checked_name(name: str) -> str:
    if not isinstance(name, str) or not 0 < len(name) <= NAME_CHARACTERS_MAX:
        raise ConfigError("name", f"{name!r} is not a string of 1 to {NAME_CHARACTERS_MAX} characters")
    return name
