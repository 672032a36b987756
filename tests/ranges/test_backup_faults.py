"""A restored database answers like the original, whatever happened before and during its backup."""

from functools import partial
from itertools import count, cycle, product
from random import Random
from uuid import UUID

import pytest
import trio

from multiraft import HostUnreachable, NoLeader, OutcomeUnknown
from multiraft.ranges import Abort, BackupFailed, Conflict, IdempotencyError, function
from multiraft.ranges.backup import pages
from multiraft.ranges.backup.copy import write_backup
from multiraft.ranges.state import stream
from tests.ranges.hosts import FUNCTIONS, add, lease, push, reshape, until
from tests.ranges.simulated_cluster import Fleet, Restored, intercept, outcome_of, simulated
from tests.sim.database_backups import restored

pytestmark = pytest.mark.slow

KEYS = [first + tail for first in (b"\0", b"g", b"p", b"\xff") for tail in (b"", b"\0", b"\0\1", b"\xff")]
ACCOUNTS = [b"a", b"g"]
DAY_MS = 86_400_000


@function("whole", read_only=True)
def whole(item):
    return [item.value, item.tag, item.expires_ms, item.version, len(item.fields), [*item.fields.scan()]]


@function("edit")
def edit(item, name, value):
    if value is None:
        item.fields.delete(name)
    else:
        item.fields.put(name, value)


@function("clock")
def clock(item):
    return item.now_ms


@function("refuse")
def refuse(_item):
    raise Abort


ALL = [*FUNCTIONS, whole, edit, clock, refuse]


def uuid7(ms):
    return UUID(f"{ms:012x}70008000{0:012x}")


async def restore(fleet, folder):
    new = Fleet(fleet.world, fleet.nursery)
    (host,) = await new.start(1, kind=Restored, functions=ALL, backup=folder)
    return new, host.server


async def answers(db, repeats, issued):
    """All that a client can find out without changing an item."""
    return {
        "items": {key: await db.query(whole, key) for key in KEYS},
        "scan": [each async for each in db.scan()],
        "keys": [sorted((await db.list_keys(tag=tag))[1]) for tag in (None, 0, 7)],
        "count": await db.count(),
        "repeats": [await db.batch(calls, idempotency_key=once) for once, calls in repeats.items()],
        "horizons": [
            type(await outcome_of(db.call(refuse, key, idempotency_key=uuid7(ms + later))))
            for (key, ms), later in product(issued.items(), (0, 1))
        ],
    }


async def change(db, random, key):
    match random.randrange(6):
        case 0:
            await db.delete(key)
        case 1:
            await db.put(key, random.choice([b"", b"value"]))
        case 2:
            await db.call(lease, key, b"leased", DAY_MS)
        case 3:
            await db.call(edit, key, bytes(4), None)
        case _:
            await db.call(edit, key, random.choice([b"", bytes(4), b"\xff"]), random.choice([b"", b"1"]))


@pytest.mark.parametrize(("page_rows", "block_rows"), [(1, 1), (2, 3), (3, 2), (1000, 1000)])
@simulated
async def test_each_link_of_a_chain_restores_all_state(fleet, tmp_path, monkeypatch, page_rows, block_rows):
    monkeypatch.setattr(pages, "PAGE_ROWS", page_rows)
    monkeypatch.setattr(stream, "BLOCK_ROWS", block_rows)
    db = (await fleet.start(1, [b"g", b"p"], functions=ALL))[0].server
    random, base, repeats, issued = Random(page_rows), None, {}, {}
    steps = [("split", b"g\0"), ("merge", b"g"), None, ("split", b"\xff"), ("merge", b"p"), "clear"]
    for number, step in enumerate(steps):
        await db.cluster.configure(idempotency_s=1)
        for key in random.sample(KEYS, 3):
            issued[key] = db.now_ms()
            await db.call(push, key, b"old", idempotency_key=uuid7(issued[key]))
        await trio.sleep(4)  # their rows expire, and leave only the horizon
        await db.cluster.configure(idempotency_s=3600)
        for key in (b"g", b"p", random.choice(KEYS)):
            repeats[once := str(len(repeats))] = [(push, key, b"1"), (push, random.choice(KEYS), b"2")]
            await db.batch(repeats[once], idempotency_key=once)
        if step == "clear":
            await db.clear()
        elif step:
            await reshape(getattr(db.cluster, step[0]), step[1])
        for key in random.choices(KEYS, k=12):
            await change(db, random, key)
        await db.backup(folder := tmp_path / str(number), base=base)
        base, before = folder, await answers(db, repeats, issued)
        assert {*before["horizons"]} == {IdempotencyError, Abort}

        new, copy = await restore(fleet, folder)
        assert await answers(copy, repeats, issued) == before
        new.epoch_s += DAY_MS / 1000
        await trio.sleep(3)
        assert await copy.count() == before["count"] - sum(bool(each[2]) for each in before["items"].values())
        new.hosts[0].stop(power_lost=False)


