"""The list of mishaps: every function marked with `@mishap` in a module of tests/field/mishaps/."""

from __future__ import annotations

import importlib
import pkgutil
from collections.abc import Callable

import attrs

from tests.field.lab import Lab

Case = Callable[[Lab], str]


@attrs.frozen
class Mishap:
    """One of them.

    Attributes:
        case: Plays it; returns what was right, or raises `Wrong`.
        release: It is a dear variant of another one, and does not run in CI.
    """

    name: str
    case: Case
    release: bool


_found: dict[str, Mishap] = {}


def mishap(*, release: bool = False) -> Callable[[Case], Case]:
    """Put a function on the list, under its own name."""

    def add(case: Case) -> Case:
        name = case.__name__
        assert name not in _found, f"there are two mishaps called {name}"
        assert case.__doc__, f"{name} does not say what happens, and what is right"
        _found[name] = Mishap(name, case, release)
        return case

    return add


def find_mishaps() -> dict[str, Mishap]:
    """All of them by name, in the order of modules and of functions in them."""
    from tests.field import mishaps

    for module in sorted(pkgutil.iter_modules(mishaps.__path__), key=lambda found: found.name):
        importlib.import_module(f"{mishaps.__name__}.{module.name}")
    return dict(_found)
