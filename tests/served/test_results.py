"""Groups with large results wait for clients that read, and not for those that have stopped."""

from types import SimpleNamespace

import pytest
import trio
import trio.testing

from multiraft.admin.memory import HELD_LARGE_BYTES, POOL_BYTES, STALL_S, MemoryBudget, Reservation
from multiraft.served.connection import Connection
from multiraft.served.results import ResultBudget


def connection_on(stream, memory):
    visit = SimpleNamespace(stream=SimpleNamespace(socket=SimpleNamespace(fileno=int)), kept=0)
    upgraded = SimpleNamespace(stream=stream, visit=visit, idle_s=600)
    return Connection(upgraded, SimpleNamespace(request_bytes=1 << 20, admission=None), memory)


def budget(memory):
    engine = SimpleNamespace(unsent_answer_bytes=lambda: 0)
    return ResultBudget(SimpleNamespace(upper=SimpleNamespace(engine=engine)), memory)


@pytest.mark.usefixtures("autojump_clock")
async def test_unread_results_count_only_while_their_client_reads():
    memory, (here, there) = MemoryBudget(), trio.testing.lockstep_stream_pair()
    connection, results = connection_on(here, memory), budget(memory)
    for id_ in range(1, 41):
        connection._add(id_, bytes(1 << 20))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(connection.run)
        for _ in range(2):
            await trio.sleep(STALL_S / 2)
            assert results.is_full()
            await trio.sleep(STALL_S)
            assert not results.is_full()
            await there.receive_some(1 << 20)
        await trio.sleep(2 * STALL_S)
        nursery.cancel_scope.cancel()
    assert (memory.unread, memory.stalled) == (0, {})


@pytest.mark.usefixtures("autojump_clock")
async def test_so_does_a_reserved_reply():
    memory, reservation = MemoryBudget(), Reservation()
    assert memory.replies.try_reserve(reservation, POOL_BYTES)
    assert budget(memory).is_full()
    await trio.sleep(STALL_S + 1)
    assert not budget(memory).is_full()
    reservation.sent = POOL_BYTES // 2
    assert budget(memory).is_full()


@pytest.mark.usefixtures("autojump_clock")
async def test_a_client_that_has_stopped_reading_is_disconnected_beyond_the_budget():
    memory = MemoryBudget()
    connection = connection_on(trio.testing.lockstep_stream_pair()[0], memory)
    connection._add(1, b"x")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(connection.run)
        await trio.sleep(2 * STALL_S)
        for size, unread in (HELD_LARGE_BYTES - 1, HELD_LARGE_BYTES), (1, 0):
            connection._add(2, bytes(size))
            await trio.sleep(1)
            assert memory.unread == unread
