"""The store's keys in URLs, and the `Ranges` that `open_kv` takes."""

from __future__ import annotations

import re
from urllib.parse import quote_from_bytes, unquote_to_bytes

from multiraft.cluster import FIRST_GROUP as FIRST_GROUP
from multiraft.cluster import GROUPS_MAX as GROUPS_MAX
from multiraft.cluster import Ranges as Ranges

_BAD_PERCENT = re.compile(rb"%(?![0-9A-Fa-f]{2})")


def encode_key(key: bytes) -> str:
    """Percent-encode `key` for a URL or JSON (RFC 3986 §2): letters, digits and `-._~` stay."""
    return quote_from_bytes(key, safe="")


def decode_key(text: str | bytes) -> bytes:
    """Undo `encode_key`. Characters that need no encoding may come as they are, as UTF-8.

    Raises:
        ValueError: A percent sign is not followed by two hexadecimal digits. urllib lets that
            pass, and two spellings would then be one key.
    """
    raw = text.encode() if isinstance(text, str) else text
    if (bad := _BAD_PERCENT.search(raw)) is not None:
        raise ValueError(f"'%' at byte {bad.start()} of the key is not followed by two hexadecimal digits")
    return unquote_to_bytes(raw)
