"""Small batches without a task have the outcomes of those with one, wherever they stop."""

from itertools import count, product

import pytest
import trio
import trio.testing

from multiraft.engine.groups.group import Group
from multiraft.engine.groups.later import Later
from multiraft.errors import HostClosed, OutcomeUnknown
from multiraft.ranges.model import commands
from multiraft.ranges.requests.proposer import PROPOSE, QUEUE, Proposer
from multiraft.ranges.transactions import coordinator
from multiraft.ranges.transactions.attempt import Attempt
from multiraft.ranges.transactions.latches import LEASE_S, Holder, Latches
from multiraft.ranges.transactions.short import REPEATS_MAX
from tests.ranges import test_errors_injected as injected
from tests.ranges.hosts import one_host
from tests.ranges.simulated_cluster import outcome_of
from tests.sim import database_scenes as scenes
from tests.sim.database_clients import add
from tests.sim.database_mutants import SCRIPTED
from tests.sim.database_scenes import DROPPED_S, A, B
from tests.sim.database_short import use_short_attempts
from tests.sim.database_stage import Held, play

pytestmark = pytest.mark.slow

SCENES = {(scene.func, *scene.keywords.values()): scene for _, _, scene in SCRIPTED}.values()


@pytest.fixture
def always(monkeypatch):
    monkeypatch.setattr(coordinator, "SHORT_FROM", 0)


def assert_nothing_is_left(stage):
    local = stage.db._local
    assert stage._resolved()
    assert not local.recovery.running
    assert not local.coordinator._latches.holders
    assert not local.coordinator._shorts.active
    assert not local.coordinator._shorts.waiting
    assert not local.coordinator._latches.lapsed
    assert not local.coordinator._latches.table.queues
    assert not local.coordinator._latches.table.held
    assert local.sender.host._scheduler.admission.running == 0


def test_concurrent_transfers_need_no_other_attempt():
    async def scene(stage):
        await stage.db.put(A, b"")
        stage.patch.delattr(Attempt, "__enter__")
        results = [Later() for _ in range(coordinator.SHORT_FROM)]
        for n, result in enumerate(results):
            stage.db.pipeline().batch([(add, B + b"%d" % n, n), (add, A + b"%d" % n, 9)], result)
        assert [await each for each in results] == [[n, 9] for n in range(len(results))]
        assert stage.db._local.coordinator.commits == len(results)
        await trio.sleep(DROPPED_S)
        assert_nothing_is_left(stage)

    play(scene)


@pytest.mark.parametrize("scene", SCENES, ids=lambda scene: scene.func.__name__)
def test_the_rules_of_the_commit_protocol_hold(scene):
    async def short(stage):
        use_short_attempts(stage.patch, stage)
        await scene(stage)

    play(short)


@pytest.mark.usefixtures("always")
@pytest.mark.parametrize("name", ["three ranges", "once", "descending batch"])
def test_the_outcome_tells_whether_it_was_applied(monkeypatch, name):
    monkeypatch.setitem(injected.WRITES, "once", injected.Counters(injected.batch, A, B, once=True))
    injected.test_the_outcome_of_a_write_tells_whether_it_was_applied(name)


@pytest.mark.usefixtures("always")
def test_it_can_rewind_its_range():
    injected.test_a_write_that_has_to_rewind_its_range_is_applied_once("three ranges")


@pytest.mark.usefixtures("always")
def test_an_exception_leaves_no_lock_and_no_half():
    async def scene(stage):
        def start(*arguments):
            is_due = next(steps) == step
            if after or not is_due:
                real(*arguments)
            if is_due:
                raise TypeError("injected")

        real, keys, unexpected = Proposer.start, (A, B, injected.HOME), []
        stage.patch.setattr("multiraft.engine.host.unexpected.log_unexpected", unexpected.append)
        stage.patch.setattr(Proposer, "start", start)
        for step, after in product(range(5), (False, True)):
            await stage.db.clear()
            steps = count()
            outcome = await outcome_of(stage.db.batch([(add, key, 1) for key in keys]))
            await scenes.recovery(stage)
            assert_nothing_is_left(stage)
            assert isinstance(outcome, OutcomeUnknown) == (step >= 2)  # two Prepares come first
            assert {*await stage.db.get_many(keys)} == {b"1" if (step, after) > (2, False) else None}
            assert unexpected.pop().args == ("injected",)

    injected.play_quickly(scene)


