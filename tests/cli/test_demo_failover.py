"""The failover scenario of `multiraft demo`, with real host processes."""

import json
import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow


def demo(folder, *options):
    command = [sys.executable, "-m", "multiraft", "demo", "--groups", "4", "--data-dir", folder, *options]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def test_a_leader_is_killed_and_catches_up(tmp_path):
    done = demo(tmp_path, "--seconds", "1", "--json")
    assert done.returncode == 0, done.stderr
    report = json.loads(done.stdout.splitlines()[-1])
    assert report["hosts"] == 3
    assert report["led_by_killed"] > 0
    assert report["total"] == 10_000
    assert min(report["transfers"], report["audits"]) > 0
    assert report["caught_up_s"] > 0
    assert report["verified"] == report["acknowledged"] >= report["loaded"] > 0


def test_a_single_host_is_not_killed(tmp_path):
    done = demo(tmp_path, "--hosts", "1", "--seconds", "0.2")
    assert done.returncode == 0, done.stderr
    assert "4 groups, 1 host" in done.stdout
    assert "SIGKILL" not in done.stdout


def test_killing_needs_a_majority_to_remain(tmp_path):
    done = demo(tmp_path, "--hosts", "2", "--kill-leader")
    assert done.returncode == 2
    assert "needs three hosts" in done.stderr
