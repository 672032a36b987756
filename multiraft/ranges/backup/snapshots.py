"""The hosts' part in read-only snapshots: a backup's cut of one span, with a quota of its own."""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

import attrs
import cbor2
import trio

from multiraft.database_errors import SnapshotLost, TooManySnapshots
from multiraft.engine.groups.group import Group
from multiraft.errors import ClusterMismatch, HostUnreachable, MultiraftError, OutcomeUnknown
from multiraft.ranges.backup.cut import ROUND_S, Cuts
from multiraft.ranges.backup.pins import Pinned, Pinning
from multiraft.ranges.backup.protocol import (
    CALLS,
    MOMENT,
    PAGE,
    RELEASE,
    SNAPSHOT_CALL,
    Cut,
    PinRead,
    ReadCalls,
    ReadPage,
    SnapshotRequest,
    check_pause,
)
from multiraft.ranges.machine.execution import run_calls
from multiraft.ranges.machine.expiry import shows_expired
from multiraft.ranges.machine.keyspace import Keyspace
from multiraft.ranges.machine.machine import RangeMachine
from multiraft.ranges.machine.paging import page_of
from multiraft.ranges.machine.runner import Runner
from multiraft.ranges.model.calls import result_bytes
from multiraft.ranges.model.commands import Call, Sweep, encode
from multiraft.ranges.model.functions import GET
from multiraft.ranges.model.limits import FIRST_KEY
from multiraft.ranges.model.outcomes import Rejected, error_of
from multiraft.ranges.model.pages import PAGE_BYTES, PAGE_ITEMS, check_span
from multiraft.ranges.model.spans import Span, lower
from multiraft.ranges.requests.replica import NotHere, Replicas, machine_of
from multiraft.ranges.requests.sender import Sender
from multiraft.ranges.requests.tasks import gather
from multiraft.records import UNKNOWN_REQUEST
from multiraft.types import GroupId, KeyRange
from multiraft.values import dumps, loads

READ_CALL: Final = "ranges-snapshot-read"
SNAPSHOTS_MAX: Final = 64
"""That have pins on one host, and that one host is opening."""
RETRY_S: Final = 0.2
UNREACHABLE_S: Final = 3.0
"""How long a read tries to reach the host with its pin."""


@attrs.frozen
class _Range:
    machine: RangeMachine
    keys: Keyspace
    span: KeyRange
    clock_ms: int
    in_use: threading.Lock
    """Of the view. A thread can outlive its cancelled read, and would move the next one's iterator."""


class SnapshotPins(Pinning[_Range]):
    def __init__(self, replicas: Replicas) -> None:
        super().__init__(replicas, SNAPSHOT_CALL)
        self._host.answer(READ_CALL, self._answer_read)

    async def _pin(
        self, pinned: Pinned[_Range], round_: int, pause_s: float, timeout_s: float, *spans: Span
    ) -> list[Any]:
        led = self._led(spans[0])
        if led and not pinned.is_counted:
            if sum(each.is_counted for each in self._pinned.values()) >= SNAPSHOTS_MAX:
                raise TooManySnapshots(f"the host at {self._host.address} has {SNAPSHOTS_MAX} open snapshots")
            pinned.is_counted = True
            if pause_s <= 0:
                with trio.move_on_after(timeout_s / 2):
                    await gather(self._advance_time, led)
        return await super()._pin(pinned, round_, pause_s, timeout_s, *spans)

    async def _advance_time(self, group: Group) -> None:
        """Reads go by the range's time, which stands still while nothing is written."""
        with suppress(MultiraftError, NotHere):
            machine, now = machine_of(group), self._host.now_ms()
            if machine.keys.mixed and (machine.is_swept or machine.keys.next_moment <= now):
                await self._replicas.sweep(group, now, [machine.span.start or FIRST_KEY])

    async def _serve(self, method: str, id_: bytes, *arguments: Any) -> object:
        if method == MOMENT:
            return await self._check_moment(self._renew(id_), *arguments)
        return await super()._serve(method, id_, *arguments)

    async def _check_moment(
        self, pinned: Pinned[_Range] | None, round_: int, time: int, now: int, span: Span
    ) -> bool:
        """Whether the pins are the state at `time`. Ranges that are behind catch up for the next round."""
        if pinned is None or round_ != pinned.pinned_round:
            return False
        ranges = pinned.ranges = {
            group: attrs.evolve(pin, clock_ms=max(time, now)) for group, pin in pinned.ranges.items()
        }
        mixed = {group: pin for group, pin in ranges.items() if pin.keys.mixed}
        behind = await self._tasks.in_thread(partial(_behind, mixed, time, span)) if mixed else []

        async def advance(group_id: GroupId) -> None:
            # Through the log, or a later read could see the items again. And in spite of the pause.
            with suppress(MultiraftError):
                entry = Sweep(ranges[group_id].span.start, time, ())
                await self._host.group(group_id).propose(encode(entry))

        await gather(advance, [group for group in behind if ranges[group].keys.time < time])
        return not behind

    def _capture(self, machine: RangeMachine, other: _Range | None) -> _Range:
        keys, in_use = machine.keys.pinned(), threading.Lock()
        if other is not None:
            keys.rows, in_use = other.keys.rows, other.in_use
        return _Range(machine, keys, machine.span, self._host.now_ms(), in_use)

    async def _answer_read(self, body: bytes) -> bytes:
        """Answers `[rejection, result]`, or `[]` without the pin."""
        method, id_, round_, group, *arguments = loads(body)
        pinned = None if self._tasks.closed else self._renew(id_)
        if pinned is None or round_ != pinned.pinned_round or group not in pinned.ranges:
            return dumps([])
        pin = pinned.ranges[group]
        if method == CALLS and not all(call[1] in pin.span for call in arguments[0]):
            return dumps([])
        try:
            if method == CALLS and [call[0] for call in arguments[0]] == [GET]:  # it needs no iterator
                return dumps([None, _run(pin, arguments[0], None)])
            async with pinned.reading:
                if method == PAGE:
                    return await self._tasks.in_thread(partial(_alone, _page, pin, *arguments), group)
                return await self._replicas.in_worker(
                    pin.machine, arguments[0], partial(_alone, _run, pin, *arguments)
                )
        except Rejected as rejected:
            return dumps([rejected.outcome, None])