@pytest.mark.usefixtures("always")
async def test_a_commit_without_a_reply_is_unknown_when_the_database_closes(tmp_path, monkeypatch):
    def withhold_reply(group, data, waiter):
        start(group, data, waiter if isinstance(commands.decode(data), commands.Prepare) else applied)

    async with one_host(tmp_path) as db:
        start, applied = Group.start_proposal, Later()
        await db.put(A, b"0")
        monkeypatch.setattr(Group, "start_proposal", withhold_reply)
        db.pipeline().put_many([(injected.HOME, b"1"), (B, b"1")], result := Later())
        await applied
        assert db._local.coordinator._shorts.active
    with pytest.raises(OutcomeUnknown):
        await result


# --- steps that meet a lock -----------------------------------------------------------------------

C = b"\x90"
"""In another range than A and B."""
MEETS_B = pytest.mark.parametrize(
    ("kind", "keys"), [(commands.Prepare, (C, B)), (commands.Write, (B, C))], ids=["prepare", "commit"]
)


async def set_up(stage, *, latches):
    """The first key of a batch is its anchor. Without latches, batches meet as those of two hosts do."""
    await stage.db.put(A, b"0")
    use_short_attempts(stage.patch, stage)
    stage.patch.setattr(coordinator.Coordinator, "_anchor_for", lambda _, calls, _token: calls[0][1])
    if not latches:
        stage.patch.setattr(coordinator.Coordinator, "_modes", lambda *_: {})


def increment(stage, keys):
    return stage.start(stage.db.batch, [(add, key, 1) for key in keys])


class Steps:
    """The later entries of one kind for one key, with their verbs. Number `held_at` is held."""

    def __init__(self, stage, kind, key, held_at=None):
        def matches(_proposer, at, verb, arguments):
            if at != key or type(entry := commands.decode(arguments[1])) is not kind:
                return False
            if kind is commands.Write and not entry.requests:  # it only drops records
                return False
            self.verbs.append(verb)
            self.id = entry.id
            return len(self.verbs) == held_at

        self.verbs = []
        self.held = Held(stage.patch, Proposer, "send", matches)


async def lock_b(stage):
    """Returns the held Commit of a batch that has locked B, and its result."""
    commit = Steps(stage, commands.Write, A, held_at=1).held
    result = increment(stage, (A, B))
    await commit.reached.wait()
    return commit, result


async def repeat_after_unlock(stage, kind, keys):
    """Returns the steps of a batch that B's lock has refused twice, held at the third, and its result."""
    await set_up(stage, latches=False)
    commit, first = await lock_b(stage)
    steps, second = Steps(stage, kind, B, held_at=3), increment(stage, keys)
    await steps.held.reached.wait()
    commit.release()
    assert await first == [1, 1]
    assert await stage.db.get(B) == b"1"
    return steps, second


async def assert_counters(stage, *values):
    assert [int(each or 0) for each in await stage.db.get_many([A, B, C])] == [*values]
    await scenes.recovery(stage)
    assert_nothing_is_left(stage)


@MEETS_B
def test_a_step_that_meets_a_lock_succeeds_without_another_attempt(kind, keys):
    async def scene(stage):
        stage.patch.delattr(Attempt, "__enter__")
        steps, result = await repeat_after_unlock(stage, kind, keys)
        steps.held.release()
        assert dict(zip(keys, await result, strict=True)) == {B: 2, C: 1}
        await assert_counters(stage, 1, 2, 1)

    play(scene)


