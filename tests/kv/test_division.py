"""Pipelined writes keep their order while groups divide and unite, whatever is learned when.

Sessions and the store are the real ones. Groups are queues that the test serves in any order, since on real
hosts a few of these orders come about in hours.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from itertools import count
from random import Random
from types import SimpleNamespace
from typing import Any, cast

import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from multiraft.errors import ProposalDropped
from multiraft.events import GroupCreated
from multiraft.kv.commands import TWO_GROUPS, Moved, Operations, decode, is_for
from multiraft.kv.division import FENCE, LOOK_ALL_S, LOOK_S, PROBE_S
from multiraft.kv.ranges import Ranges
from multiraft.kv.redis.session import Session
from multiraft.kv.redis.together import Gathered
from multiraft.kv.store import LocalStore, Waiter
from multiraft.types import GroupId, KeyRange
from tests.kv.redis.test_session import Server

LETTERS = [bytes([letter]) for letter in b"abcdefgh"]
PATIENCE_S = 1000.0
CLIENTS = 3


class Queues(LocalStore):
    """A store whose groups do what they were sent when `serve` says so."""

    def __init__(self, nursery: trio.Nursery) -> None:
        self.keys = {1: KeyRange()}
        """What the groups have."""
        self.told = dict(self.keys)
        """What the store knows of that."""
        self.is_busy: Callable[[], bool] = lambda: False
        self._ids = count(2)
        self.queues = defaultdict[GroupId, deque[tuple[bytes, Waiter]]](deque)
        self.written = defaultdict[bytes, list[bytes | None]](list)
        self.events, events = trio.open_memory_channel[object](0)
        host = SimpleNamespace(
            groups={},
            config=SimpleNamespace(leader_wait_s=PATIENCE_S),
            events=lambda: events,
            now_ms=lambda: 1,
        )
        super().__init__(cast("Any", host), Ranges(), cast("Any", None), nursery)
        self.server = Server()
        self.server.store, self.server.gathered = self, Gathered(self)

    def _known(self) -> dict[GroupId, KeyRange]:
        return self.told

    def submit_to(self, group_id: GroupId, command: bytes, waiter: Waiter) -> None:
        if command == FENCE and self.is_busy():
            raise ProposalDropped("too many wait")
        self.queues[group_id].append((command, waiter))

    def split(self, at: bytes) -> GroupId:
        group, keys = next(each for each in self.keys.items() if at in each[1])
        new = next(self._ids)
        self.keys |= {group: KeyRange(keys.start, at), new: KeyRange(at, keys.end)}
        return new

    def merge(self, at: bytes) -> None:
        """Not while writes are on their way to the left group that were sent before it gave these keys away:
        a merge takes several rounds of all members."""
        left = next(group for group, keys in self.keys.items() if keys.end == at)
        right = next(group for group, keys in self.keys.items() if keys.start == at)
        if not self.queues[left]:
            self.keys[left] = KeyRange(self.keys[left].start, self.keys.pop(right).end)

    async def learn(self, *groups: GroupId) -> None:
        for group in groups:
            self.told.pop(group, None)
            if group in self.keys:
                self.told[group] = self.keys[group]
        await self.division.wait()
        await trio.sleep(2 * LOOK_ALL_S)

    def serve(self, group: GroupId) -> None:
        """As the machine does."""
        data, waiter = self.queues[group].popleft()
        command: Any = decode(data)
        if group not in self.keys:
            waiter.resolve(Moved(data, group))
        elif not is_for(command, self.keys[group]):
            moved = Moved(data, group)
            waiter.resolve(TWO_GROUPS if moved.key in self.keys[group] else moved)
        elif type(command) is Operations:
            for name, key, *rest in command.operations:
                if name != "version":
                    self.written[key].append(rest[0] if rest else None)
            waiter.resolve([1] * len(command.operations))
        else:
            for key, value in command:
                self.written[key].append(value)
            waiter.resolve(1)


@asynccontextmanager
async def queues() -> AsyncIterator[Queues]:
    async with trio.open_nursery() as nursery:
        store = Queues(nursery)
        nursery.start_soon(store.division.run)
        await wait_all_tasks_blocked()
        yield store
        nursery.cancel_scope.cancel()


def put(store: Queues, key: bytes, value: bytes) -> Session:
    """By a client of its own."""
    session = Session(store.server, 0)
    assert session.take([b"SET", key, value])
    store.server.gathered.submit()
    return session


def pipeline(random: Random, client: int, wanted: dict[bytes, list[bytes | None]]) -> deque[list[bytes]]:
    """Commands on keys of its own. `wanted` gets what they write."""
    commands = deque[list[bytes]]()
    for number in range(25):
        one, other = (b"%b%d" % (letter, client) for letter in random.sample(LETTERS, 2))
        value = b"%d" % number
        words = random.choice(
            [[b"SET", one, value], [b"MSET", one, value, other, value], [b"DEL", one, other]]
            + [[b"APPEND", one, value]] * 6
        )
        commands.append(words)
        for key in {one, other}.intersection(words):
            wanted[key].append(None if words[0] == b"DEL" else value)
    return commands


async def play(seed: int, store: Queues) -> None:
    random, server = Random(seed), store.server
    store.is_busy = lambda: random.random() < 0.7 * (seed % 2)
    wanted = defaultdict[bytes, list[bytes | None]](list)
    clients = {Session(server, number): pipeline(random, number, wanted) for number in range(CLIENTS)}
    while any(commands or session.open for session, commands in clients.items()):
        what = random.random()
        if what < 0.3:
            session, commands = random.choice([*clients.items()])
            for _ in range(random.randint(1, 6)):
                if commands and session.take(commands[0]):
                    commands.popleft()
            server.gathered.submit()
        elif what < 0.36:
            at = random.choice(LETTERS)
            (store.merge if any(keys.start == at for keys in store.keys.values()) else store.split)(at)
        elif what < 0.5 and (unknown := {*store.keys.items()} ^ {*store.told.items()}):
            await store.learn(random.choice(sorted(group for group, _ in unknown)))
        elif busy := [group for group, queue in store.queues.items() if queue]:
            store.serve(random.choice(busy))
        else:
            await trio.sleep(LOOK_ALL_S)
        if random.random() < 0.1:
            await wait_all_tasks_blocked()
    assert not any(b"-" in session.ready() for session in clients), seed
    assert store.written == wanted, seed


async def test_writes_of_a_client_take_effect_once_and_in_their_order(
    autojump_clock: MockClock,  # noqa: ARG001 - trio runs on it
) -> None:
    for seed in (*range(150), 1605):  # in the last one a command that was parted meets a union
        async with queues() as store:
            with trio.fail_after(PATIENCE_S / 10):
                await play(seed, store)


async def test_a_slow_group_holds_up_only_what_was_sent_to_it(
    autojump_clock: MockClock,  # noqa: ARG001 - trio runs on it
) -> None:
    async with queues() as store:
        second = store.split(b"m")
        await store.learn(second)
        store.serve(1)
        put(store, b"e", b"early")
        put(store, b"x", b"other")
        third, fourth = store.split(b"d"), store.split(b"t")
        await store.learn(third, fourth)
        put(store, b"f", b"late")
        for group in (second, second, third, fourth):  # and the first one does nothing
            store.serve(group)
        assert store.written == {b"x": [b"other"], b"f": [b"late"]}


async def test_a_write_whose_group_is_never_found_fails_in_the_end(
    autojump_clock: MockClock,  # noqa: ARG001 - trio runs on it
) -> None:
    async with queues() as store:
        store.host.config.leader_wait_s = 1.0  # type: ignore[misc]  # no real one
        client = put(store, b"x", b"1")
        store.split(b"m")
        store.serve(1)
        await trio.sleep(0.9)
        assert client.ready() == b""
        await trio.sleep(0.2)
        assert b"key b'x' has gone to a group that was not found" in client.ready()


async def test_a_write_of_two_keys_stays_behind_an_earlier_one_after_an_unknown_merge(
    autojump_clock: MockClock,  # noqa: ARG001 - trio runs on it
) -> None:
    async with queues() as store:
        client = put(store, b"x", b"first")
        assert client.take([b"DEL", b"e", b"x"])
        left, right = store.split(b"d"), store.split(b"m")
        store.serve(1)
        store.serve(1)
        await store.learn(1, left, right)
        store.keys[left] = KeyRange(b"d", store.keys.pop(right).end)
        store.serve(1)  # the fence
        while client.open:
            store.serve(next(group for group in (left, right) if store.queues[group]))
            if not store.queues[left] and not store.queues[right]:
                await store.learn(left, right)
        assert store.written[b"x"] == [b"first", None]


async def test_a_fence_that_is_sent_again_stops_clients_that_have_written_since(
    autojump_clock: MockClock,  # noqa: ARG001 - trio runs on it
) -> None:
    """What it sends on may be theirs, and their next write would be there before it."""
    async with queues() as store:
        store.is_busy = lambda: True
        await store.learn(store.split(b"m"))
        client = put(store, b"e", b"first")
        store.is_busy = lambda: False
        await trio.sleep(2 * LOOK_ALL_S)
        assert store.queues[1][-1][0] == FENCE
        assert not client.take([b"SET", b"e", b"second"])


async def test_a_half_that_opens_here_is_learned_of_at_once(
    autojump_clock: MockClock,  # noqa: ARG001 - trio runs on it
) -> None:
    """Other news waits a while after a look. Writes that went to the old group so long might meet a union."""
    async with queues() as store:
        await store.division.wait(b"a")
        await trio.sleep(LOOK_S)  # that look is over
        half = store.split(b"m")
        store.told = dict(store.keys)
        opened = SimpleNamespace(membership=SimpleNamespace(key_range=store.keys[half]))
        cast("Any", store.host.groups)[half] = opened
        await store.events.send(GroupCreated(half, 1))
        await wait_all_tasks_blocked()
        assert store.place(b"x") == half


@pytest.mark.parametrize("other_news", [False, True])
async def test_what_came_back_goes_to_the_same_group_again_once_that_has_the_key(
    other_news: bool,
    autojump_clock: MockClock,  # noqa: ARG001 - trio runs on it
) -> None:
    """It divides and takes the half in again, and the store hears of neither."""
    async with queues() as store:
        right = store.split(b"m")
        await store.learn(1, right)
        store.serve(1)  # the fence
        half = store.split(b"d")
        client = put(store, b"e", b"first")
        store.serve(1)
        assert not client.take([b"SET", b"e", b"second"]), "it would overtake, after the union"
        if other_news:
            await store.learn(right, store.split(b"t"))
        for _ in range(3):
            await trio.sleep(2 * PROBE_S)
            assert [decode(data) for data, _ in store.queues[1]] == [Operations(0, [], [["version", b"e"]])]
            store.serve(1)
        store.keys[1] = KeyRange(b"", store.keys.pop(half).end)
        await trio.sleep(2 * PROBE_S)
        while store.queues[1]:
            store.serve(1)
        assert store.written == {b"e": [b"first"]}
        assert client.ready() == b"+OK\r\n"
