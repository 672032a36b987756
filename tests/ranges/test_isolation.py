"""A request fails alone, whatever its function does to its arguments, and whatever serving it raises."""

import enum
from contextlib import asynccontextmanager
from datetime import date

import pytest
import trio

from multiraft import MultiraftError, OutcomeUnknown
from multiraft.engine.groups.later import Later
from multiraft.ranges import FunctionFailed, Seen, function, open_database
from multiraft.ranges.machine import evaluator
from multiraft.ranges.reads.long_polls import LongPolls
from multiraft.ranges.requests import replica, sender
from multiraft.ranges.requests.proposer import Proposer
from multiraft.ranges.transactions import coordinator
from multiraft.ranges.transactions.attempt import Attempt
from multiraft.ranges.transactions.convoy import Round
from tests.ranges.hosts import add, config, listed, pending, push, until

pytestmark = pytest.mark.slow


@function("enqueue", max_fields=None)
def enqueue(item, order):
    while order["jobs"]:
        item.fields.put(order["jobs"].pop(), b"")
    return len(item.fields)


@function("parse", read_only=True)
def parse(item, where, seen):
    where["since"] = [date.fromisoformat(where["since"]), object()]
    return [seen.pop(), len(item.fields.scan())]


FUNCTIONS = [add, push, listed, enqueue, parse]


@asynccontextmanager
async def hosts(folder):
    """The first has all replicas, so the second forwards."""
    async with open_database(config(folder / "a", boundaries=[b"m"]), FUNCTIONS) as a:
        await a.cluster.configure(copies=1, paused=True)
        async with open_database(config(folder / "b", join=[a.cluster.host.address]), FUNCTIONS) as b:
            for db in (a, b):
                await db.get_many([b"a", b"z"])
            yield a, b


async def together(*jobs):
    """The results or errors of calls that start in one turn, and so share batches."""
    outcomes = {}

    async def run(at):
        try:
            outcomes[at] = await jobs[at]
        except MultiraftError as error:
            outcomes[at] = type(error)

    async with trio.open_nursery() as nursery:
        for at in range(len(jobs)):
            nursery.start_soon(run, at)
    return [outcomes[at] for at in range(len(jobs))]


async def test_every_run_of_a_function_gets_the_callers_arguments(tmp_path):
    async def check(db, key):
        order, asked = {"jobs": [b"%d" % n for n in range(1500)]}, (parse, key, {"since": "2030-01-01"}, {7})
        assert await db.transact(lambda tx: tx.preview(enqueue, key, order)) == 1500
        assert await db.query(*asked) == await db.query(*asked, stale=True) == [7, 1500]
        assert await db.batch([asked, asked, (listed, b"z")]) == [[7, 1500], [7, 1500], []]
        assert await db.transact(lambda tx: tx.query(*asked)) == [7, 1500]
        assert await db.transact(lambda tx: tx.preview_many([(add, b"y", 0), asked])) == [0, [7, 1500]]

    async with hosts(tmp_path) as (a, b):
        await check(a, b"a")
        await check(b, b"b")


class Name(bytes, enum.Enum):
    COUNTER, OTHER, VALUE, END = b"counter", b"other", b"5", b"p"


async def test_subclasses_work_like_bytes_and_int(tmp_path, monkeypatch):
    class Version(int):
        pass

    async def increment(tx):
        await tx.check([Seen(Name.END, Version(0), Version(1 << 40))])
        await tx.scan(Name.OTHER, Name.END)
        tx.put(Name.COUNTER, b"%d" % (int((await tx.get_many([Name.COUNTER]))[0]) + 1))
        tx.put(Name.OTHER, Name.VALUE)

    async def hot(tx):
        tx.put(Name.COUNTER, b"%d" % (int(await tx.get(Name.COUNTER)) + 1))

    async with hosts(tmp_path) as both:
        for db in both:
            await db.put(Name.COUNTER, Name.VALUE, idempotency_key=Name.OTHER if db is both[0] else None)
            await together(*(db.transact(hot) for _ in range(16)))
            with monkeypatch.context() as patch:
                patch.setattr(coordinator, "OPTIMISTIC_ATTEMPTS", 0)
                await db.transact(increment)
                await db.transact(hot)
            assert await db.add(Name.COUNTER, watch=[await db.watch(Name.OTHER)]) == 24
            found = [each async for each in db.scan(Name.COUNTER, Name.END)]
            assert found == [(b"counter", b"24"), (b"other", b"5")]


def poison(patch, owner, name, marker):
    """Make a function raise whenever `marker` is in its arguments."""
    real = getattr(owner, name)

    def poisoned(*arguments, **options):
        if repr(marker) in repr(arguments):
            raise RuntimeError("injected \udc80")
        return real(*arguments, **options)

    patch.setattr(owner, name, poisoned)


async def test_an_exception_in_a_read_spares_its_batch(tmp_path, monkeypatch, unexpected):
    async with hosts(tmp_path) as both:
        await both[0].put(b"a", b"1")
        for module in (replica, sender):
            poison(monkeypatch, module, "read_now", b"bad")
        for db in both:
            assert await together(*map(db.get, [b"a", b"bad", b"b"])) == [b"1", MultiraftError, None]
            assert await together(db.wait([Seen(b"bad", 0)])) == [MultiraftError]
            assert unexpected
            unexpected.clear()


