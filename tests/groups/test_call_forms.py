"""Every public call of a group honours the rules that its siblings honour. On a scheduler moved by hand."""

import inspect
from contextlib import asynccontextmanager

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from multiraft import KeyRange, Member, ReadMode, errors
from multiraft.engine.groups.group import Group
from multiraft.engine.groups.later import Later
from multiraft.engine.groups.members import Change, Step, Verb
from multiraft.engine.groups.unions import Freeze, Thaw, Unite
from multiraft.error_kinds import Kind, kind_of
from multiraft.messages import MessageType, Run
from multiraft.protocols import PROTOCOL_NEWEST
from tests.host.test_forced_merges import TERM, hear
from tests.host.test_recovery import changed, data_of
from tests.membership.test_merges import Uniting
from tests.membership.test_splits import Dividing
from tests.scheduler.bench_host import Answer, BenchHost

pytestmark = pytest.mark.usefixtures("autojump_clock")


class Machine(Uniting, Dividing):
    def check_proposal(self, data):
        if data == b"invalid":
            raise errors.ProposalDropped("invalid")

    def makes_room(self, data):
        return data == b"delete"


class Blocking(Machine):
    blocking = True


async def started(start, *arguments):
    start(*arguments, later := Later())
    return await later


async def stale_query(group):
    return group.stale_query(None)


async def after(barrier, group):
    await barrier
    return data_of(group)


WRITES = {
    "propose": lambda group, data=b"w": group.propose(data),
    "propose_many": lambda group, data=b"w": group.propose_many([b"delete", data, b"delete"]),
    "start_proposal": lambda group, data=b"w": started(group.start_proposal, data),
}
READS = {
    "query": lambda group: group.query(None),
    "read_barrier": lambda group: after(group.read_barrier(), group),
    "start_barrier": lambda group: after(started(group.start_barrier), group),
}
CHANGES = {
    "add_member": lambda group, **version: group.add_member(Member(4, "h4:1"), **version),
    "remove_member": lambda group, **version: group.remove_member(2, **version),
    "update_member": lambda group, **version: group.update_member(2, address="h9:1", **version),
    "promote_member": lambda group, **version: group.promote_member(3, **version),
    "demote_member": lambda group, **version: group.demote_member(2, **version),
    "change_membership": lambda group, **version: group.change_membership(promote=[3], demote=[2], **version),
    "set_key_range": lambda group, **version: group.set_key_range(KeyRange(), **version),
    "split": lambda group, **version: group.split(b"", 9, **version),
}
OTHERS = {
    "stale_query": stale_query,
    "local_query": lambda group: group.local_query(None),
    "entries": lambda group: anext(group.entries()),
    "merge": lambda group: group.merge(6),
    "transfer_leadership": lambda group: group.transfer_leadership(2),
    "leadership": lambda group: anext(group.leadership()),
    **{name: getattr(Group, name) for name in ("leave", "seal", "snapshot", "step_down", "wait_leader")},
    "watch_leader": lambda group: group.watch_leader(),
}
CALLS = WRITES | READS | CHANGES | OTHERS


@asynccontextmanager
async def calling(call, *arguments, **options):
    """Run a call until it waits. It is cancelled at the end."""

    async def run():
        try:
            answer.resolve(await call(*arguments, **options))
        except errors.MultiraftError as error:
            answer.fail(error)

    answer = Answer()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(run)
        await wait_all_tasks_blocked()
        yield answer
        await wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()


def bench(machine=Machine, *, measured=True, **settings):
    host = BenchHost(machines=lambda _: machine(), **settings)
    if not measured:  # as under load, where calls get waiters of other classes
        host.scheduler.read_probe.free = host.scheduler.write_probe.free = 0
    group = host.create(7, hosts=3)
    for peer in group.routes.values():
        peer.protocol = PROTOCOL_NEWEST
    return host, group


def lead(host, group):
    """Member 3 becomes a learner, so that each of `CHANGES` fits."""
    host.elect(group)
    host.acknowledge(group, 2, 3)
    host.change(group, Change((Step(Verb.DEMOTE, 3),)))
    host.acknowledge(group, 2, 3)


