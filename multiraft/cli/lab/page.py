"""The report as a page: one file without scripts, fonts or pictures from elsewhere."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime
from functools import cache
from html import escape
from importlib.resources import files
from typing import Any

from multiraft.cli.lab.charts import Band, Line, bar_chart, line_chart
from multiraft.cli.lab.compare import comparison, counterpart
from multiraft.cli.lab.fit_page import fit_section, fit_words
from multiraft.cli.lab.footprint_page import footprint_charts
from multiraft.cli.lab.tables import calls, failures, table, workload_names, workloads
from multiraft.cli.lab.words import (
    NAMES,
    OPERATIONS,
    digits,
    explained,
    headline,
    highest_rate_words,
    outages,
    plan_name,
    taken_by_others,
    titled,
)
from multiraft.counts import count

Document = Mapping[str, Any]
SWEPT = {
    "groups": "groups",
    "payload": "proposal bytes",
    "inflight": "operations outstanding",
    "rate": "requested rate",
}
TILES = (
    "per_second",
    "failed",
    "p50_ms",
    "p99_ms",
    "p999_ms",
    "cpu_us_per_operation",
    "cpu_percent_max",
    "rss_mib",
)


def page_of(document: Document, earlier: Sequence[Document], figures: str) -> str:
    """The whole page.

    Args:
        document: What was measured now.
        earlier: Other reports to show beside it.
        figures: `document` as JSON that may stand in a page.
    """
    points = document["points"]
    title, text = _first_words(document)
    parts = [
        _others(document),
        _warnings(points),
        *([_tiles(points[0])] if len(points) == 1 else []),
        workloads(points),
        *([_sweep(points, document.get("limits", {}).get("p99_ms"))] if len(points) > 1 else []),
        *([fit_section(document["fit"], earlier)] if document["fit"] else []),
        *([comparison(document, earlier)] if earlier else []),
    ]
    parts += [_point(point, earlier, alone=len(points) == 1) for point in points]
    parts.append(_about(document))
    return (
        '<!doctype html>\n<html lang="en"><head><meta charset="utf-8">'
        '<meta name="viewport" content="width=device-width, initial-scale=1">'
        '<meta name="color-scheme" content="light dark">'
        f"<title>{escape(title)} · multiraft</title><style>{_style()}</style></head><body><main>"
        f'<header><p class="kind">multiraft bench · {escape(_date(document))}</p><h1>{escape(title)}</h1>'
        f"<p>{escape(text)}</p></header>"
        f"{''.join(parts)}</main>"
        f'<script type="application/json" id="figures">{figures}</script></body></html>\n'
    )


@cache
def _style() -> str:
    return files("multiraft.cli.lab").joinpath("report.css").read_text(encoding="utf-8")


def _date(document: Document) -> str:
    return datetime.fromisoformat(document["at"]).strftime("%-d %B %Y, %H:%M %Z").strip()


def _first_words(document: Document) -> tuple[str, str]:
    if document["fit"]:
        return fit_words(document["fit"])
    points = document["points"]
    if len(points) == 1:
        return headline(points[0]), explained(points[0])
    many = f"{count(len(points), 'setting')} measured"
    if "highest_rate" in document:
        shown = next(
            (each for each in points if each["result"]["rate"] == document["highest_rate"]), points[0]
        )
        return highest_rate_words(document), explained(shown)
    if points[0]["result"]["mode"] == "idle":
        return headline(max(points, key=lambda point: point["result"]["groups"])), f"{many}."
    if len(names := workload_names(points)) > 1:
        rates = [point["spread"]["per_second"]["median"] for point in points]
        title = f"YCSB {', '.join(names)}: {digits(min(rates))} to {digits(max(rates))} operations a second"
        return title, f"{many}. The first of them: {explained(points[0])}"
    best = max(points, key=lambda point: point["spread"]["per_second"]["median"])
    return f"Up to {headline(best)}", f"{many}. This is the best of them: {explained(best)}"


def _others(document: Document) -> str:
    """A warning where the machine was not ours alone."""
    taken, cores = taken_by_others(document), document["machine"]["cores"]
    if not taken:
        return ""
    return (
        '<p class="warning"><strong>Other programs were running.</strong> They took up to'
        f" {taken:.1f} of its {cores} processors during a run. Undisturbed, it does better than this"
        " report says.</p>"
    )


def _warnings(points: Sequence[Mapping[str, Any]]) -> str:
    """Failures, missed rates and exceeded limits stand above the figures that they qualify."""
    items = []
    for point in points:
        result = point["result"]
        name = f"<strong>{escape(plan_name(result))}:</strong> " if len(points) > 1 else ""
        texts = [
            text for field in ("errors", "limits_exceeded", "warnings") for text in result.get(field, ())
        ]
        items += [f"<li>{name}{escape(text if name else text[0].upper() + text[1:])}.</li>" for text in texts]
    return f'<ul class="warning">{"".join(items)}</ul>' if items else ""


def _tiles(point: Mapping[str, Any]) -> str:
    several = len(point["runs"]) > 1
    tiles = []
    for name in TILES:
        if name not in point["spread"] or (
            point["result"]["mode"] == "idle" and name in ("per_second", "failed")
        ):
            continue
        figure = point["spread"][name]
        range_ = f"{digits(figure['low'])} to {digits(figure['high'])}" if several else "&nbsp;"
        shown = f"{digits(figure['median'])} <small>{escape(NAMES[name][1])}</small>"
        tiles.append(
            f"<div><dt>{escape(NAMES[name][0])}</dt><dd>{shown}</dd><dd class='range'>{range_}</dd></div>"
        )
    note = (
        f"<p class='hint'>Medians of {count(len(point['runs']), 'run')}, and the lowest and the highest.</p>"
        if several
        else ""
    )
    return f'<section><dl class="tiles">{"".join(tiles)}</dl>{note}</section>'


# --- several settings ------------------------------------------------------------------------------


def _sweep(points: Sequence[Mapping[str, Any]], p99_ms: float | None) -> str:
    """Figures over what was varied, and all of them as a table."""
    idle = points[0]["result"]["mode"] == "idle"
    several = len(workload_names(points)) > 1
    varied = [name for name in SWEPT if len({point["result"].get(name) for point in points}) > 1]
    if "connect" in points[0]["result"]:  # its groups were not asked for
        varied = [name for name in varied if name != "groups"]
    if several and not varied:
        return ""  # the table of workloads has it all
    varied = varied or ["groups"]
    figures: Sequence[str] = (
        ("cpu_percent", "rss_mib") if idle else ("per_second", "p50_ms", "p99_ms", "cpu_us_per_operation")
    )
    along = max(varied, key=lambda name: len({point["result"][name] for point in points}))
    along = "rate" if "rate" in varied else along
    rest = [name for name in varied if name != along]
    if along == "rate":
        charts = [_latency_over_load(points, rest, p99_ms)]
        charts += [_over(points, along, rest, each) for each in ("per_second", "failed", "cpu_percent_max")]
    else:
        charts = [_over(points, along, rest, figure) for figure in figures]
    if not idle:
        figures = (
            "per_second",
            "failed",
            "p50_ms",
            "p99_ms",
            "p999_ms",
            "cpu_us_per_operation",
            "cpu_percent_max",
        )
    columns = (
        ["Workload"] * several
        + [SWEPT[name].capitalize() for name in varied]
        + [titled(figure) for figure in (*figures, *(() if idle else ("rss_mib",)))]
    )
    rows = [
        (workload_names([point]) if several else [])
        + [f"{point['result'][name]:,.10g}" for name in varied]
        + [_ranged(point, figure) for figure in (*figures, *(() if idle else ("rss_mib",)))]
        for point in points
    ]
    names = " and ".join(SWEPT[name] for name in varied)
    shown = f'<div class="charts">{"".join(charts)}</div>{table(columns, rows)}'
    return f"<section><h2>By {names}</h2>{shown}</section>"


def _latency_over_load(points: Sequence[Mapping[str, Any]], rest: Sequence[str], p99_ms: float | None) -> str:
    """With other settings too, only the p99 of each combination."""
    title, lines = "Latency over load, ms", _lines(points, "rate", rest, "p99_ms")
    if len(lines) > 1:
        title = "Latency over load, 99 %, ms"
    else:
        names = {"p50_ms": "median", "p99_ms": "99 %", "p999_ms": "99.9 %"}
        lines = [
            Line(name, _lines(points, "rate", rest, figure)[0].points, color, "dots")
            for color, (figure, name) in enumerate(names.items())
        ]
    limit = None if p99_ms is None else (p99_ms, f"limit of the p99: {p99_ms:g} ms")
    return line_chart(title, lines, x_name=SWEPT["rate"], log_x=True, log_y=True, limit=limit)


def _over(points: Sequence[Mapping[str, Any]], along: str, rest: Sequence[str], figure: str) -> str:
    log = all(point["result"][along] for point in points)  # there is no 0 on such an axis
    return line_chart(titled(figure), _lines(points, along, rest, figure), x_name=SWEPT[along], log_x=log)


def _lines(points: Sequence[Mapping[str, Any]], along: str, rest: Sequence[str], figure: str) -> list[Line]:
    """One figure over one setting; a curve for each combination of the others."""
    curves: dict[str, list[tuple[float, float | None]]] = {}
    for point in points:
        result = point["result"]
        parts = [*workload_names([point]), *(f"{result[each]:,} {SWEPT[each]}" for each in rest)]
        name = ", ".join(parts) or NAMES[figure][0]
        value = point["spread"].get(figure, {}).get("median")
        curves.setdefault(name, []).append((result[along], value))
    return [
        Line(name, sorted(curve, key=lambda each: each[0]), number % 6, "dots")
        for number, (name, curve) in enumerate(curves.items())
    ]


def _ranged(point: Mapping[str, Any], figure: str) -> str:
    found = point["spread"].get(figure)
    if found is None:
        return "-"
    if len(point["runs"]) == 1 or found["low"] == found["high"]:
        return digits(found["median"])
    return f"{digits(found['median'])} <small>({digits(found['low'])} to {digits(found['high'])})</small>"


# --- one setting -----------------------------------------------------------------------------------


def _point(point: Mapping[str, Any], earlier: Sequence[Document], *, alone: bool) -> str:
    """The curves of the median run, those of the others behind them."""
    run = point["runs"][point["median"]]
    old = [(each["name"], found) for each in earlier if (found := counterpart(point, each, alone=alone))]
    charts = [] if point["result"]["mode"] == "idle" else _load_charts(point, run, old)
    charts += _metric_charts(run) if "metrics" in run else _processor_charts(run, _bands(run))
    charts += footprint_charts(run["footprint"]) if "footprint" in run else []
    tables = failures(run["summary"]) + calls(run["summary"]) + _runs(point)
    inner = f'{_faults(run)}<div class="charts">{"".join(charts)}</div>{tables}'
    if alone:
        return f"<section><h2>Over time</h2>{inner}</section>"
    name = escape(plan_name(point["result"]))
    return f"<section><details><summary>{name}</summary>{inner}</details></section>"


def _load_charts(
    point: Mapping[str, Any], run: Mapping[str, Any], old: Sequence[tuple[str, Mapping[str, Any]]]
) -> list[str]:
    bands, load = _bands(run), run["load"]
    through = [
        Line("", _curve(each["load"], "per_second"), 0, "faint") for each in point["runs"] if each is not run
    ]
    through += [
        Line(name, _curve(_median(found)["load"], "per_second"), 1 + number % 5, "dashed")
        for number, (name, found) in enumerate(old)
    ]
    through.append(Line("this report" if old else "", _curve(load, "per_second"), 0))
    late = [
        Line(name, _curve(load, key), color)
        for color, (name, key) in ((2, ("longest", "max")), (1, ("99 %", "p99")), (0, ("median", "p50")))
    ]
    late += [
        Line(f"{name}, 99 %", _curve(_median(found)["load"], "p99"), 3 + number % 3, "dashed")
        for number, (name, found) in enumerate(old)
    ]
    what = OPERATIONS[point["result"]["mode"]]
    what = what[0].upper() + what[1:]
    charts = [
        line_chart(f"{what} a second", through, x_name="seconds", bands=bands),
        line_chart("Latency, ms", late, x_name="seconds", log_y=True, bands=bands),
    ]
    if run["summary"]["failed"]:
        width = load["t"][-1] / len(load["t"]) or 1
        failed = [(at, round(each / width, 1)) for at, each in zip(load["t"], load["failed"], strict=True)]
        charts.append(
            line_chart("Failures a second", [Line("failures", failed, 4)], x_name="seconds", bands=bands)
        )
    return [*charts, _histogram(run)] if run["histogram"]["counts"] else charts


def _histogram(run: Mapping[str, Any]) -> str:
    found, latency = run["histogram"], run["summary"]["latency_ms"]
    counts, all_ = found["counts"], sum(found["counts"])
    edges = [10 ** ((found["first"] + place) / found["per_decade"]) / 1e3 for place in range(len(counts) + 1)]
    shares = [100 * each / all_ for each in counts]

    def tip(number: int) -> str:
        return f"{digits(edges[number])} to {digits(edges[number + 1])} ms: {shares[number]:.2g} %"

    marks = [
        (latency["p50"], f"median {digits(latency['p50'])} ms"),
        (latency["p99"], f"99 % {digits(latency['p99'])} ms"),
    ]
    return bar_chart("Latency distribution, %", edges, shares, marks, "ms", tip)


def _processor_charts(run: Mapping[str, Any], bands: Sequence[Band]) -> list[str]:
    seen = run["processors"]
    hosts = range(len(seen["cpu_percent"]))

    def of(values: Sequence[float | None]) -> list[tuple[float, float | None]]:
        return list(zip(seen["t"], values, strict=True))

    cpu = [Line(f"host {host + 1}", of(seen["cpu_percent"][host]), host % 6) for host in hosts]
    cpu.append(Line("others", of([100 * each for each in seen["others"]]), 6, "dashed"))
    memory = [Line(f"host {host + 1}", of(seen["rss_mib"][host]), host % 6) for host in hosts]
    charts = [
        line_chart("CPU, % of a core", cpu, x_name="seconds", bands=bands),
        line_chart("Memory, MiB", memory, x_name="seconds", bands=bands),
    ]
    if any(value is not None for host in seen["written_mib"] for value in host):
        disk = [Line(f"host {host + 1}", of(seen["written_mib"][host]), host % 6) for host in hosts]
        charts.append(line_chart("Written to disk, MiB/s", disk, x_name="seconds", bands=bands))
    return charts


def _metric_charts(run: Mapping[str, Any]) -> list[str]:
    """Of the hosts whose metrics could be read."""
    titles = {"cpu_percent": "CPU, % of a core", "rss_mib": "Memory, MiB", "leaders": "Groups led"}
    return [
        line_chart(
            title,
            [Line(host, curve, number % 6) for number, (host, curve) in enumerate(curves.items())],
            x_name="seconds",
            bands=_bands(run),
        )
        for name, title in titles.items()
        if (curves := run["metrics"][name])
    ]


def _curve(load: Mapping[str, Any], name: str) -> list[tuple[float, float | None]]:
    return list(zip(load["t"], load[name], strict=True))


def _median(point: Mapping[str, Any]) -> Mapping[str, Any]:
    run: Mapping[str, Any] = point["runs"][point["median"]]
    return run


def _bands(run: Mapping[str, Any]) -> list[Band]:
    """From each loss of a host to its return, which is the event after it."""
    events = run["events"]
    return [
        Band(lost["at"], back["at"], f"host {lost['host']} {lost['what']}")
        for lost, back in zip(events[::2], events[1::2], strict=False)
    ]


def _faults(run: Mapping[str, Any]) -> str:
    said = [f"<li>{escape(text)}</li>" for text in outages(run)]
    return f"<ul class='faults'>{''.join(said)}</ul>" if said else ""


def _runs(point: Mapping[str, Any]) -> str:
    """Every run in a row."""
    if len(point["runs"]) == 1:
        return ""
    names = [name for name in NAMES if name in point["spread"]]
    columns = ["Run", *(titled(name) for name in names), "Other programs, cores"]
    rows = [
        [f"{number + 1}{' (shown)' if number == point['median'] else ''}"]
        + [digits(figures[name]) for name in names]
        + [f"{run['others']:.1f}"]
        for number, (figures, run) in enumerate(zip(point["result"]["runs"], point["runs"], strict=True))
    ]
    return f"<h3>All runs</h3>{table(columns, rows)}"


# --- what it was measured with -------------------------------------------------------------------------


def _about(document: Document) -> str:
    machine, points = document["machine"], document["points"]
    facts = {
        "Command": f"<code>{escape(document['command'])}</code>",
        "multiraft": escape(document["version"]),
        "Processor": f"{escape(machine['cpu'])}, {count(machine['cores'], 'core')}",
        "Memory": f"{machine['memory_gib']:g} GiB",
        "System": f"Linux {escape(machine['kernel'])}, {escape(machine['python'])}",
    }
    is_connected = bool(points) and "connect" in points[0]["result"]
    if not is_connected:
        facts["Disk"] = (
            "fdatasync of 4 KiB: median {fdatasync_us_p50:,} µs, 99 % {fdatasync_us_p99:,} µs".format_map(
                machine
            )
        )
    if points:
        result = points[0]["result"]
        facts["Measured for"] = f"{result['seconds']:.3g} s, {count(len(points[0]['runs']), 'run')}"
    if points and not is_connected:
        taken = [run["others"] for point in points for run in point["runs"]]
        least = f"{min(taken):.1f} to " if len(taken) > 1 else ""
        facts["Other programs"] = f"{least}{max(taken):.1f} processors"
        settings = ", ".join(f"{name} = {value}" for name, value in points[0]["settings"].items())
        facts["Settings"] = escape(settings) or "defaults"
    rows = "".join(f"<div><dt>{name}</dt><dd>{value}</dd></div>" for name, value in facts.items())
    hint = (
        "This is the machine of the clients. CPU and memory of the hosts come from their metrics, and include"
        " all other work of the cluster."
        if is_connected
        else "Every host is a process of its own, with real sockets between them and real files. All share"
        " this machine: on machines of their own they have the processors for themselves, and a network"
        " between them."
    )
    return f'<section class="about"><h2>Measured with</h2><dl>{rows}</dl><p class="hint">{hint}</p></section>'
