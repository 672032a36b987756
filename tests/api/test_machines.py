"""The contract of state machines: what is called when, and what wrong ones are told."""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trio
from structlog.testing import capture_logs

from multiraft import (
    Entry,
    Group,
    NoLeader,
    Role,
    StateMachine,
    StateMachineFailed,
    open_host,
)
from tests.api.programs import PATIENCE_S, Ledger, change, create_on, host_config, open_hosts, until

pytestmark = pytest.mark.slow  # real sockets, files and elections

Act = Callable[[Group], Awaitable[object]]


async def propose(group: Group) -> object:
    return await group.propose_many([change(ann=1), change(bob=1)])


async def capture(group: Group) -> object:
    await propose(group)
    return await group.snapshot()


class ReturnsNothing(Ledger):
    def apply(self, entries: Sequence[Entry]) -> Any:
        super().apply(entries)


class TooFew(Ledger):
    def apply(self, entries: Sequence[Entry]) -> Any:
        return super().apply(entries)[1:]


class TooMany(Ledger):
    def apply(self, entries: Sequence[Entry]) -> Any:
        return [*super().apply(entries), None]


class OneText(Ledger):
    """As long as two results, by chance."""

    def apply(self, entries: Sequence[Entry]) -> Any:
        super().apply(entries)
        return "ok"


class Yields(Ledger):
    def apply(self, entries: Sequence[Entry]) -> Any:
        yield from super().apply(entries)


class AsyncApply(Ledger):
    async def apply(self, entries: Sequence[Entry]) -> Any:  # type: ignore[override]  # that is what is wrong
        return super().apply(entries)


class AsyncQuery(Ledger):
    async def query(self, request: object) -> Any:
        return super().query(request)


class AsyncSync(Ledger):
    async def sync(self) -> None:  # type: ignore[override]  # likewise
        await trio.lowlevel.checkpoint()


class Raises(Ledger):
    def apply(self, entries: Sequence[Entry]) -> Any:
        super().apply(entries)
        raise OSError(28, "no room for this machine")


class LazySnapshot(Ledger):
    def snapshot(self) -> Iterable[bytes]:
        yield json.dumps(self.balances).encode()


class ChangesUnderWay(Ledger):
    def snapshot(self) -> Iterable[bytes]:
        def line(name: str) -> bytes:
            self.balances[name + "!"] = 0  # as apply would, in the middle of it
            return name.encode()

        return (line(name) for name in self.balances)


class Text(Ledger):
    def snapshot(self) -> Any:
        return [json.dumps(self.balances)]


class Bare(Ledger):
    def snapshot(self) -> Any:
        return json.dumps(self.balances).encode()


class NoSnapshot(Ledger):
    def snapshot(self) -> Any:
        return None


class Unfinished(Ledger):
    """What a program begins with. It would work for ten thousand entries, and then on no host any more."""

    snapshot = StateMachine.snapshot


class SyncFails(Ledger):
    def sync(self) -> None:
        raise OSError(5, "the machine's own disk")


@pytest.mark.parametrize("blocking", [False, True])
@pytest.mark.parametrize(
    ("kind", "act", "says"),
    [
        (
            ReturnsNothing,
            propose,
            r"apply returned None: return a list with one result for each entry",
        ),
        (TooFew, propose, r"apply returned 0 results for 1 entry: return a list"),
        (TooMany, propose, r"apply returned 2 results for 1 entry"),
        (OneText, propose, r"apply returned a str object"),
        (Yields, propose, r"apply has a `yield` in it"),
        (AsyncApply, propose, r"apply is async"),
        (AsyncQuery, lambda group: group.query("ann"), r"query is async"),
        (AsyncSync, capture, r"sync is async"),
        (Raises, propose, r"apply raised OSError.*no room for this machine"),
        (LazySnapshot, capture, r"snapshot has a `yield` in it.*Return a list of bytes"),
        (
            ChangesUnderWay,
            capture,
            r"reading what snapshot returned raised RuntimeError.*from a copy",
        ),
        (Text, capture, r"a chunk of the snapshot is a str object.*encode it"),
        (Bare, capture, r"snapshot returned a bytes object: return a list of bytes"),
        (NoSnapshot, capture, r"snapshot returned None"),
        (SyncFails, capture, r"sync raised OSError"),
    ],
    ids=lambda given: getattr(given, "__name__", ""),
)
async def test_a_wrong_machine_is_told_what_to_do_and_stops_its_group_alone(
    tmp_path: Path, kind: type[Ledger], act: Act, says: str, blocking: bool
) -> None:
    def machine(group: int) -> Ledger:
        made = kind() if group == 7 else Ledger()
        made.blocking = blocking
        return made

    async with open_host(host_config(tmp_path, "a"), machines=machine) as host:
        wrong, fine = await host.create_group(7), await host.create_group(8)
        with trio.fail_after(PATIENCE_S):
            with pytest.raises(StateMachineFailed, match=f"group 7: {says}"):
                await act(wrong)
            assert await fine.propose(change(ann=1)) == {"ann": 1}
            await fine.snapshot()
        assert "group 7: " in (wrong.status().failed or "")


