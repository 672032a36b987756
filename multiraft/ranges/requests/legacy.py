"""Sends requests as protocol 7 did: within one range, and without receipts.

Its RPC methods address groups, and say in their result when a key is elsewhere.
"""

from __future__ import annotations

import zlib
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from itertools import islice
from typing import Any, Final

import trio

from multiraft.cluster.routing.batching import Batch
from multiraft.cluster.routing.range_map import UNKNOWN, Range
from multiraft.cluster.routing.router import Router
from multiraft.database_errors import TransactionTooLarge, UpgradeInProgress, WatchConflict
from multiraft.error_kinds import Kind
from multiraft.errors import (
    GroupMerged,
    MultiraftError,
    NoLeader,
    OutcomeUnknown,
    ProposalDropped,
    ProposalTooLarge,
    StorageFull,
)
from multiraft.ranges.model import legacy as commands
from multiraft.ranges.model.calls import Read
from multiraft.ranges.model.commands import Body, Call
from multiraft.ranges.model.functions import GET, PUT, VERSION
from multiraft.ranges.model.item import Item, Pair
from multiraft.ranges.model.legacy import LOCKED, OPERATIONS, READS, TWO_GROUPS, Moved, loads
from multiraft.ranges.model.limits import FIRST_KEY
from multiraft.ranges.model.outcomes import BARRED, Rejected
from multiraft.ranges.model.spans import lower
from multiraft.ranges.requests.peers import Peers
from multiraft.ranges.requests.request import Request
from multiraft.ranges.state.rows import HASH, SUM_BYTES
from multiraft.values import Refused, copied, unshared

WRITE, READ, ASK, SCAN, NAMES, COUNT = "kv-write", "kv-read", "kv-ask", "kv-scan", "kv-names", "kv-count"
DONE, FAILED, MAYBE, TOO_LARGE, FULL = range(5)
"""The outcome of one command of a WRITE."""
RETRY_S: Final = 0.02

Answer = list[Any] | Exception
"""A request's results, its error, or `Rejected` if it can be sent again."""


class LegacyClient:
    def __init__(self, router: Router, peers: Peers) -> None:
        self._router, self._peers = router, peers

    async def relocate(self, key: bytes, wrong: Range) -> None:
        """Correct the range map, if this host or another one knows better by now."""
        await trio.sleep(RETRY_S)
        found = self._router.look_up(key)
        if found in (None, wrong) and (row := await self._router.ask_around(key, None)) is not None:
            found = Range(row.id, row.key_range.start, row.key_range.end)
        if found is not None:
            self._router.ranges.update(found)

    async def _at_key(self, key: bytes, attempt: Callable[[Range], Awaitable[Any]]) -> Any:
        deadline = trio.current_time() + self._router.host.config.leader_wait_s
        while trio.current_time() <= deadline:
            await self._router.locate(key)
            range_ = self._router.ranges.find(key)
            with suppress(GroupMerged):
                if type(result := await attempt(range_)) is not Moved:
                    return result
            await self.relocate(key, range_)
        raise NoLeader(f"the range of key {key!r} was not found")

    async def _ask(self, range_: Range, verb: str, arguments: object) -> Any:
        return loads(await self._router.at_group(range_.group, verb, arguments, again=verb != WRITE))

    # --- writes -----------------------------------------------------------------------------------

    def encode(self, request: Request) -> bytes:
        """Raises: UpgradeInProgress if format 1 cannot express the request."""
        if type(request.body) is not Body:
            key, value = request.body
            return commands.encode_delete(key) if value is None else commands.encode_put(key, value)
        if request.token is not None:
            raise self._peers.not_upgraded("an idempotency key")
        operations = [*map(_operation, request.calls)]
        for name, *_ in operations:
            if name not in OPERATIONS:
                raise self._peers.not_upgraded(f"function {name!r}")
        watched = [each for seen in self._versions(request) for each in seen]
        return commands.encode_operations(self._router.host.now_ms(), operations, watched)

    def fits(self, request: Request, limit: int) -> bool:
        """Whether the store took this request before, though it leaves no room for an id and an anchor."""
        try:
            return self._peers.may_be_older and len(self.encode(request)) <= limit
        except UpgradeInProgress:
            return False

    def _versions(self, request: Request) -> list[tuple[bytes, int]]:
        checks = [each.encode() for each in request.reads]
        if any(len(each) == 4 for each in checks):
            raise self._peers.not_upgraded("a scan in a transaction")
        return [(key, max(version, 0)) for key, version, *_ in checks]

    async def write(self, batch: Batch) -> list[Answer]:
        await self._router.locate(key := batch.requests[0].key)
        range_, entries, refused = self._router.ranges.find(key), list[bytes](), dict[Request, Any]()
        for request in batch.requests:
            try:
                entries.append(self.encode(request))
            except UpgradeInProgress as error:
                refused[request] = error
        try:
            results = [_outcome(*row) for row in await self._ask(range_, WRITE, entries)] if entries else []
        except GroupMerged:
            results = [Moved(b"", None)] * len(entries)
        rest = iter(results)
        outcomes = {request: refused.get(request) or next(rest) for request in batch.requests}
        if moved := [request for request, each in outcomes.items() if type(each) is Moved]:
            # Other requests of the batch are applied, so an error here must not fail it as a whole.
            with suppress(MultiraftError):
                await self.relocate(moved[0].key, range_)
        return [self._answer(request, outcome) for request, outcome in outcomes.items()]

    def _answer(self, request: Request, outcome: Any) -> Answer:
        if type(outcome) is Moved:
            return Rejected(BARRED)
        if isinstance(outcome, Exception):
            return outcome
        if outcome == TWO_GROUPS:
            return self._peers.not_upgraded(Kind.SEVERAL_RANGES.text())
        if outcome is None:
            return WatchConflict("a watched key has changed")
        return [*map(_result, request.calls, [None] if type(outcome) is int else outcome)]

    async def clear(self, key: bytes) -> Any:
        """Clear the key's range, and return its end."""

        async def attempt(range_: Range) -> Any:
            (row,) = await self._ask(range_, WRITE, [commands.encode_clear(key)])
            if isinstance(outcome := _outcome(*row), Exception):
                raise outcome
            return outcome

        return await self._at_key(key, attempt)

    # --- reads ------------------------------------------------------------------------------------

    async def read(self, batch: Batch) -> list[Answer]:
        await self._router.locate(key := batch.requests[0].key)
        range_, plans = self._router.ranges.find(key), [*map(_read_plan, batch.requests)]
        self._router.local(range_, may_write=False)  # corrects the map for the next batch
        operations = [each for plan in plans for each in plan]
        results = iter(await self._ask(range_, READ, operations) if operations else ())
        answers: list[Answer] = []
        for request, plan in zip(batch.requests, plans, strict=True):
            try:
                answers.append(self._read_results(request, [*islice(results, len(plan))]))
            except Exception as error:
                answers.append(error)
        return answers

    def _read_results(self, request: Request, found: list[Any]) -> list[Any]:
        if request.token is not None:
            raise self._peers.not_upgraded("an idempotency key")
        for key, version in reversed(self._versions(request)):
            if found.pop() != version:
                raise WatchConflict(f"key {key!r} has changed")
        if _is_known(request):
            return [*map(_result, request.calls, found)]
        now, functions = self._router.host.now_ms(), self._peers.functions
        items = {key: _item(key, now, each) for key, each in zip(_keys(request), found, strict=True)}
        return [
            _result(call, copied(functions[call[0]].run(items[call[1]], *map(unshared, call[2:]))))
            for call in request.calls
        ]

    async def ask(self, operation: Call, *, stale: bool) -> Any:
        key = operation[1]
        return await self._at_key(key, lambda range_: self._ask(range_, ASK, [key, operation, stale]))

    async def read_stale(self, call: Call) -> Any:
        if (operation := _operation(call))[0] not in READS:
            raise self._peers.not_upgraded(f"function {call[0]!r}")
        return _result(call, await self.ask(operation, stale=True))

    async def page(
        self, start: bytes, end: bytes | None, limit: int, max_bytes: int, *, stale: bool
    ) -> tuple[list[Pair], bytes | None]:
        """Some of the strings in a span, and where the next page starts."""

        async def attempt(range_: Range) -> object:
            upper, now = lower(end, range_.end), 1 if stale else self._router.host.now_ms()
            found = await self._ask(range_, SCAN, [start, upper, limit, max_bytes, now, stale])
            if found is None:
                return Moved(b"", None)
            items, complete = found
            return [*map(tuple, items)], upper if complete else items[-1][0] + b"\0"

        items, following = await self._at_key(start, attempt)
        return items, following

    async def whole_range(self, range_: Range, arguments: Sequence[object]) -> Any:
        """A range's keys, or without arguments their number. None if the range map is out of date."""
        if range_.group != UNKNOWN:
            found, span = await self._ask(range_, NAMES if arguments else COUNT, arguments)
            if span in (None, [range_.start, range_.end]):
                return found
        await self.relocate(range_.start or FIRST_KEY, range_)
        return None


