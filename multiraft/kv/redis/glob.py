"""Redis' patterns for keys: `*`, `?`, `[a-c]`, `[^a]`, and a backslash before what is meant literally."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Final

from multiraft.kv.redis.words import Wrong
from multiraft.ranges import KEY_BYTES_MAX

PATTERN_BYTES_MAX: Final = 2 * KEY_BYTES_MAX + 2
"""The longest key with a backslash before each byte, between stars. The host does nothing else while it makes
an expression of that: some tens of milliseconds."""


def matcher(pattern: bytes) -> Callable[[bytes], object]:
    """A function that says whether a key fits `pattern`. Raises: Wrong."""
    if len(pattern) > PATTERN_BYTES_MAX:
        raise Wrong(f"ERR a pattern has {PATTERN_BYTES_MAX} bytes at most, and this one has {len(pattern)}")
    first, *others = _pieces(pattern)
    if not others:
        return re.compile(first, re.DOTALL).fullmatch
    *middle, last = others
    # What is between two stars is looked for once, from the left, and never again: patterns with many
    # stars would take for ever otherwise.
    expression = first + b"".join(b"(?>.*?%b)" % piece for piece in middle) + b".*" + last
    return re.compile(expression, re.DOTALL).fullmatch


def _pieces(pattern: bytes) -> list[bytes]:
    """The expressions for what stands before, between and after the stars."""
    pieces = [b""]
    at = 0
    while at < len(pattern):
        each = pattern[at : at + 1]
        if each == b"*":
            pieces.append(b"")
        elif each == b"?":
            pieces[-1] += b"."
        elif each == b"[":
            at, expression = _one_of(pattern, at + 1)
            pieces[-1] += expression
        else:
            if each == b"\\" and at + 1 < len(pattern):
                at += 1
            pieces[-1] += re.escape(pattern[at : at + 1])
        at += 1
    return pieces


def _one_of(pattern: bytes, at: int) -> tuple[int, bytes]:
    """The expression for what stands in brackets from `at` on, and where they end."""
    negated = pattern[at : at + 1] == b"^"
    at += negated
    allowed = b""
    while at < len(pattern) and pattern[at] != ord("]"):
        if pattern[at] == ord("\\") and at + 1 < len(pattern):
            at += 1
            allowed += re.escape(pattern[at : at + 1])
        elif pattern[at + 1 : at + 2] == b"-" and at + 2 < len(pattern):
            low, high = sorted((pattern[at], pattern[at + 2]))
            allowed += b"%b-%b" % (re.escape(bytes((low,))), re.escape(bytes((high,))))
            at += 2
        else:
            allowed += re.escape(pattern[at : at + 1])
        at += 1
    if not allowed:
        return at, b"." if negated else b"(?!)"
    return at, b"[%b%b]" % (b"^" if negated else b"", allowed)
