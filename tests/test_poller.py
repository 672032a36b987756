"""Steps that the poller makes behave as if their task had made them."""

from __future__ import annotations

import socket
import threading
from collections.abc import Iterator
from contextvars import ContextVar
from functools import partial

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from multiraft.poller import Standby, current_poller

WHO = ContextVar("who", default="nobody")


@pytest.fixture
def readable() -> Iterator[socket.socket]:
    """A socket with three bytes to read."""
    here, there = socket.socketpair()
    with here, there:
        there.send(b"abc")
        yield here


async def test_steps_are_made_in_the_context_of_their_task_until_one_ends_it(readable: socket.socket) -> None:
    seen: list[tuple[str, bytes]] = []

    def step() -> bool:
        seen.append((WHO.get(), readable.recv(1)))
        return len(seen) == 2

    standby = Standby(step)
    WHO.set("reader")
    await standby.read(readable.fileno())
    await wait_all_tasks_blocked()
    assert seen == [("reader", b"a"), ("reader", b"b")]


async def test_no_step_follows_one_that_cancels_its_task(readable: socket.socket) -> None:
    def step() -> bool:
        readable.recv(1)
        scope.cancel()
        return False

    with trio.CancelScope() as scope:
        await Standby(step).read(readable.fileno())
    await wait_all_tasks_blocked()
    assert scope.cancelled_caught
    assert readable.recv(9) == b"bc"


@pytest.mark.parametrize("cancelled", [False, True])
async def test_a_file_that_lives_on_in_a_fork_is_not_polled_for_ever(cancelled: bool) -> None:
    """It is closed before the task has its next turn. A second number of it does what a fork does."""
    here, there = socket.socketpair()
    standby = Standby(lambda: False)
    with here.dup(), there, trio.fail_after(5):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(standby.read, here.fileno())
            await wait_all_tasks_blocked()
            if cancelled:
                nursery.cancel_scope.cancel()
            else:
                standby.resume()
            here.close()
        there.send(b"x")
        await wait_all_tasks_blocked(0.01)


@pytest.mark.parametrize("before", ["nothing", "cancel", "resume"])
async def test_what_a_step_raises_is_raised_in_its_task(readable: socket.socket, before: str) -> None:
    def step() -> bool:
        if before == "cancel":
            scope.cancel()
        elif before == "resume":
            standby.resume()
        raise KeyError(before)

    standby = Standby(step)
    with pytest.raises(KeyError, match=before), trio.CancelScope() as scope:
        await standby.read(readable.fileno())


async def test_all_that_arrived_is_taken_before_one_step_handles_it(nursery: trio.Nursery) -> None:
    seen: list[object] = []

    def handle() -> bool:
        seen.append("handled")
        return False

    def arrive(number: int) -> None:
        seen.append(number)
        standby.wake()

    standby = Standby(handle)
    nursery.start_soon(standby.wait)
    await wait_all_tasks_blocked()
    for number in range(3):
        current_poller().deliver(partial(arrive, number))
    await wait_all_tasks_blocked()
    assert seen == [0, 1, 2, "handled"]
    assert nursery.child_tasks, "the task slept on"
    standby.wake()
    await wait_all_tasks_blocked()
    assert not nursery.child_tasks, "outside of a turn it goes on itself"


async def test_a_step_that_asks_for_itself_does_not_keep_the_loop() -> None:
    steps: list[None] = []

    def step() -> bool:
        steps.append(None)
        standby.wake()
        return len(steps) > 5

    standby = Standby(step)
    current_poller().deliver(standby.wake)
    await standby.wait()
    assert len(steps) == 1


async def test_no_call_of_another_thread_is_lost_or_overtaken() -> None:
    poller, seen, done = current_poller(), list[int](), trio.Event()

    def deliver() -> None:
        for number in range(5000):
            poller.deliver(partial(seen.append, number))
        poller.deliver(done.set)

    thread = threading.Thread(target=deliver)
    thread.start()
    with trio.fail_after(30):
        await done.wait()
    thread.join()
    assert seen == list(range(5000))
