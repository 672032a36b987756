"""The words of commands, and what is wrong with them. The texts are Redis' own: some clients read them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from multiraft.kv.types.hashed import CURSOR_END
from multiraft.kv.types.numbers import INTEGER_MAX, NOT_AN_INTEGER, integer
from multiraft.kv.types.tags import NAMES

SYNTAX: Final = "ERR syntax error"

Words = Sequence[bytes]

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


def read_cursor(word: bytes) -> int:
    """Where to go on. Raises: Wrong."""
    if not word.isdigit() or len(word) > 20 or int(word) > 2 * INTEGER_MAX + 1:
        raise Wrong("ERR invalid cursor")
    return min(int(word), CURSOR_END)


def read_options(words: Words, *, kinds: bool) -> tuple[bytes, int, int | None]:
    """MATCH, COUNT and TYPE. Raises: Wrong."""
    pattern, count, kind = b"*", COUNT, None
    for option, value in zip(words[::2], [*words[1::2], None], strict=False):
        if value is None:
            raise Wrong(SYNTAX)
        match option.upper():
            case b"MATCH":
                pattern = value
            case b"COUNT":
                count = number(value, NOT_AN_INTEGER)
                if count < 1:
                    raise Wrong(SYNTAX)
            case b"TYPE" if kinds:
                kind = KINDS.get(value.lower(), OTHER_KIND)
            case _:
                raise Wrong(SYNTAX)
    return pattern, min(count, COUNT_MAX), kind
