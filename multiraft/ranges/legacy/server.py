"""Answers the RPC methods of protocol 7."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from itertools import islice
from typing import Any, Final

from multiraft import values
from multiraft.cluster.machine.machines import NOT_MINE
from multiraft.cluster.routing.wire import is_elsewhere
from multiraft.engine.groups.group import Group
from multiraft.engine.groups.later import Later
from multiraft.errors import GroupMerged, MultiraftError, OutcomeUnknown, ProposalTooLarge, StorageFull
from multiraft.ranges.model.calls import ReadBody, first_key
from multiraft.ranges.model.commands import Call
from multiraft.ranges.model.legacy import MANY_KEYS, Moved, calls_of, dumps
from multiraft.ranges.model.limits import FIRST_KEY
from multiraft.ranges.model.outcomes import MOVED, Rejected, error_of
from multiraft.ranges.model.pages import PageRequest
from multiraft.ranges.reads import listing
from multiraft.ranges.reads.scans import page_here
from multiraft.ranges.requests import legacy as client
from multiraft.ranges.requests.modes import STALE, WAITING
from multiraft.ranges.requests.replica import NotHere, reachable
from multiraft.ranges.requests.sender import Sender
from multiraft.ranges.state.rows import STRING

ELSEWHERE: Final = (NotHere, GroupMerged)


def register(sender: Sender) -> None:
    sender.router.register(client.WRITE, _write)
    sender.replicas.register(client.READ, partial(_read, sender))
    sender.replicas.register(client.ASK, partial(_ask, sender))
    sender.replicas.register(client.SCAN, partial(_scan, sender))
    sender.replicas.register(client.NAMES, partial(_whole_range, sender, listing.NAMES))
    sender.replicas.register(client.COUNT, partial(_whole_range, sender, listing.COUNT))


async def _write(group: Group, commands: Sequence[bytes]) -> bytes:
    started = [Later() for _ in commands]
    for command, later in zip(commands, started, strict=True):
        try:
            reachable(group).start_proposal(command, later)
        except MultiraftError as error:
            later.fail(error)
    rows, elsewhere = list[tuple[int, object]](), list[MultiraftError]()
    for command, later in zip(commands, started, strict=True):
        try:
            rows.append((client.DONE, await later))
        except OutcomeUnknown as error:
            rows.append((client.MAYBE, str(error)))
        except ProposalTooLarge as error:
            rows.append((client.TOO_LARGE, [error.size, error.limit]))
        except GroupMerged:
            rows.append((client.DONE, Moved(command, group.id)))
        except MultiraftError as error:
            if error.proposal is not None:
                rows.append((client.DONE, Moved(command, None)))
                continue
            rows.append((client.FULL if isinstance(error, StorageFull) else client.FAILED, str(error)))
            elsewhere += [error] * is_elsewhere(error)
    if elsewhere and len(elsewhere) == len(commands):
        raise elsewhere[0]  # none was applied, so the router may try another host
    return dumps(rows)


async def _read_here(sender: Sender, group: Group, calls: Sequence[Call], *, stale: bool) -> Any:
    try:
        body = ReadBody(calls, (), None)
        found = await sender.replicas.read(group, first_key(calls), body, STALE if stale else WAITING)
    except Rejected as rejected:
        raise (NotHere if rejected.code == MOVED else error_of(*rejected.outcome)) from None
    return values.loads(found)


async def _read(sender: Sender, group: Group, *operations: Call) -> bytes:
    calls = [call for each in operations for call in calls_of(each)]
    try:
        found = iter(await _read_here(sender, group, calls, stale=False))
    except ELSEWHERE:  # this method has no answer for that: the replica's host follows the keys
        found = iter([await sender.legacy.ask(call, stale=False) for call in calls])
    return dumps(
        [sum(islice(found, len(each) - 1)) if each[0] in MANY_KEYS else next(found) for each in operations]
    )


async def _ask(sender: Sender, group: Group, _: bytes, operation: Call, stale: bool) -> bytes:
    try:
        return dumps((await _read_here(sender, group, [operation], stale=stale))[0])
    except ELSEWHERE:
        return dumps(Moved(b"", group.id))


async def _scan(
    sender: Sender, group: Group, start: bytes, end: bytes | None, limit: int, room: int, _: int, stale: bool
) -> bytes:
    try:
        request = PageRequest(start or FIRST_KEY, end, limit, room, STRING, stale)
        items, following, _ = await page_here(sender.replicas, group, request, STALE if stale else WAITING)
    except (*ELSEWHERE, Rejected):
        return dumps(None)
    return dumps([items, following == end] if items or following == end else None)


async def _whole_range(sender: Sender, verb: str, group: Group, *arguments: object) -> bytes:
    answer: Any = await sender.router.verbs[verb](group, [sender.replicas.span(group).start, *arguments])
    if answer is NOT_MINE:
        raise NotHere
    found, (_, *span) = values.loads(answer)
    return dumps([found, span])
