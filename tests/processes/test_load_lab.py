"""`bench` with several runs, settings, faults and a report, as users run it."""

from __future__ import annotations

import json
import re
import shlex
import sys
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from xml.etree import ElementTree

import pytest

from multiraft.cli.lab import bench
from multiraft.cli.lab.charts import WIDTH, Line, line_chart
from multiraft.cli.lab.compare import comparison
from multiraft.cli.lab.report import read_report
from tests.cli.benchmarks import bench_until
from tests.cli.helpers import ROOT, assert_one_clear_line, multiraft

SHORT = ("--inflight", 8, "--warmup", 0.1)


def charts_of(page: str) -> dict[str, ElementTree.Element]:
    """Every chart by its title, parsed: what is no XML is no SVG."""
    found = [ElementTree.fromstring(each) for each in re.findall(r"<svg.*?</svg>", page, re.DOTALL)]
    return {str(each.get("aria-label")): each for each in found}


def test_long_numbers_of_an_axis_end_in_the_chart() -> None:
    page = line_chart("Memory", [Line("", [(200, 1), (10_000, 2)])], x_name="groups")
    found = re.search(r'<text x="([\d.]+)"[^>]*>10,000</text>', page)
    assert found is not None
    assert float(found[1]) + 3 * len("10,000") <= WIDTH


def test_a_chart_of_zeros_has_an_axis_of_whole_numbers() -> None:
    assert "e-" not in line_chart("Failed", [Line("", [(1, 0), (2, 0)])], x_name="rate")


@pytest.mark.slow
def test_runs_report_and_comparison(tmp_path: Path) -> None:
    """The median run with what all had; the page needs no other file; another report fits beside it."""
    old, new = tmp_path / "old.html", tmp_path / "new.html"
    options = ("--hosts", 1, "--groups", 3, *SHORT, "--runs", 3, "--report", old)
    found = bench_until(
        lambda found: all(run["per_second"] > 0 and run["p99_ms"] for run in found["runs"]), *options
    ).last_object()
    rates = [run["per_second"] for run in found["runs"]]
    assert len(rates) == 3
    assert found["per_second"] == sorted(rates)[1]
    assert found["spread"]["per_second"] == {
        "low": min(rates),
        "median": found["per_second"],
        "high": max(rates),
    }

    page = old.read_text(encoding="utf-8")
    assert not re.search(r"<script(?! type=.application/json)|<link|<img|@import|url\(|https?://", page)
    charts = charts_of(page)
    assert {"Writes a second", "Latency, ms", "CPU, % of a core", "Memory, MiB"} <= charts.keys()
    assert len(charts["Writes a second"].findall("g")) == 3, "a curve for each run"
    figures = read_report(str(old))
    run = figures["points"][0]["runs"][figures["points"][0]["median"]]
    assert run["summary"]["per_second"] == found["per_second"]
    curve, seconds = run["load"]["per_second"], run["load"]["t"][-1]
    shown = sum(curve) / len(curve) * seconds  # without what was done before the parent's window began
    assert 0 < shown <= 1.1 * found["operations"]
    assert sum(run["histogram"]["counts"]) > 0

    options = ("--hosts", 1, "--groups", 5, *SHORT, "--seconds", 1, "--report", new, "--compare", old)
    result = multiraft("bench", *options)
    assert result.status == 0, result
    assert f"report: {new}" in result.out
    page = new.read_text(encoding="utf-8")
    assert "<th>old</th>" in page
    assert "groups was 3, and is 5" in page
    assert len(charts_of(page)["Writes a second"].findall("g")) == 2, "one for each report"


@pytest.mark.slow
def test_a_sweep_measures_every_combination(tmp_path: Path) -> None:
    report = tmp_path / "sweep.html"
    load = ("--groups", "1,4", "--payload", "0,100", "--inflight", 8, "--seconds", 0.5, "--warmup", 0)
    result = multiraft("bench", "--hosts", 1, *load, "--json", "--report", report, timeout_s=200)
    assert result.status == 0, result
    found = [(each["groups"], each["payload"]) for each in result.last_object()["sweep"]]
    assert found == [(1, 0), (1, 100), (4, 0), (4, 100)]
    assert "Throughput, per second" in charts_of(report.read_text(encoding="utf-8"))


