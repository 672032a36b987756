"""Steps that the poller makes behave as if their task had made them."""

from __future__ import annotations

import os
import select
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextvars import ContextVar
from functools import partial

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from multiraft.runtime import system
from multiraft.runtime.poller import PollingClock, Standby, current_poller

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


# --- with the clock that polls ---------------------------------------------------------------------


class Switches(trio.abc.Instrument):
    """Counts how often trio runs a task, and how often it looks at its files."""

    tasks = looks = 0

    def before_task_step(self, _):
        self.tasks += 1

    def after_io_wait(self, _):
        self.looks += 1


async def with_turns():
    """Start the poller, and wait until its turns are made."""
    done = trio.Event()
    current_poller().deliver(done.set)
    await done.wait()


@pytest.mark.parametrize("on_linux", [True, False])
def test_the_clock_makes_the_turns_of_a_host_that_sleeps(on_linux, monkeypatch):
    """Elsewhere the poller's task makes them. Either way a step has a current task, as a machine may ask."""
    monkeypatch.setattr(system, "LINUX", on_linux)
    switches, tasks = Switches(), []

    async def main(here, there):
        def step():
            here.recv(1)
            tasks.append(trio.lowlevel.current_task())
            if len(tasks) < 20:
                threading.Timer(0.002, there.send, [b"x"]).start()
            return len(tasks) == 20

        await with_turns()
        there.send(b"x")
        trio.lowlevel.add_instrument(switches)
        with trio.fail_after(20):
            await Standby(step).read(here.fileno())
        trio.lowlevel.remove_instrument(switches)

    here, there = socket.socketpair()
    with here, there, select.epoll():  # another thread's epoll must not be taken for trio's
        trio.run(main, here, there, clock=PollingClock())
    assert (len(tasks), len(set(tasks))) == (20, 1)
    if on_linux:
        assert (switches.tasks, switches.looks) == (1, 1)
    else:
        assert switches.tasks > 20


def test_with_the_clock_one_step_follows_all_tasks_that_ask_for_it():
    seen = []

    async def ask(standby, number):
        seen.append(number)
        standby.wake()

    async def main():
        await with_turns()
        standby = Standby(lambda: seen.append("step") or True)
        async with trio.open_nursery() as nursery:
            for number in range(3):
                nursery.start_soon(ask, standby, number)
            await standby.wait()

    trio.run(main, clock=PollingClock())
    assert (sorted(seen[:3]), seen[3:]) == ([0, 1, 2], ["step"])


def test_with_the_clock_a_step_that_asks_for_itself_keeps_nobody_waiting():
    steps = []

    async def main():
        await with_turns()
        standby = Standby(lambda: steps.append(None) or standby.wake())
        async with trio.open_nursery() as nursery:
            nursery.start_soon(standby.wait)
            while not steps:
                standby.wake()
                await trio.lowlevel.checkpoint()
            await trio.to_thread.run_sync(time.sleep, 0.01)
            await trio.sleep(0.01)
            nursery.cancel_scope.cancel()

    trio.run(main, clock=PollingClock())
    assert len(steps) > 1


@pytest.mark.parametrize("cushion_s", [0, 0.01])
def test_with_the_clock_a_test_can_wait_until_all_tasks_are_blocked(cushion_s):
    async def main():
        await with_turns()
        with trio.fail_after(20):
            await wait_all_tasks_blocked(cushion_s)
            await with_turns()

    trio.run(main, clock=PollingClock())


def test_a_step_that_is_asked_for_as_the_run_ends_is_made():
    """System tasks are cancelled together, and one of them may still have something to send."""
    woken = []

    async def ask(standby):
        try:
            await trio.sleep_forever()
        finally:
            standby.wake()

    async def finish(standby):
        with trio.CancelScope(shield=True, deadline=trio.current_time() + 20):
            await standby.wait()
            woken.append(None)

    async def main():
        await with_turns()
        standby = Standby(lambda: True)
        for job in (ask, finish):
            trio.lowlevel.spawn_system_task(job, standby)
        await trio.sleep(0.001)

    for number in range(20):  # trio runs the tasks of a batch in any order
        trio.run(main, clock=PollingClock())
        assert len(woken) == number + 1


