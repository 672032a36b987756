"""The rules of the memory budget, without a host."""

import pytest
import trio
from trio.testing import wait_all_tasks_blocked
from werkzeug.exceptions import Unauthorized

from multiraft.admin.memory import HELD_BYTES, SMALL_BYTES, STALL_S, MemoryBudget, Pool, Reservation
from multiraft.admin.uploads import Upload
from multiraft.errors import ProposalDropped
from multiraft.kv.redis.budget import Shares
from multiraft.kv.redis.limits import Buffered
from multiraft.ranges.requests.partial_reads import PartialRead, PartialReads

MIB = 1 << 20


async def test_large_reservations_go_in_order_and_leave_space_for_ordinary_ones(nursery):
    pool, (first, huge, later) = Pool(), (Reservation() for _ in range(3))
    assert pool.try_reserve(first, 20 * MIB)
    for each, size in ((huge, 80 * MIB), (later, 5 * MIB)):
        nursery.start_soon(pool.reserve, each, size)
        await wait_all_tasks_blocked()
    assert pool.used == 20 * MIB
    pool.release(first)
    assert (huge.size, later.size) == (80 * MIB, 0)
    assert sum(pool.try_reserve(Reservation(), MIB) for _ in range(100)) == 32
    assert pool.try_reserve(Reservation(), SMALL_BYTES)
    pool.release(huge)
    assert later.size == 5 * MIB


async def test_a_request_that_gets_no_turn_is_refused(autojump_clock):  # noqa: ARG001
    memory = MemoryBudget()
    await memory.admit(Reservation(), 40 * MIB)
    with pytest.raises(ProposalDropped, match="busy"):
        await memory.admit(Reservation(), 40 * MIB)
    assert not memory.running.waiting


@pytest.mark.parametrize(("sent", "seconds"), [(0, 8), (20 * MIB, 28)])
async def test_a_large_reply_is_kept_only_while_its_client_reads(sent, seconds, autojump_clock):  # noqa: ARG001
    pool = Pool()
    stalled = Reservation(disconnect=lambda: pool.release(stalled))
    assert pool.try_reserve(stalled, 60 * MIB)
    stalled.sent = sent
    await pool.reserve(Reservation(), 60 * MIB)
    assert trio.current_time() == seconds


def test_large_holders_leave_space_but_one_alone_always_fits():
    memory = MemoryBudget()
    assert sum(memory.try_hold(8 * MIB) for _ in range(100)) == 9
    assert sum(memory.try_hold(MIB) for _ in range(100)) == 24
    assert memory.try_hold(SMALL_BYTES)
    assert MemoryBudget().try_hold(200 * MIB)


async def test_stalled_uploads_give_way_and_unauthorized_ones_hold_nothing(autojump_clock):  # noqa: ARG001
    def upload(is_authorized=True):
        made = Upload(memory, arriving, 4 * MIB, lambda: is_authorized)
        made.append(data)
        return made

    memory, arriving, data = MemoryBudget(), {}, bytes(MIB)
    (stranger := upload(False)).set_complete()
    with pytest.raises(Unauthorized):
        await stranger
    assert memory.held == 0
    stalled = [upload() for _ in range(HELD_BYTES // MIB)]
    assert upload().refused
    await trio.sleep(STALL_S)
    assert not upload().refused
    assert [each for each in stalled if each.refused] == stalled[:1]


async def test_redis_and_http_see_each_other_but_cannot_starve_each_other():
    memory, total, reply = MemoryBudget(), Buffered(requests=70 * MIB, replies=100 * MIB), Reservation()
    (shares := Shares(memory, total)).exchange()
    assert not memory.try_hold(8 * MIB)
    assert memory.try_hold(MIB)
    assert memory.replies.try_reserve(reply, MIB)
    total.requests -= 70 * MIB
    total.replies -= 100 * MIB
    shares.exchange()
    assert total == Buffered(requests=MIB, replies=MIB)
    memory.drop(MIB)
    memory.replies.release(reply)
    shares.exchange()
    assert (total, memory.held, memory.replies.used) == (Buffered(), 0, 0)


async def test_only_one_read_across_ranges_exceeds_the_limit(autojump_clock):  # noqa: ARG001
    reads, value, sizes = PartialReads(), bytes(20 * MIB), []

    async def run():
        read = PartialRead(reads)
        for _ in range(2):
            assert await read.part(lambda waiter: waiter.resolve([value])) == [value]
            await trio.sleep(1)
        sizes.append(reads.size // MIB)
        read.close()

    async with trio.open_nursery() as nursery:
        for _ in range(5):
            nursery.start_soon(run)
    assert (sizes, reads.size, reads.queue) == ([40] * 5, 0, {})


async def test_clients_that_read_nothing_cost_the_others_no_work(nursery, autojump_clock, monkeypatch):  # noqa: ARG001
    pool, other = Pool(), Reservation()
    for client in range(4):
        assert pool.try_reserve(Reservation(client), 4 * MIB)
        for _ in range(250):
            nursery.start_soon(pool.reserve, Reservation(client), MIB)
    await wait_all_tasks_blocked()
    steps, grant = Steps(), pool._grant
    monkeypatch.setattr(pool, "_grant", lambda *arguments: steps.before_task_step(None) or grant(*arguments))
    trio.lowlevel.add_instrument(steps)
    await pool.reserve(other, MIB)
    pool.release(other)
    await trio.sleep(5)
    assert len(pool.waiting) == 1000
    assert steps.count < 20


class Steps(trio.abc.Instrument):
    count = 0

    def before_task_step(self, _task):
        self.count += 1


async def test_connections_take_turns_at_a_full_pool(nursery):
    pool, granted = Pool(), []
    held = [Reservation() for _ in range(32)]
    assert all(pool.try_reserve(each, MIB) for each in held)

    async def reserve(client):
        await pool.reserve(Reservation(client), MIB)
        granted.append(client)

    for client in "aaab":
        nursery.start_soon(reserve, client)
        await wait_all_tasks_blocked()
    for each in held[:4]:
        pool.release(each)
        await wait_all_tasks_blocked()
    assert "".join(granted) == "abaa"


async def test_a_stalled_reader_is_disconnected_although_waiters_keep_giving_up(nursery, autojump_clock):  # noqa: ARG001
    async def wait_briefly():
        with trio.move_on_after(2):
            await pool.reserve(Reservation(), 60 * MIB)

    pool, gone = Pool(), []
    assert pool.try_reserve(Reservation(disconnect=lambda: gone.append(trio.current_time())), 60 * MIB)
    for _ in range(40):
        nursery.start_soon(wait_briefly)
        await trio.sleep(0.3)
    assert gone[0] == 8
