"""Parses RESP requests: arrays of bulk strings, and inline commands. No I/O.

hiredis is not used because it parses replies: it accepts nested values and allocates an array as soon as its
length is announced. Here every length is checked first, and memory grows only with the bytes received.
"""

from __future__ import annotations

import re
from typing import Final

from multiraft.kv.redis.limits import (
    COMMAND_BYTES_MAX,
    COMMAND_WORDS_MAX,
    INLINE_BYTES_MAX,
    UNAUTHENTICATED_BYTES_MAX,
    UNAUTHENTICATED_WORDS_MAX,
    WORD_OVERHEAD_BYTES,
)

HTTP_WORDS: Final = frozenset({b"post", b"host:"})
"""A web page can make a browser send a request here with commands as its body, so these end a connection."""

_HEADER_BYTES_MAX: Final = 23
_match_array: Final = re.compile(rb"\*(-?[0-9]{1,19})\r\n").match
_match_bulk: Final = re.compile(rb"\$([0-9]{1,19})\r\n").match
_match_get_or_set: Final = re.compile(
    rb"\*(?:(3)|2)\r\n\$3\r\n(...)\r\n\$([0-9]{1,3})\r\n([^\r]{0,999}+)\r\n"
    rb"(?(1)\$([0-9]{1,3})\r\n([^\r]{0,999}+)\r\n)"
).match
"""A fast path for the most common commands. A match counts only if its lengths are right."""
_match_second_word: Final = re.compile(
    rb"\*[0-9]{1,9}\r\n\$[0-9]{1,2}\r\n\w{1,99}\r\n\$([0-9]{1,3})\r\n"
).match
_LENGTHS: Final = [b"%d" % length for length in range(1000)]
_INLINE: Final = re.compile(rb"""\s*(?:"((?:[^"\\]|\\.)*)"|'((?:[^'\\]|\\.)*)'|([^\s"']\S*))(?=\s|$)""")
_ESCAPE: Final = re.compile(rb"\\(x[0-9a-fA-F]{2}|.)")
_CONTROLS: Final = {b"n": b"\n", b"r": b"\r", b"t": b"\t", b"b": b"\b", b"a": b"\a"}


class ProtocolError(Exception):
    """The stream cannot be parsed any further. The message is for the client."""


class RequestParser:
    """Turns a byte stream into commands, independently of how it is cut into chunks."""

    __slots__ = ("_count", "_data", "_needed", "_offset", "_partial", "_size", "_words", "more")

    def __init__(self) -> None:
        self._data = b""
        self._offset = 0
        self._partial = bytearray()
        """An incomplete item. It is parsed again once it has `_needed` bytes."""
        self._needed = 0
        self._words: list[bytes] = []
        """The current command so far: `_size` bytes, of `_count` words in all."""
        self._count = 0
        self._size = 0
        self.more = False
        """Whether `next` has input to look at."""

    def pending_bytes(self) -> int:
        """Memory held for an incomplete command."""
        return len(self._partial) + self._size + WORD_OVERHEAD_BYTES * len(self._words)

    def feed(self, data: bytes) -> None:
        """Add input, after `next` has consumed the previous input."""
        assert not self.more
        if self._partial:
            self._partial += data
            if len(self._partial) < self._needed:
                return
            data = bytes(self._partial)
            self._partial.clear()
        self._data, self._offset, self.more = data, 0, bool(data)

    def next(self, authenticated: bool) -> list[bytes] | None:
        """Return the next command, which may be empty, or None if it is incomplete. Raises: ProtocolError."""
        if not self.more:
            return None
        data, offset, count = self._data, self._offset, self._count
        if not count:
            if (short := _match_get_or_set(data, offset)) is not None:
                _, name, key_length, key, value_length, value = short.groups()
                if key_length == _LENGTHS[len(key)] and (
                    value is None or value_length == _LENGTHS[len(value)]
                ):
                    self._advance(short.end())
                    return [name, key] if value is None else [name, key, value]
            header = _match_array(data, offset)
            if header is None:
                if data[offset] != ord("*"):
                    return self._inline()
                self._wait_for_header(offset, "multibulk")
                return None
            count, offset = int(header[1]), header.end()
            if count > (COMMAND_WORDS_MAX if authenticated else UNAUTHENTICATED_WORDS_MAX):
                raise _error(f"{'invalid' if authenticated else 'unauthenticated'} multibulk length")
        words, size = self._words, self._size
        size_max = COMMAND_BYTES_MAX if authenticated else UNAUTHENTICATED_BYTES_MAX
        while len(words) < count:
            header = _match_bulk(data, offset)
            if header is None:
                if data[offset : offset + 1] not in b"$":
                    raise _error("expected an array of strings")
                self._wait_for_header(offset, "bulk")
                break
            start, length = header.end(), int(header[1])
            if size + length > size_max:
                raise _error("the command is too large" if authenticated else "unauthenticated bulk length")
            end = start + length
            if data[end : end + 2] != b"\r\n":
                if end + 2 <= len(data):
                    raise _error("a string is longer than its announced length")
                self._wait(offset, end + 2 - offset)
                break
            words.append(data[start:end])
            size += length
            offset = end + 2
        else:
            self._words, self._count, self._size = [], 0, 0
            self._advance(offset)
            return words
        self._count, self._size = count, size
        return None

    def peek_key(self) -> bytes:
        """Between two commands: what is probably the first key of the next one. Empty if it has not come."""
        head = _match_second_word(self._data, self._offset) if self.more else None
        return b"" if head is None else self._data[head.end() : head.end() + int(head[1])]

    def _inline(self) -> list[bytes] | None:
        data, offset = self._data, self._offset
        end = data.find(b"\n", offset, offset + INLINE_BYTES_MAX)
        if end < 0:
            if len(data) - offset >= INLINE_BYTES_MAX:
                raise _error("the command is too large")
            self._wait(offset, 0)
            return None
        words = split_inline(data[offset:end])
        if words is None:
            raise _error("unbalanced quotes in request")
        if words and words[0].lower() in HTTP_WORDS:
            raise ProtocolError("this port is for Redis' clients, and does not speak HTTP")
        self._advance(end + 1)
        return words

    def _advance(self, offset: int) -> None:
        self._offset = offset
        if offset == len(self._data):
            self._data, self.more = b"", False

    def _wait_for_header(self, offset: int, kind: str) -> None:
        header = self._data[offset : offset + _HEADER_BYTES_MAX]
        if len(header) == _HEADER_BYTES_MAX or b"\n" in header:
            raise _error(f"invalid {kind} length")
        self._wait(offset, 0)

    def _wait(self, offset: int, needed: int) -> None:
        self._partial += self._data[offset:]
        self._data, self._needed, self.more = b"", needed, False


def _error(reason: str) -> ProtocolError:
    return ProtocolError(f"Protocol error: {reason}")


def split_inline(line: bytes) -> list[bytes] | None:
    """The words of a command that somebody typed; None: its quotes do not match."""
    words: list[bytes] = []
    at = 0
    line = line.rstrip()
    while at < len(line):
        found = _INLINE.match(line, at)
        if found is None:
            return None
        double, single, plain = found.groups()
        if double is not None:
            words.append(_ESCAPE.sub(_unescaped, double))
        else:
            words.append(plain if single is None else single.replace(b"\\'", b"'"))
        at = found.end()
    return words


def _unescaped(found: re.Match[bytes]) -> bytes:
    escaped = found[1]
    if len(escaped) == 3:
        return bytes.fromhex(escaped[1:].decode())
    return _CONTROLS.get(escaped, escaped)
