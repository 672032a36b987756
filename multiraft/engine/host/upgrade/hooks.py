"""Warns of methods that were an application's own until 0.3 made hooks of their names."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from inspect import iscoroutinefunction
from pathlib import Path
from typing import Final

from multiraft.engine.groups.contract import inner
from multiraft.interfaces import StateMachine
from multiraft.logs import get_logger

HOOKS: Final = {
    "close": "the engine calls it when the group leaves this host and when the host closes",
    "find_receipt": "the engine calls it for proposals with an idempotency key, and keeps no receipts itself",
}

UNCHECKED: Final = "hooks-unchecked"
"""An empty file in the data directory, until a start has got as far as the warning."""

log = get_logger("multiraft")


def is_unchecked(data_dir: str, is_older: bool) -> bool:
    """Whether to warn. Only the first start can recognise an older directory, and that one may fail."""
    if is_older:
        with suppress(OSError):
            Path(data_dir, UNCHECKED).touch(0o600)
    return is_older or Path(data_dir, UNCHECKED).exists()


def note_checked(data_dir: str) -> None:
    with suppress(OSError):
        Path(data_dir, UNCHECKED).unlink()


def warn_of_hooks(machines: Iterable[StateMachine]) -> None:
    """For the first start on an older data directory. Those of 0.2 and 0.3 cannot be told apart."""
    for kind in dict.fromkeys(type(inner(machine)) for machine in machines):
        for name, effect in HOOKS.items():
            if (method := getattr(kind, name)) is not getattr(StateMachine, name) and not (
                name == "close" and iscoroutinefunction(method)
            ):
                log.warning(
                    f"{kind.__name__}.{name} is a hook since multiraft 0.3: {effect}. If the method was "
                    "written for 0.2 or earlier and has another purpose, rename it"
                )