@pytest.mark.parametrize("incremental", [False, True])
@pytest.mark.parametrize("busy", ACCOUNTS)
@pytest.mark.parametrize("merged", [False, True])
@simulated
async def test_versions_and_time_do_not_go_back(fleet, tmp_path, incremental, merged, busy):
    db = (await fleet.start(1, [b"g"], functions=ALL))[0].server
    for _ in range(30):  # the mark of one range gets ahead
        await db.put(busy, b"old")
    await db.backup(tmp_path / "full")
    await db.put(b"g", b"the first entry after the backup")
    await db.put(b"a", b"in the other range")
    if merged:
        await reshape(db.cluster.merge, b"g")
    await db.backup(tmp_path / "base", base=tmp_path / "full")
    outdated = [await db.watch(b"g"), await db.watch(b"missing")]
    await db.put(b"missing", b"created")
    now_ms = await db.call(clock, b"g")
    await db.put(b"g", b"last")
    current = await db.watch(b"g")
    await db.backup(tmp_path / "saved", base=tmp_path / "base" if incremental else None)

    new, copy = await restore(fleet, tmp_path / "saved")
    assert [each async for each in copy.scan()] == [each async for each in db.scan()]
    new.epoch_s += now_ms / 1000 - 1 - new.time()
    for seen in outdated:
        with pytest.raises(Conflict):
            await copy.batch([], watch=[seen])
    assert await copy.batch([(clock, b"g"), (push, b"g", b"")], watch=[current]) == [now_ms, 1]
    assert (await copy.watch(b"g")).version > current.version


@simulated
async def test_a_base_with_other_values_under_the_same_versions_is_refused(fleet, tmp_path):
    fleets = fleet, Fleet(fleet.world, fleet.nursery)
    one, other = [(await each.start(1))[0].server for each in fleets]
    for _ in range(5):
        await one.put(b"a", b"1")
    await one.backup(tmp_path / "base")
    await other.put(b"a", b"2")
    with pytest.raises(BackupFailed, match="Take a full backup"):
        await other.backup(tmp_path / "saved", base=tmp_path / "base")


class Trap:
    """Awaits `action()` before or after the request with the number `at`."""

    at, count = -1, 0

    def arm(self, at, is_after, action):
        self.at, self.is_after, self.action, self.count, self.sprung = at, is_after, action, 0, False

    async def __call__(self, send):
        self.count += 1
        if self.count != self.at:
            return await send()
        self.sprung, action = True, self.action
        if not self.is_after:
            await action()
            return await send()
        reply = await send()
        await action()
        return reply


async def three_hosts(fleet):
    """The second and third have one account each."""
    first, *others = await fleet.start(3, ACCOUNTS[1:], functions=ALL)
    for group, host in enumerate(others, 1):
        await fleet.place(group, host)
    await first.server.batch([(add, key, 0) for key in ACCOUNTS])
    return first, *others


def balances(folder):
    found = restored(folder)
    return [int(found[key]) for key in ACCOUNTS]


@pytest.mark.parametrize("fault", ["lost", "hangs", "writes", "reshaped", "restart", "cancelled"])
@pytest.mark.parametrize("link", ["from the client", "between hosts"])
@simulated
async def test_a_fault_at_any_step_gives_a_correct_backup_or_none(fleet, tmp_path, monkeypatch, link, fault):
    async def write():
        for key in (b"a", b"g", b"a"):
            history.append([*history[-1]])
            history[-1][ACCOUNTS.index(key)] += 1
            await db.call(add, key, 1)

    async def act():
        match fault:
            case "lost":
                raise (OutcomeUnknown if trap.is_after else HostUnreachable)("injected")
            case "hangs":
                await trio.sleep(5)
                raise OutcomeUnknown("injected")
            case "writes":
                await trio.sleep(0.05)  # the other hosts answer first
                await write()
            case "reshaped":
                with trio.CancelScope(shield=True):
                    await reshape(next(changes), b"a")
            case "restart":
                third.stop(power_lost=True)
                fleet.world.after(0.1, third.restart)
            case "cancelled":
                scope.cancel()

    def request(body):
        return trap(lambda: db.serve_backup(body)) if link == "from the client" else db.serve_backup(body)

    monkeypatch.setattr(pages, "PAGE_ROWS", 1)
    first, _, third = await three_hosts(fleet)
    db, trap, history, base = first.server, Trap(), [[0, 0]], None
    await db.put(b"z", b"on a second page")
    if link == "between hosts":
        intercept(first, "ranges-backup", trap)
    pause_s, changes = 0 if fault == "writes" else 20, cycle([db.cluster.split, db.cluster.merge])
    for step in count(2):
        trap.arm(*divmod(step, 2), act)
        folder, history, result = tmp_path / str(step), history[-1:], None
        with trio.CancelScope() as scope:
            result = await outcome_of(write_backup(request, folder, base=base, pause_s=pause_s))
        await trio.sleep(2 if fault == "restart" else 0.3)
        if result is None or isinstance(result, Exception):
            assert not (folder / "manifest.json").exists()
            if fault == "restart":
                assert isinstance(result, (BackupFailed, NoLeader))
            elif link == "between hosts" and fault in ("hangs", "reshaped"):  # the first round took too long
                assert (type(result), trap.at <= len(fleet.hosts)) == (NoLeader, True)
            elif fault != "cancelled":
                assert (link, trap.at, str(result)) == ("from the client", 1, "injected")
        else:
            found, base = restored(folder), folder if step % 3 else None
            assert [int(found.pop(key)) for key in ACCOUNTS] in history
            assert found == {b"z": b"on a second page"}
        with trio.fail_after(3):
            await write()
            for host in fleet.hosts:
                await host.server.call(add, b"a", 0)
        if not trap.sprung:
            break
    assert trap.at > 5


