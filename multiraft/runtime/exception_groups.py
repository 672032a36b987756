"""Plain exceptions in place of the groups that nurseries raise."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import trio


def bare(group: BaseException) -> BaseException:
    """The first exception of a group that is no Cancelled, if there is one. Its notes name the others."""
    found = _leaves(group)
    first, *others = [error for error in found if not isinstance(error, trio.Cancelled)] or found[:1]
    for other in others:
        first.add_note(f"also raised: {other!r}")
    return first


def _leaves(error: BaseException) -> list[BaseException]:
    if not isinstance(error, BaseExceptionGroup):
        return [error]
    return [leaf for each in error.exceptions for leaf in _leaves(each)]


@contextmanager
def ungrouped() -> Iterator[None]:
    """Raise the `bare` exception of a group that leaves the block."""
    try:
        yield
    except BaseExceptionGroup as group:
        error = bare(group)
        raise error from error.__cause__