def test_the_tables_have_every_call():
    members = inspect.getmembers(Group, inspect.iscoroutinefunction)
    assert {name for name, _ in members if not name.startswith("_")} <= CALLS.keys()


@pytest.mark.parametrize("machine", [Machine, Blocking])
@pytest.mark.parametrize("end", ["removed", "restarted", "deleted", "failed", "merged", "closed"])
async def test_a_group_that_has_ended_here_answers_no_call(end, machine):
    host, group = bench(machine)
    left = host.create(6, hosts=3)
    hear(host, group, b"old")
    match end:
        case "removed" | "restarted":
            changed(host, group, Step(Verb.REMOVE, 1), commit=True)
        case "deleted":
            host.registry.remove_group(7, Answer())
        case "failed":
            hear(host, group, b"poison")
        case "merged":
            index = hear(host, group, Freeze(6, left.generation, 0, (1, 2, 3)))
            hear(host, left, Unite(7, group.generation, index, TERM, None))
        case "closed":
            host.scheduler.close()
    host.settle()
    if end == "restarted":
        group = BenchHost(host.power_cut(), lambda _: machine()).scheduler.groups[7]
    for name, call in CALLS.items():
        async with calling(call, group) as answer:
            pass
        assert isinstance(answer.error, (type(group.removed or group.failed), errors.MembershipRejected)), (
            name
        )
        assert not isinstance(answer.error, errors.OutcomeUnknown), name


@pytest.mark.parametrize("form", WRITES)
@pytest.mark.parametrize("obstacle", ["size", "size elsewhere", "check", "disk", "credit", "memory"])
async def test_a_write_that_is_refused_leaves_nothing_behind(form, obstacle):
    host, group = bench(max_proposal_bytes=4096)
    lead(host, group)
    scheduler, data = host.scheduler, b"w"
    match obstacle:
        case "size":
            data = bytes(4097)
        case "size elsewhere":
            data, scheduler.proposal_bytes_elsewhere = bytes(2049), 2048
            group.routes[2].max_proposal_bytes = 2048
        case "check":
            data = b"invalid"
        case "disk":
            scheduler.disk_full = "the disk is full"
        case "credit":
            scheduler.proposal_credit = 0
        case "memory":
            scheduler.budget.used = scheduler.budget.limit = 100
    async with calling(WRITES[form], group, data) as answer:
        host.settle()
        host.acknowledge(group, 2)
    assert isinstance(answer.error, (errors.ProposalTooLarge, errors.ProposalDropped, errors.StorageFull))
    assert data_of(group) == []


@pytest.mark.parametrize("measured", [True, False])
@pytest.mark.parametrize("end", ["cancelled", "timed out"])
async def test_a_call_that_ended_while_there_was_no_leader_is_never_proposed(end, measured):
    host, group = bench(measured=measured, leader_wait_s=0.5)
    for name, call in (WRITES | CHANGES | {"leave": Group.leave, "seal": Group.seal}).items():
        if (name, end) != ("start_proposal", "cancelled"):  # it cannot be
            async with calling(call, group) as answer:
                host.settle()
                if end == "timed out":
                    host.tick(round(1 / host.config.tick_interval_s))
            assert isinstance(answer.error, errors.NoLeader) == (end == "timed out"), name
    host.propose(group, b"wanted")
    hear(host, group, b"of the new leader")
    assert {data for each in host.wires.messages(MessageType.PROP) for data in each.runs[0].payloads} == {
        b"wanted"
    }


@pytest.mark.parametrize("end", ["snapshot", "no leader", "removed", "deleted", "failed", "closed"])
@pytest.mark.parametrize("form", [*WRITES, "add_member", "change_membership", "split", "seal"])
async def test_a_forwarded_call_whose_entry_may_be_committed_has_an_unknown_outcome(form, end):
    host, group = bench(leader_wait_s=0.5, election_ticks=5)
    hear(host, group, b"old")
    async with calling(CALLS[form], group) as answer:
        host.settle()
        assert host.wires.messages(MessageType.PROP)
        match end:
            case "snapshot":
                host.receive_snapshot(group, 9)
            case "no leader":
                host.hear(group, 3, MessageType.APP_RESP, term=TERM + 1)
                host.settle()
                host.tick(round(1 / host.config.tick_interval_s))
            case "removed":
                changed(host, group, Step(Verb.REMOVE, 1), commit=True)
            case "deleted":
                host.registry.remove_group(7, Answer())
            case "failed":
                hear(host, group, b"poison")
            case "closed":
                host.scheduler.close()
        host.settle()
    assert isinstance(answer.error, errors.OutcomeUnknown)
    assert form != "propose_many" or answer.error.done is None


