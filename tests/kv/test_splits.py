"""The store while its groups divide and unite: clients notice nothing."""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import AsyncExitStack, suppress
from functools import partial
from itertools import pairwise
from pathlib import Path

import attrs
import httpx
import pytest
import trio

from multiraft.cli.demo.redis_door import RedisDoor
from multiraft.cluster.machine.standing import key_range
from multiraft.cluster.model.settings import Settings
from multiraft.cluster.sizing import splitter, uniter
from multiraft.cluster.sizing.splitter import Splitter
from multiraft.engine.groups.group import Group
from multiraft.engine.host.host import Host
from multiraft.engine.host.open import open_host
from multiraft.errors import MembershipRejected
from multiraft.kv.config import RedisPort
from multiraft.kv.ranges import Ranges
from multiraft.kv.types import hashes, strings
from multiraft.ranges.reads import listing
from multiraft.ranges.state.rows import DELETED, after
from multiraft.types import KeyRange, Member
from tests.kv.hosts import config, free_addresses, open_one, wait_ready
from tests.ranges.machines import (
    encode_put,
    open_machines,
)
from tests.ranges.test_shares import until

pytestmark = pytest.mark.slow  # real sockets, files and elections

LETTERS = "abcdefghijklmnopqrstuvwxyz"


async def write(client: httpx.AsyncClient, letter: str, stop: trio.Event, last: Counter[str]) -> None:
    """Count a key up; what was answered is there for the next read, on whatever host."""
    while not stop.is_set():
        last[letter] += 1
        answer = await client.put(f"/kv/{letter}", content=str(last[letter]))
        assert answer.status_code == 204, answer.text


async def read(clients: list[httpx.AsyncClient], stop: trio.Event, last: Counter[str]) -> None:
    while not stop.is_set():
        for letter in LETTERS:
            for client in clients:
                before = last[letter] - 1  # the last write may be under way
                answer = await client.get(f"/kv/{letter}")
                if before > 0:
                    assert answer.status_code == 200, answer.text
                    assert int(answer.text) >= before
        page = (await clients[0].get("/kv", headers={"Accept": "application/json"})).json()
        keys = [item["key"] for item in page["items"]]
        assert keys == sorted(keys)
        assert len(keys) == len(LETTERS)


def neighbours(host: Host) -> list[tuple[Group, Group]]:
    """Each group with the one whose keys come next."""
    groups = sorted(
        (group for group in host.groups.values() if key_range(group) is not None),
        key=lambda group: (key_range(group) or KeyRange()).start,
    )
    return [*pairwise(groups)]


async def unite(left: Group, right: Group) -> None:
    """As often as it takes: where a host is slow to answer, both groups go on as before."""
    while right.id in left.host.groups:
        with suppress(MembershipRejected):
            await left.merge(right.id)


async def wait_for_groups(hosts: list[Host], count: int) -> None:
    while any(len(host.groups) != count or len(neighbours(host)) != count - 1 for host in hosts):  # noqa: ASYNC110 - no event
        await trio.sleep(0.01)


async def test_no_request_fails_and_no_write_is_lost_while_groups_divide_and_unite(tmp_path: Path) -> None:
    addresses = free_addresses(3)
    members = [Member(number, address) for number, address in enumerate(addresses, 1)]
    async with AsyncExitStack() as stack:
        opened = [
            await stack.enter_async_context(
                open_one(tmp_path / str(number), listen=address, members=members, ranges=Ranges())
            )
            for number, address in enumerate(addresses)
        ]
        hosts: list[Host] = [served.host for served, _ in opened]
        clients = [client for _, client in opened]
        await wait_ready(*clients)
        last: Counter[str] = Counter()
        for letter in LETTERS:
            last[letter] = 1
            assert (await clients[0].put(f"/kv/{letter}", content="1")).status_code == 204
        stop = trio.Event()
        with trio.fail_after(60):
            async with trio.open_nursery() as nursery:
                for place, letter in enumerate(LETTERS):
                    nursery.start_soon(write, clients[place % 3], letter, stop, last)
                nursery.start_soon(read, clients, stop, last)
                for number, at in enumerate(("m", "f", "t", "c", "q")):
                    await trio.sleep(0.1)
                    host = hosts[number % 3]
                    group = next(
                        group
                        for group in host.groups.values()
                        if group.machine.key_range is not None and at.encode() in group.machine.key_range
                    )
                    await group.split(b"", at=at.encode())
                    await wait_for_groups(hosts, number + 2)
                for number in range(5):
                    pairs = neighbours(hosts[number % 3])
                    left, right = pairs[number % len(pairs)]
                    await unite(left, right)
                    await wait_for_groups(hosts, 5 - number)
                    await trio.sleep(0.1)
                stop.set()
        for client in clients:
            assert {letter: int((await client.get(f"/kv/{letter}")).text) for letter in LETTERS} == last
        assert [[*host.groups] for host in hosts] == [[1]] * 3