@simulated
async def test_writers_resume_before_the_copy_and_without_the_coordinator(fleet, tmp_path):
    async def write():
        for host in others:
            await host.server.call(add, b"a", 1)

    async def disconnect(send):
        if next(calls) >= 2 * len(fleet.hosts):
            await trio.sleep_forever()
        return await send()

    first, *others = await three_hosts(fleet)
    db, trap, calls = first.server, Trap(), count()
    trap.arm(1, True, write)
    with trio.fail_after(1):
        await write_backup(lambda body: trap(lambda: db.serve_backup(body)), tmp_path / "a", pause_s=5)
    assert balances(tmp_path / "a") == [0, 0]
    await trio.sleep(1)
    intercept(first, "ranges-backup", disconnect)  # after the round that pauses
    start = trio.current_time()
    with trio.move_on_after(1):
        await db.backup(tmp_path / "b", pause_s=5)
    await write()
    assert 5 <= trio.current_time() - start < 6


@simulated
async def test_requests_that_arrive_late_do_not_move_the_pins(fleet, tmp_path):
    def record(send):
        sent.append(send)
        return send()

    async def write_and_repeat():
        for key in ACCOUNTS:
            await db.call(add, key, 1)
        for send in [*sent]:
            await send()

    first, *_ = await three_hosts(fleet)
    db, trap, sent = first.server, Trap(), []
    intercept(first, "ranges-backup", record)
    trap.arm(1, True, write_and_repeat)
    await write_backup(lambda body: trap(lambda: db.serve_backup(body)), tmp_path)
    assert balances(tmp_path) == [0, 0]


@simulated
async def test_a_slow_copy_keeps_its_pins_and_a_lost_host_fails_it(fleet, tmp_path):
    def request(body):
        return trap(lambda: db.serve_backup(body))

    async def kill():
        third.stop(power_lost=False)

    first, _, third = await three_hosts(fleet)
    db, trap = first.server, Trap()
    trap.arm(2, False, trio.sleep_forever)  # the read is repeated after more than a lease
    await write_backup(request, tmp_path / "slow")
    assert balances(tmp_path / "slow") == [0, 0]
    trap.arm(1, True, kill)
    with pytest.raises(BackupFailed, match="lost the host"):
        await write_backup(request, tmp_path / "lost")
    with pytest.raises(NoLeader):
        await db.backup(tmp_path / "lost")
    assert not (tmp_path / "lost/manifest.json").exists()


@pytest.mark.parametrize("dies", [False, True])
@simulated
async def test_a_transaction_that_stops_at_any_step_is_saved_whole_or_not_at_all(fleet, tmp_path, dies):
    first, second, _ = await three_hosts(fleet)
    for step in count(2):
        intercept(first, "cluster-at", trap := Trap())
        trap.arm(*divmod(step, 2), partial(trio.sleep, 1))
        first.tasks.start_soon(first.server.batch, [(add, key, 1) for key in ACCOUNTS])
        await trio.sleep(0.1)
        if not trap.sprung:
            break
        if dies:
            first.stop(power_lost=False)
            fleet.world.after(0.1, first.restart)
        await second.server.backup(tmp_path / str(step))
        left, right = balances(tmp_path / str(step))
        assert left == right
        await trio.sleep(3)
    assert trap.at > 3


@simulated
async def test_a_deposed_leader_does_not_supply_its_old_state(fleet, tmp_path):
    hosts = await fleet.start(3)
    await fleet.place(1, *hosts)
    await hosts[0].server.put(b"a", b"old")
    old, *others = sorted(hosts, key=lambda each: each.address != each.node.host.group(1).leader.address)
    fleet.network.block([pair for other in others for pair in ((old, other), (other, old))])
    old.pause(60)  # its Raft timers stop, so it does not step down
    await until(lambda: others[0].node.host.is_silent(old.address))
    await trio.sleep(3)
    await others[0].server.put(b"a", b"new")
    with trio.move_on_after(10):
        await outcome_of(old.server.backup(tmp_path / "saved"))
    assert not (tmp_path / "saved/manifest.json").exists()
