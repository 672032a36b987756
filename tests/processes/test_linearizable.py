"""What clients of `multiraft serve` are told while hosts die or stand still is linearizable."""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest
import trio

from tests.processes.serving import ELECTION_S, KEYS, Clients, Cluster, described, serving
from tests.sim.linearizability import Answer, Outcome, check

CLIENTS = 6
OPERATIONS = 100
"""Of all clients, before the trouble and once it is over."""

Trouble = Callable[[Cluster], Awaitable[None]]


async def kill_the_leader(cluster: Cluster) -> None:
    """Its successor is at work for a while before it comes back."""
    victim = await cluster.leader()
    victim.kill()
    await cluster.leader(besides=victim)
    await trio.sleep(ELECTION_S)
    cluster.start(victim)


async def pause_the_leader(cluster: Cluster) -> None:
    """For longer than the others wait, so that it wakes up as a leader that was replaced."""
    victim = await cluster.leader()
    victim.pause()
    with trio.CancelScope(shield=True):
        await cluster.leader(besides=victim)
        await trio.sleep(ELECTION_S)
    victim.go_on()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("trouble", "read_mode"),
    [
        pytest.param(kill_the_leader, "quorum", marks=pytest.mark.smoke),
        (pause_the_leader, "quorum"),
        (pause_the_leader, "lease"),
    ],
)
async def test_what_clients_are_told_is_linearizable(
    tmp_path: Path, trouble: Trouble, read_mode: str
) -> None:
    """Few keys and many clients, so that most operations meet others."""
    async with serving(tmp_path, f"read_mode={read_mode}") as cluster:
        clients = Clients(cluster)
        async with trio.open_nursery() as nursery:
            for _ in range(CLIENTS):
                nursery.start_soon(clients.one)
            await clients.wait_done(OPERATIONS)
            await trouble(cluster)
            await clients.wait_done(OPERATIONS)
            nursery.cancel_scope.cancel()
        await cluster.wait_ready()
        await clients.read_everything()
    verdict = check(clients.history)
    outcomes = Counter(op.outcome.name for op in clients.history)
    if verdict.operation is not None:
        pytest.fail(f"{verdict}\n{described(clients.history, verdict.operation)}")
    assert verdict.answer is Answer.LINEARIZABLE, verdict
    assert outcomes["DONE"] > 2 * OPERATIONS, outcomes
    last = clients.history[-len(KEYS) * len(cluster.hosts) :]
    assert all(op.outcome is Outcome.DONE for op in last), "not every host could be read in the end"


@pytest.mark.slow
@pytest.mark.release
async def test_stale_reads_are_found_out(tmp_path: Path) -> None:
    """The same clients, who ask followers for what these have: the check must see through it."""
    async with serving(tmp_path) as cluster:
        clients = Clients(cluster, consistency="stale")
        async with trio.open_nursery() as nursery:
            for _ in range(CLIENTS):
                nursery.start_soon(clients.one)
            while check(clients.history).answer is not Answer.VIOLATED:  # noqa: ASYNC110 - in other processes
                await trio.sleep(0.5)
            nursery.cancel_scope.cancel()
