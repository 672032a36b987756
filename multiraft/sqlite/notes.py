"""What a tenant remembers beside its tables: the digests of its scripts, and a loaded file's application id.

These are rows of the table of receipts that never expire. Their ids are no blobs, so no receipt has one.
"""

from __future__ import annotations

from hashlib import sha256
from typing import Final

from multiraft.sqlite.connection import Connection

APPLICATION: Final = "application_id"
"""The id of its row. That of a script is its number."""


def script_digest(script: str) -> str:
    """White space and a byte order mark do not count: editors and git change them."""
    return sha256(" ".join(script.lstrip("\ufeff").split()).encode(errors="replace")).hexdigest()[:16]


def note(db: Connection, id_: int | str, value: object) -> None:
    db.own("REPLACE INTO multiraft_receipts VALUES (?, NULL, ?)", id_, value)


def script_digests(db: Connection) -> dict[int, str]:
    """Of the scripts that have run, as far as they are known."""
    version = db.own("PRAGMA user_version")
    return dict(db.own_rows("SELECT id, data FROM multiraft_receipts WHERE id BETWEEN 1 AND ?", version))


def copy_digests(old: Connection, new: Connection) -> None:
    """An ordinary file has none, and is mostly a dump of the tenant that it replaces."""
    version = new.own("PRAGMA user_version")
    for number, digest in script_digests(old).items():
        if number <= version:
            note(new, number, digest)
