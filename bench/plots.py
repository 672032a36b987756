"""Draw what is in results/, and put the tables into README.md.

    python bench/plots.py [--png FOLDER]        (make plots installs what it needs)

Each row's newest result is kept. Nothing is measured here. The same results give the same
bytes, so a plot changes only when a figure did.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from bench.bench_overload import APPLY_S
from bench.measure import ROOT
from bench.tables import Line, newest, prune_results, write_tables

try:
    import matplotlib as mpl
except ImportError:
    sys.exit("matplotlib is not installed: make plots, or pip install -c constraints.txt -e '.[bench]'")

mpl.use("Agg")
from matplotlib import pyplot as plt
from matplotlib.ticker import FixedLocator, FuncFormatter, NullLocator

PLOTS = ROOT / "bench" / "plots"
OURS, BARE, THIRD = "#1f5fa8", "#9a9a9a", "#c2571a"


Axes = Any
Point = tuple[float, dict[str, float]]

mpl.rcParams.update(
    {
        "svg.fonttype": "none",
        "svg.hashsalt": "multiraft",
        "font.family": ["DejaVu Sans", "sans-serif"],
        "font.size": 10,
        "axes.spines.top": False,
        "axes.spines.right": False,
        "axes.grid": True,
        "axes.axisbelow": True,
        "grid.color": "#e4e4e4",
        "grid.linewidth": 0.8,
        "axes.titlesize": 11,
        "axes.titleweight": "bold",
        "axes.titlelocation": "left",
        "legend.frameon": False,
        "figure.dpi": 100,
    }
)


def short(value: float, _: object = None) -> str:
    """1500 as 1.5 k, as an axis wants it."""
    for size, unit in ((1e6, " M"), (1e3, " k")):
        if value >= size:
            return f"{value / size:g}{unit}"
    return f"{value:g}"


def full(value: float, _: object = None) -> str:
    return f"{value:,.0f}"


def measured_ticks(axis: Any, values: Iterable[float]) -> None:
    """Ticks at the values that were measured, and none between."""
    axis.set_major_locator(FixedLocator(sorted(set(values))))
    axis.set_minor_locator(NullLocator())
    axis.set_major_formatter(FuncFormatter(full))


def line(axes: Axes, points: Sequence[Point], label: str, color: str, **style: Any) -> None:
    """Medians, with the lowest and the highest run as bars."""
    if not points:
        return
    xs = [x for x, _ in points]
    ys = [figure["median"] for _, figure in points]
    below = [figure["median"] - figure["low"] for _, figure in points]
    above = [figure["high"] - figure["median"] for _, figure in points]
    axes.errorbar(
        xs, ys, yerr=[below, above], label=label, color=color, marker="o", markersize=5, capsize=3, **style
    )


def points(lines: Iterable[Line], x: str, figure: str, **row: object) -> list[Point]:
    """Of the rows that look like `row`, one figure over one field, ascending."""
    found = [
        (float(each["row"][x]), each["figures"][figure])
        for each in lines
        if row.items() <= each["row"].items() and figure in each["figures"]
    ]
    return sorted(found, key=lambda point: point[0])


def scaling() -> Any:
    lines = [each for each in newest("scaling") if each["row"]["outstanding"] > 1]
    figure, axes = plt.subplots(figsize=(7.2, 4.2), layout="constrained")
    modes = dict.fromkeys(each["row"]["mode"] for each in lines)
    for mode, color in zip(modes, (OURS, THIRD, BARE), strict=False):
        line(axes, points(lines, "groups", "per_second", mode=mode), mode, color)
    title = "Throughput by groups (three hosts, 16 bytes, fdatasync)"
    label = "groups (1,024 writes in flight; 8,192 with 10,000 groups)"
    axes.set(xscale="log", ylim=(0, None), xlabel=label, ylabel="writes per second", title=title)
    measured_ticks(axes.xaxis, (each["row"]["groups"] for each in lines))
    axes.yaxis.set_major_formatter(FuncFormatter(short))
    axes.legend()
    return figure


def overload() -> Any:
    found = points(newest("overload"), "offered", "goodput")
    figure, axes = plt.subplots(figsize=(7.2, 3.6), layout="constrained")
    line(axes, found, "results within 1 s", OURS)
    capacity, most = 1 / APPLY_S, found[-1][0]
    axes.plot(
        [0, capacity, most], [0, capacity, capacity], color=BARE, linestyle="--", label="what apply allows"
    )
    axes.set(
        xlim=(0, None), ylim=(0, None), xlabel="proposals offered per second", ylabel="results per second"
    )
    axes.set(title="Goodput by offered load (three hosts)")
    axes.legend(loc="lower right")
    return figure


def scaleout() -> Any:
    lines = newest("scaleout")
    names = {"put": "Puts", "get": "Gets", "batch": "Two-range batches"}
    figure, parts = plt.subplots(1, len(names), figsize=(11, 3.6), layout="constrained")
    versions = dict.fromkeys(each["row"]["version"] for each in lines)
    for axes, (name, title) in zip(parts, names.items(), strict=True):
        for version, color in zip(versions, (OURS, BARE), strict=False):
            per_host = points(lines, "hosts", name, version=version)
            totals = [(x, {key: x * value for key, value in each.items()}) for x, each in per_host]
            line(axes, totals, version, color)
        axes.set(title=title, xlabel="hosts (slowed, on one machine)", xlim=(0, None), ylim=(0, None))
        measured_ticks(axes.xaxis, (each["row"]["hosts"] for each in lines))
        axes.yaxis.set_major_formatter(FuncFormatter(short))
    parts[0].set(ylabel="per second, with a core per host")
    if len(versions) > 1:
        parts[0].legend()
    return figure


def contention() -> Any:
    lines = newest("contention")
    cases = dict.fromkeys((each["row"]["workload"], each["row"]["accounts"]) for each in lines)
    figure, (parts,) = plt.subplots(1, len(cases), figsize=(12, 3.6), layout="constrained", squeeze=False)
    systems = (("one", "one client", OURS), ("spread", "spread", THIRD), ("postgres", "PostgreSQL", BARE))
    for axes, (workload, accounts) in zip(parts, cases, strict=True):
        for name, label, color in systems:
            found = points(lines, "callers", f"{name}_per_second", workload=workload, accounts=accounts)
            line(axes, found, label, color)
        axes.set(title=f"{workload}, {accounts:,} accounts", xlabel="callers", xscale="log", ylim=(0, None))
        measured_ticks(axes.xaxis, (each["row"]["callers"] for each in lines))
    parts[0].set(ylabel="commits per second")
    parts[0].legend()
    return figure


def idle() -> Any:
    lines = [each for each in newest("idle") if "hosts" not in each["row"]]
    figure, (left, right) = plt.subplots(1, 2, figsize=(8.4, 3.6), layout="constrained")
    cpu, memory = points(lines, "groups", "cpu_percent"), points(lines, "groups", "rss_mib")
    line(left, cpu, "CPU", OURS, linewidth=1.8)
    line(right, memory, "memory", OURS, linewidth=1.8)
    left.set(title="CPU of an idle host", xlabel="groups", ylabel="% of one core", xscale="log")
    right.set(title="Memory of an idle host", xlabel="groups", ylabel="MiB resident", xscale="log")
    for axes in (left, right):
        measured_ticks(axes.xaxis, (place for place, _ in cpu))
    for axes, found in ((left, cpu), (right, memory)):
        axes.set_ylim(0, 1.1 * max(figure["high"] for _, figure in found))
    return figure


DRAWN: dict[str, tuple[str, Callable[[], Any]]] = {
    "contention": ("contention", contention),
    "idle": ("idle", idle),
    "overload": ("overload", overload),
    "scaling": ("scaling", scaling),
    "scaleout": ("scaleout", scaleout),
}
"""File name: the question whose figures it shows, and who draws it."""


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--png", metavar="FOLDER", help="write PNGs there as well, to look at")
    options = parser.parse_args()
    PLOTS.mkdir(exist_ok=True)
    for name, (question, draw) in DRAWN.items():
        if not newest(question):
            print(f"{name}: nothing was recorded yet (python bench/bench_{question}.py --record)")
            continue
        figure = draw()
        # No date, or the file would change each time.
        figure.savefig(PLOTS / f"{name}.svg", metadata={"Date": None})
        if options.png:
            figure.savefig(Path(options.png) / f"{name}.png")
        plt.close(figure)
        print(f"bench/plots/{name}.svg")
    prune_results()
    write_tables()


if __name__ == "__main__":
    main()