@pytest.mark.timing
@pytest.mark.full
def test_the_clock_wakes_for_all_that_trio_waits_for() -> None:
    async def main(here: socket.socket, there: socket.socket) -> None:
        poller = current_poller()
        with trio.fail_after(20), trio.open_signal_receiver(signal.SIGUSR1) as signals:
            await trio.sleep(0.02)
            await trio.to_thread.run_sync(time.sleep, 0.02)
            threading.Timer(0.02, there.send, [b"x"]).start()
            await trio.lowlevel.wait_readable(here)
            threading.Timer(0.02, os.kill, [os.getpid(), signal.SIGUSR1]).start()
            await anext(signals)
            with trio.CancelScope() as scope:
                soon = partial(setattr, scope, "deadline", trio.current_time() + 0.05)
                threading.Timer(0.02, poller.deliver, [soon]).start()
                await trio.sleep_forever()

    here, there = socket.socketpair()
    began, used = time.monotonic(), time.thread_time()
    with here, there:
        trio.run(main, here, there, clock=PollingClock())
    assert time.monotonic() - began < 10, "nothing waited for the last deadline"
    assert time.thread_time() - used < 0.1, "it slept meanwhile"


def test_a_file_that_can_always_be_read_keeps_no_task_waiting(readable: socket.socket) -> None:
    async def main() -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(Standby(lambda: False).read, readable.fileno())
            await trio.to_thread.run_sync(time.sleep, 0.02)
            await trio.sleep(0.02)
            nursery.cancel_scope.cancel()

    trio.run(main, clock=PollingClock())


def test_a_task_has_many_turns_between_long_steps(readable, monkeypatch):
    steps = []
    monkeypatch.setattr(time, "perf_counter", lambda: 0.1 * len(steps))

    async def main():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(Standby(lambda: steps.append(None)).read, readable.fileno())
            for _ in range(50):
                await trio.lowlevel.checkpoint()
            assert len(steps) == 1
            nursery.cancel_scope.cancel()

    trio.run(main, clock=PollingClock())


def test_what_a_task_asks_for_between_long_steps_does_not_wait_for_the_next_one(readable, monkeypatch):
    steps = []
    monkeypatch.setattr(time, "perf_counter", lambda: 0.1 * len(steps))

    async def main():
        standby = Standby(lambda: True)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(keep_trio_busy)
            nursery.start_soon(Standby(lambda: steps.append(None)).read, readable.fileno())
            async with trio.open_nursery() as waiting:
                waiting.start_soon(standby.wait)
                for _ in range(20):
                    await trio.lowlevel.checkpoint()
                standby.wake()
                for _ in range(5):
                    await trio.lowlevel.checkpoint()
                left = len(waiting.child_tasks)
                waiting.cancel_scope.cancel()
            nursery.cancel_scope.cancel()
        assert (left, len(steps)) == (0, 1)

    trio.run(main, clock=PollingClock())


async def keep_trio_busy() -> None:
    while True:
        await trio.lowlevel.checkpoint()


def test_the_clock_makes_the_turns_of_a_host_that_never_sleeps(readable: socket.socket) -> None:
    async def main() -> None:
        with trio.fail_after(5):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(keep_trio_busy)
                for _ in range(20):
                    await Standby(lambda: True).read(readable.fileno())
                nursery.cancel_scope.cancel()

    trio.run(main, clock=PollingClock())


RAISES = """
import trio
from multiraft.runtime.poller import PollingClock, current_poller

async def main():
    current_poller().deliver(lambda: 1 / 0)
    with trio.move_on_after(5):
        while True:
            await trio.sleep({pause_s})

trio.run(main, clock=PollingClock())
"""


@pytest.mark.parametrize("pause_s", [0, 1])
def test_a_call_that_raises_in_the_clocks_turn_ends_the_program(pause_s: int) -> None:
    """It must not raise. A host that went on without turns would hear nothing more."""
    command = [sys.executable, "-c", RAISES.format(pause_s=pause_s)]
    ended = subprocess.run(command, capture_output=True, text=True, check=False)
    assert ended.returncode == 1
    assert "ZeroDivisionError" in ended.stderr
