"""A request fails as its calls would in order on one range. On a simulated host."""

from itertools import permutations
from weakref import WeakSet

import pytest
import trio

from multiraft.engine.groups.group import Group
from multiraft.kv import types
from multiraft.kv.redis.server import Server
from multiraft.kv.redis.session import Session
from multiraft.ranges import Abort, WatchConflict, function
from multiraft.ranges.model.commands import Prepare
from multiraft.ranges.requests.proposer import Proposer
from tests.ranges.hosts import FUNCTIONS, add, push, until
from tests.ranges.simulated_cluster import outcome_of, simulated
from tests.ranges.test_programs import send

pytestmark = pytest.mark.slow


@function("check", read_only=True)
def check(_item, error):
    if error:
        raise Abort(error)


async def start(fleet):
    return (await fleet.start(1, (b"g", b"p"), functions=[*FUNCTIONS, check]))[0].server


@pytest.mark.parametrize("writes", [[], [(add, b"b", 1)]])
@simulated
async def test_the_first_failing_call_gives_the_error(fleet, writes):
    db = await start(fleet)
    for keys in permutations([b"a", b"h", b"z"]):
        for first in range(1, 7):
            calls = [(check, key, at >= first and at) for at, key in enumerate(keys * 2, 1)] + writes
            assert (await outcome_of(db.batch(calls))).value == first
            assert (await outcome_of(db.transact(lambda tx, c: tx.preview_many(c), calls))).value == first
    assert await db.count() == 0


@simulated
async def test_a_changed_watch_comes_before_any_call(fleet):
    db = await start(fleet)
    for home, watched, failing in permutations([b"a", b"h", b"z"]):
        for key in (home, watched):
            seen = await db.watch(key)
            await db.put(key, b"0")
            with pytest.raises(WatchConflict):
                await db.batch([(add, home, 1), (add, failing, -1)], watch=[seen])


@simulated
async def test_finding_the_first_error_takes_few_entries(fleet):
    db = await start(fleet)
    calls = [(add, b"%c%d" % (b"ahz"[at % 3], at), -at * (at > 700)) for at in range(1000)]
    before = (await db.watch(b"z")).mark
    assert (await outcome_of(db.batch(calls))).value == {"missing": 701}
    assert (await db.watch(b"z")).mark - before < 25


@simulated
async def test_a_batch_that_has_lost_its_first_write_runs_again(fleet, monkeypatch):
    async def abort_once(self, entry, age=None):
        outcomes = await propose(self, entry, age)
        if type(entry) is Prepare and not aborted:
            aborted.append(entry.id)
            await db._local.recovery.recover(entry.anchor, entry.id, [(b"p", None)])
        return outcomes

    db, propose, aborted = await start(fleet), Proposer.propose, []
    monkeypatch.setattr(Group, "largest_proposal", 4000)
    monkeypatch.setattr(Proposer, "propose", abort_once)
    filler = [(push, b"y%d" % at, bytes(900)) for at in range(8)]
    assert await db.batch([(add, b"a", 1), (add, b"z", 5), *filler, (add, b"z", -3)]) == [1, 5, *[1] * 8, 2]
    assert db.statistics().conflicts == 1


@pytest.mark.parametrize("high", ["a", "y"])
@simulated
async def test_a_blocked_client_takes_from_its_first_key_that_has_elements(fleet, high):
    async def pop():
        replies.append(await send(Session(server, 2), "BLPOP", "h", high, "z", 0))

    (host,) = await fleet.start(1, (b"g", b"p"), functions=types.FUNCTIONS)
    server, replies = Server(host.server, fleet.nursery), []
    other = Session(server, 1)
    for _ in range(10):
        await send(other, "DEL", "h", "z")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(pop)
            await until(lambda: server.blocked.count)
            for command in ("SET h string", "MULTI", "DEL z", f"RPUSH {high} 1", "RPUSH z 2", "EXEC"):
                await send(other, *command.split())
    assert replies == [[high.encode(), b"1"]] * 10


@simulated
async def test_a_watch_notices_an_item_that_contending_transactions_create_and_delete(fleet):
    async def toggle(tx):
        if await tx.get(b"k") is None:
            tx.put(b"k", b"1")
        else:
            tx.delete(b"k")

    db = await start(fleet)
    seen = await db.watch(b"k")
    db._local.coordinator.convoys.contention.heat(b"k", trio.current_time())
    async with trio.open_nursery() as nursery:
        nursery.start_soon(db.transact, toggle)
        nursery.start_soon(db.transact, toggle)
    assert await db.get(b"k") is None
    with pytest.raises(WatchConflict):
        await db.batch([(add, b"a", 1)], watch=[seen])


@simulated
async def test_many_reads_of_large_values_take_turns_with_other_work(fleet):
    async def get():
        assert await db.get(b"large") == value
        done.append("get")
        first.set()

    db, done, first, value = await start(fleet), [], trio.Event(), bytes(900_000)
    await db.put(b"large", value)
    async with trio.open_nursery() as nursery:
        for _ in range(600):
            nursery.start_soon(get)
        await first.wait()
        assert len(done) < 20
    assert len(done) == 600


@simulated
async def test_reads_that_take_turns_do_not_keep_their_replies(fleet):
    class Reader:
        listening = True

        def resolve(self, _):
            served.add(self)
            kept.append(len(served))

    (host,) = await fleet.start(1, (), functions=types.FUNCTIONS)
    db, served, kept = host.server, WeakSet(), []
    await db.put(b"large", bytes(900_000))
    for _ in range(200):
        db.pipeline().batch([(types.strings.get, b"large")], Reader())
    await until(lambda: len(kept) == 200)
    assert max(kept) < 20
