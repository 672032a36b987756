"""The ways to read lists and append to them. Each returns the values that it found before its writes."""

from multiraft import MultiraftError
from multiraft.engine.groups.later import Later
from multiraft.ranges import Abort, function

LOCK = b"lock"


@function("append")
def append(item, value):
    before = item.value or b""
    item.value = before + b" " + value
    return before


@function("read", read_only=True)
def read(item):
    return item.value


def longer(before, value):
    return (before or b"") + b" " + value


def calls(keys, writes, value):
    return [(append, key, value) if key in writes else (read, key) for key in keys]


async def read_with(reader, how, keys, **options):
    """`reader` is a database, a transaction or a snapshot."""
    match how:
        case "get":
            return [await reader.get(key, **options) for key in keys]
        case "query":
            return [await reader.query(read, key, **options) for key in keys]
        case "get_many":
            return await reader.get_many(keys)
        case "scan_page":
            pages = [await reader.scan_page(key, key + b"!", **options) for key in keys]
            return [dict(page.items).get(key) for page, key in zip(pages, keys, strict=True)]
        case "preview":
            return [await reader.preview(read, key) for key in keys]
    found = {}
    for key in keys:
        pairs = reader.scan(key, key + b"!", reverse=how == "reverse")
        found.update([pair async for pair in pairs] if hasattr(pairs, "__aiter__") else await pairs)
    return [found.get(key) for key in keys]


async def directly(db, keys, _writes, _value, how, stale):
    return await read_with(db, how, keys, **{"stale": True} if stale else {})


async def in_snapshot(db, keys, _writes, _value, how):
    async with db.snapshot(min(keys), max(keys) + b"!") as view:
        return await read_with(view, how, keys)


async def by_call(db, keys, _writes, value, token=None):
    return [await db.call(append, keys[0], value, idempotency_key=token)]


async def by_batch(db, keys, writes, value, token=None):
    return await db.batch(calls(keys, writes, value), idempotency_key=token)


async def in_pipeline(db, keys, writes, value):
    db.pipeline().batch(calls(keys, writes, value), done := Later())
    return await done


async def in_transaction(db, keys, writes, value, how, write, token=None):
    return await db.transact(_transaction, keys, writes, value, how, write, idempotency_key=token)


async def _transaction(tx, keys, writes, value, how, write):
    if write == "preview_many":
        return await tx.preview_many(calls(keys, writes, value))
    found = await read_with(tx, how, keys)
    pairs = {key: longer(before, value) for key, before in zip(keys, found, strict=True) if key in writes}
    if write == "put_many":
        tx.put_many(pairs)
    for key, after in pairs.items():
        if write == "put":
            tx.put(key, after)
        elif write == "call":
            tx.call(append, key, value)
    return found


async def if_unchanged(db, keys, writes, value, how):
    """Reads outside the write, which only the watched versions protect."""
    seen = [await db.watch(key) for key in keys]
    found = [await db.get(key) for key in keys]
    after = longer(found[keys.index(writes[0])], value)

    async def body(tx):
        await tx.check(seen)
        tx.put(writes[0], after)

    if how == "put":
        await db.put(writes[0], after, watch=seen)
    elif how == "batch":
        await db.batch([(append, writes[0], value)], watch=seen)
    elif how == "pipeline":
        db.pipeline().batch([(append, writes[0], value)], done := Later(), watch=seen)
        await done
    else:
        await db.transact(body)
    return found


async def if_missing(db, keys, _writes, value):
    if not await db.insert(keys[0], longer(None, value)):
        raise Abort("it exists")
    return [None]


async def under_lock(db, keys, _writes, value):
    """Only the lock protects the list. Returns the fencing token too."""
    lock, found = db.lock(LOCK, ttl=2), None
    try:
        async with lock:
            before = await db.get(keys[0])
            await db.put(keys[0], longer(before, value), watch=[lock.seen])
            found = [before, lock.token]
    except MultiraftError:
        if found is None:  # otherwise only the release failed
            raise
    return found
