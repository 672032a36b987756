"""Every form of request, through a host that is behind or whose answer is lost. In simulated clusters."""

from functools import partial

import pytest
import trio

from multiraft import MultiraftError, NoLeader, NoSuchRange, OutcomeUnknown
from multiraft.cluster.machine.machines import DIRECTORY
from multiraft.cluster.machine.standing import leads
from multiraft.cluster.routing import verbs
from multiraft.cluster.routing.routes import CALL
from multiraft.engine.groups.later import Later
from multiraft.messages import Appends
from tests.cluster.tenant_fleet import isolate, start
from tests.ranges.hosts import reshape
from tests.ranges.simulated_cluster import UNKNOWN, intercept, outcome_of, simulated


async def scan(node):
    return [item async for part in node.scan(b"a", b"z", b"m") for item in part.answer]


READS = {"query": lambda node: node.query(b"m", b"m"), "scan": scan}
WRITES = {
    b"m:single": lambda node, data: node.propose(b"m", data),
    b"m:one of many": lambda node, data: node.propose_many([(b"m", data)]),
    b"m:many": lambda node, data: node.propose_many([(b"m", data), (b"m", b"m:")]),
    b"m:keyed": lambda node, data: node.propose(b"m", data, idempotency_key=data),
}


async def placed(fleet):
    """Hosts 1 to 3 have the range, and host 4 does not."""
    hosts = await start(fleet, 4)
    group = await hosts[0].node.create_range(b"a", b"z")
    await fleet.place(group, *hosts[:3])
    return hosts, group


@pytest.mark.slow
@pytest.mark.parametrize(
    ("missed", "has_replica"),
    [("write", True), ("split", True), ("split", False), ("merge", False), ("creation", False)],
)
@simulated
async def test_a_host_that_missed_a_change_reads_nothing_old_and_writes_once(fleet, missed, has_replica):
    hosts, group = await placed(fleet)
    followers = [each for each in hosts[:3] if not leads(each.node.host.group(group))]
    behind = min(followers, key=lambda each: leads(each.node.host.group(DIRECTORY)))
    behind = behind if has_replica else hosts[3]
    node, found = next(each for each in hosts if each is not behind).node, {}
    if missed == "merge":
        await reshape(node.split, b"m")
    await behind.node.query(b"m", b"m")
    if missed == "creation":
        await node.drop_range(b"a")
    await trio.sleep(3)

    isolate(fleet, behind)
    if missed == "creation":
        await node.create_range(b"a", b"z")
    elif missed != "write":
        await reshape(getattr(node, missed), b"m")
    await WRITES[b"m:keyed"](node, b"m:acknowledged")

    async def ask(name, request):
        found[name] = await outcome_of(request(behind.node))

    fleet.world.after(0.1, fleet.network.heal)
    async with trio.open_nursery() as nursery:
        for name, read in READS.items():
            nursery.start_soon(ask, name, read)
        for data, write in WRITES.items():
            nursery.start_soon(ask, data, partial(write, data=data))
        nursery.start_soon(ask, "repeat", partial(WRITES[b"m:keyed"], data=b"m:acknowledged"))
    applied = [data for _, data in await node.query(b"m", b"m")]
    assert (found["repeat"], applied.count(b"m:acknowledged")) == (1, 1)
    for name in READS:
        assert [data for _, data in found[name][:1]] == [b"m:acknowledged"], name
    for data in WRITES:
        assert not isinstance(found[data], MultiraftError) or isinstance(found[data], OutcomeUnknown), data
        assert applied.count(data) == 1 or (isinstance(found[data], OutcomeUnknown) and data not in applied)


@pytest.mark.slow
@simulated
async def test_a_leader_that_is_cut_off_answers_no_read_and_exports_nothing(fleet):
    """It cannot know whether another has been elected."""

    async def is_refused(read):
        assert isinstance(await outcome_of(read(leader.node)), NoLeader)

    hosts, group = await placed(fleet)
    leader = next(each for each in hosts[:3] if leads(each.node.host.group(group)))
    await leader.node.propose(b"m", b"m:old")
    isolate(fleet, leader)
    async with trio.open_nursery() as nursery:
        for read in (*READS.values(), lambda node: node.exports.begin(b"a")):
            nursery.start_soon(is_refused, read)


