"""One contract for the database under trio, asyncio and threads, embedded and over both protocols.

Every write checks its `watch` and applies once with an idempotency key. Add a new one to `writes`.
"""

import asyncio
from contextlib import ExitStack, suppress
from datetime import UTC, date, datetime
from decimal import Decimal
from functools import partial
from itertools import product
from uuid import UUID

import anyio
import pytest
from anyio.from_thread import start_blocking_portal

from multiraft import OutcomeUnknown, aio, ranges, sync
from multiraft.ranges import (
    Abort,
    FunctionFailed,
    IdempotencyError,
    LockLost,
    Refused,
    TransactionTooLarge,
    UnknownFunction,
    WatchConflict,
    function,
)
from multiraft.ranges.everyday import bulk
from multiraft.ranges.model.limits import LEASE
from tests.clients.forms import FUNCTIONS, InThreads, config, draw, echo, ms_left, server
from tests.public_calls import public_calls
from tests.ranges.hosts import add, lease, listed, misbehave, push

pytestmark = [pytest.mark.slow, pytest.mark.timing]
APIS = {"trio": ranges, "aio": aio, "sync": sync}
FORMS = ["aio-embedded", "sync-connected"] + [
    pytest.param(name, marks=pytest.mark.full)
    for name in (
        "trio-embedded",
        "trio-connected",
        "aio-connected",
        "sync-embedded",
        "trio-post",
        "aio-post",
        "sync-post",
    )
]


@pytest.fixture(scope="module", params=FORMS)
def form(request, tmp_path_factory):
    name, way = request.param.split("-")
    api, folder = APIS[name], tmp_path_factory.mktemp(name)
    with ExitStack() as stack:
        enter = stack.enter_context
        if way != "embedded":
            address, *_ = enter(
                enter(start_blocking_portal("trio")).wrap_async_context_manager(
                    server(folder, websocket=way != "post")
                )
            )
            opening = api.connect([address])
        else:
            opening = api.open_database(config(folder), FUNCTIONS)
        loop = enter(start_blocking_portal("asyncio" if api is aio else "trio"))
        yield (
            loop,
            InThreads(enter(opening)) if api is sync else enter(loop.wrap_async_context_manager(opening)),
        )


def contract(check):
    def test(form):
        loop, db = form
        loop.call(db.clear)
        loop.call(check, db)

    return test


def calls_with(keyword):
    return {each for each in public_calls([ranges.Database]) if each.endswith(f"({keyword}=)")}


@contract
async def test_keys_and_functions(db):
    assert await db.put(b"a", b"1") is None
    assert await db.call(add, b"a", 2) == 3
    assert await db.get(b"a") == await db.get(key=b"a", stale=True) == b"3"
    assert await db.call(push, b"q", b"x", b"y") == 2
    assert await db.query(listed, b"q", stale=True) == await db.call(listed, b"q") == [b"x", b"y"]
    await db.delete(b"a")
    assert (await db.get(b"a"), await db.count(), await db.list_keys()) == (None, 1, (0, [b"q"]))


@contract
async def test_values_keep_their_types(db):
    numbers = [1 << 70, -(1 << 70), 0.5, Decimal("1.10")]
    value = [*numbers, UUID(int=5), date(2030, 1, 2), datetime.now(UTC), {1: {2}, "é": None}, Refused("no")]
    assert await db.call(echo, b"a", tuple(value)) == value


@contract
async def test_a_transaction_that_forgets_an_await_commits_nothing(db):
    async def body(tx, name, *arguments):
        tx.put(b"debit", b"1")
        forgotten.append(getattr(tx, name)(*arguments))

    async def leaves_a_task(tx):
        tx.put(b"debit", b"1")
        forgotten.append(asyncio.create_task(tx.add(b"a", 5)))
        await asyncio.sleep(0)

    forgotten, seen = [], await db.watch(b"a")
    for call in [
        ("add", b"a", 5),
        ("insert", b"a", b""),
        ("delete_range", b"a", None),
        ("preview", add, b"a", 1),
        ("preview_many", [(add, b"a", 1)]),
        ("check", [seen]),
    ] * (not isinstance(db, InThreads)):
        with pytest.raises(RuntimeError, match="did not await"):
            await db.transact(body, *call)
        forgotten.pop().close()
    if isinstance(db, aio.Database):
        with pytest.raises(RuntimeError, match="did not await"):
            await db.transact(leaves_a_task)
        await asyncio.gather(*forgotten, return_exceptions=True)
    assert await db.count() == 0


