"""Tables of the report."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from html import escape
from typing import Any

from multiraft.cli.lab.words import digits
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
        for kind, taken in result["by_operation"].items():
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
