"""The interleavings for which docs/spec/Commit.tla needs its rules. Each checks only what clients see."""

from functools import partial

import cbor2
import trio

from multiraft.engine.groups.later import Later
from multiraft.errors import OutcomeUnknown
from multiraft.ranges.backup.copy import write_backup
from multiraft.ranges.backup.cut import Backups
from multiraft.ranges.model.commands import PREPARE, RESOLVE, WRITE
from multiraft.ranges.requests.queue import ABORT_S
from multiraft.ranges.transactions import coordinator
from multiraft.ranges.transactions.work import Work
from multiraft.ranges.upkeep.housekeeping import ABANDONED_S, INTERVAL_S
from tests.sim.database_backups import backups
from tests.sim.database_clients import add
from tests.sim.database_stage import expect

A, B = b"\x70", b"\xd0"
"""`split` and `merge` give A to another range. B is always in a different one."""
BESIDE_A = b"\x50"
DROPPED_S = 3 * INTERVAL_S
"""By then a coordinator has dropped its receipt."""


async def split(stage):
    await stage.db.cluster.split(b"\x60")


async def merge(stage):
    await stage.db.cluster.merge(b"\x40")


async def recovery(_):
    await trio.sleep(ABANDONED_S + DROPPED_S)


async def nothing(_):
    pass


async def increment_until(stage, kind, keys=(A, B), **options):
    """The first key is the anchor."""
    return await stage.start_until(kind, stage.db.batch, [(add, key, 1) for key in keys], **options)


async def expect_applied_once(stage, result, keys=(A, B)):
    expect("the result", await result, [1] * len(keys))
    expect("the counters", [await stage.db.get(key) for key in keys], [b"1"] * len(keys))


# --- exactly once ---------------------------------------------------------------------------------


async def commit_arrives_after_its_retry(stage, after_expiry=None):
    commit, result = await increment_until(stage, WRITE)
    commit.disconnect()
    await trio.sleep(DROPPED_S)
    if after_expiry:
        await stage.expire(commit)
        await after_expiry(stage)
    await commit.deliver()
    await expect_applied_once(stage, result)


async def reply_is_lost(stage, meanwhile):
    commit, result = await increment_until(stage, WRITE)
    await commit.deliver()
    await meanwhile(stage)
    commit.disconnect()
    await expect_applied_once(stage, result)


async def receipt_expires_before_settle(stage):
    commit, result = await increment_until(stage, WRITE)
    await commit.deliver()
    await recovery(stage)
    await stage.expire(commit)
    commit.disconnect()
    expect("result and counter", (await result, await stage.db.get(A)), (OutcomeUnknown, b"1"))


async def prepare_arrives_after_resolve(stage):
    prepare, result = await increment_until(stage, PREPARE)
    prepare.disconnect()
    await result
    await stage.hold(WRITE).reached.wait()  # the entry that drops the commit record
    await prepare.deliver()
    await expect_applied_once(stage, result)


async def repeat_overtakes_the_request(stage):
    prepare, result = await increment_until(stage, PREPARE, idempotency_key="once")
    await stage.db.batch([(add, A, 1), (add, B, 1)], idempotency_key="once")
    prepare.release()
    await expect_applied_once(stage, result)


# --- recovery -------------------------------------------------------------------------------------


async def coordinator_stalls_before_commit(stage):
    commit, result = await increment_until(stage, WRITE)
    expect("an uncommitted counter", await stage.db.get(B), None)
    commit.release()
    await expect_applied_once(stage, result)


async def coordinator_stalls_before_resolve(stage):
    commit, result = await increment_until(stage, WRITE)
    stage.hold(RESOLVE)
    commit.release()
    await trio.sleep(DROPPED_S)
    await stage.expire(commit)
    await expect_applied_once(stage, result)


async def coordinator_crashes(stage):
    await increment_until(stage, WRITE)
    await stage.crash()
    await expect_applied_once(stage, stage.start(stage.db.batch, [(add, A, 1), (add, B, 1)]))


async def range_splits_before_resolve(stage):
    resolve, result = await increment_until(stage, RESOLVE, keys := (B, BESIDE_A, A))
    await split(stage)
    resolve.release()
    await trio.sleep(DROPPED_S)
    await expect_applied_once(stage, result, keys)


# --- isolation ------------------------------------------------------------------------------------


async def write_skew(stage, scan=False, meanwhile=nothing):
    """Each of two transactions creates its key if the other's is missing. Both prepare, then both commit."""
    attempts = []

    async def claim(tx, mine, other):
        attempts.append(mine)
        if not await (tx.scan(other, other + b"!") if scan else tx.get(other)):
            tx.put(mine, b"claimed")
            return True
        return False

    commit, older = await stage.start_until(WRITE, stage.db.transact, claim, B, A)
    await meanwhile(stage)
    younger = stage.start(stage.db.transact, claim, A, B)
    await trio.sleep(0.5)
    commit.release()
    with trio.move_on_after(ABORT_S / 2) as timeout:
        expect("claims", [await older, await younger], [True, False], [False, True])
    expect("deadlock", timeout.cancelled_caught, False)
    expect("attempts of the older transaction", attempts.count(B), 1)


