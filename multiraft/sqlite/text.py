"""Reads as much of SQL's text as the rules need. Pure."""

from __future__ import annotations

import re
import sqlite3
from collections.abc import Iterator
from itertools import pairwise
from typing import Final, NamedTuple

_QUOTED: Final = r"""'[^']*'?|"[^"]*"?|`[^`]*`?|\[[^]]*]?"""
_COMMENT: Final = r"--.*|/\*(?s:.*?)(?:\*/|\Z)"
_LETTER: Final = r"[\w$\x80-\U0010ffff]"
_WORD: Final = f"{_LETTER}+"
_QUOTED_OR_END: Final = re.compile(f"{_QUOTED}|{_COMMENT}|;")
_TOKEN: Final = re.compile(rf"""{_COMMENT}|((?:'[^']*')+|(?:"[^"]*")+|{_QUOTED}|[\w$]+|\S)""")
_NAME: Final = re.compile(rf"""{_COMMENT}|((?:'[^']*')+|(?:"[^"]*")+|(?:`[^`]*`)+|{_QUOTED}|{_WORD}|\S)""")
_UNISTR: Final = re.compile(rf"{_QUOTED}|{_COMMENT}|\bunistr\(('(?:[^'\\]|''|\\\\|\\u00[01][0-9a-f])*+')\)")
_MARK: Final = re.compile(rf"{_QUOTED}|{_COMMENT}|(\ufeff)|{_WORD}")
_ESCAPE: Final = re.compile(r"\\(?:u(....)|\\)")
_NAMED: Final = rf"(?:[:@#]|(?<!{_LETTER})\$)(?:::)*+{_LETTER}(?:{_LETTER}|::)*+(?:\([^ \t-\r)]*+\))?"
"""In SQLite, all of `$1::text` or `$a(x)` is the name of a parameter."""
_PARAMETER: Final = re.compile(rf"{_QUOTED}|{_COMMENT}|(\?[0-9]*|{_NAMED})")


def statements(script: str) -> Iterator[str]:
    start = 0
    for token in _QUOTED_OR_END.finditer(script):
        if token[0] == ";" and sqlite3.complete_statement(statement := script[start : token.end()]):
            yield statement
            start = token.end()
    yield script[start:]


def without_marks(sql: str) -> str:
    """With a space for each byte order mark that SQLite runs as one: those outside of strings and names.

    `complete_statement` and our own rules would take it for a word, and miss the keyword after it.
    """
    if not isinstance(sql, str) or "\ufeff" not in sql:
        return sql
    return _MARK.sub(lambda found: " " if found[1] else found[0], sql)


def unquoted(sql: str, filler: str = " ") -> str:
    """In lower case, without comments, strings and quoted names."""
    return _QUOTED_OR_END.sub(filler, sql).lower()


def quoted(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'


class Numbered(NamedTuple):
    """A statement in the form to which sqlite3 binds a sequence."""

    sql: str
    """With `?N` for each named parameter, as SQLite numbers them."""
    numbers: dict[str, int]
    """By name, with its first character."""
    highest: int
    """How many values it takes."""


def numbered(sql: str) -> Numbered:
    numbers: dict[str, int] = {}
    highest = 0

    def number(found: re.Match[str]) -> str:
        nonlocal highest
        if (name := found[1]) is None:
            return found[0]
        if name[0] == "?":
            highest = max(highest, int(name[1:10] or highest + 1))
            return name
        if name not in numbers:
            highest = numbers[name] = highest + 1
        return f"?{numbers[name]}"

    return Numbered(_PARAMETER.sub(number, sql), numbers, highest)


def words(sql: str) -> list[str]:
    """Its tokens in lower case, and names without their quotes."""
    return [found[1].lower().strip('"`[]') for found in _TOKEN.finditer(sql) if found[1]]


def has_returning(sql: str) -> bool:
    return "returning" in sql.lower() and bool(re.search(r"\breturning\b", unquoted(sql)))


def tokens(sql: str) -> Iterator[str]:
    """Names and strings as SQLite reads them."""
    for found in _NAME.finditer(sql):
        if token := found[1]:
            quote = token[0]
            yield token[1:-1].replace(2 * quote, quote) if quote in "'\"`" else token.strip("[]")


def without_unistr(sql: str) -> str:
    """Newer shells dump line breaks with `unistr`, which older versions of SQLite lack."""

    def unescaped(found: re.Match[str]) -> str:
        return (
            _ESCAPE.sub(lambda code: chr(int(code[1], 16)) if code[1] else "\\", found[1] or "") or found[0]
        )

    return _UNISTR.sub(unescaped, sql) if "unistr('" in sql else sql


def stored_calls(
    definition: str, functions: frozenset[str], *, or_any: bool = False
) -> Iterator[tuple[str, list[str]]]:
    """Calls of these functions whose results SQLite stores: in an index, or in a generated column.

    `definition` is the CREATE statement of a table or index. With `or_any` it is any statement, and all its
    calls count. Yields each name with the text of its arguments.
    """
    tokens = [found for found in _TOKEN.finditer(definition) if found[1]]
    lowered = [found[1].lower() for found in tokens]
    stored_until = len(lowered) if or_any else 0
    if not or_any and "index" in lowered[1:3] and "(" in lowered:
        tokens, lowered = tokens[lowered.index("(") :], lowered[lowered.index("(") :]
        stored_until = len(lowered)
    for at, word in enumerate(lowered[:-1]):
        if lowered[at + 1] != "(":
            continue
        if word == "as":
            stored_until = max(stored_until, _separators(lowered, at + 1)[-1])
        elif at < stored_until and (name := word.strip('"`[]')) in functions:
            places = _separators(lowered, at + 1)
            spans = [(start + 1, end - 1) for start, end in pairwise(places)]
            yield name, [definition[tokens[a].start() : tokens[b].end()] for a, b in spans if a <= b]


def _separators(lowered: list[str], opening: int) -> list[int]:
    """The places of a parenthesis, of the commas directly in it, and of its end."""
    places, depth = [opening], 0
    for at in range(opening, len(lowered)):
        depth += (lowered[at] == "(") - (lowered[at] == ")")
        if not depth:
            return [*places, at]
        if depth == 1 and lowered[at] == ",":
            places.append(at)
    return places
