"""The functions of the user that make a load: `--workload` and `--proposal`."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable
from typing import Any

from multiraft.errors import ConfigError
from multiraft.runtime.application import load_name


def load_workload(reference: str) -> Callable[[Any, int], Awaitable[object]]:
    """Raises: ConfigError."""
    call: Callable[[Any, int], Awaitable[object]] = load_name(reference, "--workload")
    wrong = ConfigError("--workload", f"{reference} must be defined as `async def call(client, n)`")
    if not callable(call) or not any(map(inspect.iscoroutinefunction, (call, type(call).__call__))):
        raise wrong
    try:
        inspect.signature(call, follow_wrapped=False).bind(None, 0)
    except TypeError:
        raise wrong from None
    return call


def payload_of(proposal: Callable[[int], object], number: int) -> bytes:
    """Raises: ConfigError."""
    try:
        data = proposal(number)
    except Exception as error:
        raise ConfigError("--proposal", f"it raised {error!r} for {number}") from None
    if not isinstance(data, bytes):
        raise ConfigError("--proposal", f"it returned {data!r:.80} for {number}, and must return bytes")
    return data
