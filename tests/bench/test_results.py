"""What the benchmarks share: several runs summed up, rows kept, and a README that agrees with them."""

from __future__ import annotations

import argparse
import json
from collections.abc import Iterator
from contextlib import nullcontext, suppress
from pathlib import Path

import pytest

from bench import bench_aging, figures, measure
from bench.figures import QUESTIONS
from bench.measure import Bench, Figure, Figures, Missing, RunFailed, percentile, recorded, summed_up
from bench.tables import PAGES, TABLES, about, filled_in, newest, speed

MACHINE = {
    "cpu": "x",
    "cores": 2,
    "memory_gib": 1.0,
    "kernel": "6",
    "python": "CPython 3",
    "fdatasync_us_p50": 100,
    "fdatasync_us_p99": 200,
    "spin_us": 3000,
}


@pytest.fixture
def bench(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Bench:
    monkeypatch.setattr(measure, "RESULTS", tmp_path)
    monkeypatch.setattr(measure, "machine", lambda: MACHINE)
    monkeypatch.setattr(measure, "jiffies", lambda: (0, 0))  # other tests keep the machine busy
    return Bench("work", argparse.Namespace(runs=3, record=True))


def each(*values: float) -> Iterator[Figures]:
    return iter([{"us": value} for value in values])


def test_runs_are_summed_up_by_median_and_spread() -> None:
    """A figure that one run lacks is taken from the others."""
    found = summed_up([{"a": 3, "b": 1}, {"a": 1}, {"a": 2}])
    assert found == {"a": Figure(2, 1, 3), "b": Figure(1, 1, 1)}


@pytest.mark.parametrize(("fraction", "expected"), [(0.5, 51), (0.99, 100), (1.0, 100)])
def test_percentiles_are_samples(fraction: float, expected: int) -> None:
    assert percentile(range(1, 101), fraction) == expected


def test_the_warm_up_run_does_not_count(bench: Bench) -> None:
    runs = each(1000, 1, 2, 3)
    bench.measure([({"work": "x"}, lambda: next(runs))])
    assert recorded("work")[0]["figures"]["us"] == {"median": 2, "low": 1, "high": 3}


def test_the_newest_figures_of_each_row_count(bench: Bench) -> None:
    """Older ones stay in the file."""
    for value in (5.0, 6.0):
        bench.keep({"work": "x"}, {"us": Figure.of([value])})
    bench.keep({"work": "y"}, {"us": Figure.of([7.0])})
    assert [line["figures"]["us"]["median"] for line in recorded("work")] == [5, 6, 7]
    assert [line["figures"]["us"]["median"] for line in newest("work")] == [6, 7]


def test_a_row_that_fails_is_tried_once_and_spoils_no_other(bench: Bench) -> None:
    tries = 0

    def fails() -> Figures:
        nonlocal tries
        tries += 1
        raise RunFailed("no luck")

    with pytest.raises(SystemExit, match="1 of 2 rows"):
        bench.measure([({"work": "bad"}, fails), ({"work": "good"}, lambda: {"us": 1})])
    assert tries == 1
    assert [line["row"]["work"] for line in newest("work")] == ["good"]


@pytest.mark.parametrize("in_parts", [False, True])
@pytest.mark.parametrize(("record", "busy", "rows"), [(True, 5, 2), (True, 16, 0), (False, 16, 0)])
def test_one_disturbed_run_keeps_a_table_from_being_recorded(
    bench, monkeypatch, capsys, in_parts, record, busy, rows
):
    ticks, percents = [0, 0], [0, busy, 0]
    monkeypatch.setattr(measure, "jiffies", lambda: tuple(ticks))
    bench = Bench("work", argparse.Namespace(runs=3, record=record))

    def once():
        ticks[:] = ticks[0] + 10**6 * percents.pop(), ticks[1] + 10**8
        return {"us": 1}

    is_refused = record and not rows
    with (
        pytest.raises(SystemExit, match="not recorded: other programs used 16%")
        if is_refused
        else nullcontext()
    ):
        if in_parts:
            bench.measure_parts(lambda: [({"work": "x"}, {"us": 1}), ({"work": "y"}, once())])
        else:
            bench.measure([({"work": "x"}, lambda: {"us": 1}), ({"work": "y"}, once)], warmup=False)
    assert len(recorded("work")) == rows
    assert "work y" in capsys.readouterr().out


def test_what_is_not_installed_is_left_out(bench: Bench, capsys: pytest.CaptureFixture[str]) -> None:
    """That is no failure, but it is said."""

    def missing() -> Figures:
        raise Missing("install it")

    bench.measure([({"work": "bad"}, missing)])
    assert "install it" in capsys.readouterr().out
    assert newest("work") == []


@pytest.mark.parametrize(("script", "left"), [("exit 1", "old"), ("true", "old"), ("printf new >>$0", "new")])
def test_fresh_figures_replace_old_ones_only_when_they_are_recorded(tmp_path, monkeypatch, script, left):
    (results := tmp_path / "results" / "idle.jsonl").parent.mkdir()
    results.write_text("old")
    monkeypatch.setattr(figures, "HERE", tmp_path)
    monkeypatch.setattr(figures, "commands", lambda *_: [["sh", "-c", script, results]])
    monkeypatch.setattr("sys.argv", ["figures.py", "--fresh", "--only", "idle"])
    with suppress(SystemExit):
        figures.main()
    assert results.read_text() == left


def test_make_figures_records_exactly_the_tables() -> None:
    assert tuple(TABLES) == QUESTIONS


def test_the_headline_has_only_what_was_recorded(bench: Bench) -> None:
    bench.question = "scaling"
    for mode, rate in (("callback-write", 5), ("write", 12_345)):
        bench.keep({"mode": mode, "groups": 48, "outstanding": 1024}, {"per_second": Figure.of([rate])})
    assert speed().splitlines()[2:] == ["| Engine: small writes in 48 groups | 12,000 |  |"]


@pytest.mark.slow
@pytest.mark.timing
@pytest.mark.usefixtures("bench")
def test_the_headline_for_many_groups_is_the_aged_row_of_a_real_run(monkeypatch) -> None:
    monkeypatch.setattr(bench_aging, "INFLIGHT", 8)
    monkeypatch.setattr(bench_aging, "WARMUP_S", 0)
    monkeypatch.setattr("sys.argv", ["-", "--groups", "6", "--age", "300", "--seconds", "0.5", "--record"])
    bench_aging.main()
    states = {line["row"]["state"]: line["figures"] for line in newest("aging")}
    assert list(states) == ["new", "aged", "host down", "catching up"]
    assert [name for name in states if "answer_s" in states[name]] == ["aged", "catching up"]
    assert "| 6 groups, aged by 300 writes | writes/s |" in TABLES["aging"](newest("aging"))
    rate = about("aging", "per_second", state="aged")
    assert speed().splitlines()[2:] == [f"| Engine: small writes in 6 groups, after 300 writes | {rate} |  |"]


@pytest.mark.slow
@pytest.mark.timing
@pytest.mark.release
def test_the_durable_row_is_recorded_beside_the_aged_rows_of_an_earlier_run(bench, monkeypatch) -> None:
    bench.question = "aging"
    bench.keep({"groups": 6, "age": 300, "state": "aged"}, {"per_second": Figure.of([5])})
    monkeypatch.setattr("sys.argv", ["-", "--durable-mib", "16", "--record"])
    bench_aging.main()
    aged, durable = newest("aging")
    assert aged["row"]["state"] == "aged"
    busy_states_mib = 16 * bench_aging.BUSY_GROUPS / bench_aging.DURABLE_GROUPS
    assert durable["figures"]["snapshots_mib"]["median"] >= busy_states_mib
    assert durable["figures"]["entries_mib"]["median"] > 0
    assert "| return to 16 MiB of durable states |  |" in TABLES["aging"](newest("aging"))


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(measure.ROOT)))
def test_a_page_shows_what_was_recorded(page: Path) -> None:
    """`make plots` puts the figures there."""
    assert filled_in(page) == page.read_text(encoding="utf-8")


@pytest.mark.parametrize("question", TABLES)
def test_every_recorded_line_names_its_machine(question: str) -> None:
    """And when, and at which commit: figures without these mean nothing."""
    for line in recorded(question):
        assert {"at", "revision", "machine", "runs", "row", "figures"} <= line.keys()
        assert line["machine"].keys() >= MACHINE.keys(), json.dumps(line)


@pytest.mark.parametrize("question", sorted(TABLES.keys() - {"transactions", "served", "aging"}))
def test_short_runs_publish_no_p99(question: str) -> None:
    """Only the runs of transactions, served hosts and aged hosts always last 10 s."""
    assert "p99" not in TABLES[question](newest(question))


def test_a_run_that_gives_all_rows_is_made_as_often_as_asked(bench: Bench) -> None:
    runs = [[({"part": "one"}, {"us": us}), ({"part": "other"}, {"us": 10 * us})] for us in (3, 1, 2)]
    bench.measure_parts(runs.pop)
    assert [(line["row"]["part"], Figure(**line["figures"]["us"])) for line in recorded("work")] == [
        ("one", Figure(2, 1, 3)),
        ("other", Figure(20, 10, 30)),
    ]