class Deaf(Ledger):
    """Takes no snapshot over."""

    def restore(self, chunks: Iterable[bytes]) -> None:
        pass


class FirstChunk(Ledger):
    def snapshot(self) -> Iterable[bytes]:
        return [*super().snapshot(), b"and more"]

    def restore(self, chunks: Iterable[bytes]) -> None:
        self.balances = json.loads(next(iter(chunks)))


class Ahead(Ledger):
    applied_index = 1 << 40


class Nowhere(Ledger):
    applied_index: Any = None


@pytest.mark.parametrize(
    ("kind", "says"),
    [
        (Deaf, r"restore returned with 1 chunk of the snapshot unread"),
        (FirstChunk, r"restore returned with 1 chunk of the snapshot unread"),
        (Ahead, r"the state machine has applied up to 1099511627776, but the log ends at \d+"),
        (Nowhere, r"applied_index is None: it has to be the `index` of the last entry"),
        (AsyncApply, r"apply is async"),
    ],
    ids=lambda given: getattr(given, "__name__", ""),
)
async def test_a_machine_that_cannot_be_brought_back_stops_its_group_alone(
    tmp_path: Path, kind: type[Ledger], says: str
) -> None:
    before: type[Ledger] = FirstChunk if kind is FirstChunk else Ledger
    async with open_host(
        host_config(tmp_path, "a"), machines=lambda group: before() if group == 7 else Ledger()
    ) as host:
        for number in (7, 8):
            group = await host.create_group(number, snapshot_keep_entries=0)
            await group.propose(change(ann=1))
            await group.snapshot()
    async with open_host(
        host_config(tmp_path, "a"), machines=lambda group: kind() if group == 7 else Ledger()
    ) as host:
        with trio.fail_after(PATIENCE_S):
            assert await host.group(8).propose(change(ann=1)) == {"ann": 2}
        failed = host.group(7).status().failed
        assert failed is not None
        with pytest.raises(Exception, match=f"group 7: {says}"):
            await host.group(7).query("ann")


@pytest.mark.parametrize(("kind", "says"), [(Unfinished, "no snapshot method"), (LazySnapshot, "`yield`")])
async def test_a_machine_that_will_stop_when_the_log_is_cut_is_named_before(
    tmp_path: Path, kind: type[StateMachine], says: str
) -> None:
    async with open_host(host_config(tmp_path, "a"), machines=lambda _: kind()) as host:
        group = await host.create_group(7)
        await propose(group)
        assert [says in warning for warning in group.status().warnings] == [True]


class Alone(StateMachine):
    """Durable, and without `restore`: no other host ever sends it a snapshot."""

    def __init__(self, path: Path) -> None:
        self.path = path
        if path.exists():
            self.applied_index = int(path.read_text())

    def apply(self, entries: Sequence[Entry]) -> list[None]:
        self.applied_index = entries[-1].index
        self.path.write_text(str(self.applied_index))
        return [None] * len(entries)

    def snapshot(self) -> list[bytes]:
        return [self.path.read_bytes()]


async def test_a_durable_machine_needs_no_restore_on_a_host_of_its_own(tmp_path: Path) -> None:
    """Not even when it starts again, and the log is cut."""

    def machine(_: int) -> Alone:
        return Alone(tmp_path / "state")

    async with open_host(host_config(tmp_path, "a"), machines=machine) as host:
        group = await host.create_group(7, snapshot_keep_entries=0)
        await group.propose(b"one")
        await group.snapshot()
    async with open_host(host_config(tmp_path, "a"), machines=machine) as host:
        with trio.fail_after(PATIENCE_S):
            await host.group(7).propose(b"two")


