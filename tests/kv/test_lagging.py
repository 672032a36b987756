"""Clients of a host whose copy is far behind do not wait for it."""

from __future__ import annotations

import threading
from collections.abc import Iterable
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import cbor2
import httpx
import pytest
import trio

from multiraft.cluster.machine.standing import leads
from multiraft.cluster.routing import router
from multiraft.cluster.routing.wire import Elsewhere, decode
from multiraft.engine.scheduler.scheduler import Scheduler
from multiraft.kv.ranges import Ranges
from multiraft.kv.serve import Served
from multiraft.messages import Envelope, Hello, Lane, MessageType, has_entries
from multiraft.ranges.machine.machine import RangeMachine
from multiraft.ranges.model.calls import ReadBody
from multiraft.ranges.model.functions import GET
from multiraft.ranges.requests.replica import READ_ONE, ReadOne
from multiraft.storage.reserve import Reserve
from multiraft.types import Member
from multiraft.values import dumps
from tests.kv.hosts import open_one, three_hosts, wait_ready

pytestmark = pytest.mark.slow

SHORT_LOG: dict[str, Any] = {
    "snapshot_interval_entries": 10,
    "snapshot_keep_entries": 0,
    "balance_leaders": False,
}


async def three(stack: AsyncExitStack, folder: Path, **fields: Any) -> list[tuple[Served, httpx.AsyncClient]]:
    """Hosts of one group that are ready, its leader first."""
    configs = three_hosts(folder, **fields)
    members = [Member(number, each.listen) for number, each in enumerate(configs, 1)]
    opened = [
        await stack.enter_async_context(open_one(each, members=members, ranges=Ranges())) for each in configs
    ]
    await wait_ready(*(client for _, client in opened))
    return sorted(opened, key=lambda each: not leads(each[0].host.group(1)))


async def test_a_host_whose_copy_lags_has_its_leader_answer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It was away, and is sent a snapshot that takes long."""
    begun, may_end, restore = threading.Event(), threading.Event(), RangeMachine.restore

    def slowly(machine: RangeMachine, chunks: Iterable[bytes]) -> None:
        begun.set()
        may_end.wait()
        restore(machine, chunks)

    async with AsyncExitStack() as stack:
        (first, client), _, (last, its_client) = await three(stack, tmp_path, **SHORT_LOG)
        assert (await its_client.put("/kv/a", content="old")).status_code == 204
        monkeypatch.setattr(RangeMachine, "restore", slowly)
        stack.callback(may_end.set)
        receive = Scheduler.receive

        def lossy(scheduler: Scheduler, peer: Hello, lane: Lane, items: list[Envelope]) -> None:
            if scheduler is last.host.group(1).host:
                items = [item for item in items if not has_entries(item[2])]
            receive(scheduler, peer, lane, items)

        with monkeypatch.context() as patch:
            patch.setattr(Scheduler, "receive", lossy)
            while first.host.group(1).raft.first_index <= last.host.group(1).raft.last_index + 1:
                assert (await client.put("/kv/b", content="missed")).status_code == 204
        with trio.fail_after(20):
            assert await trio.to_thread.run_sync(begun.wait, 20)
            assert (await its_client.get("/kv/b")).text == "missed"
            assert (await its_client.put("/kv/a", content="new")).status_code == 204
            assert (await its_client.get("/kv/a")).text == "new"
            assert [each["key"] for each in (await its_client.get("/kv")).json()["items"]] == ["a", "b"]


async def test_a_host_whose_log_has_no_room_has_its_leader_answer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It does not know yet that it lags, and a read would wait for entries that it leaves out."""
    async with AsyncExitStack() as stack:
        (first, client), _, (last, its_client) = await three(stack, tmp_path)
        full, group, receive = last.host.config.data_dir, last.host.group(1), Scheduler.receive
        may_know = False

        def unaware(scheduler: Scheduler, peer: Hello, lane: Lane, items: list[Envelope]) -> None:
            """An append without entries would tell it that it lags, a heartbeat after the first write."""
            if scheduler is group.host and not may_know:
                items = [item for item in items if getattr(item[2], "type", None) is not MessageType.APP]
            receive(scheduler, peer, lane, items)

        with trio.fail_after(20):
            while not group.caught_up:  # noqa: ASYNC110 - it is ready before, as its leader answers for it
                await trio.sleep(0.05)
            monkeypatch.setattr(Scheduler, "receive", unaware)
            monkeypatch.setattr(Reserve, "free", lambda own: 0 if str(own._folder) == full else 1 << 40)
            while not (group.host.disk_spent and group.host.disk_full):  # noqa: ASYNC110 - with each tick
                await trio.sleep(0.05)
            read = ReadOne(b"b", dumps(ReadBody([(GET, b"b")], (), None).encode()), b"", False)
            asked = cbor2.dumps([1, None, READ_ONE, read.encode()])
            with pytest.raises(Elsewhere):  # a host without a copy is sent on, too
                decode(await first.host.call(last.host.address, router.CALL, asked))
            assert (await client.put("/kv/b", content="missed")).status_code == 204
            assert (await its_client.get("/kv/b")).text == "missed"
            refused = await its_client.put("/kv/b", content="here")
            assert refused.status_code == 507, "at a leader it might wait in vain for a majority with room"
            may_know = True
            while last.host.group(1).caught_up:  # noqa: ASYNC110 - until its leader tries again
                await trio.sleep(0.05)
            taken = await its_client.put("/kv/b", content="there")
            assert taken.status_code == 204, "a majority has gone on without it, and so has room"
