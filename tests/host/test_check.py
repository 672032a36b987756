"""The consistency check of plain state machines, on real hosts with manually placed groups."""

from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from itertools import permutations

import cbor2
import pytest
import trio

from multiraft import GroupNotFound, Member, StateMachine, open_host
from multiraft.cli.main import run
from tests.host.helpers import PATIENT, config, until


class Counts(StateMachine):
    def __init__(self, _group):
        self.counts = {}

    def apply(self, entries):
        for entry in entries:
            self.counts[entry.data] = self.counts.get(entry.data, 0) + 1
        return [None] * len(entries)

    def snapshot(self):
        return [cbor2.dumps(self.counts)]

    def restore(self, chunks):
        self.counts = cbor2.loads(b"".join(chunks))

    def canonical_state(self):
        return [(key, b"%d" % count) for key, count in sorted(self.counts.items())]


class Blocking(Counts):
    blocking = True


@asynccontextmanager
async def three(folder, machine=Counts, **fields):
    async with AsyncExitStack() as stack:
        configs = [config(folder / name, drain_s=0.1, **PATIENT, **fields) for name in "abc"]
        hosts = [await stack.enter_async_context(open_host(each, machine)) for each in configs]
        members = [Member(number, host.address) for number, host in enumerate(hosts, 1)]
        groups = [await host.create_group(1, members) for host in hosts]
        await groups[0].propose(b"first")
        # Two hosts commit it. A check is incomplete until its host has had heartbeats from both others.
        links = [one._scheduler.questions.link(other.address) for one, other in permutations(hosts, 2)]
        await until(lambda: all(link.is_heard for link in links), 60)
        for group in groups:
            await group.read_barrier()
        yield hosts, groups


@pytest.mark.parametrize(("machine", "threads"), [(Counts, 1), (Blocking, 1), (Blocking, 2)])
async def test_replicas_are_captured_at_one_index_while_writes_continue(tmp_path, machine, threads):
    async def write(group):
        while True:
            await group.propose(b"key")

    async with (
        three(tmp_path, machine, machine_threads=threads) as (hosts, groups),
        trio.open_nursery() as nursery,
    ):
        for group in groups * 3:
            nursery.start_soon(write, group)
        for host in hosts * 4:
            result = await host.check_group(1)
            assert result.verdict == "consistent", result
        assert groups[0].machine.counts.keys() == {b"first", b"key"}
        nursery.cancel_scope.cancel()


async def test_a_faulty_hook_fails_only_the_check(tmp_path):
    def lazy():
        yield b""

    async with three(tmp_path) as (hosts, groups):
        leader = groups[(await groups[0].wait_leader()).id - 1]
        machine = leader.machine
        for name, value, reason in [
            ("canonical_state", StateMachine().canonical_state, "no canonical_state"),
            ("canonical_state", lambda: 1 / 0, "ZeroDivisionError"),
            ("canonical_state", lambda: (1 / 0 for _ in "a"), "ZeroDivisionError"),
            ("canonical_state", lazy, "yield"),
            ("canonical_state", lambda: b"state", "returned bytes"),
            ("canonical_state", lambda: ["text"], "must be bytes"),
            ("canonical_state", lambda: [(1, b"")], "key must be"),
            ("canonical_state", lambda: [(b"b", b""), (b"a", b"")], "sorted"),
            ("canonical_version", 2, "canonical_version 2"),
            ("canonical_version", "2", "not an integer"),
        ]:
            setattr(machine, name, value)
            result = await hosts[0].check_group(1)
            (unchecked,) = [each for each in result.replicas if each.digest is None]
            assert result.verdict == "incomplete"
            assert reason in unchecked.reason
            await leader.propose(b"still running")
            delattr(machine, name)
        once = [[b"a difference that the second check does not confirm"]]
        machine.canonical_state = lambda: once.pop() if once else Counts.canonical_state(machine)
        assert (await hosts[0].check_group(1)).verdict == "consistent"
        assert not once
        with pytest.raises(GroupNotFound):
            await hosts[0].check_group(2)


async def test_nothing_is_removed_unless_the_same_replicas_differ_twice(tmp_path):
    async with three(tmp_path) as (hosts, groups):
        # Each round after the first captures the state twice.
        for group, states in zip(groups, ["xaaaa", "axxaa", "aaaxx"], strict=True):
            group.machine.canonical_state = partial(next, iter([[each.encode()] for each in states]))
        result = await hosts[0].check_group(1)
        assert (result.verdict, result.removed) == ("mismatch", ())
        assert "run the check again" in result.reason


@pytest.mark.slow
async def test_the_command_removes_the_minority_and_leaves_the_rest_to_the_operator(tmp_path, capsys):
    async def cli(*words):
        status = await trio.to_thread.run_sync(run, ["check", *words, "--host", hosts[0].http_address])
        return status, "".join(capsys.readouterr())

    async with three(tmp_path, http="127.0.0.1:0") as (hosts, groups):
        for group in groups:  # several steps of hashing
            group.machine.counts |= {b"%05d" % number: 1 for number in range(10_000)}
        assert (await cli())[0] == 0
        assert "no group 5" in (await cli("5"))[1]
        groups[2].machine.canonical_version = 1
        assert (await cli())[0] == 3
        del groups[2].machine.canonical_version, groups[2].machine.counts[b"09000"]
        groups[2].machine.counts[b"\xff"] = 1
        status, text = await cli()
        assert status == 1
        assert "first differing keys: 09000, %FF\n" in text
        assert f"removed on {hosts[2].address}" in text
        await hosts[2].remove_group(1)
        await (await hosts[2].join_group(1, hosts[0].address)).read_barrier()
        assert (await cli("1"))[0] == 0
        (export,) = (tmp_path / "c/diverged").rglob("*.snap")
        assert b"\xff" in (await hosts[2].restore_group(2, snapshot=str(export))).machine.counts