async def test_groups_that_are_given_one_machine_are_told(tmp_path: Path) -> None:
    only = Ledger()
    async with open_host(host_config(tmp_path, "a"), machines=lambda _: only) as host:
        first = await host.create_group(7)
        second = await host.create_group(8)
        assert await first.propose(change(ann=1)) == {"ann": 1}
        with pytest.raises(StateMachineFailed, match=r"group 8 has the same state machine as group 7"):
            await second.propose(change(ann=1))
        await host.remove_group(7)
        await host.remove_group(8)
        await (await host.create_group(8)).propose(change(ann=1))  # it is free again


@pytest.mark.parametrize(
    ("factory", "says"),
    [
        (lambda _: Ledger, "return an instance, Ledger\\(…\\)"),
        (lambda _: None, r"is a `return` missing\?"),
        (lambda _: {}, "subclass StateMachine"),
        (lambda _: Ahead(), r"group 7 is not on this host, but its state machine has applied up to \d+"),
    ],
)
async def test_a_factory_is_told_what_to_return(tmp_path: Path, factory: Any, says: str) -> None:
    async with open_host(host_config(tmp_path, "a"), machines=factory) as host:
        with pytest.raises(StateMachineFailed, match=says):
            await host.create_group(7)
        assert not host.groups


async def test_an_async_factory_is_told_so(tmp_path: Path) -> None:
    async def factory(_: int) -> Ledger:
        return Ledger()

    async with open_host(host_config(tmp_path, "a"), machines=factory) as host:  # type: ignore[arg-type]  # wrong
        with pytest.raises(StateMachineFailed, match="it is async"):
            await host.create_group(7)


# --- what is called when -----------------------------------------------------------------------------


class Store:
    """Shared by the machines of a host, which must never meet in it."""

    def __init__(self, *, blocking: bool) -> None:
        self.blocking = blocking
        self.inside = threading.Lock()
        self.applied: dict[int, list[bytes]] = {}
        self.faults: list[str] = []
        self.calls: dict[str, int] = {}

    @contextmanager
    def alone(self, what: str) -> Iterator[None]:
        if not self.inside.acquire(blocking=False):
            self.faults.append(f"{what} while something else is at the store")
            yield
            return
        try:
            self.calls[what] = self.calls.get(what, 0) + 1
            yield
        finally:
            self.inside.release()

    def __call__(self, group: int) -> Rows:
        with self.alone("machines"):
            return Rows(self, group)

    @contextmanager
    def batch(self) -> Iterator[None]:
        with self.alone("batch"):
            yield
            time.sleep(0.001)  # so that others get a chance


class Rows(StateMachine):
    def __init__(self, store: Store, group: int) -> None:
        self.store, self.group, self.blocking = store, group, store.blocking
        store.applied.setdefault(group, [])

    def apply(self, entries: Sequence[Entry]) -> Sequence[object]:
        if not self.store.inside.locked():
            self.store.faults.append("apply without a batch")
        self.store.applied[self.group] += [entry.data for entry in entries]
        return [None] * len(entries)

    def query(self, request: object) -> object:  # noqa: ARG002 - there is one question only
        return len(self.store.applied[self.group])

    def sync(self) -> None:
        with self.store.alone("sync"):
            pass

    def snapshot(self) -> Iterable[bytes]:
        with self.store.alone("snapshot"):
            return self.store.applied[self.group]  # the very list: it is copied before anything is applied

    def restore(self, chunks: Iterable[bytes]) -> None:
        with self.store.alone("restore"):
            time.sleep(0.05)
            self.store.applied[self.group] = list(chunks)

    def discard(self) -> None:
        with self.store.alone("discard"):
            self.store.applied[self.group] = []


