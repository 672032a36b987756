"""Each guarantee holds for every form of a call, embedded and connected. On simulated hosts."""

from contextlib import aclosing, suppress
from functools import partial
from itertools import count, product

import pytest
import trio

from multiraft import NoLeader, OutcomeUnknown, ProposalDropped
from multiraft.engine.groups.later import Later
from multiraft.ranges import Abort, IdempotencyError, TransactionTooLarge, WatchConflict, function
from multiraft.ranges.backup import snapshots
from multiraft.ranges.everyday import bulk
from multiraft.ranges.model.limits import BYTES_MAX
from multiraft.ranges.requests import deletion
from multiraft.ranges.transactions import coordinator
from multiraft.ranges.transactions.contention import HOT_CONFLICTS
from multiraft.remote import wire
from multiraft.values import copied
from tests.clients.simulated import Link
from tests.ranges import test_reads
from tests.ranges.hosts import FUNCTIONS, add, lease, push, reshape
from tests.ranges.simulated_cluster import outcome_of, simulated
from tests.ranges.test_everyday import pairs
from tests.ranges.test_reads import resolve_late

pytestmark = pytest.mark.slow
each_way = pytest.mark.parametrize("way", ["embedded", "websocket"])
each_protocol = pytest.mark.parametrize("way", ["websocket", "post"])


@function("look", read_only=True)
def look(item):
    """The value, the minutes until it expires, and the number of fields."""
    return [item.value, item.expires_ms and round((item.expires_ms - item.now_ms) / 60_000), len(item.fields)]


@function("fill")
def fill(item, ms):
    item.delete()
    item.value, item.expires_ms = b"5", item.now_ms + ms
    push(item, b"")


async def start(fleet, way, *functions):
    """The database under test, the host's own, and the link. The second range starts at "m"."""
    (host,) = await fleet.start(1, (b"m",), functions=[*FUNCTIONS, look, fill, test_reads.exists, *functions])
    await host.server.put(b"y", b"0")
    link = Link(host, websocket=way == "websocket")
    return host.server if way == "embedded" else link.db, host.server, link


async def invoke(method, *args, **options):
    """A transaction's buffered writes are not awaited."""
    started = method(*args, **options)
    return started and await started


async def join_convoy(own, tx, key):
    own._local.coordinator.convoys.contention.heat(key, trio.current_time())
    await tx.get(key)


@each_way
@simulated
async def test_every_write_sets_keeps_or_removes_the_expiry_and_the_fields(fleet, monkeypatch, way):
    async def alone(name, *args, **options):
        await invoke(getattr(db, name), *args, **options)

    async def in_transaction(name, *args, then=(), key=None, hot=None, locks=False, **options):
        async def body(tx):
            if hot:
                await join_convoy(own, tx, hot)
            await invoke(getattr(tx, name), *args, **options)
            for call in then:
                await tx.preview(*call)

        monkeypatch.setattr(coordinator, "OPTIMISTIC_ATTEMPTS", 0 if locks else 3)
        await db.transact(body, idempotency_key=key)

    db, own, _ = await start(fleet, way)
    kept, numbers = [b"5", 50, 1], count()
    writes = [  # with the item that it leaves in place of a live one, and of an expired one
        ("put", [b"1"], {}, [b"1", 0, 0], [b"1", 0, 0]),
        ("put", [b""], {"ttl": 600}, [b"", 10, 0], [b"", 10, 0]),
        ("insert", [b"1"], {}, kept, [b"1", 0, 0]),
        ("insert", [b"1"], {"ttl": 600}, kept, [b"1", 10, 0]),
        ("add", [], {}, [b"6", 50, 1], [b"1", 0, 0]),
        ("delete", [], {}, [None, 0, 0], [None, 0, 0]),
    ]
    near, far = [await db.watch(b"b")], [await db.watch(b"y")]
    for (name, args, options, *wanted), has_expired in product(writes, (False, True)):
        key, once = b"a%d" % next(numbers), str(next(numbers))
        for form in (
            alone,
            partial(alone, idempotency_key=once),
            partial(alone, watch=near),
            partial(alone, watch=far),
            in_transaction,
            partial(in_transaction, then=[(look, key), (add, b"z", 1)], key=f"{once}+"),
            partial(in_transaction, locks=True),
            partial(in_transaction, hot=key),
        ):
            await own.call(fill, key, 1 if has_expired else 3_000_000)
            await trio.sleep(0.002)
            await form(name, key, *args, **options)
            assert await own.query(look, key) == wanted[has_expired], (name, options, form)


