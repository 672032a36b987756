"""The load of `multiraft bench --mode callback-write`, on a real host."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import trio

from multiraft import Group, Member, open_host
from multiraft.cli.lab.bench_config import host_config
from multiraft.cli.lab.bench_host import counters
from multiraft.cli.lab.loads import BACKOFF_S, SAMPLE_EVERY, CallbackLoad
from multiraft.errors import MultiraftError

INFLIGHT = 64
pytestmark = pytest.mark.parametrize("rate", [0, 1e6], ids=["closed", "open"])


@asynccontextmanager
async def open_group(path: Path, **settings: int) -> AsyncIterator[Group]:
    with trio.fail_after(30):
        async with open_host(host_config(str(path), "callback-write", settings), counters) as host:
            await host.create_groups({1: [Member(1, host.address)]})
            await host.group(1).wait_leader()
            yield host.group(1)


async def run_until(load: CallbackLoad, rate: float, writes: int) -> None:
    async with trio.open_nursery() as nursery:
        nursery.start_soon(load.run, INFLIGHT, rate)
        while load.writes < writes:  # noqa: ASYNC110 - the load has no event for this
            await trio.sleep(0.001)
        nursery.cancel_scope.cancel()


async def test_writes_are_bounded_counted_and_sampled(tmp_path: Path, rate: float) -> None:
    """Those in flight at the end complete, and start no others."""
    async with open_group(tmp_path) as group:
        load = CallbackLoad([group], 16)
        await run_until(load, rate, 2000)
        before = load.writes
        assert await group.propose(b"") == load.writes + 1 == await group.query(None)
    assert load.operations == load.writes <= before + INFLIGHT
    assert load.failures == 0
    assert load.latencies.total() == (
        load.writes if rate else pytest.approx(load.writes / SAMPLE_EVERY, rel=0.5)
    )


async def test_refused_writes_back_off_and_return(tmp_path: Path, rate: float) -> None:
    async with open_group(tmp_path, max_queued_proposals=1) as group:
        load, began = CallbackLoad([group], 16), trio.current_time()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(load.run, INFLIGHT, rate)
            while load.failures < 3 * INFLIGHT or not load.writes:  # noqa: ASYNC110 - as above
                await trio.sleep(0.001)
            nursery.cancel_scope.cancel()
        assert load.failures <= INFLIGHT * (1 + (trio.current_time() - began) / BACKOFF_S)
        assert load.latencies.total() <= load.writes, "a refusal is no latency sample"
        assert load.measured()["errors"] == {"ProposalDropped": load.failures}
        assert load.writes <= await group.query(None)


async def test_a_failed_state_machine_ends_the_load(tmp_path: Path, rate: float) -> None:
    async with open_group(tmp_path) as group:
        del group.machine.count
        with pytest.RaisesGroup(MultiraftError):
            await CallbackLoad([group], 16).run(INFLIGHT, rate)
