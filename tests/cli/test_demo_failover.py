"""The failover scenario of `multiraft demo`, with real host processes."""

import pytest

from tests.cli.helpers import multiraft

pytestmark = pytest.mark.slow


def demo(folder, *options):
    return multiraft("demo", "--groups", 4, "--data-dir", folder, *options, timeout_s=230)


def test_a_leader_is_killed_and_catches_up(tmp_path):
    done = demo(tmp_path, "--seconds", "1", "--json")
    assert done.status == 0, done.error
    report = done.last_object()
    assert report["hosts"] == 3
    assert report["led_by_killed"] > 0
    assert report["total"] == 10_000
    assert min(report["transfers"], report["audits"]) > 0
    assert report["caught_up_s"] > 0
    assert report["verified"] == report["acknowledged"] >= report["loaded"] > 0


@pytest.mark.release
def test_a_single_host_is_not_killed(tmp_path):
    done = demo(tmp_path, "--hosts", "1", "--seconds", "0.2")
    assert done.status == 0, done.error
    assert "4 groups, 1 host" in done.out
    assert "SIGKILL" not in done.out


def test_killing_needs_a_majority_to_remain(tmp_path):
    done = demo(tmp_path, "--hosts", "2", "--kill-leader")
    assert done.status == 2
    assert "needs three hosts" in done.error
