"""Reads the parameters of the application's callables."""

from __future__ import annotations

import inspect
from collections.abc import Callable

from annotationlib import Format


def signature_of(call: Callable[..., object], *, follow_wrapped: bool = True) -> inspect.Signature:
    """As `inspect.signature`, but an annotation may name what is imported only under `TYPE_CHECKING`.

    `inspect.signature` evaluates annotations that are not quoted, and raises `NameError` for such a name.
    """
    return inspect.signature(call, follow_wrapped=follow_wrapped, annotation_format=Format.FORWARDREF)