def _behind(ranges: dict[GroupId, _Range], time: int, span: Span) -> list[GroupId]:
    found = []
    for group, pin in ranges.items():
        with pin.in_use:
            if shows_expired(pin.keys, time, span):
                found.append(group)
    return found


def _alone(read: Callable[..., object], pin: _Range, *arguments: object) -> bytes:
    with pin.in_use:
        return dumps([None, read(pin, *arguments)])


def _page(pin: _Range, start: bytes, end: bytes | None, limit: int, reverse: bool) -> list[Any]:
    start, end = max(start, pin.span.start), lower(end, pin.span.end)
    return [*page_of(pin.keys, start, end, limit, PAGE_BYTES, None, 0, reverse)]


def _run(pin: _Range, calls: Sequence[Call], runner: Runner | None) -> list[object]:
    """The results of as many calls as fill a page."""
    results, room, time = list[object](), PAGE_BYTES, max(pin.keys.time, pin.clock_ms)
    for call in calls:
        results += run_calls(
            pin.keys, pin.machine.functions, [call], {}, runner=runner, time=time, read_only=True
        )
        if (room := room - result_bytes(results[-1])) <= 0:
            break
    return results


class Snapshots(Cuts):
    """Serves the reading side. Of a client's request, the caller has checked the types and the calls."""

    def __init__(self, sender: Sender) -> None:
        super().__init__(sender, SNAPSHOT_CALL)
        self._new_id, self._opening = sender.proposer.new_id, 0

    async def serve(self, request: SnapshotRequest) -> Any:
        self._tasks.check_open()
        match request:
            case Cut(start, end, pause_s):
                check_pause(pause_s)
                if end is not None and check_span(start, end) >= end:
                    raise TypeError(UNKNOWN_REQUEST)
                return await self._open((start or FIRST_KEY, end), pause_s)
            case ReadCalls(calls=calls):
                return await self._read(request, calls[:PAGE_ITEMS])
            case ReadPage(start=start, end=end, limit=limit, reverse=reverse):
                return await self._read(request, start, end, min(limit, PAGE_ITEMS), reverse)
        known = [each for each in self._addresses() if each in request.addresses]
        body = cbor2.dumps([request.method, request.id[:16]])
        await gather(partial(self._others.ask, name=SNAPSHOT_CALL, body=body, timeout_s=ROUND_S / 2), known)
        return None

    async def _open(self, span: Span, pause_s: float) -> list[Any]:
        if self._opening >= SNAPSHOTS_MAX:
            raise TooManySnapshots(f"the host at {self._host.address} is opening {SNAPSHOTS_MAX} snapshots")
        id_, used = self._new_id(), set[str]()
        self._opening += 1
        try:
            round_, pins = await self._cut(id_, pause_s, span)
            used = {pin.address for pin in pins}
        finally:
            self._opening -= 1
            self._tell([each for each in self._addresses() if each not in used], RELEASE, id_)
        return [id_, round_, [[pin.start, pin.address, pin.group] for pin in pins]]

    async def _read(self, read: PinRead, *rest: object) -> Any:
        address, group = read.address, read.group
        if not self._is_known(address):
            raise SnapshotLost(f"the snapshot's host {address!r:.100} is not in this cluster")
        request = dumps([read.method, read.id[:16], read.round, group, *rest])
        deadline = trio.current_time() + UNREACHABLE_S
        while True:
            try:
                answer = loads(await self._host.call(address, READ_CALL, request))
                break
            except (HostUnreachable, OutcomeUnknown, ClusterMismatch) as error:
                self._tasks.check_open()
                if trio.current_time() >= deadline:
                    raise SnapshotLost(
                        f"the host with the snapshot of range {group} is lost: {error}"
                    ) from None
            await trio.sleep(RETRY_S)
        if not answer:
            raise SnapshotLost(f"the host at {address} has restarted, or the snapshot's lease has expired")
        if answer[0] is not None:
            raise error_of(*answer[0])
        return answer[1]
