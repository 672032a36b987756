"""Stamps, locks and tenants of every release, as recorded by record_receipts.py, mean what they meant."""

import shutil

import cbor2
import pytest

from multiraft import MultiraftError
from multiraft.cluster import NoSuchRange
from multiraft.ranges import WatchConflict
from tests.formats.record_database import NOW_S, open_at
from tests.formats.record_receipts import (
    LOCK_S,
    LONG,
    MACHINES,
    PHASES,
    exchange,
    open_tenants,
    order,
    read_store,
)
from tests.formats.test_releases import WITH_STAMPS, extract

pytestmark = pytest.mark.slow


@pytest.fixture(params=WITH_STAMPS)
def release(request):
    return request.param


@pytest.fixture
def folder(release, tmp_path):
    extract(release, tmp_path)
    return tmp_path / "receipts"


@pytest.fixture
def then(folder):
    return cbor2.loads((folder / "answers.cbor").read_bytes())


@pytest.mark.parametrize("source", ["rocksdb", "snapshots"])
async def test_late_copies_of_stamped_writes_change_nothing(folder, then, source):
    if source == "snapshots":
        shutil.rmtree(folder / "store/kv")
        (folder / "store/kv").mkdir()
    for _ in range(2):
        async with open_at(NOW_S + 1, folder / "store") as (served, db):
            assert await exchange(served, then["messages"]) == then["replies"]
            assert await read_store(db) == then["store"]


async def test_a_held_lock_stays_held_and_is_fenced_once_it_is_taken_over(folder, then):
    async with open_at(NOW_S + 1, folder / "store") as (_, db):
        fences = {name: await db.watch(name) for name in then["locks"]}
        assert {name: seen.version for name, seen in fences.items()} == then["locks"]
        assert len([key async for key, _ in db.scan(b"lock", b"locl")]) == 2 * len(fences)
    async with open_at(NOW_S + LOCK_S + 1, folder / "store") as (_, db):
        for name, seen in fences.items():
            async with db.lock(name, ttl=60) as lock:
                assert lock.token > then["locks"][name]
                with pytest.raises(WatchConflict):
                    await db.put(b"fenced", b"", watch=[seen])


@pytest.mark.parametrize("kind", MACHINES)
async def test_tenants_keep_their_receipts_and_dropped_ranges(folder, then, kind):
    for _ in range(2):
        async with open_tenants(folder / kind, kind) as cluster:
            assert [await order(cluster, phase) for phase in PHASES] == then[kind]
            assert await cluster.query(b"acme", None) == [phase.encode() for phase in PHASES]
            with pytest.raises(MultiraftError, match="different data"):
                await cluster.propose(b"zeta", b"other", idempotency_key=PHASES[0])
            with pytest.raises(NoSuchRange):
                await cluster.query(b"gone", None)


def test_the_answers_show_each_kind_of_state(release, folder, then):
    refused, barred = ["Abort", [["short", -1]]], ["OutcomeUnknown", None]
    assert then["replies"] == [refused, [None, []], barred, barred, [None, [1100]], [None, [11_100, 1]]] * 2
    items = then["store"]["items"]
    assert items[b"tags"] == b"++"
    assert items[b"long-logged"].decode() == f"{LONG[:2000]}x{LONG[2001:]}end"
    log = b"".join(path.read_bytes() for path in folder.glob("store/wal/*.wal"))
    assert b"end" in log
    is_splice = f"{LONG[-8:]}end".encode() not in log
    assert is_splice == (release == "ca5d11cc"), "only 0.3 logs the APPEND as a splice"