@pytest.mark.parametrize("behind", [0, 1, "all"])
@pytest.mark.parametrize("form", CHANGES)
async def test_every_change_checks_the_expected_version(form, behind):
    host, group = bench()
    lead(host, group)
    version = group.membership.version
    async with calling(CHANGES[form], group, expected=0 if behind == "all" else version - behind) as answer:
        host.settle()
    assert (group.raft.last_index, kind_of(answer.error) is Kind.OTHER_VERSION) == (
        version + (not behind),
        bool(behind),
    )


@pytest.mark.parametrize("measured", [True, False])
@pytest.mark.parametrize("machine", [Machine, Blocking])
@pytest.mark.parametrize("news", ["append", "commit", "snapshot"])
@pytest.mark.parametrize("form", READS)
async def test_a_read_waits_until_its_own_index_is_applied(form, news, machine, measured):
    host, group = bench(machine, measured=measured)
    hear(host, group, b"first", committed=False)
    async with calling(READS[form], group) as answer:
        host.settle()
        (asked,) = host.wires.messages(MessageType.READ_INDEX)
        host.hear(group, 2, MessageType.READ_INDEX_RESP, term=TERM, index=10, context=asked.context)
        if news == "snapshot":
            host.receive_snapshot(group, 9)
        else:
            run = Run.of(7 * [b"x"], first=3, term=TERM, origin=2)
            host.hear(group, 2, MessageType.APP, term=TERM, log_term=TERM, index=2, commit=9, runs=[run])
        host.settle()
        await wait_all_tasks_blocked()
        assert (group.applied, answer.told) == (9, False)
        hear(host, group, b"last", committed=news != "commit")
        host.hear(group, 2, MessageType.COMMIT, term=TERM, commit=10)
        host.settle()
    assert answer.value[-1] == b"last"


@pytest.mark.parametrize("form", READS)
@pytest.mark.parametrize("leader", ["cut off", "asked before", "paused"])
async def test_no_read_rests_on_a_confirmation_from_before_it_began(form, leader):
    host, group = bench(**{"read_mode": ReadMode.LEASE} if leader == "paused" else {})

    def confirm(beats):
        for beat in beats:
            host.hear(group, beat.to, MessageType.HEARTBEAT_RESP, term=beat.term, context=beat.context)
        host.settle()

    lead(host, group)
    group.start_barrier(earlier := Answer())
    host.tick(host.config.heartbeat_ticks)
    before = host.wires.messages(MessageType.HEARTBEAT)
    if leader != "asked before":
        confirm(before)
    if leader == "paused":
        group.start_barrier(earlier := Answer())
        host.passes()
        assert earlier.told, "it has a lease"
        host.time += 5
    async with calling(READS[form], group) as answer:
        host.settle()
        confirm(before)
    assert (earlier.told, earlier.error, answer.told) == (True, None, False)


@pytest.mark.parametrize("end", ["uncommitted", "frozen", "thaw uncommitted"])
async def test_a_reader_of_the_log_gets_only_what_the_machine_got(end):
    async def read():
        async for entry in group.entries():
            found.append(entry.data)  # noqa: PERF401 - it is cancelled

    (host, group), found = bench(), []
    freeze = Freeze(6, 1, 0, (1, 2, 3))
    for each in 2 * [b"applied", freeze, b"put back", Thaw()] + [b"applied"]:
        hear(host, group, each)
    if end != "uncommitted":
        hear(host, group, freeze)
        hear(host, group, b"put back")
    hear(host, group, Thaw() if end == "thaw uncommitted" else b"uncommitted", committed=False)
    async with calling(read):
        pass
    assert found == data_of(group) == 3 * [b"applied"]
