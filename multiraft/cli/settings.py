"""`--set FIELD=VALUE`: any field of `HostConfig` from the command line. And options that are sizes."""

from __future__ import annotations

import re
from typing import Any

import click

from multiraft.config import HostConfig, typed_setting
from multiraft.errors import ConfigError
from multiraft.units import parse_size, setting_value


class Size(click.IntRange):
    """A number of bytes, with or without a unit."""

    name = "size"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        try:
            size = int(value)
        except ValueError:
            try:
                size = parse_size(value, "size")
            except ConfigError as error:
                self.fail(error.reason, param, ctx)
        return super().convert(size, param, ctx)


def _read(_: click.Context, __: click.Parameter, pairs: tuple[str, ...]) -> dict[str, Any]:
    settings: dict[str, Any] = {}
    for pair in pairs:
        name, separator, value = pair.partition("=")
        if not separator:
            shown = re.split(r"[\s:]", pair.strip())[0]  # the rest may be a token
            raise click.BadParameter(f"{shown!r} is not FIELD=VALUE")
        settings[name.strip()] = setting_value(name.strip(), typed_setting(HostConfig, name.strip(), value))
    return settings


settings_option = click.option(
    "--set",
    "settings",
    multiple=True,
    callback=_read,
    metavar="FIELD=VALUE",
    help="Set a host configuration field, with the value in TOML syntax or a size such as 64MiB. Repeatable.",
)
"""Adds a parameter `settings`, a dictionary."""