@pytest.mark.slow
@pytest.mark.parametrize("has_new_term", [False, True])
@simulated
async def test_a_write_that_its_host_learns_of_after_a_snapshot_is_applied_once(fleet, has_new_term):
    async def write(data):
        found[data] = await outcome_of(WRITES[data](behind.node, data))

    def send(source, address, lane, items):
        if address == behind.address:
            items = [each for each in items if each[0] != group and not isinstance(each[2], Appends)]
        return not items or real(source, address, lane, items)

    hosts = await start(fleet, 3, snapshot_keep_entries=0)
    group = await hosts[0].node.create_range(b"a", b"z")
    await fleet.place(group, *hosts)
    behind, other, leader = sorted(hosts, key=lambda each: leads(each.node.host.group(group)))
    found, real, fleet.network.send = {}, fleet.network.send, send
    async with trio.open_nursery() as nursery:
        for data in WRITES:
            nursery.start_soon(write, data)
        await trio.sleep(0.05)
        if has_new_term:
            await leader.node.host.group(group).transfer_leadership(other.node.host.group(group).member_id)
        await other.node.propose(b"n", b"n:before the snapshot")
        for host in (other, leader):
            await host.node.host.group(group).snapshot()
        await other.node.propose(b"n", b"n:after it")
        fleet.network.send = real
    applied = [data for _, data in await behind.node.query(b"m", b"m")]
    assert [applied.count(data) for data in WRITES] == [1] * len(WRITES)
    # The leader that took a proposal keeps its log for the proposer.
    assert ("snapshot" in str(found[b"m:single"])) == has_new_term
    assert all(isinstance(each, (OutcomeUnknown, int, list)) for each in found.values())


@simulated
async def test_a_request_that_may_have_been_applied_is_not_sent_again(fleet):
    """Whatever else the error is, and whether it comes from this host, from another or from the link."""
    hosts, _ = await placed(fleet)
    requests = [partial(write, data=data) for data, write in WRITES.items() if data != b"m:keyed"]
    requests += [lambda node: node.split(b"m"), lambda node: node.merge(b"m")]
    calls = []

    async def verb(*_):
        await trio.lowlevel.checkpoint()
        calls.append(error)
        raise error

    async def lose(send):
        await send()
        raise OutcomeUnknown

    for host in hosts:
        host.node.router.verbs.update(dict.fromkeys(["propose", "propose_many", "split", "merge"], verb))
    for error in [*UNKNOWN, NoLeader("its answer is lost")]:
        if error not in UNKNOWN:
            intercept(hosts[3], CALL, lose)
        for host in (hosts[0], hosts[3]) if error in UNKNOWN else hosts[3:]:
            for request in requests:
                calls.clear()
                assert isinstance(await outcome_of(request(host.node)), OutcomeUnknown), error
                assert calls == [error]


@pytest.mark.parametrize("asked", [b"m", lambda *_: b"m"], ids=["request", "function"])
@pytest.mark.parametrize("change", ["merge", "split"])
@simulated
async def test_a_scan_has_each_key_once_if_its_range_changes_after_an_answer(
    fleet, monkeypatch, change, asked
):
    async def answer(*arguments):
        monkeypatch.setattr(verbs, "_answer", real)
        value = await real(*arguments)
        await reshape(getattr(host.node, change), b"m")
        return value

    (host,), real = await start(fleet, 1), verbs._answer
    await host.node.create_range(b"a", b"z")
    await host.node.propose(b"m", b"m:1")
    if change == "merge":
        await reshape(host.node.split, b"m")
    monkeypatch.setattr(verbs, "_answer", answer)
    assert [data async for part in host.node.scan(b"a", b"z", asked) for _, data in part.answer] == [b"m:1"]
    assert verbs._answer is real


@simulated
async def test_an_old_table_does_not_decide_whether_a_range_exists(fleet):
    hosts = await start(fleet, 3)
    leader, _, behind = sorted(hosts, key=lambda each: not leads(each.node.host.group(DIRECTORY)))

    async def miss(change):
        await trio.sleep(3)
        fleet.network.block([(each, behind) for each in hosts if each is not behind])
        await change
        fleet.world.after(0.1, fleet.network.heal)

    for force in (False, True):
        await miss(leader.node.create_range(b"a", b"z"))
        await behind.node.drop_range(b"a", force=force)
        with pytest.raises(NoSuchRange):
            await leader.node.query(b"m", b"m")
    old = await leader.node.create_range(b"a", b"z")
    await miss(leader.node.drop_range(b"a"))
    assert await behind.node.create_range(b"a", b"z") != old


@pytest.mark.parametrize("fault", ["silence", "crash", "caller closes"])
@simulated
async def test_a_call_that_reached_its_handler_is_never_said_to_be_undelivered(fleet, fault):
    """The router would send it to another host. Calls that start while others are in flight share frames."""

    def handler(body):
        reached.append(body)
        return Later()

    async def wait(call):
        assert isinstance(await outcome_of(call), OutcomeUnknown)

    caller, callee = await start(fleet, 2)
    host, reached = caller.node.host, []
    callee.node.host.answer("wait", handler)
    async with trio.open_nursery() as nursery:
        for call in (host.start_call, host.start_call, host.call):
            nursery.start_soon(wait, call(callee.address, "wait", b""))
        await trio.sleep(0.2)
        assert len(reached) == 3
        match fault:
            case "silence":
                isolate(fleet, callee)
            case "crash":
                callee.stop(power_lost=False)
            case "caller closes":
                host._scheduler.close()
