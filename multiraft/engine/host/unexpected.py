"""What becomes of an exception that nothing expects while a request is served. It must not end the host."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TypeVarTuple

from multiraft.errors import MultiraftError, OutcomeUnknown
from multiraft.logs import get_logger

Ts = TypeVarTuple("Ts")

log = get_logger("multiraft")


def log_unexpected(error: Exception) -> None:
    log.exception("a request failed unexpectedly", exc_info=error)


def failure(error: Exception, *, may_be_applied: bool) -> MultiraftError:
    """The error for the caller. A `MultiraftError` states its outcome already; others are logged."""
    if isinstance(error, MultiraftError):
        return error
    log_unexpected(error)
    made = (OutcomeUnknown if may_be_applied else MultiraftError)(f"the host failed with {error!a:.200}")
    made.__cause__ = error
    return made


async def contained(job: Callable[[*Ts], Awaitable[object]], *arguments: *Ts) -> None:
    """The entry of a task that serves requests in a shared nursery. The job must tell its own callers."""
    try:
        await job(*arguments)
    except Exception as error:
        log_unexpected(error)