@contract
async def test_errors_keep_their_types(db):
    with pytest.raises(Abort) as aborted:
        await db.batch([(add, b"a", 5), (add, b"z", -5)])
    assert aborted.value.value == {"missing": 5}
    for kind, method, *args in [
        (Abort, db.call, add, b"a", -1),
        (FunctionFailed, db.call, misbehave, b"a", "text"),
        (UnknownFunction, db.call, function("other")(add.run), b"a", 1),
        (TypeError, db.call, add.run, b"a", 1),
        (TypeError, db.call, add, b"a", object()),
        (TypeError, db.get, "a"),
        (TypeError, db.put, b"a", None),
        (ValueError, db.get, b""),
        (ValueError, db.query, add, b"a", 1),
        (ValueError, db.wait, []),
        (TransactionTooLarge, db.put, b"a", bytes(9 << 20)),
        (TransactionTooLarge, db.batch, [(push, b"a", bytes(1 << 19))] * 24),
    ]:
        with pytest.raises(kind):
            await method(*args)
    assert await db.count() == 0


@contract
async def test_watch_and_wait(db):
    seen = await db.watch(b"a")
    with anyio.move_on_after(0.05) as waiting:
        await db.wait([seen])
    assert waiting.cancelled_caught
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(db.wait, [seen])
        assert await db.batch([(add, b"a", 1), (add, b"z", 2)], watch=[seen]) == [1, 2]
    with pytest.raises(WatchConflict):
        await db.batch([(add, b"z", 1)], watch=[seen])


@contract
async def test_every_write_checks_its_watch_with_any_other_option(db):
    writes = [
        ("put", [b"a", b"2"], {}),
        ("put", [b"a", b"2"], {"ttl": 900}),
        ("insert", [b"b", b"2"], {}),
        ("insert", [b"b", b"2"], {"ttl": 900}),
        ("delete", [b"a"], {}),
        ("add", [b"a"], {}),
        ("batch", [[(add, b"a", 1)]], {}),
        ("batch", [[(echo, b"a", 1)]], {}),
        ("batch", [[]], {}),
    ]
    assert {f"Database.{name}(watch=)" for name, *_ in writes} == calls_with("watch")
    changed = [await db.watch(b"a"), await db.watch(b"z")]  # in the write's range, and in another
    await db.batch([(add, b"a", 1), (add, b"z", 1)])
    for number, ((name, args, options), seen, is_keyed) in enumerate(product(writes, changed, (False, True))):
        key = f"watch {number}" if is_keyed else None
        with pytest.raises(WatchConflict):
            await getattr(db, name)(*args, **options, watch=[seen], idempotency_key=key)
    assert await db.get_many([b"a", b"b"]) == [b"1", None]


@contract
async def test_a_watched_key_comes_and_goes(db):
    async def check(tx):
        await tx.check([seen])

    seen = await db.watch(b"a")
    await db.transact(check)
    await db.put(b"a", b"1")
    await db.delete(b"a")
    with pytest.raises(WatchConflict):
        await db.batch([(add, b"z", 1)], watch=[seen])
    with pytest.raises(WatchConflict):
        await db.transact(check)


@contract
async def test_idempotency_keys(db):
    async def other(tx, *_):
        tx.delete(b"a")

    async def pay(tx, _not_cbor, amounts):
        return [await tx.preview(add, key, amount) for key, amount in amounts.items()]

    async def swap(tx):
        before = await tx.get(b"b")
        tx.put(b"b", b"new")
        return before

    for _ in range(2):
        assert await db.transact(swap, idempotency_key="swap") is None
        assert await db.call(add, b"a", 1, idempotency_key=UUID(int=1)) == 1
        assert await db.transact(pay, object(), {b"a": 1, b"z": 5}, idempotency_key="pay") == [2, 5]
    with pytest.raises(IdempotencyError):
        await db.call(add, b"a", 2, idempotency_key=UUID(int=1))
    with pytest.raises(IdempotencyError):
        await db.transact(pay, object(), {b"a": 1, b"z": 6}, idempotency_key="pay")
    with pytest.raises(IdempotencyError):
        await db.transact(other, object(), {b"a": 1, b"z": 5}, idempotency_key="pay")
    assert await db.get(b"a") == b"2"


