"""The time that a machine was suspended counts."""

from __future__ import annotations

import inspect
import time
from pathlib import Path

import pytest
import structlog.testing
import trio
import trio.testing

from multiraft import open_host
from multiraft.engine.host import clock, runner
from multiraft.engine.host.clock import HostClock, suspended_s
from tests.api.programs import Ledger, host_config, until


async def test_a_suspension_counts_at_once(
    monkeypatch: pytest.MonkeyPatch, mock_clock: trio.testing.MockClock
) -> None:
    before = suspended_s()
    monkeypatch.setattr(clock, "suspended_s", lambda: before)
    host = HostClock()
    start = host.now()
    assert start == trio.current_time()
    mock_clock.jump(2)
    assert host.now() == start + 2
    monkeypatch.setattr(clock, "suspended_s", lambda: before + 3600)
    assert host.now() == pytest.approx(start + 3602)


async def test_it_never_falls(
    monkeypatch: pytest.MonkeyPatch,
    mock_clock: trio.testing.MockClock,  # noqa: ARG001 - trio runs on it
) -> None:
    """A reading is too low when its thread was held up in the middle of it."""
    readings = iter([10.0, 10.5, 10.2])
    monkeypatch.setattr(clock, "suspended_s", lambda: next(readings))
    host = HostClock()
    assert host.now() == trio.current_time() + 0.5
    assert host.now() == trio.current_time() + 0.5


async def test_sleeping_ends_when_the_moment_has_come(
    monkeypatch: pytest.MonkeyPatch,
    autojump_clock: trio.testing.MockClock,  # noqa: ARG001 - trio runs on it
) -> None:
    before = suspended_s()
    monkeypatch.setattr(clock, "suspended_s", lambda: before)
    host = HostClock()
    start = host.now()
    await host.sleep_until(start + 5)
    assert host.now() == start + 5
    await host.sleep_until(start)
    assert host.now() == start + 5


@pytest.mark.skipif(clock.BOOTTIME is None, reason="needs CLOCK_BOOTTIME")
@pytest.mark.wall_clock
async def test_by_itself_it_is_the_clock_that_goes_on_while_a_machine_is_suspended() -> None:
    """One call, as it is asked all the time. It has to notice if trio's clock gets another name."""
    host = HostClock()
    assert clock.BOOTTIME is not None
    assert 0 <= time.clock_gettime(clock.BOOTTIME) - host.now() + 1e-3 < 1
    assert not inspect.ismethod(host.now)


def test_this_machine_was_not_suspended_within_the_last_moment() -> None:
    first = suspended_s()
    assert 0 <= suspended_s() - first + 0.5 < 1


@pytest.mark.wall_clock
async def test_a_host_that_stood_still_says_so(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """The others took it for dead, and nothing else tells why."""
    monkeypatch.setattr(runner, "STILL_S", 0.1)
    with structlog.testing.capture_logs() as lines:
        async with open_host(host_config(tmp_path, "a"), lambda _: Ledger()):
            time.sleep(0.2)  # noqa: ASYNC251 - that is what it stands still for
            await until(lambda: any("event loop was blocked" in line["event"] for line in lines))
