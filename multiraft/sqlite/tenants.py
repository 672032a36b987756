"""`Tenants`, the machine that `Tenant` talks to. docs/client-protocol.md lists its requests."""

from __future__ import annotations

import re
import sqlite3
from collections.abc import Iterable
from itertools import islice
from typing import Any, Final, cast

from multiraft import cbor
from multiraft.database_errors import Abort
from multiraft.errors import LaterVersion
from multiraft.runtime.moment import Terms
from multiraft.sqlite import notes, uploads
from multiraft.sqlite.connection import Connection
from multiraft.sqlite.machine import SqliteMachine, terms_of
from multiraft.sqlite.text import statements, tokens, without_marks
from multiraft.sqlite.uploads import Load, Upload
from multiraft.types import Entry

HELLO: Final = "multiraft.sqlite:Tenants"
"""A query, and its own answer. It keeps a `Tenant` from stopping another machine with its proposals."""
SCRIPTS: Final = "scripts"
"""A query for the tenant's version, and the digests of its scripts by their numbers."""
ONLY_FOR_ITS_CALL: Final = re.compile(
    r"pragma (main \. )?(foreign_keys [=(] (off|no|false|0)|legacy_alter_table [=(] (on|yes|true|1))\b"
)
"""Matches the tokens of a statement."""


class Tenants(SqliteMachine):
    """Serves `Tenant`: `multiraft serve --machines multiraft.sqlite:Tenants --groups 0`."""

    _multiraft_shows_all = True

    def check_proposal(self, data: bytes) -> None:
        match cbor.loads(data):
            case ["batch", [[str(sql), _], *rest]] if "pragma" in sql.lower():
                _check_not_only_pragmas(
                    [sql, *(str(each[0]) for each in rest if each and type(each) is list)]
                )
                return
            case ["migrate", int(), str(script)]:
                _check_not_only_pragmas(statements(without_marks(script)))
                return
            case ["batch", list()] | ["migrate", int(), [bytes(), int()]]:
                return
            case ["part", bytes(), int(), bytes(part)] if part:
                return
            case ["load", [bytes(), int()]] | ["cancel", bytes()]:
                return
        raise ValueError("this cluster takes only the calls of multiraft.sqlite.Tenant")

    def write(self, db: sqlite3.Connection, entry: Entry) -> object:
        self._check_range()
        ours = cast("Connection", db)
        match cbor.loads(entry.data):
            case ["batch", batch]:
                ours.begin_batch()
                return [_run(db, each) for each in batch]
            case ["migrate", version, script]:
                return self._migrate(ours, version, script, terms_of(entry))
            case ["part", upload_id, offset, data]:
                uploads.add_part(ours, upload_id, offset, data)
            case ["cancel", upload_id]:
                uploads.remove(ours, upload_id)
            case ["load", upload]:
                raise Load(Upload(*upload))
            case _:
                raise LaterVersion("a later release has made this proposal")
        return None

    def read(self, db: sqlite3.Connection, request: Any) -> object:
        if request == HELLO:
            return HELLO
        self._check_range()
        if request == SCRIPTS:
            ours = cast("Connection", db)
            return [ours.own("PRAGMA user_version"), notes.script_digests(ours)]
        return _run(db, request)

    def _check_range(self) -> None:
        if (keys := self.key_range) is not None and keys.end != keys.start + b"\0":
            raise Abort(
                "this range has the keys of many tenants, which would share its tables: "
                "start the cluster with --groups 0, or drop the range"
            )

    def _migrate(self, db: Connection, version: int, script: str | list[Any], terms: Terms | None) -> int:
        current = int(db.own("PRAGMA user_version"))
        if terms and version == 0 and isinstance(script, str):  # the digests of scripts that have run
            for number, digest in enumerate(script.split()[: max(current, 0)], 1):
                notes.note(db, number, digest)
        if version > current + 1:
            raise Abort(f"migration {current + 1} must come first")
        if not isinstance(script, str):
            upload = Upload(*script)
            if upload.size > (terms or self).max_bytes:
                raise Abort("the script has over max_bytes: make a file of it, and load that instead")
            script = b"".join(uploads.parts(db, upload)).decode(errors="replace") if version > current else ""
            uploads.remove(db, upload.id)
        if version <= current:  # another client was first
            return current
        setting = f"PRAGMA user_version = {version:d}"
        db.execute(setting)  # first too, so that the script has the limits of a migration
        db.executescript(script).execute(setting)
        if terms:
            notes.note(db, version, notes.script_digest(script))
        return version


def _check_not_only_pragmas(call: Iterable[str]) -> None:
    """Raises: Abort if its author must have meant a setting to hold for later calls."""
    has_setting = False
    for statement in call:
        words = " ".join(islice(tokens(without_marks(statement)), 6)).lower()
        if words.strip("; ") and not words.startswith("pragma "):
            return
        has_setting |= bool(ONLY_FOR_ITS_CALL.match(words))
    if has_setting:
        raise Abort(
            "this pragma holds only within its call: put it into the batch or script that needs it. "
            "In a list of scripts, keep its place with SELECT 1"
        )


def _run(db: sqlite3.Connection, statement: Any) -> list[object]:
    """Returns the fields of a `Result`."""
    match statement:
        case [str(sql), parameters]:
            cursor = db.execute(sql, parameters)
            columns = [each[0] for each in cursor.description or ()]
            return [columns, cursor.fetchall(), cursor.rowcount, cursor.lastrowid]
    raise Abort("a statement must be [sql, parameters]")
