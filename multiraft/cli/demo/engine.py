"""`multiraft demo --engine`: thousands of groups of a plain state machine, idle, loaded, and losing a host.

The hosts are those of the load tester, with the commands of engine_host.py. Each step prints its own result.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from statistics import fmean
from typing import Final

import attrs
import trio

from multiraft.cli.deadline import deadline
from multiraft.cli.demo.engine_host import Sample
from multiraft.cli.lab.bench_config import host_config
from multiraft.cli.lab.faults import Faults
from multiraft.cli.lab.hosts import Hosts, open_hosts
from multiraft.cli.lab.plan import Plan
from multiraft.cli.lab.run import patience_s, prepare, start_load, watch_load
from multiraft.cli.output import Progress, progress
from multiraft.compiled import COMPILED
from multiraft.counts import count
from multiraft.errors import MultiraftError

HOST_PROGRAM: Final = "multiraft.cli.demo.engine_host"
HOSTS: Final = 3
INFLIGHT: Final = 1024
"""Writes in flight, over all groups. The more there are, the more of them share a sync."""


class WritesLost(MultiraftError):
    """A replica lacks a write that was acknowledged."""


@attrs.frozen
class Rates:
    """Per second, between two samples of each host."""

    frames: float
    """Sent by all hosts together."""
    writes: float
    """Acknowledged by all hosts together. Each write is in the log of every host."""
    syncs: float
    """Of one host's log, on average."""

    @classmethod
    def between(cls, before: list[Sample], after: list[Sample]) -> Rates:
        pairs = [*zip(before, after, strict=True)]
        return cls(
            frames=sum((new.frames - old.frames) / (new.at - old.at) for old, new in pairs),
            writes=sum((new.acknowledged - old.acknowledged) / (new.at - old.at) for old, new in pairs),
            syncs=fmean((new.syncs - old.syncs) / (new.at - old.at) for old, new in pairs),
        )


async def run_demo(groups: int, seconds: float, data_dir: str | None) -> None:
    """Run all steps. The load has `seconds` besides the time that the failover and the restart take.

    Raises: WritesLost, TookTooLong, ChildFailed.
    """
    plan = Plan(
        mode="write",
        hosts=HOSTS,
        groups=groups,
        payload=0,
        inflight=INFLIGHT,
        seconds=seconds,
        warmup=0,
        settings={},
        # So the last host proposes nothing, as its ledger would die with it. The others write to its groups.
        faults=Faults(kill_at=seconds / 2),
    )
    async with open_hosts(data_dir, HOST_PROGRAM, mode=plan.mode, payload=0, settings=plan.settings) as hosts:
        build = "compiled" if COMPILED else "as pure Python"
        print(f"{count(groups, 'Raft group')} on {HOSTS} hosts, {build}.")
        print("Each host is a process with real sockets, and one log on disk for its groups.\n", flush=True)
        demo = _Demo(plan, hosts)
        await demo.start()
        await demo.idle()
        await demo.load()
        await demo.kill()
        await demo.restart()
        await demo.verify()


def _tell(step: str, *lines: str) -> None:
    print(f"  {step:<9}" + f"\n  {'':<9}".join(lines), flush=True)