@MEETS_B
def test_a_step_that_outlasts_its_repeats_queues_at_the_leader(kind, keys):
    async def scene(stage):
        await set_up(stage, latches=False)
        commit, first = await lock_b(stage)
        steps, second = Steps(stage, kind, B), increment(stage, keys)
        await trio.sleep(2)
        assert steps.verbs == [PROPOSE] * (1 + REPEATS_MAX) + [QUEUE]
        commit.release()
        assert await first == [1, 1]
        assert dict(zip(keys, await second, strict=True)) == {B: 2, C: 1}
        await assert_counters(stage, 1, 2, 1)

    play(scene)


@MEETS_B
@pytest.mark.parametrize("is_delivered", [False, True])
def test_a_repeat_without_a_reply_is_applied_once(kind, keys, is_delivered):
    async def scene(stage):
        steps, result = await repeat_after_unlock(stage, kind, keys)
        if is_delivered:
            await steps.held.deliver()
        steps.held.disconnect()
        assert dict(zip(keys, await result, strict=True)) == {B: 2, C: 1}
        if not is_delivered:  # it arrives after all
            await steps.held.deliver()
            await scenes.recovery(stage)
        await assert_counters(stage, 1, 2, 1)

    play(scene)


def test_a_commit_is_not_repeated_past_an_abort():
    async def scene(stage):
        steps, result = await repeat_after_unlock(stage, commands.Write, (B, C))
        await stage.db._local.recovery.recover(B, steps.id, [(C, C + b"\0")])
        steps.held.release()
        assert await result == [2, 1]
        assert stage.db._local.coordinator.conflicts == 1
        await assert_counters(stage, 1, 2, 1)

    play(scene)


@pytest.mark.parametrize("is_sent", [False, True])
def test_an_exception_at_a_repeated_commit_tells_whether_it_may_be_applied(is_sent):
    async def scene(stage):
        def fail(*arguments, **options):
            if is_sent:
                real(*arguments, **options)
            stage.patch.setattr(Proposer, name, real)
            raise TypeError("injected")

        async def send(*arguments, **options):
            """The refusal arrives only when the lock has gone."""
            stage.patch.setattr(Proposer, "send", real_send)
            refusal = await real_send(*arguments, **options)
            commit.release()
            await first
            await stage.db.get(B)
            stage.patch.setattr(Proposer, name, fail)
            return refusal

        await set_up(stage, latches=False)
        stage.patch.setattr("multiraft.engine.host.unexpected.log_unexpected", lambda _: None)
        name = "start" if is_sent else "write_entry"
        commit, first = await lock_b(stage)
        prepare = Steps(stage, commands.Prepare, C, held_at=1).held
        result = increment(stage, (B, C))
        await prepare.reached.wait()
        real, real_send = getattr(Proposer, name), Proposer.send
        stage.patch.setattr(Proposer, "send", send)
        prepare.release()
        assert issubclass(await result, OutcomeUnknown) == is_sent
        await scenes.recovery(stage)
        await assert_counters(stage, 1, 1 + is_sent, is_sent)

    play(scene)


def test_a_deadlock_of_two_short_attempts_ends():
    async def scene(stage):
        await set_up(stage, latches=False)
        commit, first = await lock_b(stage)
        other, second = Steps(stage, commands.Write, B, held_at=1).held, increment(stage, (B, A))
        await other.reached.wait()
        commit.release()
        other.release()
        with trio.fail_after(2):  # long before any lock counts as abandoned
            assert [await first, await second] == [[1, 1], [2, 2]]  # the older one wins
        assert stage.db._local.coordinator.conflicts == 1
        await assert_counters(stage, 2, 2, 0)

    play(scene)


# --- the first waiter for a latch -----------------------------------------------------------------


