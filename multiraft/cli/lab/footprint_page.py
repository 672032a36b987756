"""The charts of a report that show memory and log size over the whole run (footprint.py)."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from multiraft.cli.lab.charts import Band, Line, line_chart

TITLES = {"rss_mib": "Memory over the whole run, MiB", "log_mib": "Log over the whole run, MiB"}


def footprint_charts(seen: Mapping[str, Any]) -> list[str]:
    """A curve for each host. Aging is shaded, and a line marks the start of the measurement."""
    aging = [(start, end) for start, end, name in seen["phases"] if name == "aging"]
    bands = [Band(start, end, "" if place else "aging") for place, (start, end) in enumerate(aging)]
    mark = next(((start, name) for start, _, name in seen["phases"] if name == "measuring"), None)
    charts = []
    for name, title in TITLES.items():
        lines = [
            Line(f"host {host + 1}", list(zip(seen["t"], values, strict=True)), host % 6)
            for host, values in enumerate(seen[name])
        ]
        charts.append(line_chart(title, lines, x_name="seconds", bands=bands, mark=mark))
    return charts
