"""Reads requests: the key, the arguments, and the wanted format.

Everything here works on the raw bytes of the path and the query string. Frameworks decode those
as UTF-8, which keys need not be, and undo percent-encoding before they look for slashes.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

from multiraft.kv.http.bodies import JSON, BadRequest, Format
from multiraft.kv.ranges import decode_key
from multiraft.ranges import check_key

IDEMPOTENCY_KEY: Final = b"idempotency-key"
IDEMPOTENCY_BYTES_MAX: Final = 255
CONDITIONAL: Final = frozenset({b"if-match", b"if-none-match", b"if-unmodified-since", b"content-range"})


def read_key(raw_path: bytes) -> bytes:
    """The key in `/kv/<key>`. Raises: BadRequest."""
    _, found, encoded = raw_path.partition(b"/kv/")
    try:
        key = decode_key(encoded if found else b"")
        check_key(key)
    except ValueError as error:
        raise BadRequest(f"key: {error}") from None
    return key


def check_headers(headers: Iterable[tuple[bytes, bytes]]) -> None:
    """Refuse a write that is meant for a part of a value, or on a condition: it would be done as a whole, and
    in any case. Raises: BadRequest."""
    for name, _ in headers:
        if name in CONDITIONAL:
            raise BadRequest(
                f"{name.decode()}: conditional and partial writes are not supported here; use POST /batch, "
                "or Redis commands such as SET with NX"
            )


def read_idempotency_key(headers: Iterable[tuple[bytes, bytes]]) -> bytes | None:
    """The header's value without its optional quotes. Raises: BadRequest."""
    values = [value.strip() for name, value in headers if name == IDEMPOTENCY_KEY]
    if not values:
        return None
    key = values[0][1:-1] if values[0][:1] == values[0][-1:] == b'"' else values[0]
    if len(values) > 1 or not 0 < len(key) <= IDEMPOTENCY_BYTES_MAX:
        raise BadRequest(f"Idempotency-Key: must be given once, with 1 to {IDEMPOTENCY_BYTES_MAX} bytes")
    return key


def read_arguments(query_string: bytes, *known: str) -> dict[str, bytes]:
    """The arguments, still encoded. Raises: BadRequest for one that is not `known`."""
    arguments: dict[str, bytes] = {}
    for piece in filter(None, query_string.split(b"&")):
        name, _, value = piece.partition(b"=")
        text = name.decode("ascii", "replace")
        if text not in known:
            raise BadRequest(f"{text}: no such argument; there are: {', '.join(known) or 'none'}")
        if text in arguments:
            raise BadRequest(f"{text}: is given twice")
        arguments[text] = value.replace(b"+", b" ")  # as forms encode a space
    return arguments


def read_range_end(arguments: Mapping[str, bytes], name: str) -> bytes | None:
    """An end of a range; an empty one counts as left out. Raises: BadRequest."""
    try:
        return decode_key(arguments.get(name, b"")) or None
    except ValueError as error:
        raise BadRequest(f"{name}: {error}") from None


def read_count(
    arguments: Mapping[str, bytes], name: str, *, default: int, minimum: int = 0, maximum: int
) -> int:
    """Raises: BadRequest."""
    text = arguments.get(name)
    if text is None:
        return default
    if not text.isdigit() or len(text) > 20 or not minimum <= int(text) <= maximum:
        raise BadRequest(f"{name}: must be an integer from {minimum} to {maximum}")
    return int(text)


def wants_stale(arguments: Mapping[str, bytes]) -> bool:
    """Whether a local answer without a barrier will do.

    `lease` and `linearizable` both ask for a linearizable answer. Whether it comes from the
    leader's lease or from a round to a quorum is the host's `read_mode`: where hosts keep no
    leases, a client that would be content with one is served by a quorum.

    Raises:
        BadRequest: It is none of the three.
    """
    wanted = arguments.get("consistency", b"linearizable")
    if wanted not in {b"linearizable", b"lease", b"stale"}:
        raise BadRequest("consistency: must be linearizable, lease or stale")
    return wanted == b"stale"


def accepted_format(accept: str | None) -> Format:
    """CBOR if the client names it first, else JSON."""
    try:
        return Format.named((accept or "").partition(",")[0], field="Accept")
    except BadRequest:
        return Format(JSON)
