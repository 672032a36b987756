"""`check_database` passes a correct application, and finds mistakes with a seed that replays them."""

import re
import uuid

import pytest
import trio

from multiraft.ranges import Abort, function
from multiraft.testing import check_database
from tests.ranges.hosts import add, listed, push

pytestmark = [pytest.mark.slow, pytest.mark.full]

ACCOUNTS = [b"account %d" % n for n in range(6)]


@function("stamp")
def stamp(item):
    item.value = uuid.uuid4().bytes
    return item.value


async def deposit(db):
    await db.batch([(add, account, 1000) for account in ACCOUNTS])


async def audit(db):
    assert sum([int(await db.get(account)) for account in ACCOUNTS]) == 6000, "money was lost"


def test_a_correct_application_passes_and_meets_every_fault():
    async def transfer(db, random):
        (source, target), amount = random.sample(ACCOUNTS, 2), random.randrange(700)
        await db.batch([(add, source, -amount), (add, target, amount), (push, source, target)])

    report = check_database([add, push, listed], transfer, setup=deposit, verify=audit, seeds=3)
    assert report.faults.keys() == {"crash", "partition", "split", "merge"}
    assert report.outcomes.keys() >= {"completed", "interrupted", "Abort"}
    assert report.outcomes["completed"] > 50
    assert report.calls.keys() == {"add", "push"}


def test_a_transfer_that_is_not_atomic_is_found_and_replays_exactly():
    async def transfer(db, random):
        await db.call(add, random.choice(ACCOUNTS), -1)
        await db.call(add, random.choice(ACCOUNTS), 1)

    with pytest.raises(AssertionError, match=r"verify failed.*money was lost") as first:
        check_database([add], transfer, setup=deposit, verify=audit, seeds=range(7, 12))
    seed = int(re.search(r"seeds=\[(\d+)\]", str(first.value))[1])
    with pytest.raises(AssertionError) as again:
        check_database([add], transfer, setup=deposit, verify=audit, seeds=[seed])
    assert str(again.value) == str(first.value)


def test_a_function_may_use_random_numbers():
    async def issue(db, random):
        key = random.randbytes(8)
        assert await db.call(stamp, key) == await db.get(key)

    assert check_database([stamp], issue, seeds=1, seconds=2).calls["stamp"]


async def refuses(*_):
    raise Abort


@pytest.mark.parametrize(
    ("workload", "message"),
    [
        (lambda *_: trio.Event().wait(), "workload failed: TimeoutError"),
        (lambda db, _: db.call(add, b"k", "text"), "workload failed: FunctionFailed"),
        (lambda db, _: db.call(push, b"k"), "workload failed: UnknownFunction"),
        (refuses, "no call of the workload completed"),
    ],
)
def test_a_workload_that_tests_nothing_fails(workload, message):
    with pytest.raises(AssertionError, match=message):
        check_database([add], workload, seeds=1, seconds=0.2)


async def test_misuse_is_explained():
    with pytest.raises(ValueError, match="at least one seed"):
        check_database([], refuses, seeds=0)
    with pytest.raises(TypeError, match="not async"):
        check_database([], refuses)
