"""Where the built-in loads on the database keep their keys. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from multiraft.cli.lab.ycsb import key_of, scattered
from multiraft.ranges.model.spans import Span


class Keyspace:
    """Divides the records evenly among some prefixes, so that a load can be in many ranges and touch no
    other key. A cluster that is the load's own has the one prefix `b""`."""

    def __init__(self, prefixes: Sequence[bytes] = (b"",)) -> None:
        """They are ascending, and end with a slash."""
        self.prefixes = prefixes

    def key(self, number: int) -> bytes:
        if len(self.prefixes) == 1:
            return self.prefixes[0] + key_of(number)
        return self.prefixes[scattered(number) % len(self.prefixes)] + key_of(number)

    def spans(self, start: bytes = b"") -> Iterator[Span]:
        """All of its keys from `start` on, in order."""
        for prefix in self.prefixes:
            end = prefix.removesuffix(b"/") + b"0" if prefix else None
            if end is None or start < end:
                yield max(start, prefix), end
