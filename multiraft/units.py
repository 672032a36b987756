"""Sizes as people type them, such as `256KiB`: the one parser for settings, flags and requests."""

from __future__ import annotations

import re
from collections.abc import Mapping
from fractions import Fraction
from typing import Any, Final

from multiraft.errors import ConfigError

SIZE: Final = re.compile(r"\s*([0-9]{1,20}(?:_[0-9]{1,20}){0,7}(?:\.[0-9]{1,20})?)\s*([A-Za-z]{0,5})\s*")
_UNITS: Final = {"": 1, "b": 1} | {
    prefix + ending: base**power
    for power, prefix in enumerate("kmgt", 1)
    for ending, base in (("ib", 1024), ("i", 1024), ("b", 1000))
}


def parse_size(text: str, field: str) -> int:
    """Return the bytes in `text`, rounded down. KiB to TiB count in 1,024s, and kB to TB in 1,000s.

    Raises:
        ConfigError: It is no size. Names `field`.
    """
    found = SIZE.fullmatch(text)
    number, unit = (found[1], found[2].lower()) if found else ("", "")
    if unit in ("k", "m", "g", "t"):  # other programs disagree on what these mean
        meant = f"{number}{unit.upper()}"
        raise ConfigError(field, f"{text!r} is ambiguous: write {meant}iB (powers of 1,024) or {meant}B")
    if not found or unit not in _UNITS:
        reason = "give a number of bytes, or one with KiB, MiB, GiB, TiB, kB, MB, GB or TB, as in 256KiB"
        raise ConfigError(field, f"{text!r:.80} is not a size: {reason}")
    size = Fraction(number.replace("_", "")) * _UNITS[unit]
    if 0 < size < 1 or ("." in number and _UNITS[unit] == 1):  # 0 often means "off"
        raise ConfigError(field, f"{text!r} is not a whole number of bytes")
    return int(size)


def setting_value(name: str, value: Any) -> Any:
    """Return `value`, in bytes if it is the text of a setting named `*_bytes`. Raises: ConfigError."""
    return parse_size(value, name) if isinstance(value, str) and name.endswith("_bytes") else value


def with_sizes(settings: Mapping[str, Any]) -> dict[str, Any]:
    """`setting_value` for each. Only numbers are stored or sent."""
    return {name: setting_value(name, value) for name, value in settings.items()}
