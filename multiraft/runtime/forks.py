"""Closes this library's sockets and locks in a forked child.

A child that does not `exec`, such as a worker of a process pool, inherits every descriptor. While it lives,
its parent's ports would stay bound, its directories locked and its connections open, even after the parent
has died. Other hosts would then take the restarted parent for a copy of a host that is still running.
"""

from __future__ import annotations

import os
from contextlib import suppress
from typing import Protocol, TypeVar
from weakref import WeakSet


class Detachable(Protocol):
    """A socket of trio or of the standard library, or a `Descriptor`."""

    def detach(self) -> int:
        """Give up the descriptor without closing it, and return it; -1 if it is closed."""


Owner = TypeVar("Owner", bound=Detachable)

_owners: WeakSet[Detachable] = WeakSet()


def close_on_fork(owner: Owner) -> Owner:
    """Return `owner`, which will be closed in every child that is forked from now on."""
    _owners.add(owner)
    return owner


class Descriptor:
    """Owns the result of `os.open`. Unlike a file object, it can stand for a directory."""

    def __init__(self, number: int) -> None:
        self.number = number
        """-1 once it is closed, because another file may then have the number."""

    def detach(self) -> int:
        number, self.number = self.number, -1
        return number

    def close(self) -> None:
        if self.number >= 0:
            os.close(self.detach())


def _close_inherited() -> None:
    # Not by `close`: trio would also remove the socket from its epoll instance, which the parent shares.
    for owner in [*_owners]:
        with suppress(OSError):  # it is closed already
            os.close(owner.detach())


os.register_at_fork(after_in_child=_close_inherited)
