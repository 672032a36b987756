"""YCSB's workloads: its keys, its choices, and the store under them."""

from __future__ import annotations

import random
import re
from collections import Counter
from pathlib import Path

import pytest

from multiraft.cli.lab.ycsb import SKEW, WORKLOADS, Chooser, Zipfian, key_of
from tests.cli.benchmarks import bench_until
from tests.cli.helpers import assert_one_clear_line, multiraft

DRAWS = 50_000


def test_keys_are_those_of_ycsb() -> None:
    """The first two records of any table that YCSB has loaded."""
    assert [key_of(0), key_of(1)] == [b"user6284781860667377211", b"user8517097267634966620"]


def test_a_rank_is_chosen_in_proportion_to_its_place() -> None:
    """Gray's algorithm is exact for the first two, and close to the sum of the others."""
    ranks, source = Zipfian(1000), random.Random(7)
    seen = Counter(ranks.next(source.random) for _ in range(DRAWS))
    total = sum(1 / rank**SKEW for rank in range(1, 1001))
    assert seen[0] / DRAWS == pytest.approx(1 / total, rel=0.05)
    assert seen[1] / DRAWS == pytest.approx(0.5**SKEW / total, rel=0.07)
    upper = sum(count for rank, count in seen.items() if rank >= 100) / DRAWS
    assert upper == pytest.approx(sum(1 / rank**SKEW for rank in range(101, 1001)) / total, rel=0.05)
    assert max(seen) < 1000


def test_popular_records_lie_anywhere_and_latest_ones_at_the_end() -> None:
    source = random.Random(7)
    popular = Chooser(WORKLOADS["A"], 1000, source.random)
    seen = Counter(popular.next(1500) for _ in range(DRAWS))
    assert max(seen) < 1000, "what comes in while it runs is for D"
    (first, most), (second, _) = seen.most_common(2)
    assert most > 0.03 * DRAWS
    assert abs(first - second) > 1
    latest = Chooser(WORKLOADS["D"], 1000, source.random)
    seen = Counter(latest.next(1500) for _ in range(DRAWS))
    assert [record for record, _ in seen.most_common(3)] == [1499, 1498, 1497]


@pytest.mark.parametrize("name", WORKLOADS)
def test_operations_come_in_their_shares(name: str) -> None:
    workload, source = WORKLOADS[name], random.Random(7)
    seen = Counter(workload.operation(source.random) for _ in range(DRAWS))
    assert {each: count / DRAWS for each, count in seen.items()} == pytest.approx(
        dict(workload.operations), abs=0.01
    )
    assert sum(workload.operations.values()) == pytest.approx(1)


@pytest.mark.waits
@pytest.mark.slow
def test_workloads_are_measured_and_reported(tmp_path: Path) -> None:
    """All kinds of operations but updates. A record that is lost would fail the command."""
    report = tmp_path / "ycsb.html"
    load = ("--records", 500, "--groups", 4, "--inflight", 8, "--warmup", 0)
    options = ("--ycsb", "EF", *load, "--report", report)
    result = bench_until(lambda found: all(each["operations"] > 25 for each in found["sweep"]), *options)
    found = {each["mode"]: each for each in result.last_object()["sweep"]}
    kinds = {mode: set(each["by_operation"]) for mode, each in found.items()}
    assert kinds["ycsb-E"] >= {"scan"}
    assert kinds["ycsb-F"] == {"read", "modify"}
    for each in found.values():
        assert (each["payload"], each["records"]) == (1000, 500)
    page = report.read_text(encoding="utf-8")
    assert re.search(r"<h2>YCSB</h2>.*<strong>E</strong> 95% scans", page)


@pytest.mark.parametrize(
    ("options", "named"),
    [
        (["--ycsb", "AX"], "'AX'"),
        (["--ycsb", "A", "--mode", "read"], "--mode"),
        (["--ycsb", "A", "--records", "10"], "--records"),
        (["--records", "10"], "--ycsb"),
    ],
)
def test_what_makes_no_workload_is_refused(options: list[str], named: str) -> None:
    assert_one_clear_line(multiraft("bench", *options), named, status=2)


@pytest.mark.waits
@pytest.mark.slow
@pytest.mark.parametrize("mode", ["put", "transfer", "hot-key"])
def test_transaction_modes_verify_what_they_measure(tmp_path: Path, mode: str) -> None:
    load = ("--hosts", 2, "--records", 50, "--groups", 4, "--inflight", 8, "--warmup", 0)
    options = ("--mode", mode, *load, "--report", tmp_path / "r.html")
    bench_until(lambda found: found["operations"] >= 8, *options, seconds=0.3)
