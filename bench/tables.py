"""The tables of README.md, made from what is in results/; plots.py calls this."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from bench.measure import RESULTS, ROOT, digits, recorded
from multiraft.cli.lab.ycsb import WORKLOADS

QUIET_PERCENT = 10
"""What others may take of the machine before a table says that its figures suffer from it."""
README = ROOT / "bench" / "README.md"

Line = dict[str, Any]


def newest(question: str) -> list[Line]:
    """What was recorded last for each row, in the order in which the rows came first."""
    if question == "scaling":
        return last_run(question)
    if question == "peers":
        return side_by_side(recorded(question))
    found: dict[str, Line] = {}
    for line in recorded(question):
        found[json.dumps(line["row"], sort_keys=True)] = line
    return list(found.values())


def last_run(question: str) -> list[Line]:
    """What was recorded last, where rows are parts of one run."""
    lines = recorded(question)
    return [line for line in lines if line["at"] == lines[-1]["at"]]


def side_by_side(lines: Sequence[Line]) -> list[Line]:
    """Of each kind of load the newest run that had all systems: what a machine gives varies by the minute."""
    runs: dict[str, dict[str, list[Line]]] = {}
    for line in lines:
        kind = line["row"]["load"].partition(" ")[0]
        runs.setdefault(kind, {}).setdefault(line["at"], []).append(line)

    def worth(run: list[Line]) -> tuple[int, str]:
        return len({line["row"]["system"] for line in run}), run[0]["at"]

    return [line for by_time in runs.values() for line in max(by_time.values(), key=worth)]


def cell(line: Line, figure: str, unit: str = "") -> str:
    """The median; a dash if there is none."""
    found = line["figures"].get(figure)
    return "" if found is None else f"{digits(found['median'])}{unit}"


def spread(line: Line, figure: str) -> str:
    """The median, and in parentheses the lowest and the highest run."""
    found = line["figures"].get(figure)
    if found is None:
        return ""
    if found["low"] == found["high"]:
        return digits(found["median"])
    return f"{digits(found['median'])} ({digits(found['low'])} to {digits(found['high'])})"


def table(head: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    lines = [head, ["---"] + ["---:"] * (len(head) - 1), *rows]
    return "\n".join("| " + " | ".join(row) + " |" for row in lines)


def taken(lines: Sequence[Line]) -> str:
    """When, where and how often."""
    last = max(lines, key=lambda line: line["at"])
    machine = last["machine"]
    runs = sorted({line["runs"] for line in lines})
    others = max(
        (line["figures"].get("others_percent", {"high": 0.0})["high"] for line in lines), default=0.0
    )
    commits = ", ".join(dict.fromkeys(line["revision"] for line in lines))
    python = machine["python"]
    if "(" not in python:  # recorded before there was a compiled build
        python += " (pure Python)"
    text = (
        f"{last['at'][:10]}, commit {commits}; {machine['cpu']}, {machine['cores']} cores, "
        f"{python}, Linux {machine['kernel']}, fdatasync {machine['fdatasync_us_p50']} µs; "
        f"runs per row: {' or '.join(map(str, runs))}."
    )
    if others > QUIET_PERCENT:
        text += f" **Other programs used up to {others:.0f}% of the machine.**"
    return text


def throughput(lines: Sequence[Line]) -> str:
    rows = []
    for line in lines:
        row = line["row"]
        what = row["mode"] + ("" if row["payload"] == 16 else f", {row['payload']} B")
        rows.append(
            [
                f"{what}, {row['groups']:,} x {row['inflight']:,}",
                spread(line, "per_second"),
                cell(line, "p50_ms", " ms"),
                cell(line, "cpu_us"),
            ]
        )
    head = ["groups x in flight", "operations/s", "p50", "CPU-µs, all hosts"]
    return table(head, rows)


def idle(lines: Sequence[Line]) -> str:
    rows = [
        [
            f"{line['row']['groups']:,}"
            + (f" on {hosts} hosts" if (hosts := line["row"].get("hosts")) else ""),
            cell(line, "cpu_percent", " %"),
            cell(line, "cpu_us_per_group_and_second"),
            cell(line, "rss_mib", " MiB"),
            cell(line, "syncs_per_second"),
        ]
        for line in lines
    ]
    return table(
        ["idle groups", "CPU per host", "CPU-µs per group and second", "memory", "fdatasync/s"], rows
    )


def hosts(lines: Sequence[Line]) -> str:
    def both(line: Line, figure: str, unit: str = "") -> str:
        return f"{cell(line, figure, unit)} ({cell(line, f'{figure}_max')})"

    rows = [
        [
            f"{line['row']['hosts']}" + ", separately" * line["row"]["separate"],
            *(cell(line, figure, " s") for figure in ("ready_s", "settled_s")),
            both(line, "cpu_percent", " %"),
            *(both(line, figure) for figure in ("wakeups_per_second", "frames_per_second", "sockets")),
            both(line, "rss_mib", " MiB"),
        ]
        for line in lines
    ]
    return table(
        ["hosts", "ready", "settled", "idle CPU", "wake-ups/s", "frames/s", "sockets", "memory"], rows
    )


def soak(lines: Sequence[Line]) -> str:
    figures = ("connections", "failed", "peak_mib_1", "peak_mib_2", "peak_mib_3", "growth_mib_per_hour")
    names = {None: "mixed load", False: "cleartext", True: "TLS"}
    rows = [
        [
            f"{names[line['row'].get('tls')]}, {line['row']['seconds'] / 60:g} min",
            *(cell(line, figure) for figure in (*figures, "disk_mib_2", "disk_mib_3")),
        ]
        for line in lines
    ]
    memory = ["peak MiB, first third", "second", "last", "growth, MiB/h"]
    return table(["host", "connections", "failed", *memory, "mean disk MiB, second third", "last"], rows)


def startup(lines: Sequence[Line]) -> str:
    rows = [
        [
            f"{line['row']['groups']:,}",
            spread(line, "create_led_s"),
            spread(line, "restart_led_s"),
            spread(line, "restart_open_s"),
            spread(line, "kill_led_s"),
        ]
        for line in lines
    ]
    head = ["groups", "create", "restart all", "of which log replay"]
    return table([*head, "failover"], rows)


def planner(lines: Sequence[Line]) -> str:
    rows = [
        [
            "{hosts:,} x {groups:,}: {case}".format_map(line["row"]),
            spread(line, "plan_ms"),
            *(cell(line, each) for each in ("views_ms", "first_views_ms", "copies_moved", "leaders_moved")),
        ]
        for line in lines
    ]
    head = ["hosts x groups", "plan, ms", "table scan, ms", "first scan, ms"]
    return table([*head, "range moves", "leader moves"], rows)


def many(lines: Sequence[Line]) -> str:
    """The largest run only: `idle` and `startup` cover the smaller sizes."""
    line = max(lines, key=lambda each: each["row"]["groups"])
    rows = [
        ["create and elect", cell(line, "create_led_s", " s")],
        ["one write to each", cell(line, "writes_s", " s")],
        ["p50", cell(line, "p50_ms", " ms")],
        ["followers apply after", cell(line, "applied_s", " s")],
        ["idle CPU per host", cell(line, "idle_cpu_percent", " %")],
        ["memory per host", cell(line, "rss_mib", " MiB")],
        ["memory per group", cell(line, "rss_kib_per_group", " KiB")],
        ["failover", cell(line, "down_led_s", " s")],
        ["idle CPU with one host down", cell(line, "down_cpu_percent", " %")],
    ]
    return table(["measure", f"{line['row']['groups']:,} groups"], rows)


RESTART = ("open_s", "led_s", "applied_s", "pass_ms_max")


def restart(lines: Sequence[Line]) -> str:
    names = {"closed": "clean restart", "killed": "restart after kill", "lost": "one host killed"}
    rows = [
        [
            f"{line['row']['groups']:,} groups, {line['row']['mib']:,} MiB: {text}",
            *(cell(line, f"{name}_{figure}") for figure in RESTART),
            f"{cell(line, f'{name}_passes_above_20_ms')} of {cell(line, f'{name}_passes')}",
        ]
        for line in lines
        for name, text in names.items()
    ]
    head = ["scenario", "opened, s", "elected, s", "applied, s"]
    return table([*head, "longest pass, ms", "passes above 20 ms"], rows)


def fairness(lines: Sequence[Line]) -> str:
    rows = [
        [
            f"{line['row']['groups']:,} groups, {line['row']['hot']:,} in flight on one",
            cell(line, "alone_p50_ms", " ms"),
            cell(line, "beside_p50_ms", " ms"),
            cell(line, "hot_per_second"),
        ]
        for line in lines
    ]
    head = ["", "quiet groups alone, p50", "with the busy group"]
    return table([*head, "busy writes/s"], rows)


def rate(lines: Sequence[Line]) -> str:
    rows = []
    for line in lines:
        row = line["row"]
        where = ", forwarded" if row.get("forwarded") else ""
        rows.append(
            [
                row["load"] + where,
                cell(line, "per_second"),
                cell(line, "p50_ms", " ms"),
                cell(line, "cpu_us"),
                cell(line, "syncs_per_write"),
            ]
        )
    head = ["load", "writes/s", "p50", "CPU-µs, all hosts", "syncs per write"]
    return table(head, rows)


def ycsb(lines: Sequence[Line]) -> str:
    rows = []
    for line in lines:
        workload = line["row"]["workload"]
        times = [cell(line, f"{kind}_p50_ms", " ms") for kind in ("read", "write")]
        about = f"{workload}: {WORKLOADS[workload].about}"
        rows.append([about, spread(line, "per_second"), *times, cell(line, "cpu_us")])
    head = ["workload", "operations/s", "reads or scans, p50", "writes, p50"]
    return table([*head, "CPU-µs, all hosts"], rows)


def peers(lines: Sequence[Line]) -> str:
    rows = []
    kinds = ("inside", "http", "redis")

    def place(line: Line) -> tuple[int, int]:
        kind = str(line["row"]["load"]).partition(" ")[0]
        return kinds.index(kind) if kind in kinds else len(kinds), line["row"]["outstanding"]

    for line in sorted(lines, key=place):
        row = line["row"]
        groups = (
            f", {row['groups']} group{'s' if row['groups'] > 1 else ''}"
            if row["system"] == "multiraft"
            else ""
        )
        rows.append(
            [
                f"{row['load']}, {row['outstanding']:,}: {row['system']}{groups}",
                spread(line, "per_second"),
                cell(line, "p50_ms", " ms"),
                cell(line, "server_cpu_us"),
                cell(line, "generator_cpu_us"),
            ]
        )
    head = ["load, in flight: system", "writes/s", "p50", "CPU-µs of the servers"]
    return table([*head, "CPU-µs of the load"], rows)


def scaling(lines: Sequence[Line]) -> str:
    def work(line: Line) -> tuple[object, ...]:
        row = line["row"]
        return row["load"], row["outstanding"], row["load"] == "engine" and row["groups"]

    # The system to compare with is measured last.
    references = {work(line): line["figures"]["per_second"]["median"] for line in lines}
    rows = [
        [
            "{load}, {outstanding:,} in flight: {system}".format_map(line["row"]),
            f"{line['row']['groups']:,}",
            spread(line, "per_second"),
            digits(line["figures"]["per_second"]["median"] / references[work(line)]),
            cell(line, "server_cpu_us"),
        ]
        for line in lines
    ]
    return table(["load: system", "groups", "operations/s", "ratio", "CPU-µs of the servers"], rows)


def columns(lines: Sequence[Line], title: str, label: str, **heads: str) -> str:
    """A row for each result, named by the template `label`, and a column for each figure in `heads`."""
    rows = [[label.format_map(line["row"]), *(spread(line, name) for name in heads)] for line in lines]
    return table([title, *heads.values()], rows)


def transactions(lines: Sequence[Line]) -> str:
    return columns(
        lines,
        "`multiraft bench`",
        "`{options}`",
        per_second="operations/s",
        p50_ms="p50, ms",
        p99_ms="p99, ms",
        max_ms="slowest, ms",
        cpu_us="CPU-µs, all hosts",
    )


def postgres(lines: Sequence[Line]) -> str:
    return columns(
        lines,
        "workload, callers",
        "{workload}, {callers}",
        postgres_per_second="PostgreSQL, operations/s",
        one_per_second="multiraft, one client",
        one_ratio="ratio",
        spread_per_second="spread",
        spread_ratio="ratio",
    )


def scaleout(lines: Sequence[Line]) -> str:
    figures = columns(
        sorted(lines, key=lambda each: each["row"]["hosts"]),
        "hosts, version",
        "{hosts}, {version}",
        peers="peers per host",
        put="puts/s per host",
        put_frames="frames per put",
        put_one="puts/s per host, one client",
        get="gets/s per host",
        batch="batches/s per host",
    )
    return f"![Throughput by hosts](plots/scaleout.svg)\n\n{figures}"


def repair(lines: Sequence[Line]) -> str:
    heads = {"megabytes": "MB", "repair_s": "repair, s", "cpu_s": "CPU-s, all hosts"}
    return columns(
        lines, "hosts, version", "{hosts}, {version}", **heads, busiest_cpu_s="CPU-s, busiest host"
    )


def writers(lines: Sequence[Line]) -> str:
    return columns(
        lines,
        "load",
        "{load}",
        fixed_per_second="fixed leaders, writes/s",
        follow_per_second="following",
        ratio="ratio",
        fixed_cpu_us="fixed leaders, CPU-µs",
        follow_cpu_us="following",
        follow_led="ranges led by the writer",
    )


def data_types(lines: Sequence[Line]) -> str:
    tables = []
    if rates := [line for line in lines if "pipeline" in line["row"]]:
        heads = {"per_s": "commands/s", "percent_of_set": "% of SET"}
        tables.append(columns(rates, "command, pipeline depth", "{command}, {pipeline}", **heads))
    if sizes := [line for line in lines if "elements" in line["row"]]:
        heads = {"small_us": "1,000 elements, µs", "large_us": "N elements", "popped_us": "after N pops"}
        tables.append(columns(sizes, "command, N", "{command}, {elements:,}", **heads))
    return "\n\n".join(tables)


def feeds(lines: Sequence[Line]) -> str:
    return columns(
        lines, "case", "{case}", per_s="puts/s", cpu_us="CPU-µs, all hosts", awake="idle ranges awake"
    )


def bridge(lines: Sequence[Line]) -> str:
    return columns(
        lines, "operation, API", "{operation}, {form}", per_s="operations/s", cpu_us="CPU-µs of the caller"
    )


def large(lines: Sequence[Line]) -> str:
    names = {
        "load_s": "load, s",
        "tenth_1_per_second": "SETs/s, first 10%",
        "tenth_10_per_second": "SETs/s, last 10%",
        "load_wait_ms": "slowest write during the load, ms",
        "ranges": "ranges after the load",
        "dbsize_s": "DBSIZE, s",
        "backup_s": "full backup, s",
        "backup_wait_ms": "slowest write during the full backup, ms",
        "increment_s": "incremental backup, s",
        "increment_wait_ms": "slowest write during the incremental backup, ms",
        "increment_percent": "incremental size, % of full",
        "restore_s": "restore to one host, s",
        "replace_s": "host replacement, s",
        "replace_wait_ms": "slowest write during the replacement, ms",
        "peak_mib": "peak memory of a host, MiB",
    }
    rows = [[text, *(spread(line, name) for line in lines)] for name, text in names.items()]
    heads = ["`--megabytes {megabytes} --groups {groups}`".format_map(line["row"]) for line in lines]
    return table(["measure", *heads], [row for row in rows if any(row[1:])])


TABLES: dict[str, Callable[[Sequence[Line]], str]] = {
    "throughput": throughput,
    "rate": rate,
    "idle": idle,
    "hosts": hosts,
    "soak": soak,
    "startup": startup,
    "many": many,
    "restart": restart,
    "fairness": fairness,
    "planner": planner,
    "postgres": postgres,
    "writers": writers,
    "scaleout": scaleout,
    "repair": repair,
    "ycsb": ycsb,
    "transactions": transactions,
    "types": data_types,
    "feeds": feeds,
    "bridge": bridge,
    "large": large,
    "peers": peers,
    "scaling": lambda lines: f"![Throughput by groups](plots/scaling.svg)\n\n{scaling(lines)}",
}


PAGES: dict[Path, dict[str, Callable[[Sequence[Line]], str]]] = {README: TABLES}
"""Which tables each page has."""


def prune_results() -> None:
    """Delete results that newer ones have superseded."""
    for question in TABLES:
        if lines := newest(question):
            text = "".join(f"{json.dumps(line)}\n" for line in lines)
            (RESULTS / f"{question}.jsonl").write_text(text, encoding="utf-8")


def filled_in(page: Path) -> str:
    """The page with every `<!-- figures of X -->` … `<!-- end -->` filled from what was recorded."""
    text = page.read_text(encoding="utf-8")
    for question, make in PAGES[page].items():
        begin, end = f"<!-- figures of {question} -->", "<!-- end -->"
        place = text.find(begin)
        if place < 0:
            raise ValueError(f"{page} has no {begin}")
        until = text.index(end, place)
        lines = newest(question)
        body = f"{make(lines)}\n\n{taken(lines)}" if lines else "Nothing was recorded yet."
        text = f"{text[:place]}{begin}\n{body}\n{text[until:]}"
    return text


def write_tables() -> None:
    """Raises: ValueError, when a page has lost the place of a table."""
    for page in PAGES:
        page.write_text(filled_in(page), encoding="utf-8")
        print(page.relative_to(ROOT))
