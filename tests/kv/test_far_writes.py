"""Writes to a group on other hosts leave in their order, whatever comes back, and whoever is busy."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Any, cast

import trio
from trio.testing import wait_all_tasks_blocked

from multiraft.errors import MemberRemoved, ProposalDropped
from multiraft.host.calls import Later
from multiraft.kv.commands import Moved, encode_multi, encode_put
from multiraft.kv.division import FENCE
from multiraft.kv.far_writes import DONE, FarWrites
from multiraft.kv.store import Outcome, Waiter
from multiraft.kv.values import dumps


class Ways:
    """In the router's place: it keeps the calls. And in that of a member here, with writes under way."""

    id = 1
    removed: Exception | None = None

    def __init__(self) -> None:
        self.host = SimpleNamespace(groups={})
        self.calls: list[tuple[list[bytes], Later]] = []
        self.proposals = SimpleNamespace(awaited=True)
        self.refusals = 0
        self.fences = trio.open_memory_channel[Waiter](1)

    def start_at_group(self, _: int, __: str, commands: list[bytes]) -> Later:
        self.calls.append((commands, Later()))
        return self.calls[-1][1]

    def start_proposal(self, _: bytes, waiter: Waiter) -> None:
        self.refusals -= 1
        if self.refusals >= 0:
            raise ProposalDropped("too many wait")
        self.fences[0].send_nowait(waiter)


@asynccontextmanager
async def far_writes() -> AsyncIterator[tuple[FarWrites, Ways]]:
    ways = Ways()
    with trio.fail_after(10):
        async with trio.open_nursery() as nursery:
            yield FarWrites(cast("Any", ways), nursery), ways


async def test_what_a_removed_member_hands_back_goes_before_what_waits() -> None:
    async with far_writes() as (writes, ways):
        with writes:
            writes.add(1, b"first", Outcome())
        writes.add(1, b"second", Outcome())
        ways.calls[0][1].resolve(dumps([(DONE, Moved(b"first", None))]))
        assert ways.calls[1][0] == [b"first", b"second"]


async def test_nothing_leaves_before_the_writes_to_the_member_here_are_back() -> None:
    async with far_writes() as (writes, ways):
        ways.host.groups[1], ways.refusals = ways, 2
        writes.add(1, b"third", Outcome())
        fence = await ways.fences[1].receive()
        assert all(writes.add_earlier(1, each, Outcome()) for each in (b"first", b"second"))
        assert not ways.calls
        fence.resolve(None)
        await wait_all_tasks_blocked()
        assert [commands for commands, _ in ways.calls] == [[b"first", b"second", b"third"]]
        assert not writes.add_earlier(1, b"fourth", Outcome())


async def test_what_a_member_hands_back_as_it_is_removed_leaves_in_its_order() -> None:
    """As the store has it: what finds no writes waiting for the member is added like any other."""
    async with far_writes() as (writes, ways):
        ways.host.groups[1], ways.removed = ways, MemberRemoved("it was")
        for command in (b"first", b"second", b"third"):
            if not writes.add_earlier(1, command, Outcome()):
                writes.add(1, command, Outcome())
        ways.proposals.awaited = False
        await wait_all_tasks_blocked()
        assert [commands for commands, _ in ways.calls] == [[b"first", b"second", b"third"]]


async def test_what_follows_a_refused_write_of_its_key_comes_back_unsent() -> None:
    """The group may have taken the key in again by the time that it got there."""
    async with far_writes() as (writes, ways):
        back: list[Moved] = []
        waiter: Any = SimpleNamespace(resolve=back.append)
        first, other = encode_put(b"x", b"1"), encode_put(b"a", b"2")
        both, last = encode_multi([(b"e", b"3"), (b"x", b"3")]), encode_put(b"e", b"4")
        with writes:
            writes.add(1, first, waiter)
        for command in (other, both, last):
            writes.add(1, command, waiter)
        ways.calls[0][1].resolve(dumps([(DONE, Moved(first, 1))]))
        assert back == [Moved(command, 1) for command in (first, both, last)]
        assert ways.calls[1][0] == [other]


async def test_a_fence_passes_behind_what_was_sent_and_takes_no_call_of_its_own() -> None:
    async with far_writes() as (writes, ways):
        told: list[str] = []

        def waiter(name: str) -> Any:
            return SimpleNamespace(resolve=lambda _: told.append(name))

        with writes:
            writes.add(1, b"first", waiter("first"))
        writes.add(1, FENCE, waiter("fence"))
        writes.add(1, b"later", waiter("later"))
        assert not told
        ways.calls[0][1].resolve(dumps([(DONE, None)]))
        assert told == ["first", "fence"]
        assert [commands for commands, _ in ways.calls] == [[b"first"], [b"later"]]
