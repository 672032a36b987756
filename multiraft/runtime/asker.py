"""Lets a long query in a machine's thread ask whether it should go on."""

from __future__ import annotations

from contextvars import ContextVar
from typing import Final, Protocol


class Asker(Protocol):
    def wants_answer(self, *, is_slow: bool) -> bool:
        """False if the caller has left, or if the query is slow and has to wait for its turn."""


class Interrupted(Exception):
    """Ends a query whose `Asker` wants no answer now. The asker repeats it if necessary."""


ASKER: Final = ContextVar[Asker | None]("asker", default=None)
"""Of the query that this thread runs."""