def plus_one(value):
    return b"%d" % (int(value or 0) + 1)


STEPS = {
    "put": (lambda tx, key: tx.put(key, b""), lambda _: b""),
    "ttl": (lambda tx, key: tx.put(key, b"2", ttl=600), lambda _: b"2"),
    "put_many": (lambda tx, key: tx.put_many([(key, b"0"), (key, b"3")]), lambda _: b"3"),
    "delete": (lambda tx, key: tx.delete(key), lambda _: None),
    "delete_range": (lambda tx, key: tx.delete_range(key, key + b"\0"), lambda _: None),
    "insert": (lambda tx, key: tx.insert(key, b"4"), lambda old: b"4" if old is None else old),
    "add": (lambda tx, key: tx.add(key), plus_one),
    "call": (lambda tx, key: tx.call(add, key, 1), plus_one),
    "preview": (lambda tx, key: tx.preview(add, key, 1), plus_one),
}
"""A transaction's writes, and what they make of a value."""


@each_way
@simulated
async def test_every_read_of_a_transaction_sees_every_pair_of_its_writes(fleet, way):
    async def body(tx):
        for key, names in cases.items():
            for name in names:
                await invoke(STEPS[name][0], tx, key)
        for key, value in wanted.items():
            with pytest.raises(ValueError, match="was written") if key in changed else suppress(ValueError):
                await tx.query(look, key)
            with suppress(*[ValueError] * (key not in plain)):  # a function's result is not known
                assert await tx.get(key) == value, key
            if key not in plain:
                with suppress(ValueError):
                    assert await tx.get_many([key]) == [value], key
                with suppress(ValueError):
                    assert dict(await tx.scan(key, key + b"\0")).get(key) == value, key
        assert await tx.get_many(plain) == [wanted[key] for key in plain]
        rows = sorted((key, wanted[key]) for key in plain if wanted[key] is not None)
        for reverse, limit in product((False, True), (None, 7)):
            found = await tx.scan(b"a", b"x", reverse=reverse, limit=limit)
            assert found == rows[:: -1 if reverse else 1][:limit]
        assert [each[0] for each in await tx.preview_many((look, key) for key in wanted)] == [
            *wanted.values()
        ]

    db, own, _ = await start(fleet, way)
    cases, wanted, stored = {}, {}, {}
    for names, (first, value) in product(product(STEPS, repeat=2), [("a", None), ("n", b"5")]):
        if names != ("put", "add") and names not in product(("call", "preview"), ["delete_range"]):
            key = " ".join(["z" * bool({"call", "preview"} & {*names}) + first, *names]).encode()
            cases[key], stored[key], wanted[key] = names, value, STEPS[names[1]][1](STEPS[names[0]][1](value))
    plain, changed = (
        [key for key in cases if key < b"z"],
        {key for key in cases if wanted[key] != stored[key]},
    )
    await own.put_many({key: value for key, value in stored.items() if value})
    await db.transact(body)
    assert await own.get_many(wanted) == [*wanted.values()]


async def aborts(tx, key):
    with suppress(Abort):
        return await tx.preview(add, key, -1)


async def after_a_call(tx, key):
    tx.call(add, key, 1)
    return await tx.preview(look, key)


async def after_another_read(tx, key):
    return [await tx.get(b"y"), await tx.get(key)]


TRANSACTION_READS = [
    lambda tx, key: tx.get(key),
    lambda tx, key: tx.get_many([b"y", key]),
    lambda tx, key: tx.query(look, key),
    lambda tx, key: tx.preview(look, key),
    lambda tx, key: tx.preview(add, key, 1),
    lambda tx, key: tx.preview_many([(add, key + b"+", 1), (look, key)]),
    lambda tx, key: tx.insert(key, b"1"),
    lambda tx, key: tx.add(key),
    lambda tx, key: tx.delete_range(key, key + b"\0"),
    lambda tx, key: tx.scan(key, key + b"\0"),
    lambda tx, key: tx.scan(key, key + b"\0", reverse=True, limit=1),
    aborts,
    after_a_call,
    after_another_read,
]
"""Each tells a missing key from one with the value 5."""


