"""Warns of methods that were an application's own until 0.3 made hooks of their names."""

from __future__ import annotations

from collections.abc import Iterable
from inspect import iscoroutinefunction
from typing import Final

from multiraft.groups.contract import inner
from multiraft.interfaces import StateMachine
from multiraft.logs import get_logger

HOOKS: Final = {
    "close": "the engine calls it when the group leaves this host and when the host closes",
    "find_receipt": "the engine calls it for proposals with an idempotency key, and keeps no receipts itself",
}

log = get_logger("multiraft")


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
