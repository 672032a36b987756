"""Public names of a package that are imported on first use, so that a client loads no host."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from importlib import import_module
from typing import Any


def lazy_names(
    package: str, modules: Mapping[str, str]
) -> tuple[Callable[[str], Any], Callable[[], list[str]], list[str]]:
    """Return a package's `__getattr__`, its `__dir__`, and the names.

    Args:
        modules: For each module, its names, separated by spaces. A leading dot means the package.
    """
    homes = {name: module for module, names in modules.items() for name in names.split()}
    known = vars(sys.modules[package])

    def __getattr__(name: str) -> Any:  # noqa: N807
        if name not in homes:
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        known[name] = getattr(import_module(homes[name], package), name)
        return known[name]

    return __getattr__, lambda: sorted({*known, *homes}), sorted(homes)
