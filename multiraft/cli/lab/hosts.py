"""Host processes of a benchmark: started, given groups, their leaders spread, or settled."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Any

import trio

from multiraft.cli.children import Child, start_child, stop_all
from multiraft.cli.output import Progress
from multiraft.cli.scratch import scratch_folder
from multiraft.counts import count

GROUPS_AT_ONCE = 1000
BALANCE_ROUNDS_MAX = 5
SETTLED_LOOKS = 3
"""Looks in a row, a second apart, at which nothing may have changed before groups count as settled."""


class Workers:
    """Processes that carry out the same commands: hosts, or the clients that load them."""

    def __init__(self) -> None:
        self.children: list[Child] = []

    async def ask(self, do: str, **arguments: object) -> list[dict[str, Any]]:
        """Call a method of `Worker` at once on all hosts that were not killed. Returns their answers.

        For work that they divide, each is told which `part` of how many `hosts` it is.
        """
        asked = [child for child in self.children if not child.was_killed]
        for part, child in enumerate(asked):
            await child.send({"do": do, "hosts": len(asked), "part": part, **arguments})
        return [await child.receive() for child in asked]


class Hosts(Workers):
    """Processes that run `bench_host.main`, with their data and logs in `folder`."""

    def __init__(self, folder: str, module: str, arguments: Sequence[str], first: Mapping[str, Any]) -> None:
        super().__init__()
        self.addresses: list[str] = []
        self._folder, self._module, self._arguments, self._first = folder, module, arguments, first

    async def start(self, hosts: int) -> None:
        """Start them side by side."""
        for number in range(1, hosts + 1):
            self.children.append(await self._spawn(number))
        self.addresses = [str((await child.receive())["address"]) for child in self.children]

    async def restart_last(self) -> None:
        """Replace the last host, which was killed, on its data and address. Returns once it answers."""
        assert self.children[-1].was_killed, "two processes on one data folder"
        self.children[-1] = await self._spawn(len(self.children), listen=self.addresses[-1])
        await self.children[-1].receive()

    async def wait_last_caught_up(self) -> None:
        """Until each group of the last host has answered a linearizable read there."""
        await self.children[-1].ask({"do": "applied", "hosts": 1, "part": 0})

    def data_dir(self, number: int) -> str:
        """Hosts are numbered from 1."""
        return os.path.join(self._folder, f"host{number}")

    async def _spawn(self, number: int, **own: str) -> Child:
        data_dir = self.data_dir(number)
        child = await start_child(f"host {number}", self._module, self._arguments, f"{data_dir}.log")
        try:
            await child.send({**self._first, "data_dir": data_dir, "settings": self._first["settings"] | own})
        except BaseException:
            await child.kill()
            raise
        return child

    async def make_groups(self, first: int, last: int, shown: Progress) -> None:
        """Some at a time: hosts that hold so many elections at once that they are late for them hold more."""
        for start in range(first, last + 1, GROUPS_AT_ONCE):
            shown.say(f"making {count(last, 'group')}, {start - 1:,} of them led")
            end = min(last, start + GROUPS_AT_ONCE - 1)
            await self.ask("create", first=start, last=end, members=self.addresses)
            await self.ask("leaders")

    async def spread_leaders(self, rounds: int = BALANCE_ROUNDS_MAX) -> list[list[int]]:
        """Even out who leads how many groups; which each host leads then."""
        for _ in range(rounds):
            led: list[list[int]] = [answer["led"] for answer in await self.ask("leaders")]
            moves = balancing_moves(led)
            if not any(moves):
                break
            for child, own in zip(self.children, moves, strict=True):
                await child.ask({"do": "transfer", "moves": own})
        return led

    async def wait_led(self, groups: int, look_s: float) -> None:
        """Poll every `look_s` until the hosts lead so many groups."""
        while sum(each["leading"] for each in await self.ask("leading")) < groups:  # noqa: ASYNC110 - they are other processes
            await trio.sleep(look_s)

    async def wait_settled(self) -> None:
        """Every group has a leader and nothing to do, and no more of them come to rest."""
        seen: list[dict[str, Any]] = []
        looks = 0
        while looks < SETTLED_LOOKS:
            await trio.sleep(1)
            answers = await self.ask("settled")
            quiet = not any(answer["waiting"] for answer in answers) and answers == seen
            looks = looks + 1 if quiet else 0
            seen = answers


@asynccontextmanager
async def open_hosts(
    data_dir: str | None, module: str, arguments: Sequence[str] = (), **first: Any
) -> AsyncIterator[Hosts]:
    """Hosts that are not started yet. They and their data end with the block.

    `first` is the `mode`, `payload` and `settings` of `bench_host.serve`.
    """
    with scratch_folder("bench", data_dir) as folder:
        hosts = Hosts(folder, module, arguments, first)
        try:
            yield hosts
        finally:
            await stop_all(hosts.children)


def balancing_moves(led: Sequence[Sequence[int]]) -> list[list[tuple[int, int]]]:
    """What each host should hand over, as (group, member), so that all lead as many, give or take one."""
    total, hosts = sum(map(len, led)), len(led)
    order = sorted(range(hosts), key=lambda host: -len(led[host]))
    target = {host: total // hosts + (place < total % hosts) for place, host in enumerate(order)}
    takers = [host for host in order for _ in range(target[host] - len(led[host]))]
    moves: list[list[tuple[int, int]]] = [[] for _ in led]
    for host in order:
        for group in led[host][target[host] :]:
            moves[host].append((group, takers.pop() + 1))
    return moves
