"""A load test of SQL tenants. Four in five calls read.

multiraft bench --served --machines multiraft.sqlite:Tenants --workload load_tenants:call --rate 200,500

On a running cluster, the tenants stay afterwards: remove them with `Tenant.drop`.
"""

import asyncio
import random
import uuid

from multiraft import aio
from multiraft.sqlite import Tenant

TENANTS = 50
SCRIPTS = ["CREATE TABLE notes (id INTEGER PRIMARY KEY, body TEXT NOT NULL)"]


async def call_setup(client: aio.ClusterClient) -> None:
    async def create(number: int) -> None:
        db = Tenant(client, f"load-test-{number}")
        await db.create()
        await db.migrate(SCRIPTS)

    await asyncio.gather(*map(create, range(TENANTS)))


async def call(client: aio.ClusterClient, n: int) -> str:
    db = Tenant(client, f"load-test-{random.randrange(TENANTS)}")
    if random.random() < 0.2:
        await db.execute("INSERT INTO notes (body) VALUES (?)", [f"note {n}"], idempotency_key=uuid.uuid4())
        return "insert"
    await db.query("SELECT id, body FROM notes ORDER BY id DESC LIMIT 10")
    return "list"
