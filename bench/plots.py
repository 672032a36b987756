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
from bench.measure import ROOT
from bench.tables import Line, newest, prune_results, write_tables

try:
    import matplotlib as mpl
except ImportError:
    sys.exit("matplotlib is not installed: make plots, or pip install -c constraints.txt -e '.[bench]'")

mpl.use("Agg")
from matplotlib import pyplot as plt
from matplotlib.ticker import FixedLocator, FuncFormatter, LogLocator, NullLocator

PLOTS = ROOT / "bench" / "plots"
OURS, BARE, THIRD, FOURTH = "#1f5fa8", "#9a9a9a", "#c2571a", "#3b8b4b"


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


def round_ticks(axis: Any, name: Callable[[float, object], str]) -> None:
    """Ticks of a log axis at 1, 2 and 5 of each power of ten."""
    axis.set_major_locator(LogLocator(base=10, subs=(1, 2, 5)))
    axis.set_minor_locator(NullLocator())
    axis.set_major_formatter(FuncFormatter(name))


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
    lines = [each for each in newest("scaling") if each["row"]["load"] == "engine"]
    figure, axes = plt.subplots(figsize=(7.2, 4.2), layout="constrained")
    systems = dict.fromkeys(each["row"]["system"] for each in lines)
    for system, color in zip(systems, (OURS, BARE, THIRD), strict=False):
        line(axes, points(lines, "groups", "per_second", system=system), system, color)
    title = "Throughput by groups (three hosts, 16 bytes, fdatasync)"
    label = "groups (1,024 writes in flight; 8,192 with 10,000 groups)"
    axes.set(xscale="log", ylim=(0, None), xlabel=label, ylabel="writes per second", title=title)
    measured_ticks(axes.xaxis, (each["row"]["groups"] for each in lines))
    axes.yaxis.set_major_formatter(FuncFormatter(short))
    axes.legend()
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


def rate() -> Any:
    """Latency and CPU over the rate of writes that come at random, beside those of closed loops."""
    lines = newest("rate")
    loops = next((each["figures"] for each in lines if each["row"]["load"] == "64 closed loops"), None)
    figure, (left, right) = plt.subplots(1, 2, figsize=(9, 3.8), layout="constrained")
    for forwarded, color, name in ((False, OURS, "on the leader"), (True, THIRD, "forwarded")):
        rows = [each for each in lines if each["row"].get("forwarded") is forwarded and "part" in each["row"]]
        for axes, wanted in ((left, "p50_ms"), (right, "cpu_us")):
            found = sorted(
                (each["figures"]["per_second"]["median"], each["figures"][wanted]) for each in rows
            )
            line(axes, found, name, color, linewidth=1.8)
    if loops is not None:
        right.axhline(loops["cpu_us"]["median"], color=BARE, linewidth=1, label="64 closed loops")
    left.set(title="Median write latency, open loop", ylabel="milliseconds", yscale="log")
    right.set(title="CPU time per write", ylabel="µs, all hosts together", yscale="log")
    for axes in (left, right):
        axes.set(xlabel="writes per second")
        round_ticks(axes.yaxis, full)
        axes.legend(fontsize=8.5)
    return figure


NAMES = {"PySyncObj": "PySyncObj, nothing synced to disk"}


def redis_bars(axes: Any, rows: Sequence[Line]) -> None:
    """What 64 clients of Redis get, by command, with few groups and with many."""
    loads = list(dict.fromkeys(str(each["row"]["load"]) for each in rows))
    sizes = sorted({each["row"]["groups"] for each in rows})
    width = 0.8 / max(1, len(sizes))
    for number, groups in enumerate(sizes):
        mine = [each for each in rows if each["row"]["groups"] == groups]
        places = [
            loads.index(str(each["row"]["load"])) + (number - (len(sizes) - 1) / 2) * width for each in mine
        ]
        found = [each["figures"]["per_second"]["median"] for each in mine]
        name = f"multiraft, {groups} group{'s' if groups > 1 else ''}"
        bars = axes.bar(places, found, width, color=OURS, alpha=1 - 0.4 * number, label=name)
        axes.bar_label(bars, [short(float(f"{each:.2g}")) for each in found], fontsize=8, padding=2)
    axes.set(title="Load from redis-benchmark, 64 clients", ylabel="commands per second")
    axes.set_xticks(range(len(loads)), [each.removeprefix("redis ") for each in loads])
    axes.yaxis.set_major_formatter(FuncFormatter(short))
    axes.grid(axis="x", visible=False)
    axes.margins(y=0.3)
    axes.legend(fontsize=8.5, loc="upper left")


def peers() -> Any:
    """Writes per second, two kinds of load side by side."""
    lines = newest("peers")
    kinds = {"inside": "Load from inside the process", "http": "Load over HTTP/1.1"}
    figure, (*both, last) = plt.subplots(1, 3, figsize=(13, 3.8), layout="constrained")
    redis_bars(last, [each for each in lines if str(each["row"]["load"]).startswith("redis")])
    for axes, (kind, title) in zip(both, kinds.items(), strict=True):
        rows = [each for each in lines if each["row"]["load"] == kind]
        systems = list(dict.fromkeys((each["row"]["system"], each["row"]["groups"]) for each in rows))
        loads = sorted({each["row"]["outstanding"] for each in rows})
        width = 0.8 / max(1, len(systems))
        for number, ((system, groups), color) in enumerate(zip(systems, (OURS, THIRD, FOURTH), strict=False)):
            found = points(rows, "outstanding", "per_second", system=system, groups=groups)
            places = [loads.index(int(x)) + (number - (len(systems) - 1) / 2) * width for x, _ in found]
            name = NAMES.get(system, f"{system}, {groups} group{'s' if groups > 1 else ''}")
            bars = axes.bar(places, [f["median"] for _, f in found], width * 0.92, color=color, label=name)
            axes.bar_label(
                bars, [short(float(f"{f['median']:.2g}")) for _, f in found], fontsize=8, padding=2
            )
        axes.set(title=title, ylabel="writes per second", xlabel="operations in flight")
        axes.set_xticks(range(len(loads)), [f"{each:,}" for each in loads])
        axes.yaxis.set_major_formatter(FuncFormatter(short))
        axes.grid(axis="x", visible=False)
        axes.margins(y=0.3)
        axes.legend(fontsize=8.5, loc="upper left")
    return figure


DRAWN: dict[str, tuple[str, Callable[[], Any]]] = {
    "rate": ("rate", rate),
    "idle": ("idle", idle),
    "peers": ("peers", peers),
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
