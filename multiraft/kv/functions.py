"""Imports an application's functions for `multiraft serve --functions`."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from copy import copy
from typing import Any, Final

from multiraft.errors import ConfigError
from multiraft.ranges import Function
from multiraft.runtime.application import load_module

PREFIX: Final = "app:"


def load_functions(modules: Sequence[str]) -> list[Function[..., Any]]:
    """Return the functions at the top level of the modules. Raises: ConfigError."""
    found = list[Function[..., Any]]()
    for name in modules:
        module = load_module(name, "kv.functions")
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
