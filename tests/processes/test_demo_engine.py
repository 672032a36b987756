"""`multiraft demo --engine`, which `make demo` runs, with real host processes."""

import re
import signal
import time

import pytest
import trio

from multiraft.cli.demo import engine
from multiraft.cli.demo.engine import Rates
from multiraft.cli.demo.engine_host import Numbers, Sample
from tests.cli.helpers import assert_one_clear_line, multiraft
from tests.processes.forked import Command
from tests.processes.test_commands import disk, processes_in  # noqa: F401 - a fixture

# ruff: noqa: F811 - tests name the fixture

pytestmark = pytest.mark.slow

GROUPS = 30


def arguments(folder):
    return "demo", "--engine", "--groups", GROUPS, "--seconds", 1, "--data-dir", folder


def figures(pattern, text):
    """The numbers that stand at each # of `pattern`."""
    found = re.search(pattern.replace("#", r"([\d,.]+)"), text)
    assert found, text
    return [float(each.replace(",", "")) for each in found.groups()]


def assert_nothing_is_left(folder):
    assert processes_in(folder) == []
    assert list(folder.iterdir()) == []


@pytest.mark.waits
def test_a_host_is_killed_and_every_write_is_verified(disk):
    done = multiraft(*arguments(disk), timeout_s=500)
    assert (done.status, done.error) == (0, ""), done
    for host in (1, 2, 3):
        assert figures(f"host {host} has # groups", done.out) == [GROUPS]
    assert figures("# frames/s", done.out)[0] > 0
    assert figures("every # s would be #/s", done.out) == [0.1, GROUPS * 2 * 10]
    assert figures("# writes per sync", done.out)[0] > 0
    assert "SIGKILL" in done.out
    verified, acknowledged = figures("verified # of # acknowledged", done.out.splitlines()[-1])
    assert verified == acknowledged > 0
    assert_nothing_is_left(disk)


def use_forgetful_hosts():
    engine.HOST_PROGRAM = "tests.processes.forgetful_host"


@pytest.mark.waits
def test_one_write_that_one_replica_has_lost_fails_it(disk, tmp_path_factory):
    command = Command(arguments(disk), tmp_path_factory.mktemp("output") / "log", use_forgetful_hosts)
    assert command.wait(500) == 1, command.said(5)
    assert command.said() == "multiraft: error: acknowledged writes were lost: host 3 lacks 1"
    verified, acknowledged = figures("verified # of # acknowledged", command.said(2))
    assert verified == acknowledged - 1
    assert_nothing_is_left(disk)


def pause_after_the_restart():
    """A gate before the last step: the load runs, and one host has been started twice."""

    async def verify(_demo):
        print("paused", flush=True)  # noqa: T201
        await trio.sleep_forever()

    engine._Demo.verify = verify


@pytest.mark.waits
def test_ctrl_c_under_load_leaves_nothing(disk, tmp_path_factory):
    command = Command(arguments(disk), tmp_path_factory.mktemp("output") / "log", pause_after_the_restart)
    try:
        while command.said() != "paused":
            assert command.status is None, command.said(5)
            time.sleep(0.05)
        command.signal(signal.SIGINT)
        assert command.wait() == 128 + signal.SIGINT
    finally:
        command.kill()
    assert command.said() == "paused"
    assert_nothing_is_left(disk)


@pytest.mark.parametrize("option", ["--hosts=5", "--payload=16", "--no-kill-leader", "--json"])
def test_options_of_the_store_s_demo_are_refused(option):
    assert_one_clear_line(multiraft("demo", "--engine", option), "--engine takes only", status=2)


def test_rates_add_up_frames_and_writes_and_average_syncs():
    def sample(at, frames, syncs, acknowledged):
        return Sample(at=at, groups=1, leading=0, frames=frames, syncs=syncs, acknowledged=acknowledged)

    before, after = [sample(0, 5, 1, 10), sample(7, 0, 0, 0)], [sample(2, 45, 9, 210), sample(8, 30, 6, 0)]
    assert Rates.between(before, after) == Rates(frames=50, writes=100, syncs=5)


def test_a_snapshot_keeps_the_numbers():
    one, other = Numbers(1), Numbers(1)
    one.restore([b"[3, ", b"8]"])
    other.restore(one.snapshot())
    assert other.query([3, 5, 8]) == [5]