@pytest.mark.slow
def test_a_host_is_killed_and_paused_while_others_go_on(tmp_path: Path) -> None:
    """Both are on the timeline, nothing acknowledged is lost, and waits for a leader are in the figures."""
    report = tmp_path / "faults.html"
    result = multiraft(
        *("bench", "--groups", 6, "--rate", 100, "--warmup", 0.5, "--seconds", 7, "--away", 2),
        *("--pause-at", 0.2, "--kill-at", 4, "--json", "--report", report),
        timeout_s=200,
    )
    assert result.status == 0, result
    found = result.last_object()
    assert [event["what"] for event in found["faults"]] == ["paused", "goes on", "killed", "back"]
    assert {event["host"] for event in found["faults"]} == {3}
    assert found["latency_ms"]["max"] > 500, (
        "the machine is there and says nothing: its groups waited for an election timeout"
    )
    page = report.read_text(encoding="utf-8")
    bands = charts_of(page)["Latency, ms"].findall("rect[@class='band']")
    assert len(bands) == 2
    assert "the longest wait was" in page


@pytest.mark.slow
def test_a_load_that_fails_says_why() -> None:
    result = multiraft("bench", "--hosts", 1, "--groups", 1, "--inflight", 1, "--payload", "5MiB")
    assert result.status == 1
    assert "max_proposal_bytes" in str(result)


@pytest.mark.slow
@pytest.mark.parametrize("where", ["--mode=write", "--mode=callback-write", "--served"])
def test_refused_writes_are_reported_and_not_timed(tmp_path, where):
    report = tmp_path / "refused.html"
    load = "--machines", "tests.processes.workloads:Slow", "--hosts", 1, "--groups", 1, "--payload", 1000
    load += "--rate", 500, "--warmup", 0, "--set", "max_uncommitted_bytes=8KiB", "--report", report, where
    if where == "--served":  # a client waits instead, and repeats
        load += "--inflight", 16
    found = bench_until(lambda found: found["operations"], *load, seconds=1).last_object()
    assert found["latency_ms"]["p50"] >= 200
    assert found["rate_missed"]
    page = report.read_text(encoding="utf-8")
    assert "missed its rate" in page
    if where != "--served":
        assert found["failed"] == found["failed_by_kind"]["ProposalDropped"] > 0
        assert sum(step["failed"] for step in found["failed_over_time"]) == found["failed"]
        assert "Failures a second" in charts_of(page)
        assert "<td>ProposalDropped</td>" in page


@pytest.mark.slow
def test_callback_writes_are_forwarded_at_a_rate_across_a_kill(tmp_path: Path) -> None:
    report = tmp_path / "callbacks.html"
    began = time.monotonic()
    found = bench_until(
        lambda found: found["operations"] > 0,
        *("--mode", "callback-write", "--groups", 3, "--rate", 200, "--forwarded", "--warmup", 0),
        *("--kill-at", 0.3, "--away", 0.1, "--report", report),
        seconds=1,
    ).last_object()
    assert [event["what"] for event in found["faults"]] == ["killed", "back"]
    assert found["operations"] < 2 * 200 * (time.monotonic() - began)
    assert "writes with callbacks" in report.read_text(encoding="utf-8")


@pytest.mark.parametrize(
    ("options", "named"),
    [
        (["--groups", "10,x"], "'x'"),
        (["--groups", "10,0"], "0 in '10,0'"),
        (["--compare", "old.html"], "--report"),
        (["--fit", "--rate", "5"], "--rate"),
        (["--kill-at", "1", "--hosts", "2"], "three hosts"),
        (["--kill-at", "8"], "away until 11 s"),
        (["--kill-at", "1", "--pause-at", "2"], "still away"),
        (["--rate", "5,nan"], "not a rate"),
        (["--mode", "idle", "--max-failures", "0"], "idle has none"),
        (["--groups", "0"], "needs a --workload"),
        (["--workload", "asyncio:sleep"], "--workload needs --connect or --served"),
        (["--clients", "2"], "--clients needs"),
        (["--token-file", "token"], "--token-file needs --connect"),
        (["--served", "--workload", "operator:add"], "async def add(client, n)"),
        (["--served", "--workload", "asyncio:sleep", "--ycsb", "A"], "--ycsb cannot be combined"),
        (["--served", "--forwarded"], "--forwarded"),
        (["--served", "--fit"], "--served"),
        (["--served", "--set", "http=127.0.0.1:1"], "--set http"),
        (["--served", "--clients", "4", "--inflight", "2"], "--inflight"),
        (["--connect", "nowhere"], "host:port"),
        (["--connect", "127.0.0.1:1", "--mode", "write"], "--connect takes --mode put"),
        *(
            (["--connect", "127.0.0.1:1", *option.split()], f"{option.split()[0]} needs hosts")
            for option in (
                *("--served", "--hosts 3", "--groups 1", "--age 1", "--kill-at 1", "--pause-at 1"),
                *("--set tick_interval_s=1", "--data-dir d", "--machines a:b", "--forwarded"),
            )
        ),
    ],
)
def test_what_cannot_be_measured_is_refused(options: list[str], named: str) -> None:
    assert_one_clear_line(multiraft("bench", *options), named, status=2)


