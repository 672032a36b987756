"""Imports an application's functions for `multiraft serve --functions`."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable, Sequence
from copy import copy
from importlib import import_module
from typing import Any, Final

from multiraft.errors import ConfigError
from multiraft.ranges import Function

PREFIX: Final = "app:"


def load_functions(modules: Sequence[str]) -> list[Function[..., Any]]:
    """Return the functions at the top level of the modules. Raises: ConfigError."""
    if modules and os.getcwd() not in sys.path:
        sys.path.append(os.getcwd())  # last, so that the application's files shadow no library
    found = list[Function[..., Any]]()
    for name in modules:
        try:
            module = import_module(name)
        except Exception as error:
            hint = "; give a module name, without .py" if name.endswith(".py") else ""
            raise ConfigError(
                "kv.functions", f"cannot import {name!r}: {type(error).__name__}: {error}{hint}"
            ) from None
        functions = [each for each in vars(module).values() if isinstance(each, Function)]
        if not functions:
            raise ConfigError("kv.functions", f"{module!r} has no @function at its top level")
        found += functions
    return found


def namespaced(functions: Iterable[Function[..., Any]]) -> dict[str, Function[..., Any]]:
    """Map each name to a function that is logged as `app:NAME`, which no function of the store ever is."""
    table: dict[str, Function[..., Any]] = {}
    for each in dict.fromkeys(functions):
        if each.name in table:
            raise ConfigError("kv.functions", f"two functions are named {each.name!r}")
        table[each.name] = copy(each)
        table[each.name].name = PREFIX + each.name
    return table
