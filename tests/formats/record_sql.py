"""The part of record.py for releases with `SqliteMachine`. It writes, in the working directory:

sql/tenants.py      the application, as the release's manual has it
sql/0 … 2           three killed hosts with labels; their logs have entries that their databases lack
sql/backup          their backup, taken between the two phases
sql/computed.json   each tenant's items that came from the clock, randomness or the connection; none in 0.5
"""

import json
import runpy
import shutil
import subprocess
import time
from contextlib import suppress
from pathlib import Path

from multiraft import Abort, sync

SERVED = runpy.run_path(str(Path(__file__).with_name("record_served.py")))  # `python -I` cannot import it
TENANTS = (b"acme", b"zenith")
DROPPED = b"dropped"
PHASES = ("saved", "later")
SCHEMA = """
CREATE TABLE orders (id INTEGER PRIMARY KEY AUTOINCREMENT, item TEXT UNIQUE);
CREATE TABLE audit (id REFERENCES orders ON DELETE CASCADE, note BLOB);
CREATE TRIGGER noted AFTER INSERT ON orders BEGIN INSERT INTO audit VALUES (new.id, zeroblob(9000)); END
"""
COMPUTED = ("random()", "CURRENT_TIMESTAMP", "last_insert_rowid()")
"""Values that 0.5 aborts on. A replay of those entries must do what the release did, to the same value."""


def serving(folder, *flags, directories=("0", "1", "2")):
    return SERVED["serving"](folder, "explicit", *flags, directories=directories, machines="tenants:Tenant")


def order(cluster, tenant, item):
    insert = json.dumps(["INSERT INTO orders (item) VALUES (?) RETURNING id", item])
    return cluster.propose(tenant, insert.encode(), idempotency_key=item)


def record():
    with serving("sql", "--application=shop") as http, sync.connect_cluster(http) as cluster:
        for tenant in (*TENANTS, DROPPED):
            cluster.create_range(tenant, tenant + b"\0")
            cluster.propose(tenant, json.dumps({"version": 1, "script": SCHEMA}).encode())
            order(cluster, tenant, PHASES[0])
        cluster.drop_range(DROPPED)
        subprocess.run([*SERVED["MULTIRAFT"], "backup", "sql/backup", "--host", http[0]], check=True)
        time.sleep(10)  # hosts save the table
        for tenant in TENANTS:
            for value in COMPUTED:
                with suppress(Abort):
                    cluster.propose(tenant, f'["INSERT INTO orders (item) VALUES ({value})"]'.encode())
            order(cluster, tenant, PHASES[1])
        items = {
            each.decode(): cluster.query(each, ["SELECT item FROM orders ORDER BY id"]) for each in TENANTS
        }
        computed = {tenant: [item for [item] in rows[1:-1]] for tenant, rows in items.items()}
        Path("sql/computed.json").write_text(json.dumps(computed))


if __name__ == "__main__":
    Path("sql").mkdir()
    shutil.copy(Path(__file__).parents[2] / "docs/examples/tenants.py", "sql")
    record()
