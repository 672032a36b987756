"""A backend with one replicated SQLite database per tenant. A request is [sql, *parameters]."""

import json
import os
import sqlite3
import tempfile
from collections.abc import Iterable, Sequence
from contextlib import closing
from functools import cached_property, partial
from pathlib import Path
from typing import Any

import trio

from multiraft import Entry, HostConfig, StateMachine
from multiraft.cluster import ClusterConfig, open_cluster

SCHEMA = """PRAGMA journal_mode = WAL; PRAGMA synchronous = NORMAL;
CREATE TABLE IF NOT EXISTS applied AS SELECT 0 AS idx;
CREATE TABLE IF NOT EXISTS receipts (id PRIMARY KEY, data, key, time_ms, expires_ms);
CREATE INDEX IF NOT EXISTS expiry ON receipts (expires_ms);"""


class Tenant(StateMachine):
    blocking = True

    def __init__(self, folder: Path, group: int) -> None:
        self.path = folder / f"{group}.sqlite3"

    @cached_property
    def db(self) -> sqlite3.Connection:  # opened on first use, so that new files are made in a worker
        return sqlite3.connect(self.path, check_same_thread=False).executescript(SCHEMA).connection

    @property
    def applied_index(self) -> int:  # type: ignore[override]  # what the file says
        return self.db.execute("SELECT idx FROM applied").fetchone()[0] if self.path.exists() else 0

    def apply(self, entries: Sequence[Entry]) -> list[object]:
        return [self.apply_one(entry) for entry in entries]

    def apply_one(self, entry: Entry) -> object:
        with self.db as db:  # one transaction for the statement, its receipt and the index
            result = self.execute(*json.loads(entry.data))
            db.execute("UPDATE applied SET idx = ?", [entry.index])
            if receipt := entry.receipt(result):
                db.execute("DELETE FROM receipts WHERE expires_ms <= ?", [receipt.time_ms])
                db.execute("INSERT INTO receipts VALUES (?, ?, ?, ?, ?)", receipt)
        return result

    def execute(self, sql: str, *parameters: object) -> object:
        try:
            return self.db.execute("BEGIN").execute(sql, parameters).fetchall()
        except (sqlite3.IntegrityError, sqlite3.ProgrammingError, sqlite3.OperationalError) as error:
            if isinstance(error, sqlite3.OperationalError) and error.sqlite_errorcode != sqlite3.SQLITE_ERROR:
                raise  # a disk error stops this replica; a wrong statement fails alike on all
            return {"error": str(error)}

    def find_receipt(self, receipt_id: bytes) -> Any:
        return self.db.execute("SELECT max(data) FROM receipts WHERE id = ?", [receipt_id]).fetchone()[0]

    def query(self, request: Any) -> object:
        try:
            return self.execute(*request)
        finally:
            self.db.rollback()

    def sync(self) -> None:
        self.db.execute("PRAGMA wal_checkpoint(FULL)")

    def snapshot(self) -> list[bytes]:
        return [self.db.serialize()]

    def restore(self, chunks: Iterable[bytes]) -> None:
        with tempfile.TemporaryDirectory() as folder:
            Path(folder, "copy").write_bytes(b"".join(chunks))
            with closing(sqlite3.connect(Path(folder, "copy"))) as copy:
                copy.backup(self.db)  # atomic

    def discard(self) -> None:
        self.close()  # removes its WAL
        self.path.unlink(missing_ok=True)
        os.fsync(folder := os.open(self.path.parent, os.O_RDONLY))
        os.close(folder)

    def close(self) -> None:
        if "db" in vars(self):
            self.db.close()


async def main(folder: Path) -> None:
    host = HostConfig(data_dir=folder / "raft", listen="127.0.0.1:0", machine_threads=8)
    async with open_cluster(ClusterConfig(host=host, ranges="explicit"), partial(Tenant, folder)) as cluster:
        await cluster.create_range(b"acme", b"acme\0")
        await cluster.propose(b"acme", b'["CREATE TABLE orders (item)"]')
        for _ in range(2):
            await cluster.propose(b"acme", b'["INSERT INTO orders VALUES (?)", "anvil"]', idempotency_key="1")
        print(await cluster.query(b"acme", ["SELECT item FROM orders"]))
        await cluster.drop_range(b"acme")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch:
        trio.run(main, Path(scratch))
