"""The words of commands, and what is wrong with them. The texts are Redis' own: some clients read them."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from math import inf, isinf
from typing import Final, TypeVar

from multiraft.kv.types.hashed import CURSOR_END
from multiraft.kv.types.numbers import INTEGER_MAX, NOT_A_FLOAT, NOT_AN_INTEGER, integer
from multiraft.kv.types.tags import NAMES

SYNTAX: Final = "ERR syntax error"

Words = Sequence[bytes]
T = TypeVar("T")

_DOUBLE: Final = re.compile(
    rb"[+-]?(?:inf(?:inity)?|(?P<decimal>\d++\.?\d*+|\.\d++)(?:e[+-]?\d++)?"
    rb"|0x(?P<hex>[\da-f]++\.?[\da-f]*+|\.[\da-f]++)(?:p[+-]?\d++)?)",
    re.IGNORECASE,
)

COUNT: Final = 10
COUNT_MAX: Final = 10_000
"""Keys that one SCAN looks at."""
KINDS: Final = {name.encode(): tag for tag, name in NAMES.items()}
OTHER_KIND: Final = -1


class Wrong(Exception):
    """The command cannot be meant; the text is the reply."""


def number(word: bytes, otherwise: str = NOT_AN_INTEGER) -> int:
    """Raises: Wrong."""
    found = integer(word)
    if found is None:
        raise Wrong(otherwise)
    return found


def at_least(least: int, word: bytes, otherwise: str = "ERR value is out of range, must be positive") -> int:
    """Raises: Wrong."""
    if (found := number(word, otherwise)) < least:
        raise Wrong(otherwise)
    return found


def negatable(word: bytes) -> int:
    """Parse an integer whose negation also fits 64 bits. Raises: Wrong."""
    if (found := number(word)) < -INTEGER_MAX:
        raise Wrong(f"ERR value is out of range, value must between {-INTEGER_MAX} and {INTEGER_MAX}")
    return found


def double(word: bytes, otherwise: str = NOT_A_FLOAT, *, lenient: bool = False) -> float:
    """Parse what C's strtod accepts, except NaN. Raises: Wrong.

    `lenient` also allows an empty word, leading spaces, a NUL as terminator, overflow and underflow.
    """
    if len(word) < 20 and word.isdigit():
        return float(word)
    if lenient:
        word = (word.partition(b"\0")[0] or b"0").lstrip()
    if not (match := _DOUBLE.fullmatch(word)):
        raise Wrong(otherwise)
    try:
        found = float.fromhex(word.decode()) if match["hex"] else float(word)
    except OverflowError:
        found = -inf if word.startswith(b"-") else inf
    if not lenient and (isinf(found) or not found) and (match["decimal"] or match["hex"] or b"").strip(b"0."):
        raise Wrong(otherwise)
    return found


def choice(word: bytes, meanings: Mapping[bytes, T], otherwise: str = SYNTAX) -> T:
    """Look up a keyword. Raises: Wrong."""
    if word.upper() not in meanings:
        raise Wrong(otherwise)
    return meanings[word.upper()]


def keywords(words: Words, arities: Mapping[bytes, int]) -> Iterator[tuple[bytes, Words]]:
    """Yield each option in upper case, with as many arguments as `arities` gives it. Raises: Wrong."""
    at = 0
    while at < len(words):
        end = at + 1 + choice(words[at], arities)
        if end > len(words):
            raise Wrong(SYNTAX)
        yield words[at].upper(), words[at + 1 : end]
        at = end


def read_cursor(word: bytes) -> int:
    """Where to go on. Raises: Wrong."""
    if not word.isdigit() or len(word) > 20 or int(word) > 2 * INTEGER_MAX + 1:
        raise Wrong("ERR invalid cursor")
    return min(int(word), CURSOR_END)


def read_options(words: Words, *, kinds: bool) -> tuple[bytes, int, int | None]:
    """MATCH, COUNT and TYPE. Raises: Wrong."""
    pattern, count, kind = b"*", COUNT, None
    for option, (value,) in keywords(words, {b"MATCH": 1, b"COUNT": 1} | ({b"TYPE": 1} if kinds else {})):
        if option == b"MATCH":
            pattern = value
        elif option == b"TYPE":
            kind = KINDS.get(value.lower(), OTHER_KIND)
        elif (count := number(value)) < 1:
            raise Wrong(SYNTAX)
    return pattern, min(count, COUNT_MAX), kind
