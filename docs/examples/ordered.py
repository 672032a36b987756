"""A durable ordered store that splits and merges: `multiraft serve --machines ordered:Store`.

A proposal is the new value of its key, or empty to delete it. Its result is the previous value.
A query is ["get", key], ["count", start, end] or ["items", start, end, limit].
"""

import sqlite3
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import cbor2

from multiraft import Entry, StateMachine

SCHEMA = """PRAGMA journal_mode = WAL; PRAGMA synchronous = NORMAL;  -- until `sync`, the Raft log has it
CREATE TABLE IF NOT EXISTS items (grp, key, value, PRIMARY KEY (grp, key));
CREATE TABLE IF NOT EXISTS receipts (grp, id, data, key, time_ms, expires_ms, PRIMARY KEY (grp, id));
CREATE INDEX IF NOT EXISTS expiry ON receipts (grp, expires_ms);
CREATE TABLE IF NOT EXISTS applied (grp PRIMARY KEY, idx);"""
TABLES = ("items", "receipts", "applied")
SPAN = "FROM items WHERE grp = ?1 AND key >= ?2 AND (?3 IS NULL OR key < ?3)"


class Store:
    def __init__(self, data_dir: Path) -> None:  # once for each host, whose ranges share the file
        self.db = sqlite3.connect(data_dir / "ordered.sqlite3", isolation_level=None, check_same_thread=False)
        self.close = self.db.executescript(SCHEMA).connection.close

    def __call__(self, group: int) -> "Range":
        return Range(self, group)

    @contextmanager
    def batch(self) -> Iterator[None]:  # a transaction, which can be nested
        self.db.execute("SAVEPOINT batch")
        try:
            yield
        except BaseException:
            self.db.execute("ROLLBACK TO batch")
            raise
        finally:
            self.db.execute("RELEASE batch")


class Range(StateMachine):
    blocking = True

    def __init__(self, store: Store, group: int) -> None:
        self.db, self.atomic, self.group = store.db, store.batch, group
        self.applied_index = self.one("SELECT idx FROM applied WHERE grp = ?") or 0

    def sql(self, statement: str, *parameters: object) -> list[Any]:
        return self.db.execute(statement, [self.group, *parameters]).fetchall()

    def one(self, statement: str, *parameters: object) -> Any:
        return (self.sql(statement, *parameters) or [[None]])[0][0]

    def advance(self, index: int) -> None:  # always in the transaction of the entry's changes
        self.applied_index = self.one("REPLACE INTO applied VALUES (?, ?) RETURNING idx", index)

    def apply(self, entries: Sequence[Entry]) -> list[object]:
        with self.atomic():
            self.advance(entries[-1].index)
            return [self.put(entry) for entry in entries]

    def put(self, entry: Entry) -> object:
        previous = self.one("DELETE FROM items WHERE grp = ? AND key = ? RETURNING value", entry.key)
        if entry.data:
            self.sql("INSERT INTO items VALUES (?, ?, ?)", entry.key, entry.data)
        if receipt := entry.receipt(previous):  # it has an idempotency key
            self.sql("DELETE FROM receipts WHERE grp = ? AND expires_ms <= ?", receipt.time_ms)
            self.sql("INSERT INTO receipts VALUES (?, ?, ?, ?, ?, ?)", *receipt)
        return previous

    def find_receipt(self, receipt_id: bytes) -> Any:
        return self.one("SELECT data FROM receipts WHERE grp = ? AND id = ?", receipt_id)

    def query(self, request: Any) -> object:
        if request[0] == "items":
            return self.sql(f"SELECT key, value {SPAN} ORDER BY key LIMIT ?4", *request[1:])
        known = {
            "get": "SELECT value FROM items WHERE grp = ? AND key = ?",
            "count": f"SELECT count() {SPAN}",
        }
        return self.one(known[request[0]], *request[1:])

    def sync(self) -> None:  # one synced commit covers the earlier ones, and waits for no reader
        for pragma in ("synchronous = FULL", "user_version = 1", "synchronous = NORMAL"):
            self.db.execute(f"PRAGMA {pragma}")

    def canonical_state(self) -> list[Any]:  # for `multiraft check`
        return self.sql(f"SELECT key, value {SPAN} ORDER BY key", b"", None)

    def snapshot(self) -> list[bytes]:
        return [cbor2.dumps([self.sql(f"SELECT * FROM {table} WHERE grp = ?") for table in TABLES])]

    def restore(self, chunks: Iterable[bytes]) -> None:
        with self.atomic():
            for table, rows in zip(TABLES, cbor2.loads(b"".join(chunks)), strict=True):
                self.sql(f"DELETE FROM {table} WHERE grp = ?")
                for _, *row in rows:
                    self.sql(f"INSERT INTO {table} VALUES (?{', ?' * len(row)})", *row)
        self.applied_index = self.one("SELECT idx FROM applied WHERE grp = ?") or 0

    def discard(self) -> None:
        self.restore([cbor2.dumps([[] for _ in TABLES])])
        self.sync()

    def estimate_size(self) -> int:
        return int(self.one("SELECT total(length(key) + length(value)) FROM items WHERE grp = ?"))

    def choose_split_key(self) -> Any:
        half = max(self.one(f"SELECT count() / 2 {SPAN}", b"", None), 1)
        return self.one(f"SELECT key {SPAN} ORDER BY key LIMIT 1 OFFSET ?4", b"", None, half)

    def check_split(self, request: bytes) -> None: ...  # never refuse

    def check_merge(self, right: StateMachine) -> None: ...

    def split(self, entry: Entry, right: Any) -> None:
        with self.atomic():
            self.hand_over(entry.data, right, entry.index)
            self.advance(entry.index)

    def merge(self, entry: Entry, right: Any) -> None:
        with self.atomic():
            right.hand_over(b"", self, entry.index)

    def hand_over(self, start: bytes, to: "Range | None", index: int) -> None:
        for table in ("items", "receipts"):
            if to is not None:
                self.sql(
                    f"UPDATE OR REPLACE {table} SET grp = ?3 WHERE grp = ?1 AND key >= ?2", start, to.group
                )
                to.advance(index)
            self.sql(f"DELETE FROM {table} WHERE grp = ? AND key >= ?", start)
