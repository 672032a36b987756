"""A worker that is at a large snapshot lets the host's thread go first."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator

import pytest

from multiraft.engine.host.workers import HOST_TIMES, TURN_S, RightOfWay

CHUNKS = 25


def work(seconds: float) -> None:
    until = time.thread_time() + seconds
    while time.thread_time() < until:
        sum(range(100))


def beside_a_snapshot(host: Callable[[threading.Thread], object]) -> float:
    """Processor time that this thread gets, as a multiple of what the worker needs."""

    def chunks() -> Iterator[bytes]:
        for number in range(CHUNKS):
            work(TURN_S)
            yield b"%d" % number

    found: list[bytes] = []
    worker = threading.Thread(target=found.extend, args=(RightOfWay().paced(chunks()),))
    began = time.thread_time()
    worker.start()
    while worker.is_alive():
        host(worker)
    assert found == [b"%d" % number for number in range(CHUNKS)]
    return (time.thread_time() - began) / (CHUNKS * TURN_S)


@pytest.mark.timing
@pytest.mark.full
def test_a_busy_host_goes_first_and_the_snapshot_still_ends() -> None:
    assert beside_a_snapshot(lambda _: work(0.001)) > 0.75 * HOST_TIMES


@pytest.mark.timing
@pytest.mark.full
def test_an_idle_host_holds_up_no_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    pauses: list[float] = []
    sleep = time.sleep

    def counted(seconds: float) -> None:
        pauses.append(seconds)
        sleep(seconds)

    monkeypatch.setattr(time, "sleep", counted)
    beside_a_snapshot(threading.Thread.join)
    assert len(pauses) < CHUNKS / 2