@pytest.mark.waits
@pytest.mark.slow
def test_fit_measures_each_size_and_says_a_number(tmp_path: Path) -> None:
    """Memory, processors, a killed host and its return, with real hosts; the page has a chart for each."""
    report = tmp_path / "fit.html"
    options = ("--groups", "3,6", "--seconds", 0.5, "--json", "--report", report)
    result = multiraft("bench", "--fit", *options, timeout_s=200)
    assert result.status == 0, result
    found = result.last_object()
    assert [step["groups"] for step in found["steps"]] == [3, 6]
    assert result.error.splitlines() == ["3 groups: measured", "6 groups: measured"], "it is no terminal"
    for step in found["steps"]:
        assert step["rss_mib"] > 10
        assert step["failover_s"] > 0
        assert step["restart_s"] > 0
    page = report.read_text(encoding="utf-8")
    assert f"{found['groups']:,} groups fit this machine</h1>" in page
    assert len(charts_of(page)) == 4


PAGE = (ROOT / "docs" / "load-testing.md").read_text(encoding="utf-8")


class StartedError(Exception):
    """Everything was accepted."""


@pytest.mark.parametrize("line", re.findall(r"^multiraft bench.*", PAGE, re.MULTILINE))
def test_examples_of_the_page_are_accepted(line: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """As far as to where hosts would be started, which takes long; other tests here do that."""

    def start(_: object) -> None:
        raise StartedError

    monkeypatch.setattr(bench, "run_async", start)

    async def call(client, n): ...

    app = SimpleNamespace(machines=lambda _: None, payload=lambda _: b"1", call=call)
    monkeypatch.setitem(sys.modules, "app", app)
    monkeypatch.syspath_prepend(ROOT / "docs" / "examples")
    monkeypatch.setattr(bench, "read_report", lambda _: {})
    monkeypatch.setattr(bench, "check_place", lambda _: None)
    with pytest.raises(StartedError):
        bench.command.main(shlex.split(line, comments=True)[2:], standalone_mode=False)


def test_a_report_that_has_no_place_is_refused_before_anything_is_measured(tmp_path: Path) -> None:
    where = tmp_path / "missing" / "report.html"
    assert_one_clear_line(multiraft("bench", "--report", where), str(where.parent), status=1)


@pytest.mark.parametrize(
    "text", ["", "<html></html>", '<script type="application/json" id="figures">{</script>']
)
def test_what_is_no_report_is_not_compared(tmp_path: Path, text: str) -> None:
    other = tmp_path / "other.html"
    other.write_text(text, encoding="utf-8")
    options = ("--report", tmp_path / "new.html", "--compare", other)
    assert_one_clear_line(multiraft("bench", *options), str(other), "not a report", status=1)


def test_a_report_of_a_later_version_is_named(tmp_path: Path) -> None:
    other = tmp_path / "other.html"
    figures: dict[str, Any] = {"format": 99, "version": "9.9"}
    other.write_text(f'<script type="application/json" id="figures">{json.dumps(figures)}</script>')
    options = ("--report", tmp_path / "new.html", "--compare", other)
    assert_one_clear_line(multiraft("bench", *options), "later version (9.9)", status=1)


def report_of(*rates: float, others: float = 0.0) -> dict[str, Any]:
    """What a report of so many runs has of them."""
    runs = [{"others": others} for _ in rates]
    spread = {"per_second": {"low": min(rates), "median": sorted(rates)[len(rates) // 2], "high": max(rates)}}
    point = {"result": {"mode": "write", "groups": 3}, "runs": runs, "spread": spread, "settings": {}}
    machine = dict.fromkeys(("cpu", "memory_gib", "kernel", "python"), "same") | {"cores": 2}
    return {"points": [point], "fit": None, "machine": machine, "version": "1", "name": "old"}


@pytest.mark.parametrize(
    ("runs", "others", "said"),
    [
        ((200, 202, 204, 206), 0.0, "+94% better"),
        ((100, 102, 104, 206), 0.0, "Grey"),
        ((200, 202), 0.0, "too few runs"),
        ((200, 202, 204, 206), 1.0, "other programs were using"),
    ],
)
def test_only_what_is_sure_is_called_better(runs: tuple[float, ...], others: float, said: str) -> None:
    """A report goes to people who decide by it."""
    page = comparison(report_of(*runs, others=others), [report_of(103, 104, 105, 106)])
    assert said in page
    assert ("better</td>" in page) == ("better" in said)