@contract
async def test_no_write_is_applied_again_with_its_idempotency_key(db):
    async def body(tx):
        tx.put(b"a", b"1")

    writes = [
        ("put", [b"a", b"1"], {}),
        ("put", [b"a", b"1"], {"ttl": 900}),
        ("put", [b"a", b"1"], {"watch": [await db.watch(b"h")]}),
        ("insert", [b"b", b"1"], {}),
        ("delete", [b"a"], {}),
        ("add", [b"a"], {}),
        ("call", [add, b"a", 1], {}),
        ("batch", [[(add, b"a", 1)]], {}),
        ("batch", [[(add, b"a", 1), (add, b"z", 1)]], {}),
        ("transact", [body], {}),
    ]
    assert {f"Database.{name}(idempotency_key=)" for name, *_ in writes} == calls_with("idempotency_key")
    for number, (name, args, options) in enumerate(writes):
        write = partial(getattr(db, name), *args, **options, idempotency_key=f"repeat {number}")
        first = await write()
        await db.put(b"a", b"7")
        await db.delete(b"b")
        assert (await write(), await db.get_many([b"a", b"b"])) == (first, [b"7", None]), (name, options)


@contract
async def test_every_write_with_a_ttl_expires(db):
    async def body(tx):
        tx.put(b"c", b"", ttl=900)
        await tx.insert(b"d", b"", ttl=900)

    await db.put(b"a", b"", ttl=900)
    await db.insert(b"b", b"", ttl=900)
    await db.transact(body)
    async with db.lock(b"e", ttl=900), db.snapshot(b"a", b"f") as view:
        for key in (b"a", b"b", b"c", b"d", b"e" + LEASE):
            assert 600_000 < await view.query(ms_left, key) <= 900_000, key
        for key in (b"0", b"f"):
            with pytest.raises(ValueError, match="outside"):
                await view.get(key)


@contract
async def test_scans_cross_pages_and_ranges(db):
    pairs = [(b"a%04d" % n, b"") for n in range(1100)] + [(b"z%d" % n, bytes(600_000)) for n in range(3)]

    async def fill(tx):
        for pair in pairs:
            tx.put(*pair)

    async def read(tx):
        tx.delete(pairs[0][0])
        return await tx.scan(b"", None)

    await db.transact(fill)
    assert [pair async for pair in db.scan()] == pairs
    assert await db.transact(read) == pairs[1:]
    await db.call(lease, b"b", b"tagged", 600_000)
    assert (await db.scan_page(b"", b"c", tag=7)).items == [(b"b", b"tagged")]


@contract
async def test_contended_transactions_lose_no_update(db):
    async def increment(tx):
        total = int(await tx.get(b"a") or 0) + 1
        tx.put(b"a", b"%d" % total)
        tx.call(add, b"z", 1)

    async with anyio.create_task_group() as tasks:
        for _ in range(10):
            tasks.start_soon(db.transact, increment)
    assert await db.get(b"a") == await db.get(b"z") == b"10"


@contract
async def test_only_a_consistent_attempt_raises(db):
    attempts = []

    async def body(tx):
        first = await tx.get(b"a")
        if not attempts:
            await db.batch([(add, b"a", 1), (add, b"z", 1)])
        attempts.append(tx)
        tx.put(b"h", b"never")
        raise LookupError(first, await tx.get(b"z"))

    with pytest.raises(LookupError) as raised:
        await db.transact(body)
    assert (raised.value.args, await db.get(b"h")) == ((b"1", b"1"), None)
    with pytest.raises(RuntimeError, match="has ended"):
        attempts[-1].put(b"a", b"late")


@contract
async def test_a_body_returns_any_object_and_can_catch_an_abort(db):
    async def body(tx, amount):
        with suppress(Abort):
            await tx.preview(add, b"a", -1)
        assert await tx.query(listed, b"q") == []
        tx.call(add, b"z", amount)
        return body

    assert await db.transact(body, 1) is body
    with pytest.raises(Abort):
        await db.transact(body, -2)
    assert [pair async for pair in db.scan()] == [(b"z", b"1")]


@contract
async def test_values_can_exceed_a_log_entry(db):
    async def copy(tx):
        tx.put(b"z", await tx.get(b"a"))

    await db.put(b"a", value := bytes(range(256)) * 6000)
    await db.transact(copy)
    assert await db.call(push, b"q", value, idempotency_key="large") == 1
    assert await db.query(listed, b"q") == [await db.get(b"z")] == [value]


@contract
async def test_concurrent_previews_commit_what_they_returned(db):
    async def body(tx):
        async def take():
            drawn.append(await tx.preview(draw, b"a"))

        drawn = []
        async with anyio.create_task_group() as tasks:
            for _ in range(5):
                tasks.start_soon(take)
        return sorted(drawn)

    assert await db.transact(body) == [[*each] for each in enumerate(await db.query(listed, b"a"), 1)]


