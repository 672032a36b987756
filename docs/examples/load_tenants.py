"""A load test of SQL tenants. Each is created at its first call, so let the warm-up last until all exist.

multiraft bench --served --machines multiraft.sqlite:Tenants --workload load_tenants:call --rate 200,500

On a running cluster, the tenants stay afterwards: remove them with `Tenant.drop`.
"""

import random
import uuid

from multiraft import aio
from multiraft.sqlite import Tenant

TENANTS = 50
SCRIPTS = ["CREATE TABLE notes (id INTEGER PRIMARY KEY, body TEXT NOT NULL)"]

ready: set[str] = set()


async def call(client: aio.ClusterClient, n: int) -> str:
    db = Tenant(client, f"load-test-{n % TENANTS}")
    if db.name not in ready:
        await db.create()  # both are safe to repeat, also from several clients at once
        await db.migrate(SCRIPTS)
        ready.add(db.name)
        return "create"
    if random.random() < 0.2:
        await db.execute("INSERT INTO notes (body) VALUES (?)", [f"note {n}"], idempotency_key=uuid.uuid4())
        return "insert"
    await db.query("SELECT id, body FROM notes ORDER BY id DESC LIMIT 10")
    return "list"
