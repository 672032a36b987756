"""Reads text files that people edit: configuration, secrets and certificates."""

from __future__ import annotations

import codecs
import os
from typing import Final

from multiraft.errors import ConfigError

FILE_BYTES_MAX: Final = 16 << 20


def read_text(path: str | os.PathLike[str], field: str, *, errors: str = "strict") -> str:
    """Return the text of a UTF-8 or UTF-16 file, without a byte order mark and with `\\n` line endings.

    Raises:
        ConfigError: The file is unreadable, too large or in another encoding. Names `field` and the file.
    """
    path = os.fspath(path)  # open() would take an integer for a descriptor
    try:
        with open(path, "rb") as file:
            data = file.read(FILE_BYTES_MAX + 1)
    except OSError as error:
        raise ConfigError(field, f"cannot read {path}: {error.strerror}") from None
    except ValueError as error:  # a NUL in the path
        raise ConfigError(field, f"cannot read {path!r}: {error}") from None
    if len(data) > FILE_BYTES_MAX:
        raise ConfigError(field, f"{path} is larger than {FILE_BYTES_MAX >> 20} MiB")
    encoding = "UTF-16" if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) else "UTF-8"
    try:
        text = data.decode(encoding, errors)
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise ConfigError(field, f"line {line} of {path} is not {encoding}; save the file as UTF-8") from None
    if errors == "strict" and "\0" in text:  # typically UTF-16 without a byte order mark
        raise ConfigError(field, f"{path} contains NUL bytes; save the file as UTF-8")
    return text.lstrip("\ufeff").replace("\r\n", "\n").replace("\r", "\n")
