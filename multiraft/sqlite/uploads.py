"""Files that are too large for one proposal, on their way into a tenant.

The parts go through the log into a table of the tenant's database, so snapshots and backups carry them like
other rows. A tenant has one upload at a time. Nothing else changes until a last proposal uses it.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from hashlib import sha256
from typing import Final

import attrs
import cbor2

from multiraft.database_errors import Abort
from multiraft.errors import StorageFailed
from multiraft.sqlite import notes, rules
from multiraft.sqlite.codes import WRONG_SQL, code_of
from multiraft.sqlite.connection import PAGE_BYTES, Connection
from multiraft.sqlite.files import OWN_TABLES, RECEIPTS, check_pages
from multiraft.sqlite.indexes import rebuild_computed

PARTS: Final = "multiraft_upload"
INTERRUPTED: Final = "another load or migration of this tenant came in between: try again"
UNDONE: Final = "this idempotency key was used before a load replaced the database: use a new one"


@attrs.frozen
class Upload:
    id: bytes
    """The SHA-256 of its content. So clients that send the same file add to one upload."""
    size: int


class Load(Exception):
    """Raised by `write`: the database is to be replaced by this upload. SQL cannot do that."""

    def __init__(self, upload: Upload) -> None:
        super().__init__()
        self.upload = upload


def add_part(db: Connection, upload_id: bytes, offset: int, data: bytes) -> None:
    """The first part ends any other upload."""
    if offset > (received := _received(db, upload_id)):
        raise Abort(INTERRUPTED)
    if not received:
        db.own_definition(f"DROP TABLE IF EXISTS {PARTS}")
        db.own_definition(f"CREATE TABLE {PARTS} (place INTEGER PRIMARY KEY, upload, data)")
    if fresh := data[received - offset :]:
        db.own(f"INSERT INTO {PARTS} VALUES (?, ?, ?)", received, upload_id, fresh)


def remove(db: Connection, upload_id: bytes) -> None:
    if _received(db, upload_id):
        db.own_definition(f"DROP TABLE {PARTS}")


def _received(db: Connection, upload_id: bytes) -> int:
    if not db.own("SELECT 1 FROM sqlite_master WHERE name = ?", PARTS):
        return 0
    last = f"SELECT (upload = ?) * (place + length(data)) FROM {PARTS} ORDER BY place DESC LIMIT 1"
    return int(db.own(last, upload_id))


def parts(db: Connection, upload: Upload) -> Iterator[bytes]:
    """Raises: Abort. StorageFailed, after the last part, if this replica's differ from what was sent."""
    if _received(db, upload.id) != upload.size:
        raise Abort(INTERRUPTED)
    digest, offset = sha256(), 0
    while data := db.own(f"SELECT data FROM {PARTS} WHERE place = ?", offset):
        digest.update(data)
        offset += len(data)
        yield data
    if digest.digest() != upload.id:
        raise StorageFailed("the parts of an upload are damaged in this replica")


def assemble(db: Connection, upload: Upload, path: str, *, has_terms: bool) -> tuple[Connection, bool]:
    """Write the uploaded database to `path`, with our tables. Raises: Abort.

    Also returns whether it has brought receipts, as one from a backup does. Without `has_terms` it does only
    what a host of 0.7 does.
    """
    with open(path, "wb") as file:
        file.writelines(parts(db, upload))
    with ExitStack() as on_error, _as_refusal():
        with closing(sqlite3.connect(path)) as reader:
            if (reason := why_unfit(reader)) is not None:
                raise Abort(f"the file cannot be loaded: {reason}")
            check_pages(reader, "it")
            [(application_id,)] = reader.execute("PRAGMA application_id")
            if has_terms:  # the file may come from another version of SQLite
                reader.executescript("PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF")
                rebuild_computed(reader)
            has_receipts = reader.execute(
                "SELECT 1 FROM sqlite_master WHERE name = 'multiraft_receipts'"
            ).fetchall()
        on_error.callback((new := Connection(path)).release)
        new.own_script(f"PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF; {OWN_TABLES}")
        if has_terms and application_id:
            notes.note(new, notes.APPLICATION, application_id)
        on_error.pop_all()
    return new, bool(has_receipts)


@contextmanager
def _as_refusal() -> Iterator[None]:
    """The file has its digest, so all replicas find the same damage in it."""
    try:
        yield
    except (StorageFailed, sqlite3.Error) as error:
        if code_of(error) in (None, *WRONG_SQL, sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB):
            raise Abort(f"the file cannot be loaded: {error}") from None
        raise


def copy_receipts(old: Connection, new: Connection, *, has_terms: bool) -> None:
    """With `has_terms` a repeat is refused: its first result would say that the database has the write."""
    after, undone = b"", cbor2.dumps(Abort(UNDONE).as_result())
    while row := old.own_rows("SELECT * FROM multiraft_receipts WHERE id > ? ORDER BY id LIMIT 1", after):
        [(after, expires_ms, data)] = row
        if has_terms:
            data = cbor2.dumps([*cbor2.loads(data)[:2], undone])
        new.own("INSERT INTO multiraft_receipts VALUES (?, ?, ?)", after, expires_ms, data)


def why_unfit(reader: sqlite3.Connection) -> str | None:
    """What a database has that no tenant may have."""
    [(page_bytes, encoding)] = reader.execute("SELECT * FROM pragma_page_size, pragma_encoding")
    if (page_bytes, encoding) != (PAGE_BYTES, "UTF-8"):
        return f"its text is {encoding} and its pages have {page_bytes} bytes: convert it with .dump first"
    for name, sql, is_virtual in reader.execute(
        "SELECT name, lower(sql), type = 'table' AND NOT rootpage FROM sqlite_master WHERE sql NOT NULL"
    ):
        if sql == f"create table {RECEIPTS.lower()}":
            continue
        if is_virtual and not rules.USES_MODULE.search(sql):
            return f"{name} is a virtual table other than FTS5: drop it first"
        if refusal := rules.action_refusal(sql, sqlite3.SQLITE_CREATE_TABLE, name.lower(), "", None):
            return f"in {name}, {refusal}"
    return None