async def test_an_exception_in_a_write_spares_its_batch_and_tells_the_outcome(tmp_path, unexpected):
    async with hosts(tmp_path) as both:
        for db in both:
            for owner, name, error in (
                (Proposer, "write_entry", MultiraftError),
                (evaluator, "run_calls", FunctionFailed),
            ):
                await db.clear()
                with pytest.MonkeyPatch.context() as patch:
                    poison(patch, owner, name, b"bad")
                    outcomes = await together(*(db.call(add, key, 1) for key in (b"a", b"bad", b"c")))
                assert outcomes == [1, error, 1]
                assert await db.get_many([b"a", b"bad", b"c"]) == [b"1", None, b"1"]
            await db.clear()
            with pytest.MonkeyPatch.context() as patch:
                poison(patch, Proposer, "drop_later", b"a")
                assert await together(db.call(add, b"a", 1), db.call(add, b"z", 1)) == [OutcomeUnknown, 1]
            assert await db.get(b"a") == b"1"
            assert db._local.sender.batcher.pending_bytes == 0
            assert len(unexpected) >= 3
            unexpected.clear()


async def test_a_waiter_that_raises_spares_the_pipeline(tmp_path, unexpected):
    class Broken(Later):
        def resolve(self, _):
            raise RuntimeError

    async with open_database(config(tmp_path), FUNCTIONS) as db:
        pipeline, broken, behind = db.pipeline(), Broken(), Later()
        for waiter in (broken, behind):
            pipeline.batch([(add, b"a", 1)], waiter)
        assert await together(broken, behind) == [OutcomeUnknown, [2]]
    unexpected.pop()


def fail_once(patch, owner, name, *, after):
    real = getattr(owner, name)

    async def failing(*arguments, **options):
        setattr(owner, name, real)
        if after:
            await real(*arguments, **options)
        raise TypeError("injected")

    patch.setattr(owner, name, failing)


async def transfer(tx):
    for key in (b"a", b"z"):
        tx.put(key, b"%d" % (int(await tx.get(key) or 0) + 1))


async def test_an_exception_in_a_commit_leaves_no_lock_and_no_half(tmp_path, monkeypatch, unexpected):
    async def one(db):
        return await together(db.transact(transfer))

    async def batch(db):
        return await together(db.batch([(add, b"a", 1), (add, b"z", 1)]))

    async def convoy(db):
        db._local.coordinator.convoys.contention.heat(b"a", trio.current_time())
        return await together(*(db.transact(transfer) for _ in range(4)))

    steps = [(Proposer, "propose"), (Proposer, "write"), (Attempt, "commit")]
    cases = [(way, *step) for way in (one, batch, convoy) for step in steps]
    async with open_database(config(tmp_path, boundaries=[b"m"]), FUNCTIONS) as db:
        for way, owner, name in [*cases, (convoy, Round, "commit"), (convoy, Round, "lock")]:
            for after in (False, True):
                await db.clear()
                fail_once(monkeypatch, owner, name, after=after)
                outcomes = await way(db)
                await until(lambda: not any(each.locks for each in pending(db)))
                a, z = (int(each or 0) for each in await db.get_many([b"a", b"z"]))
                done = sum(not isinstance(each, type) for each in outcomes)
                assert done <= a == z <= done + outcomes.count(OutcomeUnknown), (way, name, after)
                assert unexpected.pop().args == ("injected",)


async def test_an_exception_in_the_background_is_only_logged(tmp_path, monkeypatch, unexpected):
    async with open_database(config(tmp_path, boundaries=[b"m"]), FUNCTIONS) as db:
        fail_once(monkeypatch, Proposer, "resolve", after=False)
        await db.transact(transfer)
        assert await db.get_many([b"a", b"z"]) == [b"1", b"1"]
        await db.retain_changes(b"", None, 60)
        fail_once(monkeypatch, LongPolls, "ask", after=False)
        async with trio.open_nursery() as nursery:

            async def write():
                await until(lambda: len(unexpected) == 2)
                await db.put(b"b", b"new")

            nursery.start_soon(write)
            async for page in db.changes():
                if any(change.key == b"b" for change in page.changes):
                    break
    unexpected.clear()


async def test_a_commit_whose_reply_lacks_its_locks_keeps_its_record(tmp_path, monkeypatch, unexpected):
    real = Proposer.write

    async def without_locks(*arguments):
        return (await real(*arguments))[:1]

    async with open_database(config(tmp_path, boundaries=[b"m"]), FUNCTIONS) as db:
        monkeypatch.setattr(Proposer, "write", without_locks)
        assert await together(db.batch([(add, b"a", 1), (add, b"z", 1)])) == [OutcomeUnknown]
        monkeypatch.undo()
        await db.put(b"b", b"")  # would drop the record
        assert await db.get_many([b"a", b"z"]) == [b"1", b"1"]
    unexpected.pop()
