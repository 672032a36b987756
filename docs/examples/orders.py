"""An order service that needs no code on the hosts. Its cron job: python orders.py HTTP_ADDRESS..."""

import asyncio
import json
import sys
from collections import Counter
from contextlib import suppress

from multiraft import aio
from multiraft.ranges import LockLost, SnapshotLost
from multiraft.ranges.keys import pack, span, unpack


async def reserve(db: aio.Database, seat: int, customer: str, ttl: float = 900) -> bool:
    return await db.insert(pack(("seat", seat)), customer.encode(), ttl=ttl)


async def buy(db: aio.Database, seat: int, customer: str, cents: int) -> int:
    async def place(tx: aio.Transaction, number: int) -> int:
        if await tx.get(pack(("seat", seat))) != customer.encode():
            raise LookupError(f"seat {seat} is not reserved for {customer}")
        tx.put(pack(("seat", seat)), pack(("sold", number)))  # without a ttl, it stays
        tx.put(pack(("order", number)), json.dumps({"customer": customer, "cents": cents}).encode())
        tx.put(pack(("by-customer", customer, number)), b"")
        return number

    return await db.transact(place, await db.add(b"last-order", 1))


async def orders_of(db: aio.Database, customer: str, before: int = 1 << 63) -> dict[int, object]:
    """The newest 20 orders. For the next page, pass the lowest number as `before`."""
    start, end = pack(("by-customer", customer)), pack(("by-customer", customer, before))
    numbers = [unpack(key)[2] async for key, _ in db.scan(start, end, reverse=True, limit=20)]
    orders = await db.get_many(pack(("order", number)) for number in numbers)
    return {number: json.loads(order) for number, order in zip(numbers, orders, strict=True) if order}


async def report(db: aio.Database) -> dict[str, object]:
    revenue = Counter[str]()
    async with db.snapshot() as view:  # orders and seats as of one moment
        async for order in (json.loads(value) async for _, value in view.scan(*span(("order",)))):
            revenue[order["customer"]] += order["cents"]
        sold = sum([value.startswith(pack(("sold",))) async for _, value in view.scan(*span(("seat",)))])
    return {"revenue": revenue, "sold": sold}


async def cron(hosts: list[str], every_s: float = 60) -> None:
    while True:  # any number of processes can run this, one at a time
        with suppress(LockLost, SnapshotLost):
            async with aio.connect(hosts) as db, db.lock(b"cron", ttl=10) as lock:
                await db.put(b"report", json.dumps(await report(db)).encode(), watch=[lock.seen])
                await asyncio.sleep(every_s)


if __name__ == "__main__":
    asyncio.run(cron(sys.argv[1:]))