@pytest.mark.parametrize("blocking", [False, True])
async def test_nothing_but_apply_is_called_while_a_batch_is_open(tmp_path: Path, blocking: bool) -> None:
    """Groups are made, captured, joined and removed while others on both hosts write."""
    first, second = Store(blocking=blocking), Store(blocking=blocking)
    config = host_config(tmp_path, "a", snapshot_interval_entries=20, snapshot_keep_entries=1)
    async with (
        open_host(config, machines=first) as a,
        open_host(host_config(tmp_path, "b"), machines=second) as b,
        trio.open_nursery() as nursery,
    ):

        async def write(group: Group) -> None:
            while True:
                await group.propose(b"x")

        with trio.fail_after(PATIENCE_S):
            for host in (a, b):
                for number in (1, 2, 3):
                    nursery.start_soon(write, await host.create_group(number))
            for number in range(10, 16):
                group = await a.create_group(number)
                await group.propose_many([b"y"] * 50)
                await group.snapshot()
                await until(lambda group=group: group.status().first_index > 1)  # type: ignore[misc]  # no capture of it
                joined = await b.join_group(number, via=a.address, role=Role.LEARNER)
                assert await joined.query(None) == 50
                await b.remove_group(number)
        nursery.cancel_scope.cancel()
    for store in (first, second):
        assert not store.faults
        assert store.calls["batch"] > 10
    assert first.calls["sync"] >= 6
    assert second.calls["restore"] == second.calls["discard"] == 6


class Patient:
    """A store whose batches wait for each other."""

    def __init__(self) -> None:
        self._lock = threading.Lock()

    def __call__(self, group: int) -> Ledger:
        machine = Ledger()
        machine.blocking = group == 2
        return machine

    @contextmanager
    def batch(self) -> Iterator[None]:
        with self._lock:
            yield


async def test_machines_of_which_some_block_may_share_a_store_that_is_made_for_it(tmp_path: Path) -> None:
    """Others are in danger, so the log says it. No group with data is stopped for that."""
    with capture_logs() as lines:
        async with open_host(host_config(tmp_path, "a"), machines=Patient()) as host:
            for number in (1, 2, 3):
                assert await (await host.create_group(number)).propose(change(ann=1)) == {"ann": 1}
        async with open_host(host_config(tmp_path, "a"), machines=Patient()) as host:
            for number in (1, 2, 3):
                assert await host.group(number).propose(change(ann=1)) == {"ann": 2}
    assert sum("two may be in `batch`" in line["event"] for line in lines) == 2


async def test_a_group_that_stopped_on_most_hosts_says_so_on_the_others(tmp_path: Path) -> None:
    """Nobody can lead it: to wait for a leader would say nothing of what is wrong."""
    machines = iter((Raises(), Raises(), Ledger()))
    async with open_hosts(tmp_path, machines=lambda _: next(machines), leader_wait_s=600) as hosts:
        groups = await create_on(hosts, 7)
        with pytest.raises(StateMachineFailed, match="no room for this machine"):
            await groups[0].propose(change(ann=1))
        last = groups[2]
        await until(lambda: groups[1].failed is not None)  # until then a majority can serve reads
        with trio.fail_after(PATIENCE_S):
            for call in (last.read_barrier, partial(last.propose, change(ann=1)), last.leave):
                with pytest.raises(StateMachineFailed, match=r"too few .*no room .*at 127\.0\.0\.1"):
                    await call()
        assert all(link.address != host.address for host in hosts for link in host.statistics().transport), (
            "asks itself"
        )


async def test_what_a_group_stopped_of_is_asked_anew(tmp_path: Path) -> None:
    """Its hosts may have been mended since, and their next leader be a moment away."""
    async with open_hosts(tmp_path, "c", leader_wait_s=2) as (host,):
        async with open_hosts(tmp_path, "ab", lambda _: Raises()) as others:
            first, second, last = await create_on([*others, host], 7)
            with pytest.raises(StateMachineFailed, match="no room for this machine"):
                await first.propose(change(ann=1))
            # What is sent to a leader that is about to stop has an unknown outcome.
            await until(lambda: second.failed is not None and last.leader is None)
            with pytest.raises(StateMachineFailed, match="too few"):
                await last.propose(change(ann=1))
        heard = last.host.ticks
        await until(lambda: last.host.ticks > heard + host.config.election_ticks)
        with pytest.raises(NoLeader):
            await last.propose(change(ann=1))


async def test_a_machine_that_lacks_a_method_is_named(tmp_path: Path) -> None:
    async with open_host(host_config(tmp_path, "a"), lambda _: StateMachine()) as host:
        group = await host.create_group(1)
        with pytest.raises(NotImplementedError, match="StateMachine has no query method"):
            await group.query(None)
        with pytest.raises(StateMachineFailed, match="StateMachine has no apply method"):
            await group.propose(b"1")
