"""Small batches without a task have the outcomes of those with one, wherever they stop."""

from itertools import count, product

import pytest
import trio

from multiraft.engine.groups.group import Group
from multiraft.engine.groups.later import Later
from multiraft.errors import OutcomeUnknown
from multiraft.ranges.model import commands
from multiraft.ranges.requests.proposer import Proposer
from multiraft.ranges.transactions import coordinator
from multiraft.ranges.transactions.attempt import Attempt
from tests.ranges import test_errors_injected as injected
from tests.ranges.hosts import one_host
from tests.ranges.simulated_cluster import outcome_of
from tests.sim import database_scenes as scenes
from tests.sim.database_clients import add
from tests.sim.database_mutants import SCRIPTED
from tests.sim.database_scenes import DROPPED_S, A, B
from tests.sim.database_short import use_short_attempts
from tests.sim.database_stage import play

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
