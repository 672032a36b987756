"""Earlier reports beside this one: what changed, and whether it is more than chance."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from html import escape
from math import comb
from typing import Any

from multiraft.cli.lab.words import NAMES, plan_name, taken_by_others, with_unit

COMPARED = (
    "per_second",
    "failed",
    "p50_ms",
    "p99_ms",
    "p999_ms",
    "max_ms",
    "cpu_us_per_operation",
    "cpu_percent_max",
    "rss_mib",
    "log_mib",
)
COMPARED_IDLE = ("cpu_percent", "rss_mib", "log_mib")
PLAN = (
    "mode",
    "hosts",
    "groups",
    "payload",
    "inflight",
    "rate",
    "forwarded",
    "age",
    "target",
    "workload",
    "clients",
)
"""What has to be the same for two results to be of the same plan."""
CHANCE_MAX = 0.05
"""How often two reports of the same may be called different."""


def counterpart(
    point: Mapping[str, Any], earlier: Mapping[str, Any], *, alone: bool
) -> Mapping[str, Any] | None:
    """What `earlier` has of the same plan; where both measured one thing alone, that, in the same mode."""
    found: Sequence[Mapping[str, Any]] = earlier["points"]
    for each in found:
        if not _differences(point["result"], each["result"]):
            return each
    if "target" in (result := point["result"]) and "rate" in result:  # as a deployment beside its sizing
        same = [each for each in found if not {"mode", "rate"} & {*_differences(result, each["result"])}]
        if len(same) == 1:
            return same[0]
    same_mode = len(found) == 1 and found[0]["result"]["mode"] == point["result"]["mode"]
    return found[0] if alone and same_mode else None


def _differences(result: Mapping[str, Any], other: Mapping[str, Any]) -> list[str]:
    # A running cluster has the hosts and groups that it has: adding some is what the reports may be about.
    found = ("hosts", "groups") if "connect" in result and "connect" in other else ()
    return [name for name in PLAN if name not in found and result.get(name) != other.get(name)]


def comparison(document: Mapping[str, Any], earlier: Sequence[Mapping[str, Any]]) -> str:
    """A table for each plan: a row for each figure, a column for each report."""
    alone = len(document["points"]) == 1
    parts = []
    for point in document["points"]:
        old = [(each, counterpart(point, each, alone=alone)) for each in earlier]
        pairs = [(each, found) for each, found in old if found is not None]
        if pairs:
            name = "" if alone else f"<h3>{escape(plan_name(point['result']))}</h3>"
            parts.append(name + _table(document, point, pairs))
    notes = [note for each in earlier for note in _notes(document, each, alone=alone)]
    said = "".join(f"<li>{escape(note)}</li>" for note in notes)
    return f"<section><h2>Compared</h2>{''.join(parts)}<ul class='hint'>{said}</ul></section>"


def _doubt(
    document: Mapping[str, Any],
    earlier: Mapping[str, Any],
    point: Mapping[str, Any],
    found: Mapping[str, Any],
) -> str | None:
    """Why nothing may be called better or worse, whatever the figures are."""
    if _differences(point["result"], found["result"]):
        return "the workloads differ"
    if taken_by_others(document) or taken_by_others(earlier):
        return "other programs were using the machine"
    runs, then = len(point["runs"]), len(found["runs"])
    # All runs of one report lie beyond all of the other by chance in 2 of so many orders.
    if 2 / comb(runs + then, runs) > CHANCE_MAX:
        return "there are too few runs (--runs 4 is enough, in both reports)"
    return None


def _table(
    document: Mapping[str, Any],
    point: Mapping[str, Any],
    pairs: Sequence[tuple[Mapping[str, Any], Mapping[str, Any]]],
) -> str:
    head = "".join(f"<th>{escape(each['name'])}</th><th>since then</th>" for each, _ in pairs)
    rows = []
    for name in COMPARED_IDLE if point["result"]["mode"] == "idle" else COMPARED:
        now = point["spread"].get(name)
        if now is None:
            continue
        figure = f"<strong>{escape(with_unit(name, now['median']))}</strong>"
        cells = [f"<td>{escape(NAMES[name][0])}</td><td>{figure}</td>"]
        for each, found in pairs:
            sure = _doubt(document, each, point, found) is None
            old = found["spread"].get(name)
            shown = with_unit(name, old["median"]) if old else "-"
            cells.append(
                f"<td>{escape(shown)}</td>{_change(name, point, found, sure) if old else '<td></td>'}"
            )
        rows.append(f"<tr>{''.join(cells)}</tr>")
    return (
        f'<div class="scroll"><table><thead><tr><th></th><th>this report</th>{head}</tr></thead>'
        f"<tbody>{''.join(rows)}</tbody></table></div>"
    )


def _change(name: str, point: Mapping[str, Any], found: Mapping[str, Any], sure: bool) -> str:
    """Per cent, coloured where it is more than the runs differ among themselves."""
    now, old = point["spread"][name], found["spread"][name]
    if not old["median"]:
        return '<td class="even">new</td>' if now["median"] else "<td></td>"
    change = now["median"] / old["median"] - 1
    chance = now["low"] <= old["high"] and old["low"] <= now["high"]
    better = NAMES[name][2] * change
    kind = "even" if chance or not sure or not better else "better" if better > 0 else "worse"
    word = "" if kind == "even" else f" {kind}"
    return f'<td class="{kind}">{change:+.0%}{word}</td>'


def _notes(document: Mapping[str, Any], earlier: Mapping[str, Any], *, alone: bool) -> list[str]:
    """What else is not the same as then."""
    name, notes = earlier["name"], []
    for what in ("cpu", "cores", "memory_gib", "kernel", "python"):
        now, then = document["machine"][what], earlier["machine"][what]
        if now != then:
            notes.append(f"{name}: another machine or system: {what} was {then}, and is {now}.")
    if document["version"] != earlier["version"]:
        notes.append(f"{name}: multiraft {earlier['version']}, and now {document['version']}.")
    matched = [(point, counterpart(point, earlier, alone=alone)) for point in document["points"]]
    if not any(found for _, found in matched) and not (document["fit"] and earlier["fit"]):
        notes.append(f"{name}: measured nothing of the same kind, so there is nothing to compare.")
    if document["fit"] and earlier["fit"] and document["fit"].get("age") != earlier["fit"].get("age"):
        then, now = (_said(each["fit"].get("age")) for each in (earlier, document))
        notes.append(f"{name}: not the same load: age was {then}, and is {now}.")
    for point, found in matched:
        if found is None:
            continue
        for each in _differences(point["result"], found["result"]):
            then, now = (_said(result.get(each)) for result in (found["result"], point["result"]))
            notes.append(f"{name}: not the same load: {each} was {then}, and is {now}.")
        read = [len(each["result"].get("host_names", ())) for each in (found, point)]
        if all(read) and read[0] != read[1]:
            notes.append(f"{name}: CPU and memory were those of {read[0]} hosts, and are those of {read[1]}.")
        if found["settings"] != point["settings"]:
            notes.append(f"{name}: other settings of the hosts: {found['settings'] or 'defaults'}.")
        if (doubt := _doubt(document, earlier, point, found)) is not None:
            notes.append(f"{name}: nothing is called better or worse: {doubt}.")
    if any(found for _, found in matched):
        notes.append("Grey: not shown to be more than run-to-run noise.")
    return list(dict.fromkeys(notes))


def _said(value: object) -> str:
    """A setting; where a report has none, the load had no such thing."""
    if value is None:
        return "none"
    return f"{value:,g}" if isinstance(value, float) else str(value)
