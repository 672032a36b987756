"""Host processes of a benchmark: started, given groups, their leaders spread, or settled."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from typing import Any

import trio

from multiraft.cli.children import Child, ask_all, start_child
from multiraft.cli.lab.bench_config import TRANSACTION_MODES
from multiraft.cli.lab.ycsb import MODE
from multiraft.cli.output import Progress
from multiraft.counts import count

GROUPS_AT_ONCE = 1000
BALANCE_ROUNDS_MAX = 5
SETTLED_LOOKS = 3
"""Looks in a row, a second apart, at which nothing may have changed before groups count as settled."""


async def start_hosts(
    count: int,
    folder: str,
    children: list[Child],
    mode: str,
    payload: int,
    settings: Mapping[str, Any],
    code: Sequence[str] = (),
) -> list[str]:
    """Start them side by side and add them to `children`; their addresses."""
    first = {"mode": mode, "payload": payload, "settings": dict(settings), "code": code}
    for number in range(1, count + 1):
        children.append(await _spawn(number, folder, first))  # noqa: PERF401 - or one that fails would stay
    return [str((await child.receive())["address"]) for child in children]


async def start_again(
    children: list[Child], number: int, folder: str, first: Mapping[str, Any], address: str
) -> None:
    """Put a new process in the place of a host that was killed, on its data; returns once it answers.

    Args:
        children: The hosts.
        number: Which of them was killed, from 1.
        folder: Where the hosts' data is.
        first: `mode`, `payload` and `settings`, as they were.
        address: Where it listened.
    """
    assert children[number - 1].process.returncode is not None, "two processes on one data folder"
    settings = {**first["settings"], "listen": address}
    children[number - 1] = await _spawn(number, folder, {**first, "settings": settings})
    await children[number - 1].receive()


async def _spawn(number: int, folder: str, first: Mapping[str, Any]) -> Child:
    log = os.path.join(folder, f"host{number}.log")
    on_store = first["mode"].startswith(MODE) or first["mode"] in TRANSACTION_MODES
    module = "multiraft.cli.lab.ycsb_host" if on_store else "multiraft.cli.lab.bench_host"
    if code := first.get("code", ()):
        module = "multiraft.cli.lab.machine_host"
    child = await start_child(f"host {number}", module, code, log)
    try:
        await child.send({"data_dir": os.path.join(folder, f"host{number}"), **first})
    except BaseException:
        await child.kill()
        raise
    return child


async def make_groups(
    first: int, last: int, addresses: Sequence[str], children: Sequence[Child], shown: Progress
) -> None:
    """Some at a time: hosts that hold so many elections at once that they are late for them hold more."""
    for start in range(first, last + 1, GROUPS_AT_ONCE):
        shown.say(f"making {count(last, 'group')}, {start - 1:,} of them led")
        end = min(last, start + GROUPS_AT_ONCE - 1)
        await ask_all(children, {"do": "create", "first": start, "last": end, "members": list(addresses)})
        await ask_all(children, {"do": "leaders"})


async def spread_leaders(children: Sequence[Child]) -> list[list[int]]:
    """Even out who leads how many groups; which each host leads then."""
    for _ in range(BALANCE_ROUNDS_MAX):
        led: list[list[int]] = [answer["led"] for answer in await ask_all(children, {"do": "leaders"})]
        moves = balancing_moves(led)
        if not any(moves):
            break
        for child, own in zip(children, moves, strict=True):
            await child.ask({"do": "transfer", "moves": own})
    return led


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


async def wait_settled(children: Sequence[Child]) -> None:
    """Every group has a leader and nothing to do, and no more of them come to rest."""
    seen: list[dict[str, Any]] = []
    looks = 0
    while looks < SETTLED_LOOKS:
        await trio.sleep(1)
        answers = await ask_all(children, {"do": "settled"})
        quiet = not any(answer["waiting"] for answer in answers) and answers == seen
        looks = looks + 1 if quiet else 0
        seen = answers
