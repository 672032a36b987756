"""Keeps a public class the same to `inspect` and `unittest.mock` when its base class is compiled."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from functools import wraps
from typing import Any


def wrap_compiled_methods(public: type, base: type) -> None:
    """Give `public` a Python function for each compiled public method that it inherits from `base`."""
    for name in vars(base):
        method = None if name.startswith("_") else getattr(public, name)
        if callable(method) and not inspect.isfunction(method):
            setattr(public, name, _wrapped(method))


def _wrapped(method: Callable[..., Any]) -> Callable[..., Any]:
    def call(*args: object, **kwargs: object) -> Any:
        return method(*args, **kwargs)

    async def call_async(*args: object, **kwargs: object) -> Any:
        return await method(*args, **kwargs)

    return wraps(method)(call_async if inspect.iscoroutinefunction(method) else call)