@contract
async def test_feeds_resume_and_follow(db):
    await db.put(b"a", b"0")
    await db.retain_changes(b"", None, 600)
    pages = [page async for page in db.changes(b"", None, follow=False)]
    assert [(each.key, each.value) for page in pages for each in page.changes] == [(b"a", b"0")]
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(db.call, push, b"z", b"x")
        async for page in db.changes(b"", None, after=pages[-1].cursor):
            if page.changes:
                break
    assert [(each.key, each.fields) for each in page.changes] == [(b"z", {bytes(4): b"x"})]
    with pytest.raises(ValueError, match="cursor"):
        await anext(db.changes(b"", None, after=b"nonsense"))
    await db.retain_changes(b"", None, 0)


@contract
async def test_everyday_writes(db):
    assert [await db.insert(b"a", b"1", ttl=900), await db.insert(b"a", b"2")] == [True, False]
    seen = await db.watch(b"a")
    await db.put(b"z", b"text", ttl=900, watch=[seen])
    assert [await db.add(b"a", -3, idempotency_key="everyday") for _ in range(2)] == [-2, -2]
    with pytest.raises(WatchConflict):
        await db.delete(b"z", watch=[seen])
    for key, amount in [(b"z", 1), (b"a", -(1 << 63))]:
        with pytest.raises(FunctionFailed, match="64-bit"):
            await db.add(key, amount)
    for ttl in (0, -1, float("nan"), float("inf")):
        with pytest.raises(ValueError, match="ttl"):
            await db.put(b"a", b"", ttl=ttl)
    await db.put(b"h", b"brief", ttl=0.001)
    await anyio.sleep(0.01)
    assert await db.get_many(iter([b"z", b"h", b"a", b"z"])) == [b"text", None, b"-2", b"text"]


@contract
async def test_everyday_calls_in_a_transaction(db):
    async def body(tx):
        tx.put(b"b", b"2", ttl=900)
        tx.put_many({b"y": b"3"})
        assert [await tx.insert(key, b"4") for key in (b"a", b"y", b"h", b"h")] == [False, False, True, False]
        assert await tx.add(b"h", 1) == 5
        assert await tx.delete_range(b"z", None) == 1
        assert await tx.get_many([b"a", b"b", b"h", b"z"]) == [b"1", b"2", b"5", None]
        return await tx.scan(b"", None, reverse=True)

    await db.put_many([(b"a", b"1"), (b"z", b"")])
    wanted = [(b"y", b"3"), (b"h", b"5"), (b"b", b"2"), (b"a", b"1")]
    assert await db.transact(body) == [each async for each in db.scan(reverse=True)] == wanted


@contract
async def test_bulk_writes_and_snapshots(db):
    pairs = [
        (b"%c%04d" % (first, n), b"%d" % n)
        for first, count in zip(b"az", (1010, 10), strict=True)
        for n in range(count)
    ]
    await db.put_many(iter(pairs))
    async with db.snapshot() as view:
        assert await db.delete_range(b"a0001", None) == len(pairs) - 1
        assert [each async for each in view.scan()] == pairs
        assert [each async for each in view.scan(reverse=True, limit=1015)] == pairs[:-1016:-1]
        assert (await view.get(b"z0007"), await view.query(echo, b"a", 7)) == (b"7", 7)
    assert [each async for each in db.scan(limit=20)] == pairs[:1]


@contract
async def test_a_bulk_write_that_fails_in_a_later_window_is_unknown(db):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(bulk, "WINDOW_KEYS", 1)
        with pytest.raises(OutcomeUnknown, match="only some"):
            await db.put_many([(b"a", b""), (b"b", bytes(11 << 20))])


@contract
async def test_locks(db):
    async def lose():
        async with db.lock(b"cron") as later:
            assert later.token > lock.token
            await db.delete(b"cron")
            await db.put(b"z", b"late", watch=[later.seen])

    async with db.lock(b"cron", ttl=0.3) as lock:
        await anyio.sleep(0.4)
        await db.put(b"z", b"fenced", watch=[lock.seen])
    assert await db.count() == 1
    with pytest.raises(LockLost):
        await lose()
    with pytest.raises(ValueError, match="holds data"):
        await db.lock(b"z").__aenter__()
    assert await db.get(b"z") == b"fenced"
