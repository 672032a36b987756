"""`--set FIELD=VALUE`: any field of `HostConfig` from the command line."""

from __future__ import annotations

from typing import Any

import click

from multiraft.config import setting_of


def _read(_: click.Context, __: click.Parameter, pairs: tuple[str, ...]) -> dict[str, Any]:
    settings: dict[str, Any] = {}
    for pair in pairs:
        name, separator, value = pair.partition("=")
        if not separator:
            raise click.BadParameter(f"{pair!r} is not FIELD=VALUE")
        settings[name.strip()] = setting_of(value)
    return settings


settings_option = click.option(
    "--set",
    "settings",
    multiple=True,
    callback=_read,
    metavar="FIELD=VALUE",
    help="Set a host configuration field, with the value in TOML syntax. Repeatable.",
)
"""Adds a parameter `settings`, a dictionary."""