async def test_commands_of_a_pipeline_stay_in_order_while_groups_divide_and_unite(tmp_path: Path) -> None:
    """Redis' clients rely on it: what one connection sends for one key is done in that order."""
    keys = [letter.encode() for letter in LETTERS]
    redis = RedisPort(address="127.0.0.1:0")
    async with open_one(tmp_path, ranges=Ranges(), redis=redis) as (served, client):
        await wait_ready(client)
        assert served.redis is not None
        stop = trio.Event()
        rounds = 0

        async def pipelines(door: RedisDoor) -> None:
            nonlocal rounds
            while not stop.is_set():
                commands = [
                    command
                    for number in range(4)
                    for key in keys
                    for command in ((b"SET", key, b"%d" % number), (b"APPEND", key, b"."), (b"GET", key))
                ]
                expected = [
                    reply for number in range(4) for _ in keys for reply in (b"OK", 2, b"%d." % number)
                ]
                assert await door.ask(commands) == expected
                rounds += 1

        with trio.fail_after(60):
            async with trio.open_nursery() as nursery:
                door = RedisDoor(served.redis)
                nursery.start_soon(pipelines, door)
                for at in keys[1:]:
                    (group,) = [
                        group
                        for group in served.host.groups.values()
                        if group.machine.key_range is not None and at in group.machine.key_range
                    ]
                    await group.split(b"", at=at)
                assert len(served.host.groups) == len(keys)
                while pairs := neighbours(served.host):
                    left, right = pairs[len(pairs) // 2]
                    await unite(left, right)
                done = rounds
                while rounds <= done:  # noqa: ASYNC110 - another task's
                    await trio.sleep(0.01)
                stop.set()
            await door.aclose()
        assert [*served.host.groups] == [1]


async def test_a_large_range_divides_by_itself_and_unites_when_it_is_small_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In the middle of its keys, until no part is large."""
    small = Settings(split_bytes=100_000, split_operations=0, split_after_s=0)
    monkeypatch.setattr(Splitter, "settings", small)
    monkeypatch.setattr(splitter, "LOOK_S", 0.1)
    monkeypatch.setattr(uniter, "LOOK_S", 0.1)
    keys = [f"{number:04}" for number in range(400)]
    async with open_one(tmp_path, ranges=Ranges()) as (served, client):
        await wait_ready(client)
        with trio.fail_after(60):
            number = 0
            while number < len(keys):
                writes = [{"op": "put", "key": key, "value": "x" * 1000} for key in keys[number:][:20]]
                answer = await client.post("/kv", json=writes)
                assert answer.status_code == 200, answer.text
                number += 20
                await trio.sleep(0.02)  # it is measured meanwhile, and not again for its few entries
            while len(served.host.groups) < 4:  # noqa: ASYNC110 - they do it by themselves
                await trio.sleep(0.05)
        starts = sorted(
            group.machine.key_range.start for group in served.host.groups.values() if group.machine.key_range
        )
        assert starts[0] == b""
        assert b"0100" < starts[len(starts) // 2] < b"0300"
        ranges = len(starts)
        large = Settings(split_bytes=100 * 400_000, split_operations=0, merge_after_s=0.2)
        monkeypatch.setattr(Splitter, "settings", large)
        with trio.fail_after(60):
            while len(served.host.groups) > 1:  # noqa: ASYNC110 - they do it by themselves
                await trio.sleep(0.05)
        items = (await client.get("/kv?limit=1000")).json()["items"]
        assert [item["key"] for item in items] == keys
        monkeypatch.setattr(Splitter, "settings", attrs.evolve(large, merge_after_s=0))
        await served.host.group(1).split(b"", at=b"0200")
        await trio.sleep(1)
        assert len(served.host.groups) == 2 < ranges, "nobody unites when that is off"


@pytest.mark.parametrize("first", ["write", "read", "clear"])
async def test_the_first_request_after_a_split_finds_its_keys(tmp_path: Path, first: str) -> None:
    async with open_one(tmp_path, ranges=Ranges()) as (served, client):
        await wait_ready(client)
        db, wanted = served.db, [b"A", b"X"]
        for key in (b"a", b"x"):
            await db.put(key, key.upper())
        await served.host.group(1).split(b"", at=b"m")
        assert db.range_of(b"x") == 1
        if first == "write":
            await db.put(b"x", b"1")
            wanted = [b"A", b"1"]
        elif first == "clear":
            await db.clear()
            wanted = [None, None]
        assert await db.batch([(strings.get, b"a"), (strings.get, b"x")]) == wanted


async def test_no_key_is_left_out_of_a_list_when_a_snapshot_replaces_the_copy(tmp_path, monkeypatch):
    """Where there are hashes each key is looked up, and by then its row is deleted."""
    names = listing._names

    def replaced_first(*arguments):
        machine.restore(state)
        until(lambda: not machine.keys.state.database.first(DELETED, after(DELETED), 1))
        return names(*arguments)

    monkeypatch.setattr(listing, "_names", replaced_first)
    async with open_one(tmp_path, ranges=Ranges()) as (served, client):
        await wait_ready(client)
        await served.db.put(b"a", b"1")
        await served.db.call(hashes.set_fields, b"h", b"f", b"1")
        machine = served.host.group(1).machine
        state = [*machine.snapshot()]
        assert sorted((await served.db.list_keys())[1]) == [b"a", b"h"]


async def test_a_split_waits_for_no_snapshot_of_another_group(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """That of a large group takes minutes, and the keys of the new half would have no answer for so long."""
    machines = open_machines(tmp_path / "kv")
    begun, may_end = threading.Event(), threading.Event()

    def large() -> Iterator[bytes]:
        begun.set()
        may_end.wait()
        yield b"rows"

    async with open_host(config(tmp_path / "host"), machines) as host, trio.open_nursery() as nursery:
        await host.create_groups({1: [Member(1, host.address)]}, key_ranges={1: KeyRange()})
        other = await host.group(1).split(b"", at=b"m")
        await other.propose(encode_put(b"x", b"1"))
        monkeypatch.setattr(other.machine, "snapshot", partial(iter, large()))
        nursery.start_soon(other.snapshot)
        try:
            with trio.fail_after(10):
                assert await trio.to_thread.run_sync(begun.wait, 10)
                half = await host.group(1).split(b"", at=b"f")
                await half.propose(encode_put(b"g", b"1"))
        finally:
            may_end.set()
    machines.close()
