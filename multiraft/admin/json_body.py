"""Decodes JSON request bodies at a bounded cost."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any, Final

ITEMS_MAX: Final = 500_000
"""Array elements and object members in one body. Three bytes of JSON can take 70 bytes of memory."""
DIGITS_MAX: Final = 100
"""Converting an integer takes quadratic time."""


def load_json(body: bytes, pairs: Callable[[list[tuple[str, Any]]], Any] | None = None) -> Any:
    """Decode `body`. `pairs` builds objects, like `object_pairs_hook`.

    Raises:
        ValueError: The body is not JSON, or exceeds a limit.
    """
    text = body.decode(json.detect_encoding(body), "surrogatepass")
    if _count_items(text) > ITEMS_MAX and _count_items(_without_strings(text)) > ITEMS_MAX:
        raise ValueError(f"more than {ITEMS_MAX} items")
    try:
        return json.loads(text, object_pairs_hook=pairs, parse_int=_integer)
    except RecursionError:
        raise ValueError("nested too deeply") from None


def _count_items(text: str) -> int:
    return sum(map(text.count, "[{,"))


def _without_strings(text: str) -> str:
    unescaped = text.replace("\\\\", "").replace('\\"', "")
    return "".join(unescaped.split('"', 4 * ITEMS_MAX)[::2])


def _integer(digits: str) -> int:
    if len(digits) > DIGITS_MAX:
        raise ValueError(f"an integer has more than {DIGITS_MAX} digits")
    return int(digits)
