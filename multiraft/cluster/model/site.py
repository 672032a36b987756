"""Where a host stands."""

from __future__ import annotations

import socket
from typing import Final

import attrs

from multiraft.errors import ConfigError
from multiraft.runtime import system

CAPACITY_MAX: Final = 1000
NAME_MAX: Final = 255


def this_machine() -> str:
    """The same for all processes and containers on one kernel, until it starts again."""
    return system.read_proc("sys/kernel/random/boot_id").strip() or socket.gethostname()


def _machine(name: str | None) -> str:
    return this_machine() if name is None else name


def _name(_: object, field: attrs.Attribute[str], value: object) -> None:
    if not isinstance(value, str) or len(value) > NAME_MAX:
        raise ConfigError(field.name, f"{value!r} is not a string of up to {NAME_MAX} characters")
    if value != value.strip() or not value.isprintable():
        # To people it would look like the name of others, and copies would be kept together as if apart.
        raise ConfigError(field.name, f"{value!r} has surrounding white space or unprintable characters")


def _capacity(_: object, field: attrs.Attribute[float], value: object) -> None:
    if isinstance(value, bool) or not isinstance(value, (int, float)) or not 0 < value <= CAPACITY_MAX:
        raise ConfigError(field.name, f"{value!r} is not a number above 0 and at most {CAPACITY_MAX}")


@attrs.frozen
class Site:
    """A host's location and capacity, used for replica placement."""

    zone: str = attrs.field(default="", validator=_name)
    """Failure domain, such as a data centre or rack. Replicas are spread across zones. Default: one zone."""
    machine: str = attrs.field(default=None, converter=_machine, validator=_name)
    """Machine name. Replicas are spread across machines. Default: detected; set it for virtual machines that
    share hardware.
    """
    capacity: float = attrs.field(default=1.0, validator=_capacity)
    """Relative share of replicas: a host with 2 gets twice as many. Default: 1."""