async def scanned_key_changes(stage, value, meanwhile=nothing):
    db, attempts = stage.db, []
    for _ in range(30):  # its range's mark gets ahead of the left neighbour's
        await db.put(A, b"old")

    async def copy(tx):
        attempts.append(dict(await tx.scan(A, A + b"!")))
        if len(attempts) == 1:
            await meanwhile(stage)
            await (db.put(A, value) if value else db.delete(A))
            expect("an uncommitted copy", await db.get(B), None)
        tx.put(B, attempts[-1].get(A, b""))

    await db.transact(copy)
    expect("the copy", await db.get(B), value)


async def locking_readers_overlap(stage, scan):
    """They hold their locks at the same time, and lose no update when they write after all."""
    stage.patch.setattr(coordinator, "OPTIMISTIC_ATTEMPTS", 0)
    seen, resume = [], trio.Event()

    async def extend(tx):
        value = dict(await tx.scan(A, A + b"!")).get(A) if scan else await tx.get(A)
        seen.append(value)
        await resume.wait()
        tx.put(A, (value or b"") + b"x")

    results = [stage.start(stage.db.transact, extend) for _ in range(3)]
    await trio.sleep(1)
    expect("concurrent readers", len(seen), 3)
    resume.set()
    expect("the results", [await each for each in results], [None] * 3)
    expect("the value", await stage.db.get(A), b"xxx")


async def slow_transaction_among_writers(stage):
    attempts = []

    async def keep_writing():
        while True:
            await stage.db.call(add, A, 1)
            await trio.sleep(0.5)

    async def slow_copy(tx):
        attempts.append(await tx.get(A))
        expect("starved", len(attempts) > coordinator.OPTIMISTIC_ATTEMPTS + 3, False)
        await trio.sleep(ABORT_S + 2)
        tx.put(B, attempts[-1] or b"")

    stage.start(keep_writing)
    await stage.db.transact(slow_copy)
    expect("the copy", await stage.db.get(B), attempts[-1])


async def pipeline_meets_a_lock(stage):
    await increment_until(stage, RESOLVE, (B, A))
    pipeline = stage.db.pipeline()
    pipeline.batch([(add, A, 1), (add, BESIDE_A, 1)], blocked := Later())
    pipeline.batch([(add, BESIDE_A, 1)], behind := Later())
    expect("the results", [await blocked, await behind], [[2, 1], [2]])


async def audit_spans_a_commit(stage):
    attempts = []

    async def audit(tx):
        attempts.append(await tx.get(B))
        if len(attempts) == 1:
            await increment_until(stage, RESOLVE)
        return await tx.get(A), attempts[-1]

    expect("the audit", await stage.db.transact(audit), (None, None), (b"1", b"1"))


async def item_evades_an_audit(stage):
    """One of two keys always exists, but each is missing when it is read and when it is validated."""
    db, attempts = stage.db, []
    await db.call(add, B, 1)

    async def move(source, target):
        if len(attempts) == 1:
            await db.batch([(add, source, -1), (add, target, 1)])

    async def audit(tx):
        attempts.append(await tx.get(A))
        await move(B, A)
        found = {attempts[-1], await tx.get(B)}
        await move(A, B)
        return found

    async def read_ranges(sender, work, *arguments, **options):
        for read in work.reads:  # as if B's range were slower
            if read.key == B:
                await move(B, A)
            await real(sender, Work(reads=[read]), *arguments, **options)

    real = coordinator.read_ranges
    stage.patch.setattr(coordinator, "read_ranges", read_ranges)
    expect("the audit", await db.transact(audit), {None, b"1"})


# --- backups --------------------------------------------------------------------------------------


async def backup_between_commit_and_resolve(stage):
    resolve, _ = await increment_until(stage, RESOLVE)
    with backups(stage.db, pause_s=2) as take:
        saved = stage.start(take)
        await trio.sleep(0.1)
        resolve.release()
        expect("the backup", await saved, {A: b"1", B: b"1"})


async def writes_between_the_pins_of_two_hosts(stage):
    """In the second round, A is pinned before two writes, and B after them, as if by a slower host."""
    real, local, slower = Backups._round, stage.db._local, b"the slower host"

    async def round_(self, addresses, id_, number, _pause_s, timeout_s):
        early = await real(self, addresses, id_, number, 0, timeout_s)
        if number == 2:
            await stage.db.put(A, b"cause")
            await stage.db.put(B, b"effect")
        late = await real(self, addresses, slower, number, 0, timeout_s)
        return [*early[:-1], late[-1]]

    async def relay(body):
        method, id_, *rest = cbor2.loads(body)
        is_of_b = method == "read" and rest[2] == stage.db.cluster.router.find(B).id
        return await local.backups.serve(cbor2.dumps([method, slower if is_of_b else id_, *rest]))

    stage.patch.setattr(Backups, "_round", round_)
    stage.patch.setattr(local, "write_backup", partial(write_backup, relay))
    with backups(stage.db, pause_s=2) as take:
        expect("the backup", await take(), {}, {A: b"cause"}, {A: b"cause", B: b"effect"})


async def increment_after_a_merge_and_a_deletion(stage):
    for key in [B, *[A] * 20]:
        await stage.db.put(key, b"old")
    with backups(stage.db, pause_s=2) as take:
        await take()
        await merge(stage)
        await stage.db.put(A, b"new")
        await stage.db.delete(B)
        expect("the backup", await stage.start(take), {A: b"new"})
