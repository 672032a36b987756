"""`multiraft bench --age`, with real hosts."""

from __future__ import annotations

import json
import os
import pty
import signal
import subprocess
from functools import partial
from pathlib import Path

import click
import pytest
import trio

from multiraft.cli.children import ChildFailed
from multiraft.cli.deadline import TookTooLong
from multiraft.cli.lab.aging import Aging, age, quotas_of
from multiraft.cli.lab.bench_host import Counter
from multiraft.cli.lab.footprint import SAMPLES_MAX, watch_footprint
from multiraft.cli.lab.plan import Plan
from multiraft.cli.lab.report import FIGURES, read_report
from multiraft.cli.lab.run import check_applied, prepare
from multiraft.cli.lab.sweep import Writes
from multiraft.cli.output import Progress
from multiraft.cli.scratch import scratch_folder
from multiraft.database_errors import Abort
from tests.api.programs import open_hosts
from tests.cli.helpers import ROOT, assert_one_clear_line, command_line, multiraft
from tests.processes.test_load_lab import charts_of

SHORT = ("--groups", 4, "--inflight", 4, "--warmup", 0, "--seconds", 0.3)
WHOLE_RUN = {"Memory over the whole run, MiB", "Log over the whole run, MiB"}


@pytest.mark.parametrize("text", ["1500000", "1_500_000", "1.5M", "1500k", "15e5"])
def test_a_number_of_writes_has_several_spellings(text):
    assert Writes().convert(text, None, None) == 1_500_000


@pytest.mark.parametrize("text", ["", "-1", "1.5", "10m", "1,000", "1__0", "nan", "1e999", "1e3M", "1MiB"])
def test_what_is_no_number_of_writes_is_refused(text):
    with pytest.raises(click.BadParameter, match="is not a number of writes"):
        Writes().convert(text, None, None)


def test_writes_are_spread_evenly_even_during_elections():
    """Two hosts claim group 2, and none group 4."""
    assert quotas_of(10, 4, [[1, 2], [2, 3]]) == [[(1, 3), (4, 2)], [(2, 3), (3, 2)]]


async def test_each_write_is_proposed_alone(tmp_path):
    async with open_hosts(tmp_path, "a", lambda _: Counter()) as (host,):
        groups = [await host.create_group(number) for number in (1, 2, 3)]
        for group in groups:
            await group.propose(b"")
        before = host.statistics().scheduler.proposed_runs
        aging = Aging(zip([partial(group.propose, b"x") for group in groups], (20, 19, 0), strict=True))
        await aging.run()
        assert [await group.query(None) for group in groups] == [21, 20, 1]
        assert host.statistics().scheduler.proposed_runs - before == aging.done == 39


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["write", "transfer"])
async def test_the_final_check_counts_exactly_the_aging_writes(mode):
    plan = Plan(mode, 1, 4, 16, 1, 1, 0, {}, records=20 * (mode != "write"))
    async with plan.open_hosts(None) as hosts:
        await hosts.start(1)
        await age(hosts, 50, 4, await prepare(plan, hosts, Progress()), 60, Progress())
        with pytest.raises(ChildFailed, match="51 writes acknowledged, but only 50 applied"):
            await check_applied(plan, hosts, 51)


@pytest.mark.slow
async def test_aging_outlasts_its_timeout_until_it_stalls():
    plan = Plan("write", 2, 1, 16, 1, 1, 0, {})

    async def lose_the_majority():
        await trio.sleep(3)
        hosts.children[1].process.send_signal(signal.SIGSTOP)

    async with plan.open_hosts(None) as hosts, trio.open_nursery() as nursery:
        await hosts.start(2)
        await prepare(plan, hosts, Progress())
        began = trio.current_time()
        nursery.start_soon(lose_the_majority)
        with pytest.raises(TookTooLong, match=r"stalled after [1-9].* for 2 s"):
            await age(hosts, 10**9, 1, [[1]], 2, Progress())
        await hosts.children[1].kill()
        assert trio.current_time() - began > 3


