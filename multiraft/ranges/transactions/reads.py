"""Reads of a transaction that span ranges."""

from __future__ import annotations

from typing import Any, Final

from multiraft.errors import ProposalDropped
from multiraft.ranges.requests.sender import Sender, SpansRanges
from multiraft.ranges.requests.tasks import gather
from multiraft.ranges.transactions.attempt import CALL_ERRORS, Work

ROUNDS_MAX: Final = 100


async def read_ranges(sender: Sender, work: Work, age: bytes) -> tuple[dict[int, Any], int]:
    """Read from several ranges in parallel. Returns the results, and how many requests that took.

    Raises:
        Abort, FunctionFailed, TransactionTooLarge: The error of the first call that fails.
    """
    results, requests, errors = await _read_parts(sender, work, age)
    if not errors:
        return results, requests
    # A range does not say which call failed, so bisect for a prefix of the calls that fails in only one.
    calls = sorted(work.calls.items())
    passing, failing = 0, len(calls)
    while len(errors) > 1 and passing + 1 < failing:
        middle = (passing + failing) // 2
        if found := (await _read_parts(sender, Work(dict(calls[:middle])), age))[2]:
            failing, errors = middle, found
        else:
            passing = middle
    raise errors[0]


async def _read_parts(sender: Sender, work: Work, age: bytes) -> tuple[dict[int, Any], int, list[Exception]]:
    results: dict[int, Any] = {}
    errors: list[Exception] = []

    async def read_part(part: Work) -> bool:
        calls = [*part.calls.values()]
        try:
            found = await sender.request(calls, False, part.reads, age=age, is_piece=True)
        except SpansRanges:
            work.add(part)
            await sender.router.locate(part.hull()[0])
            return False
        except CALL_ERRORS as error:
            errors.append(error)
            return True
        results.update(zip(part.calls, found, strict=True))
        return True

    requests = 0
    for _ in range(ROUNDS_MAX):
        parts, work = work.by_range(sender.router.ranges), Work()
        requests += sum(await gather(read_part, [*parts.values()]))
        if not work:
            return results, requests, errors
    raise ProposalDropped("the ranges kept changing during the read; retry")