async def wait_for_b(stage, start=increment):
    """Returns a held Commit and its result, and what `start` returns for a batch that waits for its latch."""
    await set_up(stage, latches=True)
    commit, first = await lock_b(stage)
    second = start(stage, (C, B))
    await trio.sleep(LEASE_S / 10)
    assert len(stage.db._local.coordinator._shorts.waiting) == 1
    return commit, first, second


def test_the_first_waiter_for_a_latch_needs_no_task():
    async def scene(stage):
        stage.patch.delattr(Attempt, "__enter__")
        commit, first, second = await wait_for_b(stage)
        commit.release()
        assert [await first, await second] == [[1, 1], [1, 2]]
        await assert_counters(stage, 1, 2, 1)

    play(scene)


def test_later_waiters_take_tasks_and_keep_their_order():
    async def scene(stage):
        commit, first, second = await wait_for_b(stage)
        third = increment(stage, (A, B))
        await trio.sleep(LEASE_S / 10)
        assert len(stage.db._local.coordinator._shorts.waiting) == 1
        commit.release()
        assert [await first, await second, await third] == [[1, 1], [1, 2], [2, 3]]
        await assert_counters(stage, 2, 3, 1)

    play(scene)


def test_a_waiter_whose_key_has_become_contended_goes_on_in_a_task_before_later_ones():
    async def scene(stage):
        commit, first, second = await wait_for_b(stage)
        stage.db._local.coordinator._latches.note_contended([B])
        third = increment(stage, (A, B))
        await trio.sleep(LEASE_S / 10)
        commit.release()
        assert [await first, await second, await third] == [[1, 1], [1, 2], [2, 3]]
        await assert_counters(stage, 2, 3, 1)

    play(scene)


@pytest.mark.usefixtures("always")
def test_a_key_that_ceases_to_be_contended_while_a_batch_starts_keeps_no_latch():
    """A real clock goes on between two looks at it."""

    async def scene(stage):
        await stage.db.put(A, b"0")
        answers = iter([True])
        stage.patch.setattr(Latches, "is_contended", lambda *_: next(answers, False))
        assert await increment(stage, (A, B)) == [1, 1]
        assert await increment(stage, (A, B)) == [2, 2]
        await trio.sleep(DROPPED_S)
        assert_nothing_is_left(stage)

    play(scene)


def test_a_waiter_whose_caller_has_left_sends_nothing():
    async def scene(stage):
        async def call(keys):
            with caller:
                await stage.db.batch([(add, key, 1) for key in keys])

        caller = trio.CancelScope()
        commit, first, second = await wait_for_b(stage, lambda _, keys: stage.start(call, keys))
        steps = Steps(stage, commands.Prepare, B)
        caller.cancel()
        await second
        commit.release()
        assert await first == [1, 1]
        await assert_counters(stage, 1, 1, 0)
        assert not steps.verbs

    play(scene)


def test_a_waiter_goes_on_when_the_holder_has_outlasted_its_lease():
    async def scene(stage):
        commit, first, second = await wait_for_b(stage)
        assert await second == [1, 1]  # at last it aborts the holder
        commit.release()
        assert await first == [1, 2]
        await assert_counters(stage, 1, 2, 1)

    play(scene)


@pytest.mark.usefixtures("always")
async def test_a_waiter_fails_when_the_database_closes(tmp_path):
    async with one_host(tmp_path) as db:
        await db.put(A, b"0")
        latches, shorts = db._local.coordinator._latches, db._local.coordinator._shorts
        latches.lease_s = 60.0
        assert Holder(latches, b"").try_acquire({B: True})
        db.pipeline().put_many([(injected.HOME, b"1"), (B, b"1")], result := Later())
        await trio.testing.wait_all_tasks_blocked()
        assert shorts.waiting
    with pytest.raises(HostClosed):
        await result
    assert not shorts.waiting
    assert not shorts.active
