"""Curves and histograms of a benchmark's window, from what its hosts and the system say."""

from __future__ import annotations

from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from multiraft.cli.lab.watch import Look, histogram, load_curves, others


def test_curves_add_up_hosts_whose_ticks_fall_apart() -> None:
    """Two hosts with 100 and 200 operations a second, noted at other moments: 300 at every point."""
    first = {"ticks": [(10.0, 0, 1), (10.4, 40, 1), (12.0, 200, 6)], "steps": [[(1000, 1)], [(3000, 1)]]}
    second = {"ticks": [(10.0, 50, 0), (11.1, 270, 2), (12.0, 450, 3)], "steps": [[(2000, 1)], []]}
    curves = load_curves([first, second], 10.0, 1.0)
    assert curves["t"] == [1.0, 2.0]
    assert curves["per_second"] == pytest.approx([300, 300])
    assert curves["max"] == [2.0, 3.0], "where the middle of their tick is"
    assert curves["p50"] == [2.0, 3.0]
    assert curves["failed"] == [2, 6]


@given(st.lists(st.integers(1, 10**8), min_size=1, max_size=50))
def test_a_histogram_counts_every_sample_in_its_bucket(samples: list[int]) -> None:
    found = histogram(Counter(samples))
    assert sum(found["counts"]) == len(samples)
    lowest = 10 ** (found["first"] / found["per_decade"])
    assert lowest <= max(1, min(samples)) * 1.0001
    highest = 10 ** ((found["first"] + len(found["counts"])) / found["per_decade"])
    assert max(samples) <= highest * 1.0001


def test_others_are_what_neither_the_hosts_nor_we_used() -> None:
    """A host that was killed and started again counts with all that its new process used."""
    before = Look(0.0, [5.0, 7.0], [1.0, 1.0], [None, None], busy_s=100.0, own_s=1.0)
    now = Look(10.0, [6.0, 0.5], [1.0, 1.0], [None, None], busy_s=110.0, own_s=1.5)
    assert others(before, now) == pytest.approx((10 - 1 - 0.5 - 0.5) / 10)
