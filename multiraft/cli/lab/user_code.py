"""The functions of the user that make a load: `--workload` and `--proposal`."""

from __future__ import annotations

import inspect
import os
import traceback
from collections.abc import Awaitable, Callable
from typing import Any

from multiraft.errors import ConfigError
from multiraft.runtime.application import load_module, load_name
from multiraft.runtime.signatures import signature_of


def load_workload(reference: str) -> Callable[[Any, int], Awaitable[object]]:
    """Raises: ConfigError."""
    return _checked(load_name(reference, "--workload"), reference, "client", "n")


def load_setup(reference: str) -> Callable[[Any], Awaitable[object]] | None:
    """The function beside a workload that has its name and `_setup`, if there is one. Raises: ConfigError."""
    module, _, name = reference.partition(":")
    setup = getattr(load_module(module, "--workload"), f"{name}_setup", None)
    return None if setup is None else _checked(setup, f"{reference}_setup", "client")


def _checked(
    call: Callable[..., Awaitable[object]], reference: str, *parameters: str
) -> Callable[..., Awaitable[object]]:
    form = f"async def {reference.partition(':')[2]}({', '.join(parameters)})"
    wrong = ConfigError("--workload", f"{reference} must be defined as `{form}`")
    if not callable(call) or not any(map(inspect.iscoroutinefunction, (call, type(call).__call__))):
        raise wrong
    try:
        signature_of(call, follow_wrapped=False).bind(*parameters)
    except TypeError:
        raise wrong from None
    return call


def raised_at(error: BaseException) -> str:
    """The line of the user's function, which the frame that has caught the error has called."""
    frames = [*traceback.walk_tb(error.__traceback__)][1:2]
    return "".join(f"{os.path.basename(frame.f_code.co_filename)}:{line}" for frame, line in frames)


def payload_of(proposal: Callable[[int], object], number: int) -> bytes:
    """Raises: ConfigError."""
    try:
        data = proposal(number)
    except Exception as error:
        raise ConfigError("--proposal", f"it raised {error!r} for {number}") from None
    if not isinstance(data, bytes):
        raise ConfigError("--proposal", f"it returned {data!r:.80} for {number}, and must return bytes")
    return data
