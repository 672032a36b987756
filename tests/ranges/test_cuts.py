"""When the pins of a backup are one moment of all ranges, and which requests may move them."""

from itertools import combinations, combinations_with_replacement

import cbor2
import pytest
import trio

from multiraft.ranges import BackupFailed
from multiraft.ranges.backup import pins
from multiraft.ranges.backup.cut import Pin, first_gap, is_cut
from multiraft.ranges.backup.protocol import CALL, PIN, READ, RELEASE, RESUME, decode
from tests.ranges.hosts import reshape
from tests.ranges.simulated_cluster import simulated

KEYS = [b"", b"b", b"c", b"d"]
SPANS = [*combinations([*KEYS, None], 2)]
PINNED = Pin(1, b"", None, 5, 6, False, 7, 8, False, "h1:1")


def keys_in(start, end):
    return [key for key in KEYS if start <= key and (end is None or key < end)]


@pytest.mark.parametrize("span", [None, *SPANS])
def test_pins_have_no_gap_only_if_each_key_is_in_exactly_one(span):
    wanted = keys_in(*span or (b"", None))
    meeting = [each for each in SPANS if {*keys_in(*each)} & {*wanted}]
    for count in range(4):
        for spans in combinations_with_replacement(meeting, count):
            held = [key for each in spans for key in keys_in(*each)]
            found = [PINNED._replace(start=start, end=end) for start, end in spans]
            assert (first_gap(found, span) is None) == all(held.count(key) == 1 for key in wanted), spans


@pytest.mark.parametrize("field", Pin._fields)
def test_only_its_leader_may_change_between_two_rounds_of_a_range(field):
    same = [PINNED] * 3
    for at in range(3):
        other = [*same[:at], PINNED._replace(**{field: "other"}), *same[at + 1 :]]
        assert is_cut(same, other) == is_cut(other, same) == (field == "address")
        assert is_cut(other, other) == (field != "has_intents")
    assert not is_cut(same[:2], same)
    assert not is_cut((), same)


async def one_host(fleet):
    async def ask(method, *arguments, id_=b"backup"):
        return decode(await host.call(host.address, CALL, cbor2.dumps([method, id_, *arguments])))

    (process,) = await fleet.start(1)
    host = process.node.host
    await process.server.put(b"k", b"first")
    return process.server, ask


@simulated
async def test_pages_come_only_from_the_pins_of_their_own_round_and_backup(fleet):
    async def read(round_, **options):
        return cbor2.dumps(await ask(READ, round_, 1, b"", None, **options))

    db, ask = await one_host(fleet)
    assert await ask(PIN, 1, 0, 1)
    assert await ask(PIN, 1, 0, 1, id_=b"other")
    await db.put(b"k", b"second")
    assert await ask(PIN, 2, 0, 1)
    await db.put(b"k", b"third")
    assert await ask(PIN, 2, 0, 1) == await ask(PIN, 1, 0, 1) == []
    await ask(RESUME, 3)
    assert b"second" in await read(2)
    for round_ in (1, 3):
        with pytest.raises(BackupFailed):
            await read(round_)
    await ask(RELEASE)
    with pytest.raises(BackupFailed):
        await read(2)
    assert b"first" in await read(1, id_=b"other")


@simulated
async def test_a_round_that_is_overtaken_at_its_barrier_pins_nothing(fleet, monkeypatch):
    async def overtaken(*arguments):
        monkeypatch.undo()
        assert await ask(PIN, 2, 0, 1)
        return await pins.pass_barriers(*arguments)

    _, ask = await one_host(fleet)
    monkeypatch.setattr(pins, "pass_barriers", overtaken)
    assert await ask(PIN, 1, 0, 1) == []
    assert await ask(READ, 2, 1, b"", None)


@simulated
async def test_each_pause_ends_by_its_own_resume_only(fleet):
    async def is_paused():
        with trio.move_on_after(1) as scope:
            await db.put(b"k", b"later")
        return scope.cancelled_caught

    db, ask = await one_host(fleet)
    for round_ in (10, 20):
        await ask(PIN, round_, 30, 1)
        await ask(RESUME, round_ - 1)
        assert await is_paused()
        await ask(RESUME, round_ + 2)
        await ask(PIN, round_ + 1, 30, 1)
        assert not await is_paused()


@simulated
async def test_a_page_is_as_of_its_pin_whatever_its_range_has_done_since(fleet):
    db, ask = await one_host(fleet)
    await db.put(b"z", b"first", idempotency_key="first")
    changes = [(db.cluster.split, b"m"), (db.cluster.merge, b"m"), None]
    for round_, change in enumerate(changes, 1):
        await ask(PIN, round_, 0, 1)
        before = await ask(READ, round_, 1, b"", None)
        await (reshape(*change) if change else db.clear())
        for key in (b"a", b"z"):
            await db.put(key, b"later", idempotency_key=f"later {round_}")
        await trio.sleep(1)
        assert await ask(READ, round_, 1, b"", None) == before, change
