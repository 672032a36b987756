"""The leader runs an entry's calls on the forecast while it appends the entry, and logs their effects.

A request that will probably be refused stays as it is. Apply finds the real reason, or sends it back.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, Final

from multiraft.errors import MultiraftError
from multiraft.logs import get_logger
from multiraft.ranges.machine.execution import packed_effect, run_calls
from multiraft.ranges.machine.expiry import is_outdated
from multiraft.ranges.machine.forecast import Forecast, is_predictable
from multiraft.ranges.machine.loaded import drop_beyond
from multiraft.ranges.machine.runner import Diverted
from multiraft.ranges.model.commands import (
    DELETE_PREFIX,
    FORMAT_EFFECTS,
    Body,
    Command,
    Expected,
    Malformed,
    Prepare,
    UnknownCommand,
    Write,
    are_built_in,
    body_of,
    decode,
    encode,
    evaluated_body,
    has_functions,
    logged_footprint,
    may_have_functions,
    used_keys,
)
from multiraft.ranges.model.effects import unpack
from multiraft.ranges.model.item import Effect, Item
from multiraft.ranges.model.limits import BYTES_MAX, FIELDS_MAX, WRITES_TOO_MUCH
from multiraft.ranges.model.outcomes import (
    AGAIN,
    ALONE,
    BLOCKED,
    FAILED,
    LATE,
    SLOW,
    TOO_LARGE,
    WAITED,
    Rejected,
)
from multiraft.ranges.model.timing import timing_in
from multiraft.values import dumps

if TYPE_CHECKING:
    from multiraft.ranges.machine.machine import RangeMachine

CARRIED_BYTES_MAX: Final = 4000
"""The result of a read that travels with writes, whose `max_bytes` is 0. A larger one is not logged."""

log = get_logger("multiraft")


def _decoded(data: bytes) -> Command | None:
    try:
        return decode(data)
    except (Malformed, UnknownCommand):
        return None


class Evaluator:
    """The `LeaderHook` of one range.

    Attributes:
        until: The forecast ends when this index is applied. That bounds its size and a wrong guess's life.
    """

    __slots__ = (
        "_machine",
        "_most",
        "_queued",
        "_reached",
        "_room",
        "_sent_back",
        "_term",
        "forecast",
        "until",
    )
    costly_prefix = DELETE_PREFIX

    def __init__(self, machine: RangeMachine) -> None:
        self._machine = machine
        self.forecast: Forecast | None = None
        self.until = self._term = self._reached = 0
        self._room = self._most = 0
        """Bytes by which the run may still grow, and by which one request could if it were first."""
        self._sent_back = False
        """Whether the last request will stop its stream."""
        self._queued: set[bytes | str] = set()
        """Keys and functions for which a request of this entry will take a lock or wait for one."""

    def discard(self) -> None:
        self.forecast = None

    def send_back(self, payloads: list[bytes], before_ms: int, max_bytes: int) -> list[bytes]:
        """The sender repeats such a write only if its client still waits. One that left may have retried."""
        made, waited = [*payloads], evaluated_body(body_of(()), (), [AGAIN, WAITED], (), 0)
        for at, data in enumerate(payloads):
            command = _decoded(data)
            if (
                type(command) is Write
                and data[1] == FORMAT_EFFECTS
                and command.spans is None  # a commit has its locks, and its coordinator decides
                and int.from_bytes(command.id[:8]) < 1000 * before_ms
            ):
                command.requests = [waited] * len(command.requests)
                if len(returned := encode(command, FORMAT_EFFECTS)) <= max_bytes:
                    made[at] = returned
        return made

    def wants(self, payloads: list[bytes]) -> bool:
        switched = self._machine.keys.switched
        for data in payloads:  # noqa: SIM110 - a generator would keep it from being compiled
            if may_have_functions(data, switched):
                return True
        return False

    def evaluate(
        self,
        payloads: list[bytes],
        first: int,
        term: int,
        applied: int,
        max_bytes: int,
        tail: Callable[[int], Iterable[tuple[int, bytes]]],
    ) -> list[bytes]:
        machine, made, grown = self._machine, [*payloads], 0
        for at, data in enumerate(payloads):
            command = _decoded(data) if may_have_functions(data, machine.keys.switched) else None
            if type(command) is Prepare and machine.machines.jumps_queue(command):
                command.body = self._send_back(command.body, BLOCKED)
                made[at] = encode(command, FORMAT_EFFECTS)
            if (
                not isinstance(command, (Write, Prepare))
                or not has_functions(command)
                or not is_predictable(command)
            ):
                continue
            forecast = self._forecast(first + at, term, max(applied, machine.seen))
            if self._reached + 1 < first:
                for index, earlier in tail(self._reached + 1):
                    forecast.fold(index + machine._ahead, _decoded(earlier))
            for index in range(max(self._reached + 1, first), first + at):
                forecast.fold(index + machine._ahead, _decoded(made[index - first]))
            self._reached = first + at
            if forecast.begin(first + at + machine._ahead, command):
                self._most = max_bytes - len(data)
                self._room = self._most - grown
                made[at] = self._entry(forecast, command)
                self._queued.clear()
                grown += max(len(made[at]) - len(data), 0)
        return made

    def _forecast(self, index: int, term: int, applied: int) -> Forecast:
        # In another term, other entries may have taken the place of those that it has seen.
        if self.forecast is None or self._term != term or self.until <= applied:
            keys, ahead = self._machine.keys, self._machine._ahead
            torn = None if keys.pending is None else keys.pending.torn
            self.forecast = Forecast(keys, applied + ahead, index - 1 + ahead if torn is None else torn)
            self._term, self.until, self._reached = term, index, applied
        return self.forecast

    def _entry(self, forecast: Forecast, command: Write | Prepare) -> bytes:
        command.expected = Expected(forecast.mark, forecast.time, forecast.base)
        if isinstance(command, Prepare):
            command.body = self._request(forecast, command.id, command.body, False)
            return encode(command, FORMAT_EFFECTS)
        requests, streams, stopped = [*command.requests], command.streams, set()
        for at, request in enumerate(requests):
            if streams and streams[at] in stopped:
                if type(request) is Body and not are_built_in(request.calls):
                    requests[at] = self._send_back(request, AGAIN)
                else:
                    forecast.refuse(request)
                continue
            if type(request) is Body and not are_built_in(request.calls):
                requests[at] = self._request(forecast, command.id, request, True)
            else:
                self._sent_back = not forecast.add(command.id, request, None)
            if streams and self._sent_back:
                stopped.add(streams[at])
        command.requests = requests
        return encode(command, FORMAT_EFFECTS)

    def _send_back(self, body: Body, code: int, detail: str | None = None) -> Body:
        self._sent_back = True
        return evaluated_body(body, (), [code, detail], (), 0)

    def _is_first(self, what: bytes | str) -> bool:
        """Calls in workers take locks. A burst that queued for those all at once would time out."""
        is_first = what not in self._queued
        self._queued.add(what)
        return is_first

    def _request(self, forecast: Forecast, id_: bytes, body: Body, stores: bool) -> Body:
        machine, self._sent_back = self._machine, False
        if self._room < 0 <= self._most or not machine.machines.runner.admits(machine.group, returns=True):
            return self._send_back(body, AGAIN)
        if forecast.refuses(body):
            return body
        items: dict[bytes, Item] = {}
        guards = self._load(forecast, id_, body, items)
        if guards is None:
            if machine.machines.runner.has_diverted() and not self._is_first(body.calls[0][1]):
                return self._send_back(body, AGAIN)
            self._sent_back = True
            return body
        effects: list[Effect] = []
        try:
            made = self._run(forecast, body, items, guards, effects)
        except Diverted as diverted:  # one call is enough to show that a function is quick
            is_first = self._is_first(diverted.untried or body.calls[0][1])
            return self._send_back(body, SLOW if is_first else AGAIN)
        except Rejected as rejected:
            if rejected.code == SLOW:
                return self._send_back(body, SLOW)
            made, effects = evaluated_body(body, guards, rejected.outcome, (), 0), []
        except MultiraftError:
            raise
        except Exception as error:  # nothing is stored yet, so the replica need not stop
            log.exception("a request failed unexpectedly", exc_info=error)
            outcome = [FAILED, f"the leader failed with {error!a:.200}"]
            made, effects = evaluated_body(body, guards, outcome, (), 0), []
        for item in items.values():
            if item._version > forecast.mark:  # damaged: its guard would hold on this replica alone
                return self._send_back(body, SLOW)
            if item._version_used and item._version == forecast.mark:
                return self._send_back(body, AGAIN, ALONE)
        timing = timing_in(body.checks) if body.checks else None
        if timing is not None and is_outdated(forecast.keys, items.values(), timing, forecast.time):
            made, effects = evaluated_body(body, guards, [LATE, None], (), 0), []
        growth = len(made.data) - len(body.data)
        if growth > self._most or (body.max_bytes == 0 and not effects and growth > CARRIED_BYTES_MAX):
            return self._send_back(body, SLOW)
        self._room -= growth
        if self._room < 0:
            return self._send_back(body, AGAIN)
        if stores:
            for effect in effects:
                forecast.store(effect)
        return made

    def _load(self, forecast: Forecast, id_: bytes, body: Body, items: dict[bytes, Item]) -> list[Any] | None:
        """Fill `items` and return their guards. None if the request will probably be sent back."""
        functions, span = self._machine.functions, self._machine.span
        guards: dict[bytes, list[Any]] = {}
        held = 0
        for call in body.calls:
            key, function = call[1], functions.get(call[0])
            if key not in items:
                if key < span.start or (span.end is not None and key >= span.end):
                    return None
                item = items[key] = forecast.load(key)
                if not forecast.is_sure(item._version, forecast.base):
                    return None
                if len(body.calls) > 1 and key not in forecast._layers:
                    held = drop_beyond(held, item)
                guards[key] = [key, item._version, False, 0]
            if function is None or not function.read_only:
                guards[key][2] = True
        pending = forecast.keys.pending
        if (
            pending is not None
            and pending.locks is not None
            and ((used := used_keys(body)) is None or pending.locks.covers_any(used))
        ):
            footprint = logged_footprint(body)
            for key, guard in guards.items():
                footprint.points[key] = guard[2]
            if forecast.is_blocked(footprint, id_):
                return None
            marks = pending.intent_marks(id_)
            for key, intent in pending.intents_of(id_).items() if marks else ():
                if key in items:
                    items[key]._redo(intent)
                    guards[key][3] = marks[key]
        return [*guards.values()]

    def _run(
        self,
        forecast: Forecast,
        body: Body,
        items: dict[bytes, Item],
        guards: list[Any],
        effects: list[Effect],
    ) -> Body:
        """Fills `effects`. Raises: Rejected."""
        machine, before = self._machine, [item._value for item in items.values()]
        timing = timing_in(body.checks) if body.checks else None
        max_bytes = max(BYTES_MAX, len(body.data)) if body.max_bytes is None else body.max_bytes
        results = run_calls(
            forecast.keys,
            machine.functions,
            body.calls,
            items,
            inline_fields=FIELDS_MAX,
            runner=machine.machines.runner,
            time=forecast.time if timing is None else timing.time,
            max_bytes=max_bytes,
        )
        logged, size = [], 0
        for at, (key, _, _, intent) in enumerate(guards):
            item, old = items[key], before[at]
            if item._writes:
                packed = packed_effect(key, item)
                effects.append(unpack(packed))
                value = packed[1] or b""
                size += item._written_bytes + len(value) - (len(old) if intent and old else 0)
                logged.append(packed)
        if size > max_bytes:
            raise Rejected(TOO_LARGE, WRITES_TOO_MUCH)
        return evaluated_body(body, guards, dumps(results), logged, size)
