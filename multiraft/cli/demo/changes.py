"""Hosts of a local cluster that come, die and leave. Each call returns when the others have taken over."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Any, Final

import httpx
import trio

from multiraft.cli.deadline import TookTooLong, deadline
from multiraft.cli.demo.checks import measure_failover
from multiraft.cli.demo.cluster import POLL_S, Cluster, ClusterHost
from multiraft.counts import count
from multiraft.errors import MultiraftError

SETTINGS: Final = {"gone_after_s": 5, "ready_after_s": 1, "spread_s": 8}
"""Settings of the cluster. Nobody wants to wait five minutes until a host counts as dead."""
STEP_TIMEOUT_S: Final = 240.0
STILL_S_MAX: Final = 90.0
"""A step in which nothing has changed for so long is stuck, however slow the machine is."""
LOOK_S: Final = 1.0
BRIEF: Final = "?groups=waiting&limit=1"
AGAIN: Final = (503, 504)
"""The cluster has no leader for a moment. Nothing that it is told here does harm if it is told twice."""
SETTLED: Final = 0.25
"""A host has its share with so much fewer copies than the average host, or with two fewer. The rest follows
later, or never: hosts with fewer copies may have those that are asked for most."""

Found = Mapping[str, Any]


class Changes:
    """What becomes of a cluster's hosts. The first one is there from the beginning to the end."""

    def __init__(self, cluster: Cluster, timeout_s: float = STEP_TIMEOUT_S) -> None:
        """`timeout_s`: how long each call may take."""
        self.cluster = cluster
        self._timeout_s = timeout_s
        self.steady = cluster.hosts[0]
        self._found: Found | None = None
        """How the cluster was when it was looked at last."""

    async def join(self, joining: Sequence[ClusterHost]) -> None:
        """Start further hosts; return when they have their share."""
        await self.start(joining)
        with self._within("replicas to be rebalanced onto the new hosts"):
            await self.wait(self._is_shared)

    async def start(self, joining: Sequence[ClusterHost]) -> None:
        """Start further hosts; return when the cluster has them, and `SETTINGS`. They get their share a
        second later."""
        for host in joining:
            await self.cluster.start(host)
        with self._within("the new hosts to register"):
            await self.wait(lambda found: len(found["hosts"]) == len(self.cluster.up))
            await self.tell("settings", SETTINGS)

    async def divide(self, groups: int, size: int) -> None:
        """Have ranges divide by themselves until there are so many; return when each host has its share.

        Args:
            size: Bytes of all data.
        """
        with self._within(f"{count(groups, 'range')} to be there"):
            # Whatever is larger than an equal part divides, so there will be at least as many.
            await self.tell("settings", {"split_bytes": max(1, size // groups), "split_after_s": 0.5})
            await self.wait(lambda found: found["total"] >= groups)
            await self.tell("settings", {"split_bytes": 0, "split_operations": 0})
        with self._within("each host to have its share of the ranges"):
            await self.wait(self._is_shared)

    async def lose(self, victim: ClusterHost, led: Sequence[int]) -> list[float]:
        """Kill a host for good; return when all groups have all their copies, and it is forgotten.

        Args:
            led: Groups that it leads.

        Returns:
            How many seconds each of them had no leader.
        """
        killed_at = trio.current_time()
        await self.cluster.kill(victim)
        with self._within(f"other hosts to lead the groups of {victim.name}"):
            gaps = await measure_failover(self.cluster, led, killed_at)
        with self._within(f"the groups of {victim.name} to be fully replicated"):
            # Until the cluster misses it, nothing waits and all seems well.
            await self.wait(lambda found: _row(found, victim)["state"] == "gone")
            await self.wait(self._is_shared)
            await self._remove(victim)
        return gaps

    async def drain(self, leaving: ClusterHost) -> None:
        """Have others take over what a host has, and stop it."""
        with self._within(f"{leaving.name} to be drained"):
            await self.tell("drain", {"host": leaving.listen})
            await self.wait(lambda found: _row(found, leaving)["left"] == 0)
            await self.cluster.stop(leaving)
            await self._remove(leaving)

    async def look(self) -> Found | None:
        """How the cluster is. None: it says nothing yet."""
        try:
            answer = await self.steady.client.get(f"/admin/cluster{BRIEF}")
        except httpx.TransportError:
            return None
        return dict(answer.json()) if answer.status_code == 200 else None

    async def _remove(self, host: ClusterHost) -> None:
        while True:
            found = await self.tell("remove", {"host": host.listen})
            if all(each["address"] != host.listen for each in found["hosts"]):
                return
            await trio.sleep(POLL_S)

    async def wait(self, condition: Callable[[Found], bool]) -> None:
        """Return once the cluster is so.

        Raises:
            ChildFailed: One of its hosts has ended.
            TookTooLong: Nothing changes any more.
        """
        before, since = None, trio.current_time()
        while True:
            found = await self.look()
            if found is not None and condition(found):
                return
            for host in self.cluster.up:
                if host.child is not None:
                    host.child.check_running()
            self._found = found or self._found
            if (now := _progress(found)) != before:
                before, since = now, trio.current_time()
            elif trio.current_time() - since > STILL_S_MAX:
                raise TookTooLong(f"nothing has changed for {STILL_S_MAX:.0f} s")
            await trio.sleep(LOOK_S)

    async def tell(self, what: str, body: Mapping[str, object]) -> Found:
        """Raises: MultiraftError."""
        while True:
            with suppress(httpx.TransportError):
                answer = await self.steady.client.post(f"/admin/cluster/{what}{BRIEF}", json=body)
                if answer.status_code == 200:
                    return dict(answer.json())
                if answer.status_code not in AGAIN:
                    raise MultiraftError(f"the cluster refused {what}: {answer.json()['reason']}")
            await trio.sleep(POLL_S)

    @contextmanager
    def _within(self, what: str) -> Iterator[None]:
        """The bound of a step. Its error says how the cluster was then."""
        self._found = None
        try:
            with deadline(self._timeout_s, what):
                yield
        except TookTooLong as error:
            text = str(error) if what in str(error) else f"{error} while waiting for {what}"
            raise TookTooLong(f"{text}: {_described(self._found)}") from None

    def _is_shared(self, found: Found) -> bool:
        """Whether every group has its copies, and each host that is up about as many as the others."""
        copies = [_row(found, host)["copies"] for host in self.cluster.up]
        mean = sum(copies) / len(copies)
        return not found["waiting"] and min(copies) >= min(mean - 2, (1 - SETTLED) * mean)


def _row(found: Found, host: ClusterHost) -> Found:
    rows: list[Found] = found["hosts"]
    return next(each for each in rows if each["address"] == host.listen)


def _progress(found: Found | None) -> object:
    """What is another value whenever a step has come further."""
    if found is None:
        return None
    hosts = [(each["number"], each["state"], each["copies"], each["left"]) for each in found["hosts"]]
    return found["total"], found["waiting"], hosts


def _described(found: Found | None) -> str:
    """How a cluster is, for who waited in vain."""
    if found is None:
        return "the cluster status is unavailable"
    copies = ", ".join(f"{each['address']} has {each['copies']}" for each in found["hosts"])
    text = f"there {'is' if found['total'] == 1 else 'are'} {count(found['total'], 'group')}, and {copies}"
    waiting = next((each for each in found["groups"] if each["waits"] is not None), None)
    return text if waiting is None else f"{text}; group {waiting['id']} waits: {waiting['waits']}"


async def timed(work: Callable[[], Any]) -> float:
    """How many seconds it took."""
    began = trio.current_time()
    await work()
    return trio.current_time() - began
