"""Which of the application's functions are needed, and missing on some host. Pure.

Hosts also differ during a rolling deploy, and that must not look like a fault. But a new function has no
callers yet, and one that is being removed has none left. So a difference counts once the function is called,
or when a host starts in a way that no deploy explains: it is new, or has no functions at all.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Set


class Needed:
    """One host's knowledge."""

    def __init__(self, address: str, own: Iterable[str], prefix: str, *, is_new: bool) -> None:
        self._address, self._prefix = address, prefix
        self._own = self._of_application(own)
        self._needs_all = is_new or not self._own
        self._is_new = is_new
        self._joined_without: set[str] = set()
        self._lacks: dict[str, Set[str]] = {}
        self.uneven: Set[str] = frozenset()
        """Functions that some host lacks."""
        self._needed: set[str] = set()

    def _of_application(self, names: Iterable[str]) -> set[str]:
        return {each for each in names if each.startswith(self._prefix) and not each.startswith(".")}

    def compare(self, others: Mapping[str, Iterable[str]]) -> None:
        """These are the functions of the other hosts now, by address."""
        theirs = {address: self._of_application(names) for address, names in others.items()}
        absent = set[str]().union(*theirs.values()) - self._own
        self._lacks = {address: self._own - names for address, names in theirs.items()}
        self._lacks[self._address] = absent
        self.uneven = set[str]().union(*self._lacks.values())
        self._needed &= self.uneven
        if self._needs_all:
            self._needed |= absent
            if self._is_new:
                self._joined_without |= absent
        self._joined_without &= absent

    def started(self, *, alone: bool = False) -> None:
        """The other hosts have been asked. What they gain from now on is a deploy."""
        self._needs_all &= len(self._lacks) <= 1
        self._is_new &= not alone

    def unfit(self) -> str | None:
        """Why clients should avoid this host. Calls have no say: an early one would fail all old hosts."""
        if not self._joined_without or any(
            self._lacks[each] for each in self._lacks.keys() - {self._address}
        ):
            return None  # with functions that others lack, it is of a new release
        names = sorted(each.removeprefix(self._prefix) for each in self._joined_without)
        return f"this host joined without functions that the others have: {', '.join(names):.200}"

    def called(self, name: str) -> None:
        """`name` may lack the prefix, as clients send it."""
        self._needed.update(each for each in (name, self._prefix + name) if each in self.uneven)

    def missing(self) -> dict[str, tuple[str, ...]]:
        """The names, without their prefix, by the address of the host that lacks them."""
        return {
            address: tuple(sorted(each.removeprefix(self._prefix) for each in found))
            for address, names in self._lacks.items()
            if (found := names & self._needed)
        }
