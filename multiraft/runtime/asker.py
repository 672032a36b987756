"""Lets a long query in a machine's thread end when its caller has left, or when it has to wait its turn."""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from typing import Final, Protocol


class Asker(Protocol):
    def may_be_slow(self) -> bool:
        """Whether a query that has turned out to be slow may go on now."""

    def set_interrupt(self, interrupt: Callable[[], None] | None) -> None:
        """Say how another thread ends the query. That is not called once this has returned with None."""


class Interrupted(Exception):
    """Ends a query whose `Asker` wants no answer now. The asker repeats it if necessary."""


ASKER: Final = ContextVar[Asker | None]("asker", default=None)
"""Of the query that this thread runs."""
