"""How what the engine keeps in logs and snapshots names its format.

Everything is one CBOR array that begins with the format. Hosts of a group may run different versions: what a
later one wrote is never skipped, nor taken for damage.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import cbor2

from multiraft import cbor
from multiraft.errors import LaterVersion

FORMAT: Final = 8
"""The newest that this version reads."""

SHARED_MAX: Final = 1024
"""Decoded values that are kept, so that groups with equal ones share them."""


def pack(*fields: object, since: int = 1) -> bytes:
    """`since`: the first format that has all that `fields` say. Who knows only earlier ones refuses it."""
    return cbor2.dumps((since, *fields))


def filled(fields: Sequence[Any], *defaults: object) -> Sequence[Any]:
    """`fields` with the last of `defaults` behind them, as an earlier format has fewer fields."""
    return *fields, *defaults[len(fields) :]


def unpack(data: bytes, what: str) -> Sequence[Any]:
    """The fields that `pack` was given. `what`: what it is, for the error.

    Raises:
        LaterVersion: It has a format that this version does not know.
        ValueError: It was not made by `pack`.
    """
    try:
        row = cbor.loads(data, any_keys=True)
    except (cbor2.CBORDecodeError, TypeError, ValueError) as error:
        raise ValueError(str(error)) from None
    if type(row) is not list or not row or type(row[0]) is not int or row[0] < 1:
        raise ValueError("it does not begin with a format")
    if row[0] > FORMAT:
        raise LaterVersion(f"{what} has format {row[0]}, and this one knows formats up to {FORMAT}")
    return row[1:]
