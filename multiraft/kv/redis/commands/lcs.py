"""LCS: the longest common subsequence of two strings."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from multiraft.kv.redis.commands.plan import Command, Plan, for_each, refusal_in
from multiraft.kv.redis.commands.reply import Reply
from multiraft.kv.redis.words import Words, Wrong, keywords, number
from multiraft.kv.types import strings
from multiraft.kv.types.tags import WRONG_TYPE
from multiraft.ranges import Refused

_BYTES_MAX: Final = 16 << 10
"""Time and memory grow with the product of the lengths, and the host does nothing else meanwhile."""


def _runs(a: bytes, b: bytes) -> list[tuple[int, int, int]]:
    """Return the subsequence's contiguous runs, last first, as offset in `a`, offset in `b` and length."""
    # Each row of the usual table is one integer, with a 0 bit in every column where the length grows.
    masks, ones = [0] * 256, (1 << len(b)) - 1
    for at, byte in enumerate(b):
        masks[byte] |= 1 << at
    rows = [ones]
    for byte in a:
        matches = rows[-1] & masks[byte]
        rows.append(((rows[-1] + matches) | (rows[-1] - matches)) & ones)
    runs: list[tuple[int, int, int]] = []
    i, j = len(a), len(b)
    while i and j:
        if a[i - 1] == b[j - 1]:
            length = runs.pop()[2] if runs and runs[-1][:2] == (i, j) else 0
            i, j = i - 1, j - 1
            runs.append((i, j, length + 1))
        elif rows[i] >> j - 1 & 1:
            j -= 1
        else:
            i -= 1
    return runs


def _plan(words: Words, _: int) -> Plan:
    arities = {b"LEN": 0, b"IDX": 0, b"WITHMATCHLEN": 0, b"MINMATCHLEN": 1}
    options = {option: number(rest[0]) if rest else 0 for option, rest in keywords(words[2:], arities)}
    if b"LEN" in options and b"IDX" in options:
        raise Wrong("ERR If you want both the length and indexes, please just use IDX.")

    def shape(values: Sequence[Any]) -> Reply:
        if WRONG_TYPE in values:
            return Refused("ERR The specified keys must contain string values")
        if refusal := refusal_in(values):
            return refusal
        a, b = (value or b"" for value in values)
        if max(len(a), len(b)) > _BYTES_MAX:
            return Refused(f"ERR LCS compares strings of up to {_BYTES_MAX} bytes")
        runs = _runs(a, b)
        common = b"".join(a[i : i + length] for i, _, length in reversed(runs))
        if b"IDX" not in options:
            return len(common) if b"LEN" in options else common
        matches = [
            [[i, i + length - 1], [j, j + length - 1], length][: 3 if b"WITHMATCHLEN" in options else 2]
            for i, j, length in runs
            if length >= options.get(b"MINMATCHLEN", 0)
        ]
        return {b"matches": matches, b"len": len(common)}

    return for_each(strings.get, words[:2], shape)


COMMANDS: Final = {b"LCS": Command(_plan, 2, None, False, last_key=2)}