async def test_a_long_run_has_a_bounded_number_of_samples(autojump_clock):
    async with Plan("idle", 1, 1, 0, 1, 1, 0, {}).open_hosts(None) as hosts, watch_footprint(hosts) as seen:
        await trio.sleep(86_400)
    assert autojump_clock.current_time() >= 86_400
    assert SAMPLES_MAX / 2 <= len(seen.curves()["t"]) <= SAMPLES_MAX


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        "--hosts 1 --mode idle",
        "--hosts 1 --mode hot-key --records 20",
        "--hosts 1 --ycsb E --records 20",
        "--hosts 2 --mode read --forwarded --rate 1",
        "--mode put --records 20 --kill-at 0 --away 0.1",
    ],
)
def test_every_kind_of_load_can_be_aged(options):
    result = multiraft("bench", *SHORT, *options.split(), "--age", 201, "--json", timeout_s=200)
    assert result.status == 0, result
    assert json.loads(result.out)["age"] == 201
    assert "aging: 201 of 201 writes" in result.error


@pytest.mark.slow
def test_a_report_shows_the_log_grow_and_compares_with_an_older_one(tmp_path: Path):
    old, new = tmp_path / "old.html", tmp_path / "new.html"
    options = ("bench", "--hosts", 1, *SHORT, "--mode", "read", "--set", "segment_bytes=256KiB")
    assert multiraft(*options, "--report", old).status == 0
    figures = read_report(str(old))
    (point,) = figures["points"]
    del point["result"]["log_mib_per_host"], point["spread"]["log_mib"], point["runs"][0]["footprint"]
    old.write_text(FIGURES.pattern.replace("(.*?)", json.dumps(figures)))

    result = multiraft(*options, "--age", 200, "--payload", "10KiB", "--report", new, "--compare", old)
    assert result.status == 0, result
    assert "200 writes" in result.out
    page = new.read_text(encoding="utf-8")
    assert "age was none, and is 200" in page
    assert all(len(charts_of(page)[title].findall("rect[@class='band']")) == 1 for title in WHOLE_RUN)
    (point,) = read_report(str(new))["points"]
    (log,) = point["runs"][0]["footprint"]["log_mib"]
    assert log[0] < 1.9 < log[-1] == point["result"]["log_mib_per_host"][0]


class RefusesRepeats(Counter):
    def __init__(self, _group):
        super().__init__()
        self.seen = set()

    def apply(self, entries):
        for entry in entries:
            assert entry.key not in self.seen
            self.seen.add(entry.key)
        return super().apply(entries)


@pytest.mark.waits
@pytest.mark.slow
def test_fit_ages_each_size_with_new_proposals(tmp_path: Path):
    report = tmp_path / "fit.html"
    options = ("--fit", "--hosts", 1, "--groups", "1,2", "--seconds", 0.2, "--age", 40, "--payload", 100)
    machines = ("--machines", f"{__name__}:RefusesRepeats")
    result = multiraft("bench", *options, *machines, "--json", "--report", report, timeout_s=200)
    assert result.status == 0, result
    found = json.loads(result.out)
    assert (found["age"], [step["groups"] for step in found["steps"]]) == (40, [1, 2])
    assert result.error.count("aging: 40 of 40 writes") == 2
    assert charts_of(report.read_text(encoding="utf-8")).keys() >= WHOLE_RUN


class Aborts(RefusesRepeats):
    def apply(self, entries):
        return [Abort("full").as_result() for _ in entries]


@pytest.mark.slow
@pytest.mark.parametrize("writes", ["5", "10M"])
def test_aging_ends_if_every_proposal_aborts(writes):
    result = multiraft("bench", "--hosts", 1, "--age", writes, "--machines", f"{__name__}:Aborts")
    assert_one_clear_line(result, "every proposal aborts", status=1)


@pytest.fixture
def disk():
    with scratch_folder("test") as folder:
        yield Path(folder)


@pytest.mark.slow
def test_a_terminal_shows_a_bar_and_ctrl_c_leaves_nothing(disk: Path):
    ours, theirs = pty.openpty()
    command = command_line("bench", "--hosts", 1, "--groups", 2, "--age", "1e9", "--data-dir", disk)
    terminal = {**os.environ, "TERM": "xterm", "COLUMNS": "120", "PYTHONUTF8": "1"}
    with (
        subprocess.Popen(command, stdout=subprocess.PIPE, stderr=theirs, cwd=ROOT, env=terminal) as process,
        open(ours, "rb", 0) as screen,
    ):
        os.close(theirs)
        try:
            shown = b""
            while b" s left" not in shown:
                shown += screen.read(4096)
            assert "aging ····".encode() in shown
            process.send_signal(signal.SIGINT)
            assert process.communicate(timeout=60)[0] == b""
            assert process.returncode == 130
        finally:
            process.kill()
    assert list(disk.iterdir()) == []
