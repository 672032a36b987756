"""Keys and values for people. The result has no control characters, and `parse` reads it back."""

from __future__ import annotations

import ast
import re
from contextlib import suppress
from typing import Any, Final
from uuid import UUID

from multiraft.ranges import keys

_ESCAPES: Final = {"\\": r"\\", "\n": r"\n", "\r": r"\r", "\t": r"\t"}
_UNESCAPES: Final = {escape.encode(): char.encode() for char, escape in _ESCAPES.items()}
_ESCAPE: Final = re.compile(rb"\\(x[0-9a-fA-F]{2}|[\\nrt])")


def text(data: bytes) -> str:
    """Printable UTF-8 as it is, and anything else as backslash escapes."""
    decoded = data.decode(errors="surrogateescape")
    return decoded if decoded.isprintable() and "\\" not in decoded else "".join(map(_escaped, decoded))


def _escaped(char: str) -> str:
    if char in _ESCAPES or char.isprintable():
        return _ESCAPES.get(char, char)
    return "".join(f"\\x{byte:02x}" for byte in char.encode(errors="surrogateescape"))


def as_tuple(key: bytes) -> tuple[Any, ...] | None:
    """The tuple that a key packs, unless it looks more like text or a big-endian number."""
    if key[:1] != b"\0" and not key.decode(errors="surrogateescape").isprintable():
        with suppress(ValueError, RecursionError):
            typed = parse(repr(keys.unpack(key)))
            if isinstance(typed, tuple) and keys.pack(typed) == key:
                return typed
    return None


def key_text(key: bytes) -> str:
    if (found := as_tuple(key)) is not None:
        return repr(found)
    return r"\x28" + text(key[1:]) if key.startswith(b"(") else text(key)


def parse(word: str) -> bytes | tuple[Any, ...]:
    """Read a key or a prefix: a tuple in Python's syntax, or text with escapes. Raises: ValueError."""
    if not word.startswith("("):
        return _ESCAPE.sub(
            lambda found: _UNESCAPES.get(found[0]) or bytes([int(found[1][1:], 16)]),
            word.encode(errors="surrogateescape"),
        )
    try:
        found = _element(ast.parse(word, mode="eval").body)
        elements = found if isinstance(found, tuple) else (found,)
        keys.pack(elements)
    except (SyntaxError, TypeError, ValueError, RecursionError, MemoryError):
        hint = r"""write a tuple as '("order", 7)', and a leading parenthesis in text as \x28"""
        raise ValueError(f"{word!r:.100} is not a tuple key; {hint}") from None
    return elements


def _element(node: ast.expr) -> object:
    match node:
        case ast.Tuple(elts=elements):
            return tuple(map(_element, elements))
        case ast.Call(func=ast.Name(id="UUID"), args=[ast.Constant(value=str(digits))]):
            return UUID(digits)
        case ast.Name() | ast.UnaryOp(operand=ast.Name()):  # inf, -inf and nan
            return float(ast.unparse(node))
    return ast.literal_eval(node)