class _Demo:
    """The steps, in their order."""

    def __init__(self, plan: Plan, hosts: Hosts) -> None:
        self._plan, self._hosts = plan, hosts

    async def start(self) -> None:
        began = trio.current_time()
        with self._step("the hosts to start") as shown:
            await self._hosts.start(HOSTS)
            await prepare(self._plan, self._hosts, shown)
        took_s, samples = trio.current_time() - began, await self._samples()
        _tell("start", f"every group has a leader after {took_s:.1f} s")
        shares = (
            f"host {number} has {count(each.groups, 'group')} and leads {each.leading:,}"
            for number, each in enumerate(samples, 1)
        )
        _tell("groups", *shares)

    async def idle(self) -> None:
        with self._step("the groups to become idle") as shown:
            await self._hosts.wait_settled()
            shown.say("counting the frames between idle hosts")
            before = await self._samples()
            await trio.sleep(self._plan.seconds / 4)
            after = await self._samples()
        # Plain Raft sends one from each leader to each follower in every interval. Replies would double that.
        config = host_config(self._hosts.data_dir(1), self._plan.mode, self._plan.settings)
        interval_s = config.tick_interval_s * config.heartbeat_ticks
        heartbeats = sum(each.leading for each in after) * (HOSTS - 1) / interval_s
        _tell(
            "idle",
            f"{Rates.between(before, after).frames:,.0f} frames/s between all hosts",
            f"one heartbeat per group and follower every {interval_s:g} s would be {heartbeats:,.0f}/s",
        )

    async def load(self) -> None:
        """The load goes on until `verify`."""
        with self._step("the first writes") as shown:
            led, before = await self._hosts.spread_leaders(), await self._samples()
            await start_load(self._plan, self._hosts.children, led)
            await self._keep_writing(self._plan.seconds / 2, "writing", shown)
            rates = Rates.between(before, await self._samples())
        _tell(
            "load",
            f"{rates.writes:,.0f} writes/s, with {INFLIGHT:,} in flight",
            f"{rates.writes / rates.syncs:,.1f} writes per sync of a host's log",
        )

    async def kill(self) -> None:
        with self._step("new leaders") as shown:
            led = (await self._samples())[-1].leading
            began = trio.current_time()
            await self._hosts.children[-1].kill()
            await self._hosts.wait_led(self._plan.groups, look_s=0.05)
            took_s = trio.current_time() - began
            await self._keep_writing(self._plan.seconds / 4, f"writing without host {HOSTS}", shown)
        _tell(
            "kill",
            f"host {HOSTS} gets SIGKILL under load, while it leads {count(led, 'group')}",
            f"every group has a leader again after {took_s:.1f} s, and writes go on",
        )

    async def restart(self) -> None:
        with self._step(f"host {HOSTS} to catch up") as shown:
            began = trio.current_time()
            await self._hosts.restart_last()
            await self._hosts.wait_last_caught_up()
            took_s = trio.current_time() - began
            await self._keep_writing(self._plan.seconds / 4, "writing", shown)
        _tell("restart", f"host {HOSTS} starts from its log, and has caught up after {took_s:.1f} s")

    async def verify(self) -> None:
        with self._step("every write to be read back"):
            ledger = [pair for answer in await self._hosts.ask("finish") for pair in answer["ledger"]]
            missing = [answer["missing"] for answer in await self._hosts.ask("missing", ledger=ledger)]
        acknowledged = sum(len(numbers) for _, numbers in ledger)
        verified = acknowledged - len(set().union(*missing))
        print(f"\nverified {verified:,} of {count(acknowledged, 'acknowledged write')} on all {HOSTS} hosts")
        if verified < acknowledged:
            losses = (f"host {number} lacks {len(each):,}" for number, each in enumerate(missing, 1) if each)
            raise WritesLost(f"acknowledged writes were lost: {', '.join(losses)}")

    @contextmanager
    def _step(self, awaited: str) -> Iterator[Progress]:
        """Limit a step's time, and show a live line. Print after the block: the line takes over stdout."""
        with progress() as shown, deadline(patience_s(self._plan.groups) + self._plan.seconds, awaited):
            shown.say(f"waiting for {awaited}")
            yield shown

    async def _samples(self) -> list[Sample]:
        return [Sample(**answer) for answer in await self._hosts.ask("sample")]

    async def _keep_writing(self, seconds: float, what: str, shown: Progress) -> None:
        """Return after `seconds`, and only once a write was acknowledged: no step passes without load."""
        before = sum(each.acknowledged for each in await self._samples())
        await watch_load(seconds, what, self._hosts.children[:-1], shown)
        while sum(each.acknowledged for each in await self._samples()) == before:  # noqa: ASYNC110 - other processes
            await trio.sleep(0.1)
