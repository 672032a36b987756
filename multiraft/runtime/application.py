"""Imports the application's code that a command line names."""

from __future__ import annotations

import inspect
import os
import sys
from collections.abc import Callable
from importlib import import_module
from operator import attrgetter
from types import ModuleType
from typing import Any

from multiraft.errors import ConfigError


def load_module(name: str, field: str) -> ModuleType:
    """Raises: ConfigError for this field."""
    if os.getcwd() not in sys.path:
        sys.path.append(os.getcwd())  # last, so that the application's files shadow no library
    try:
        return import_module(name)
    except Exception as error:
        hint = "; give a module name, without .py" if name.endswith(".py") else ""
        raise ConfigError(field, f"cannot import {name!r}: {type(error).__name__}: {error}{hint}") from None


def load_callable(reference: str, field: str) -> Callable[..., Any]:
    """The class or plain function that `MODULE:NAME` stands for. Raises: ConfigError."""
    found: Callable[..., Any] = load_name(reference, field)
    if not callable(found) or inspect.iscoroutinefunction(found):
        raise ConfigError(field, f"{reference} is not a class or a plain function, but {found!r:.80}")
    return found


def load_name(reference: str, field: str) -> Any:
    """What `MODULE:NAME` stands for. Raises: ConfigError."""
    module_name, _, name = reference.partition(":")
    if not (module_name and name):
        raise ConfigError(field, f"{reference!r} is not of the form MODULE:NAME")
    module = load_module(module_name, field)
    try:
        return attrgetter(name)(module)
    except AttributeError:
        raise ConfigError(field, f"{module!r} has no {name!r}") from None