@each_way
@simulated
async def test_every_read_of_a_transaction_is_validated_in_every_attempt(fleet, way):
    async def body(tx):
        found.append(await read(tx, key))
        if changes:
            await changes.pop()()
        if target:
            tx.put(target, b"")
        return found[-1]

    db, own, _ = await start(fleet, way)
    endings = [(b"b", False), (b"z", False), (None, True)]
    for number, (read, (target, is_keyed), exists) in enumerate(product(TRANSACTION_READS, endings, (0, 1))):
        key, found = b"a%03d" % number, []
        changes = [partial(own.delete, key), partial(own.put, key, b"5")]
        if exists:
            await changes[1]()
            changes.reverse()
        result = await db.transact(body, idempotency_key=key if is_keyed else None)
        assert len(found) == 3, (read, target, exists)
        assert copied(result) == copied(found[2])
        assert found[2] == found[0] != found[1], (read, target, exists)


@pytest.mark.parametrize("changes_first", [False, True])
@simulated
async def test_every_read_of_a_transaction_is_validated_across_a_split_and_a_merge(fleet, changes_first):
    async def body(tx, read, key):
        found.setdefault(key, []).append(await read(tx, key))
        await resumed.wait()
        tx.put(b"z" + key if changes_first else key + b"!", b"")

    async def across(tx, _):
        return await tx.scan(b"b~", b"c~")

    async def change():
        await db.batch((add, key, 5) for _, key in cases[1::2])
        for _, key in cases[::2]:
            await db.delete(key)

    db, *_ = await start(fleet, "embedded")
    methods = [db.cluster.split, db.cluster.merge]
    for number, (inside, method) in enumerate(product([b"b~", b"c"], methods)):
        uses = enumerate(product(TRANSACTION_READS, b"bbdd"))  # on both sides of the boundary
        cases = [(read, b"%c%d.%02d" % (side, number, at)) for at, (read, side) in uses]
        cases = [*cases[: None if number < 2 else 0], (across, inside + b"%d" % number)]
        await db.put_many((key, b"5") for _, key in cases[::2])
        found, resumed = {}, trio.Event()
        async with trio.open_nursery() as nursery:
            for case in cases:
                nursery.start_soon(db.transact, body, *case)
            await trio.sleep(1)
            for step in [partial(reshape, method, b"c"), change][:: -1 if changes_first else 1]:
                await step()
            resumed.set()
        assert [key for _, key in cases if found[key][0] == found[key][-1]] == []


async def pipelined_puts(db, *writes, **options):
    db.pipeline().put_many(writes, later := Later(), **options)
    await later


async def blind_put(tx, key):
    tx.put(key, b"7")


OVERWRITES = [
    (lambda db, key: db.put(key, b"7"), b"7"),
    (lambda db, key: db.put(key, b"7", ttl=600), b"7"),
    (lambda db, key: db.put(key, b"7", idempotency_key=key), b"7"),
    (lambda db, key: db.call(lease, key, b"7", 600_000), b"7"),
    (lambda db, key: db.batch([(add, b"a", 1), (lease, key, b"7", 600_000)]), b"7"),
    (lambda db, key: db.transact(blind_put, key), b"7"),
    (lambda db, key: pipelined_puts(db, (key, b"1"), (b"y!", b""), (key, b"7")), b"7"),
    (lambda db, key: pipelined_puts(db, (b"a", b"1"), (key, b"1"), (key, b"7")), b"7"),
    (lambda db, key: pipelined_puts(db, (key, b"1"), (key, None), idempotency_key=key), None),
    (lambda db, key: db.delete(key), None),
    (lambda db, key: db.delete_range(key, key + b"\0"), None),
    (lambda db, _: db.clear(), None),
]
"""Writes of a key in the second range, and the value that each leaves."""


