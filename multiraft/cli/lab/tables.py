"""Tables of the report."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from html import escape
from typing import Any

from multiraft.cli.lab.words import digits, failure_periods
from multiraft.cli.lab.ycsb import MODE, WORKLOADS


def table(columns: Iterable[str], rows: Iterable[Sequence[str]]) -> str:
    """Cells are HTML."""
    head = "".join(f"<th>{escape(column)}</th>" for column in columns)
    body = "".join(f"<tr>{''.join(f'<td>{cell}</td>' for cell in row)}</tr>" for row in rows)
    return f'<div class="scroll"><table><thead><tr>{head}</tr></thead><tbody>{body}</tbody></table></div>'


def workload_names(points: Sequence[Mapping[str, Any]]) -> list[str]:
    """Of YCSB, each once."""
    modes = dict.fromkeys(point["result"]["mode"] for point in points)
    return [mode.removeprefix(MODE) for mode in modes if mode.startswith(MODE)]


def workloads(points: Sequence[Mapping[str, Any]]) -> str:
    """Of YCSB: what each workload came to, operation by operation. Empty: none was measured."""
    rows = []
    for point in points:
        result = point["result"]
        if not result["mode"].startswith(MODE):
            continue
        name = result["mode"].removeprefix(MODE)
        figures = [digits(point["spread"][each]["median"]) for each in ("per_second", "cpu_us_per_operation")]
        first = [f"<strong>{name}</strong> {escape(WORKLOADS[name].about)}", *figures]
        for kind, taken in result.get("by_operation", {}).items():
            rows.append(
                [*first, kind, f"{taken['operations']:,}", digits(taken["p50_ms"]), digits(taken["p99_ms"])]
            )
            first = ["", "", ""]
    if not rows:
        return ""
    columns = (
        "Workload",
        "Operations/s",
        "CPU per operation, µs",
        "Of them",
        "Measured",
        "Median, ms",
        "99 %, ms",
    )
    return f"<section><h2>YCSB</h2>{table(columns, rows)}</section>"


def calls(result: Mapping[str, Any]) -> str:
    """The results of a user's workload by the names that it has returned."""
    if "workload" not in result or "by_operation" not in result:
        return ""
    figures = {"p50_ms": "Median, ms", "p99_ms": "99 %, ms", "p999_ms": "99.9 %, ms", "max_ms": "Longest, ms"}
    rows = [
        [escape(name), f"{taken['operations']:,}", *(digits(taken.get(each)) for each in figures)]
        for name, taken in result["by_operation"].items()
    ]
    return f"<h3>By name</h3>{table(['Name', 'Calls', *figures.values()], rows)}"


def failures(result: Mapping[str, Any]) -> str:
    """The failed operations of a run by their kind."""
    if not result["failed"]:
        return ""
    rows = [
        [escape(kind), f"{failed:,}", f"<span class='text'>{escape(result['failure_examples'][kind])}</span>"]
        for kind, failed in result["failed_by_kind"].items()
    ]
    return (
        f"<h3>Failed operations</h3>{table(['Error', 'Operations', 'For example'], rows)}"
        f"<p class='hint'>{failure_periods(result)}.</p>"
    )
