"""A replicated SQLite database for each tenant: `multiraft serve --machines tenants:Tenant --groups 0`.

A query is [sql, *parameters]. A proposal is the same as JSON, or a migration: {"version": 1, "script": sql}.
"""

import json
import sqlite3
import tempfile
from typing import Any

from multiraft import Abort, Entry, HostConfig, sync
from multiraft.cluster import ClusterConfig
from multiraft.sqlite import SqliteMachine

MIGRATIONS = [
    "CREATE TABLE orders (id INTEGER PRIMARY KEY, item TEXT NOT NULL)",
    """ALTER TABLE orders ADD COLUMN quantity INTEGER DEFAULT 1 CHECK (quantity > 0);
       CREATE INDEX orders_by_item ON orders (item)""",
]


class Tenant(SqliteMachine):
    def write(self, db: sqlite3.Connection, entry: Entry) -> object:
        try:
            request = json.loads(entry.data)
        except (ValueError, RecursionError):
            raise Abort("a proposal must be JSON") from None
        match request:
            case {"version": int(version), "script": str(script)}:
                (current,) = db.execute("PRAGMA user_version").fetchone()
                if version > current + 1:
                    raise Abort(f"migration {current + 1} must come first")
                if version > current:  # otherwise another client was first
                    db.executescript(script).execute(f"PRAGMA user_version = {version:d}")
                return max(version, current)
        return self.read(db, request)

    def read(self, db: sqlite3.Connection, request: Any) -> object:
        match request:
            case [str(sql), *parameters]:
                return db.execute(sql, parameters).fetchall()
        raise Abort("a request must be [sql, *parameters]")


def migrate(cluster: Any, tenant: bytes) -> None:
    """The scripts travel in the proposals, so a new migration needs no new code on the hosts."""
    [[current]] = cluster.query(tenant, ["PRAGMA user_version"])
    for version, script in enumerate(MIGRATIONS[current:], current + 1):
        cluster.propose(tenant, json.dumps({"version": version, "script": script}).encode())


def main(data_dir: str) -> None:
    host = HostConfig(data_dir=data_dir, listen="127.0.0.1:0")
    with sync.open_cluster(ClusterConfig(host=host, ranges="explicit"), Tenant) as cluster:
        cluster.create_range(b"acme", b"acme\0")
        migrate(cluster, b"acme")
        order = json.dumps(["INSERT INTO orders (item) VALUES (?)", "anvil"]).encode()
        for _ in range(2):
            cluster.propose(b"acme", order, idempotency_key="order-1")
        try:
            cluster.propose(b"acme", b'["UPDATE orders SET quantity = 0"]')
        except Abort as error:
            print(error)
        print(cluster.query(b"acme", ["SELECT item FROM orders"]))
        cluster.drop_range(b"acme")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch:
        main(scratch)
