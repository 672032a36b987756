"""Machines that leave a host together share a sync, and none counts as gone before it."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from functools import partial
from pathlib import Path

import pytest
import trio

from multiraft import HostConfig, StateMachine, open_host
from tests.host.machines import BlockingJournal
from tests.scheduler.bench_host import Answer, BenchHost

pytestmark = pytest.mark.slow


class Store:
    """Deletions are durable once anybody syncs."""

    def __init__(self) -> None:
        self.unsynced: set[StateMachine] = set()
        self.syncs: list[set[StateMachine]] = []


class InStore(StateMachine):
    snapshot_on_demand = True

    def __init__(self, store: Store) -> None:
        self.store = store

    def discard_unsynced(self) -> None:
        self.store.unsynced.add(self)

    def discard(self) -> None:
        self.discard_unsynced()
        self.sync()

    def sync(self) -> None:
        if self in self.store.unsynced:
            self.store.syncs.append(self.store.unsynced)
            self.store.unsynced = set()


@pytest.mark.parametrize("urgent", [False, True])
async def test_groups_that_leave_together_share_a_sync_and_none_is_gone_before_it(
    tmp_path: Path, urgent: bool
) -> None:
    store, durable = Store(), list[bool]()

    def done(machine: StateMachine, _: None, error: BaseException | None) -> None:
        durable.append(error is None and any(machine in each for each in store.syncs))

    config = HostConfig(data_dir=str(tmp_path), listen="127.0.0.1:0")
    async with open_host(config, machines=lambda _: InStore(store)) as host:
        for machine in [InStore(store) for _ in range(30)]:
            host._scheduler.machine_access.discard(1, machine, partial(done, machine), urgent=urgent)
            await trio.sleep(0.01)
        with trio.fail_after(30):
            while len(durable) < 30:  # noqa: ASYNC110 - in a worker
                await trio.sleep(0.01)
    assert all(durable)
    assert len(store.syncs) == 30 if urgent else len(store.syncs) < 10


class SharedJournals:
    def __call__(self, _: int) -> StateMachine:
        return BlockingJournal()

    def batch(self) -> AbstractContextManager[None]:
        return nullcontext()


def test_no_machine_is_made_while_the_worker_discards_another_in_their_store() -> None:
    """The factory may use the one connection, and would commit half of that."""
    host = BenchHost(machines=SharedJournals())
    host.registry.remove_group(host.create().id, Answer())
    while not host.apply_executor.jobs:  # the removal is recorded first
        host.writer.sync()
        host.passes()
    made: list[None] = []
    host.scheduler.machine_access.when_idle(lambda: made.append(None))
    assert not made
    host.settle()
    assert made
