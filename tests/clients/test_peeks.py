"""A small transaction needs no session, and its reads are validated however it ends."""

from functools import partial

import pytest
import trio

from multiraft import HostConfig
from multiraft.ranges import WatchConflict
from multiraft.ranges.remote.server.sessions import Sessions
from tests.clients.network import Network
from tests.ranges.hosts import FUNCTIONS, add, until
from tests.ranges.simulated_cluster import simulated


class Stage:
    async def start(self, fleet, monkeypatch):
        (self.host,) = await fleet.start(1, (b"g",), functions=FUNCTIONS)
        self.network, self.local, self.sessions = Network(fleet, monkeypatch), self.host.server, 0
        self.db = self.network.connect([self.host])
        self.service = self.network.service(self.host)
        await self.local.put_many({b"a": b"1", b"b": b"1", b"z": b"1"})

        def begin(*arguments, real=Sessions.begin):
            self.sessions += 1
            real(*arguments)

        monkeypatch.setattr(Sessions, "begin", begin)
        return self

    async def is_clean(self):
        await trio.sleep(0.1)  # tickets lapse much later
        service = self.service
        return not (service.admission.running or service.sessions.open or service._transactions.peeking.turns)


async def increment(tx, *keys):
    for key in keys:
        tx.put(key, b"%d" % (int(await tx.get(key) or 0) + 1))


@pytest.mark.parametrize(("other", "value"), [(b"b", b"2"), (b"z", b"2"), (b"missing", b"1")])
@simulated
async def test_only_a_busy_key_takes_a_session(fleet, monkeypatch, other, value):
    stage = await Stage().start(fleet, monkeypatch)
    coordinator = stage.local._local.coordinator
    before = coordinator.commits
    await stage.db.transact(increment, b"a", other)
    assert (stage.sessions, coordinator.commits - before) == (0, 1)
    assert await stage.local.get_many([b"a", other]) == [b"2", value]
    await stage.db.transact(increment, b"a")
    assert stage.sessions == 1
    assert await stage.is_clean()


@pytest.mark.parametrize("key", [b"a", b"missing"])
@pytest.mark.parametrize("then", ["put", "large put", "call", "scan", "many gets", "nothing", "raise"])
@simulated
async def test_a_peeked_key_that_changes_repeats_the_body(fleet, monkeypatch, key, then):
    async def body(tx):
        seen.append(value := await tx.get(key))
        if len(seen) == 1:
            assert not stage.sessions
            await stage.local.put(key, b"7")
            if then == "raise":
                raise KeyError
        if then == "scan":
            await tx.scan(b"x", b"y")
        for number in range(6 * (then == "many gets")):
            await tx.get(b"c%d" % number)
        if then == "call":
            tx.call(add, b"y", int(value or 1))
        elif then != "nothing":
            tx.put(b"y", (value or b"").ljust(20_000 * (then == "large put")))
        return value

    stage, seen = await Stage().start(fleet, monkeypatch), []
    assert await stage.db.transact(body) == b"7"
    assert len(seen) == 2
    assert int(await stage.local.get(b"y") or 0) == (0 if then == "nothing" else 7)
    assert await stage.is_clean()


@simulated
async def test_the_first_key_that_it_reads_stays_the_anchor(fleet, monkeypatch):
    async def body(tx):
        tx.put(key, await tx.get(b"a"))

    config = partial(HostConfig, max_proposal_bytes=4096)  # too little for the long key as the anchor
    monkeypatch.setattr("tests.ranges.simulated_cluster.HostConfig", config)
    stage, key = await Stage().start(fleet, monkeypatch), b"c" * 1400
    await stage.db.transact(body)
    assert (stage.sessions, await stage.local.get(key)) == (0, b"1")


@pytest.mark.parametrize("cut_after_s", [0.0001, 0.0006, 0.002])
@simulated
async def test_a_commit_whose_reply_is_lost_applies_once(fleet, monkeypatch, cut_after_s):
    async def body(tx):
        await increment(tx, b"a", b"z")
        if not stage.sessions:
            fleet.world.after(cut_after_s, stage.network.sockets[0].cut)

    stage = await Stage().start(fleet, monkeypatch)
    await stage.db.transact(body)
    assert await stage.is_clean()
    assert await stage.local.get_many([b"a", b"z"]) == [b"2", b"2"]


@pytest.mark.parametrize("leaves", ["caller", "client"])
@simulated
async def test_its_turn_ends_when_it_is_abandoned(fleet, monkeypatch, leaves):
    async def body(tx):
        await tx.get(b"a")
        await trio.sleep_forever()

    stage = await Stage().start(fleet, monkeypatch)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(stage.db.transact, body)
        await until(lambda: stage.service.admission.running)
        assert not await stage.is_clean()
        if leaves == "client":
            stage.db.links.close()
        nursery.cancel_scope.cancel()
    assert await stage.is_clean()


@simulated
async def test_a_late_copy_of_a_commit_that_has_conflicted_is_not_applied(fleet, monkeypatch):
    async def body(tx):
        if await tx.get(b"missing") is None:
            await stage.local.put(b"missing", b"1")
            tx.put(b"y", b"never")

    stage, sent = await Stage().start(fleet, monkeypatch), []
    real = stage.service.start
    monkeypatch.setattr(stage.service, "start", lambda each, *rest: sent.append(each) or real(each, *rest))
    await stage.db.transact(body)
    await stage.local.delete(b"missing")  # its watch holds again
    (commit,) = (each for each in sent if each.method == "commit")
    with pytest.raises(WatchConflict):
        await stage.service.run(commit)
    assert await stage.local.get(b"y") is None


@simulated
async def test_turns_are_bounded_and_a_forgotten_one_still_commits(fleet, monkeypatch):
    async def nested(tx, key, *others):
        await increment(tx, key)
        assert len(stage.service._transactions.peeking.turns) == 1
        if others:
            await stage.db.transact(nested, *others)

    monkeypatch.setattr("multiraft.ranges.remote.server.peeks.TURNS_MAX", 1)
    stage = await Stage().start(fleet, monkeypatch)
    await stage.db.transact(nested, b"a", b"z")
    assert await stage.local.get_many([b"a", b"z"]) == [b"2", b"2"]
    assert await stage.is_clean()