@each_way
@simulated
async def test_every_read_of_a_locking_transaction_holds_off_every_write(fleet, monkeypatch, way):
    """Such an attempt does not validate its reads."""

    async def overwrite():
        await write(own, key)
        written.resolve(None)

    async def body(tx):
        await read(tx, key)
        monkeypatch.undo()
        fleet.nursery.start_soon(overwrite)
        await trio.sleep(0.1)
        assert not written.is_known, (read, write, exists)

    db, own, _ = await start(fleet, way)
    cases = product(enumerate(TRANSACTION_READS), enumerate(OVERWRITES), (0, 1))
    for (a, read), (b, (write, value)), exists in cases:
        # Some reads meet every write, and every read meets some writes.
        if (exists or value) and (a in (0, 9) or b == 0 or (a + b) % 6 == 0):
            key, written = b"n%02d.%02d.%d" % (a, b, exists), Later()
            await (own.put(key, b"5") if exists else own.delete(key))
            monkeypatch.setattr(coordinator, "OPTIMISTIC_ATTEMPTS", 0)
            await db.transact(body)
            await written
            assert await own.get(key) == value, (read, write, exists)


@simulated
async def test_no_write_is_undone_by_the_intent_of_an_earlier_one(fleet, monkeypatch):
    db, *_ = await start(fleet, "embedded")
    resolve_late(monkeypatch)
    for number, ((write, value), old) in enumerate(product(OVERWRITES, (None, b"1"))):
        await pipelined_puts(db, (key := b"n%d" % number, old))
        await db.batch([(add, b"a", 1), (add, key, 1)])
        assert await db.get(key, stale=True) == old
        await write(db, key)
        await trio.sleep(1)
        assert await db.get(key) == value, (write, old)


@each_way
@simulated
async def test_every_use_of_a_watch_notices_every_kind_of_change(fleet, way):
    async def checked(tx, watch, target):
        if target == b"hot":
            await join_convoy(own, tx, target)
        await tx.check(watch)
        if target:
            tx.put(target, b"lost")

    async def pipelined(call, watch):
        own.pipeline().batch([call], later := Later(), watch=watch)
        await later

    db, own, _ = await start(fleet, way)
    crowded, contention = frozenset([b"c", b"o"]), own._local.coordinator.convoys.contention
    for _ in range(HOT_CONFLICTS):  # without a watch, a batch on these would join a convoy
        contention.conflicted(b"", [*crowded], None, now=1e9, waiting=8)
    put, delete, nothing = partial(own.put, b"w", b"5"), partial(own.delete, b"w"), partial(trio.sleep, 0)
    changes = [  # the state before the watch, and what follows it
        (delete, put),
        (put, put),
        (put, delete),
        (put, delete, put),
        (delete, put, delete),
        (delete, partial(own.put, b"w", b"", ttl=0.001), partial(trio.sleep, 0.01)),
        (partial(own.put, b"w", b"", ttl=0.1), partial(trio.sleep, 0.1)),
        (put, partial(own.call, push, b"w", b"")),
        (delete, put, partial(own.delete_range, b"w", b"x")),
        (delete, put, own.clear),
        (put, nothing),
    ]
    forms = [
        *(partial(db.put, key, b"lost") for key in (b"a", b"x")),
        *(partial(db.batch, calls) for calls in ([], [(look, b"a")], [(look, b"x")])),
        lambda watch: db.put(b"x", b"lost", watch=watch, idempotency_key=repr(watch)),
        *(lambda watch, key=key: db.transact(checked, watch, key) for key in (None, b"a", b"x", b"hot")),
        partial(db.batch, [(add, key, 1) for key in crowded]),
        *(partial(pipelined, call) for call in [(look, b"x"), (add, b"n", 1)] * (db is own)),
    ]
    for number, (before, *steps) in enumerate(changes):
        await before()
        seen = await db.watch(b"w")
        for step in steps:
            await step()
        other, fresh = await db.watch(b"v"), await db.watch(b"w")
        for form, watch in product(forms, ([other, fresh, seen], [seen, fresh])):
            outcome = await outcome_of(form(watch=watch))
            assert isinstance(outcome, WatchConflict) == (nothing not in steps), (number, form, watch)
        assert (b"lost" in await own.get_many([b"a", b"x"])) == (nothing in steps), number


async def read_only(tx, key):
    return await tx.get(key)


async def increment(tx, key, amount):
    return [await tx.add(key, amount), await tx.add(b"z" + key, amount)]


