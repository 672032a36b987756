"""The part of a report that says how many groups fit: each figure, its limit, and the knee."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from html import escape
from typing import Any

from multiraft.cli.lab.charts import Line, line_chart
from multiraft.cli.lab.footprint_page import footprint_charts
from multiraft.cli.lab.words import digits
from multiraft.counts import count


def fit_words(found: Mapping[str, Any]) -> tuple[str, str]:
    """The answer, and what it rests on."""
    hosts = count(found["hosts"], "host")
    what = f"Measured with {hosts} on this machine, each with a member of every group."
    what += f" The load was {found['rate']:,g} operations/s in all." if "rate" in found else " All were idle."
    if "age" in found:
        what += f" Each size was first aged by {count(found['age'], 'write')}."
    if not found["groups"]:
        return (
            f"Not even {count(found['steps'][0]['groups'], 'group')} fit",
            f"With these, {found['reason']}. {what}",
        )
    if found["reason"] is None:
        return f"At least {found['groups']:,} groups fit this machine", f"No limit was reached. {what}"
    return f"About {found['groups']:,} groups fit this machine", f"With more, {found['reason']}. {what}"


def fit_section(found: Mapping[str, Any], earlier: Sequence[Mapping[str, Any]]) -> str:
    """Charts and a table."""
    steps, limits = found["steps"], found["limits"]
    shown = {name: limit for name, limit in limits.items() if any(step[name] is not None for step in steps)}
    mark = (found["groups"], f"{found['groups']:,} groups") if found["reason"] else None
    charts = []
    for name, limit in shown.items():
        old = [
            Line(each["name"], _curve(each["fit"]["steps"], name), 1 + number % 5, "dashed")
            for number, each in enumerate(earlier)
            if each.get("fit")
        ]
        curve = Line("this report" if old else "", _curve(steps, name), 0, "dots")
        most = max(step[name] or 0 for step in steps)
        # A limit far above would press the curve flat.
        line = (limit["value"], f"limit {limit['value']:,}") if most > limit["value"] / 4 else None
        title = limit["title"] + ("" if line else f" (limit: {limit['value']:,})")
        charts.append(line_chart(title, [*old, curve], x_name="groups", limit=line, mark=mark))
    if "footprint" in found:
        charts += footprint_charts(found["footprint"])
    head = "".join(f"<th>{escape(limit['title'])}</th>" for limit in shown.values())
    head += "<th>Failed operations</th>" * ("failed" in steps[0])
    body = "".join(f"<tr><td>{step['groups']:,}</td>{_cells(step, shown)}</tr>" for step in steps)
    return (
        f'<section><h2>By groups</h2><div class="charts">{"".join(charts)}</div><div class="scroll"><table>'
        f"<thead><tr><th>Groups</th>{head}</tr></thead><tbody>{body}</tbody></table></div></section>"
    )


def _curve(steps: Sequence[Mapping[str, Any]], name: str) -> list[tuple[float, float | None]]:
    return [(step["groups"], step.get(name)) for step in steps]


def _cells(step: Mapping[str, Any], shown: Mapping[str, Mapping[str, Any]]) -> str:
    """Red where it is too much."""
    cells = "".join(
        f'<td class="{"worse" if step[name] is not None and step[name] > limit["value"] else ""}">'
        f"{digits(step[name])}</td>"
        for name, limit in shown.items()
    )
    return cells + (f"<td>{step['failed']:,}</td>" if "failed" in step else "")