def _operation(call: Call) -> Call:
    name, key = call[:2]
    if name == PUT:
        return ("delete", key) if call[2] is None else ("put", key, call[2], 0, False, None, False)
    return ("version", key) if name == VERSION else ("get" if name == GET else name, *call[1:])


def _result(call: Call, result: Any) -> Any:
    if call[0] == VERSION:
        return result or -1
    if call[0] == GET and type(result) is Refused:
        return b""  # the value of a hash
    return None if call[0] == PUT else result


def _outcome(kind: int, value: Any) -> Any:
    """A command's result or exception."""
    if kind == TOO_LARGE:
        return ProposalTooLarge(*value)
    if kind != DONE:
        return {MAYBE: OutcomeUnknown, FULL: StorageFull}.get(kind, ProposalDropped)(value)
    if type(value) is Refused and value != TWO_GROUPS:
        return (ProposalDropped if value == LOCKED else OutcomeUnknown)(value.reason.partition(" ")[2])
    return value


def _is_known(request: Request) -> bool:
    return all(_operation(call)[0] in READS for call in request.calls)


def _keys(request: Request) -> list[bytes]:
    return [*dict.fromkeys(call[1] for call in request.calls)]


def _read_plan(request: Request) -> list[Call]:
    """Calls that an old replica cannot answer, such as previews, run here on a copy of their items."""
    reads = (
        map(_operation, request.calls) if _is_known(request) else (("contents", k) for k in _keys(request))
    )
    return [*reads, *(("version", each.key) for each in request.reads if isinstance(each, Read))]


def _item(key: bytes, now: int, contents: Any) -> Item:
    item = Item(key, now)
    if type(contents) is Refused:
        raise TransactionTooLarge(f"during a rolling upgrade, {contents.reason.partition(' ')[2]}")
    if contents is not None:
        item.version, item.expires_ms, data = contents
        if type(data) is bytes:
            item.value = data
        else:
            item.tag = HASH
            for name, value in zip(data[::2], data[1::2], strict=True):
                item.fields.put(zlib.crc32(name).to_bytes(SUM_BYTES) + name, value)
    return item