def keyed_calls(db, key, n):
    """Each has other arguments for another `n`."""
    return [
        partial(db.put, key, b"%d" % n),
        partial(db.put, key, b"1", ttl=600 * n),
        partial(db.insert, key, b"%d" % n),
        partial(db.add, key, n),
        partial(db.call, add, key, n),
        partial(db.batch, [(look, key), (add, key, n)]),
        partial(db.batch, [(add, key, 1), (add, b"z" + key, n)]),
        partial(db.batch, [(look, key)] * n),
        partial(db.batch, [(look, key), (look, b"z" * n + key)]),
        partial(db.transact, increment, key, n),
        partial(db.transact, read_only, key * n),
    ]


@each_way
@simulated
async def test_an_idempotency_key_keeps_its_first_result_and_its_arguments(fleet, way):
    """Also if the call changed nothing, if its repeat overlaps it, and after its range has changed."""

    async def run(at, n=1):
        key = b"c%02d" % at
        return await outcome_of(keyed_calls(db, key, n)[at // 2](idempotency_key=key))

    async def first(at):
        results[at].append(await run(at))

    db, own, _ = await start(fleet, way)
    results = [[] for _ in 2 * keyed_calls(db, b"", 1)]
    keys = [b"c%02d" % at for at in range(len(results))]
    await own.put_many(dict.fromkeys(keys[::2], b"5"))
    async with trio.open_nursery() as nursery:
        for at in [*range(len(results))] * 2:
            nursery.start_soon(first, at)
    assert all(a == b and not isinstance(a, Exception) for a, b in results), results
    assert {*await own.get_many(keys)} == {None, b"1", b"5", b"6"}
    for change in (own.cluster.split, own.cluster.merge):
        await own.clear()
        await own.put_many(later := dict.fromkeys(keys[1::2], b"9"))
        await reshape(change, b"c")
        for at, (result, _) in enumerate(results):
            assert await run(at) == result, at
            assert isinstance(await run(at, 2), IdempotencyError), at
        assert dict(await pairs(own.scan())) == later


@each_way
@simulated
async def test_every_read_of_a_snapshot_keeps_to_its_moment_its_span_and_its_block(fleet, monkeypatch, way):
    monkeypatch.setattr(snapshots, "PAGE_BYTES", 1)
    db, own, _ = await start(fleet, way)
    reads = [
        lambda key: view.get(key),
        lambda key: view.get_many([b"c", key]),
        lambda key: view.query(look, key),
        lambda key: pairs(view.scan(key, key + b"\0")),
        lambda key: pairs(view.scan(key, key + b"\0", reverse=True)),
    ]
    await own.put_many(dict.fromkeys([b"a", b"b", b"m"], b"old"))
    await own.put(b"n", b"old", ttl=1)
    async with db.snapshot(b"b", b"x") as view:
        await own.put_many(dict.fromkeys([b"b", b"c", b"o"], b"new"))
        await own.delete(b"m")
        await trio.sleep(3)
        assert await view.get_many([b"n", b"b", b"o", b"m", b"p"]) == [b"old", b"old", None, b"old", None]
        for read, key in product(reads, [b"b", b"m", b"n", b"o"]):
            found = repr(await read(key))
            assert ("old" in found, "new" in found) == (key != b"o", False), (read, key)
        for read, key in product(reads, [b"a", b"x"]):
            with pytest.raises(ValueError, match="the snapshot"):
                await read(key)
    for read in reads:
        with pytest.raises(RuntimeError, match="inside"):
            await read(b"b")


@each_way
@simulated
async def test_no_write_of_a_transaction_is_dropped_silently(fleet, way):
    async def ignores_the_limit(tx):
        for key in (b"a", b"b", b"c"):
            with suppress(TransactionTooLarge):
                tx.put(key, bytes(BYTES_MAX // 2))

    async def escapes(tx):
        return tx

    db, own, _ = await start(fleet, way)
    for key in (None, "once"):
        with pytest.raises(TransactionTooLarge):
            await db.transact(ignores_the_limit, idempotency_key=key)
    ended = await db.transact(escapes)
    for step in [*(write for write, _ in STEPS.values()), *TRANSACTION_READS]:
        with pytest.raises(RuntimeError, match="has ended"):
            await invoke(step, ended, b"a")
    assert await own.count() == 1


async def put_stream(db, keys):
    async def source():
        for key in keys:
            yield key, b"new"

    async with aclosing(source()) as pairs:
        await db.put_many(pairs)


@pytest.fixture(params=["spans", "names"])
def deleting(request, monkeypatch):
    """The backend's methods that delete for `delete_range`, one key at a time."""
    if request.param == "names":
        monkeypatch.setattr(deletion, "KEY_BYTES_MAX", 0)
        return ("request",)
    monkeypatch.setattr(deletion, "DELETED_KEYS", 1)
    return ("request", "delete_first")


@simulated
async def test_a_bulk_write_fails_definitely_only_if_it_has_changed_nothing(fleet, monkeypatch, deleting):
    async def failing(real, *arguments, **options):
        if (step := next(steps)) in errors:
            if isinstance(errors[step], OutcomeUnknown):
                await real(*arguments, **options)
            await trio.sleep(step * 0.1)
            raise errors[step]
        return await real(*arguments, **options)

    db, *_ = await start(fleet, "embedded")
    keys = [b"a", b"x", b"b", b"y", b"c"]
    monkeypatch.setattr(bulk, "WINDOW_KEYS", 2)
    for write, at, unknown in product(
        [
            partial(put_stream, db, keys),
            partial(db.put_many, dict.fromkeys(keys, b"new")),
            partial(db.delete_range, b"", None),
        ],
        range(6),
        (False, True),
    ):
        await db.put_many(dict.fromkeys(keys, b"old"))
        steps, errors = count(), {at: NoLeader("injected")}
        if unknown:
            errors[at + 1] = OutcomeUnknown("injected")
        with monkeypatch.context() as patch:
            for name in (*deleting, "scan_page", "boundaries"):
                patch.setattr(db._backend, name, partial(failing, getattr(db._backend, name)))
            outcome = await outcome_of(write())
        is_changed = {*await db.get_many(keys)} != {b"old"}
        assert type(outcome) is (OutcomeUnknown if is_changed else NoLeader), (write, at, unknown)


@pytest.mark.parametrize("parallel", [1, 2, bulk.PARALLEL_MAX])
@each_way
@simulated
async def test_a_bulk_write_admits_its_changes_whichever_batches_fail(
    fleet, monkeypatch, way, parallel, deleting
):
    """Two windows of three batches. A refusal comes before or after the replies to the batches beside it."""

    async def request(real, *arguments):
        if next(batches) not in refused:
            return await real(*arguments)
        await trio.sleep(delay_s)
        raise NoLeader("injected")

    db, own, _ = await start(fleet, way)
    keys = [b"a", b"b", b"c", b"d", b"e", b"x"]
    old, new = dict.fromkeys(keys, b"old"), dict.fromkeys(keys, b"new")
    writes = [partial(put_stream, db, keys), partial(db.put_many, new), partial(db.delete_range, b"", b"y")]
    refusals = [*([at] for at in range(len(keys))), [0, 1], [0, 2], [0, 1, 2], [3, 4, 5]]
    for write, refused, delay_s in product(writes, refusals, (0, 0.1)):
        await own.put_many(old)
        batches = count()
        with monkeypatch.context() as patch:
            for name, value in (("WINDOW_KEYS", 3), ("BATCH_KEYS", 1), ("PARALLEL_MAX", parallel)):
                patch.setattr(bulk, name, value)
            for name in deleting:
                patch.setattr(db._backend, name, partial(request, getattr(db._backend, name)))
            outcome = await outcome_of(write())
        is_changed = {*await own.get_many(keys)} != {b"old"}
        assert type(outcome) is (OutcomeUnknown if is_changed else NoLeader), (write, refused, delay_s)


# --- requests that are sent again -----------------------------------------------------------------

DROPPED, UNKNOWN = (wire.encode_error(kind("injected")) for kind in (ProposalDropped, OutcomeUnknown))


@each_protocol
@simulated
async def test_a_write_that_is_sent_again_keeps_its_watch(fleet, way):
    async def relay(send):
        sent.append(send)
        if len(sent) == 1:
            await own.put(b"w", b"")
        return faults[len(sent) - 1] if faults[len(sent) - 1 :] and faults[len(sent) - 1] else await send()

    async def checked(tx, watch):
        await tx.check(watch)
        tx.put(b"a", b"1")

    db, own, link = await start(fleet, way)
    link.relay, numbers = relay, count()
    writes = [
        partial(db.put, b"x", b"1"),
        partial(db.batch, [(add, b"a", 1), (add, b"x", 1)]),
        partial(db.batch, [(look, b"x")]),
        lambda watch, **once: db.transact(checked, watch, **once),
    ]
    for write, is_keyed, faults in product(
        writes, (False, True), [[DROPPED], [UNKNOWN], [UNKNOWN, None] * 2]
    ):
        sent, key = [], str(next(numbers)) if is_keyed else None
        outcome = await outcome_of(write(watch=[await own.watch(b"w")], idempotency_key=key))
        assert isinstance(outcome, (WatchConflict, OutcomeUnknown)), (write, key, faults)
        assert await own.get_many([b"a", b"x"]) == [None, None]


@each_protocol
@simulated
async def test_a_write_applies_once_after_any_two_losses_and_late_copies_of_all_requests(fleet, way):
    async def relay(send):
        sent.append(send)
        if (is_delivered := losses.get(len(sent))) is None:
            return await send()
        if is_delivered:
            await send()
        return UNKNOWN

    async def blind(tx, key):
        tx.call(add, key, 1)

    db, own, link = await start(fleet, way)
    link.relay = relay
    writes = [db.add, partial(db.transact, blind), lambda key, **once: db.transact(increment, key, 1, **once)]
    scripts = [
        {a: x, b: y} for a, b in [(1, 2), (1, 3), (3, 4), (3, 7)] for x, y in product((0, 1), repeat=2)
    ]
    for number, (write, is_keyed, losses) in enumerate(product(writes, (False, True), scripts)):
        if write == writes[2] or min(losses) == 1:
            sent, key = [], b"a%d" % number
            assert await write(key, idempotency_key=key if is_keyed else None) in (None, 1, [1, 1])
            for send in sent:
                await send()
            assert await own.get(key) == b"1", (write, is_keyed, losses)


@each_protocol
@simulated
async def test_no_late_copy_of_a_request_undoes_a_later_write(fleet, way):
    async def relay(send):
        sent.append(send)
        return fault if len(sent) == at else await send()

    async def lock():
        async with db.lock(b"b"):
            pass

    db, own, link = await start(fleet, way)
    link.relay = relay
    writes = [
        partial(db.put, b"a", b"", ttl=600),
        partial(db.delete, b"a"),
        partial(db.insert, b"b", b""),
        partial(db.put_many, {b"a": b"", b"z": b""}),
        partial(db.delete_range, b"a", b"b"),
        partial(db.retain_changes, b"a", b"b", 0),
        db.clear,
        lock,
    ]
    for write, (at, fault) in product(writes, [(0, None), *product((1, 2), (DROPPED, UNKNOWN))]):
        sent = []
        await write()
        await own.put(b"a", b"later")
        await own.delete(b"b")
        await own.retain_changes(b"a", b"b", 600)
        for send in sent:
            await send()
        assert await own.get_many([b"a", b"b"]) == [b"later", None], (write, at, fault)
        assert (await anext(own.changes(b"a", b"b", follow=False))).changes, (write, at)


@simulated
async def test_every_connected_read_sees_acknowledged_writes_also_when_it_is_sent_again(fleet, monkeypatch):
    async def relay(send):
        return faults.pop() if faults else await send()

    db, own, link = await start(fleet, "websocket")
    link.relay, key = relay, test_reads.KEY
    resolve_late(monkeypatch)
    await own.delete(b"y")
    await own.retain_changes(b"", None, 60)
    for how, lost in product(test_reads.READS, (0, 1)):
        await own.batch([(add, b"a", 1), (add, key, 1)])
        faults = [UNKNOWN] * lost
        assert await own.get(key, stale=True) is None
        assert await test_reads.found(how, db), how
        await own.delete(key)


@simulated
async def test_a_connected_feed_has_each_change_once_if_every_other_reply_is_lost(fleet):
    async def relay(send):
        reply = await send()
        return reply if next(replies) % 2 else UNKNOWN

    db, own, link = await start(fleet, "websocket")
    link.relay, replies, values = relay, count(), []
    await own.retain_changes(b"", None, 60)
    with trio.fail_after(60):
        async for page in db.changes():
            values += [each.value for each in page.changes]
            if len(values) >= 4:
                break
            if page.changes:
                await own.add(b"y")
    assert values == [b"0", b"1", b"2", b"3"]
