"""The tables of README.md and the figures of ../README.md, made from results/; plots.py calls this."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
from bench.measure import RESULTS, ROOT, digits, recorded

README = ROOT / "bench" / "README.md"

Line = dict[str, Any]


def newest(question: str) -> list[Line]:
    """What was recorded last for each row, in the order in which the rows came first."""
    if question == "aging":  # the durable row has a cluster and a run of its own
        durable = [line for line in recorded(question) if "states_mib" in line["row"]]
        return last_run([line for line in recorded(question) if line not in durable]) + last_run(durable)
    if question in ("postgres", "contention", "scaling", "etcd", "scaleout", "sql"):
        return last_run(recorded(question))
    found: dict[str, Line] = {}
    for line in recorded(question):
        found[json.dumps(line["row"], sort_keys=True)] = line
    return list(found.values())


def last_run(lines: Sequence[Line]) -> list[Line]:
    """What was recorded last, where rows are compared: the machine's speed varies by the minute."""
    return [line for line in lines if line["at"] == lines[-1]["at"]]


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


def hardware(line: Line) -> str:
    machine = line["machine"]
    python = machine["python"]
    if "(" not in python:  # recorded before there was a compiled build
        python += " (pure Python)"
    return f"{machine['cpu']}, {machine['cores']} cores, {python}, Linux {machine['kernel']}"


def taken(lines: Sequence[Line], usual: str) -> str:
    """When and how often, and where unless it was on the `usual` hardware."""
    last = max(lines, key=lambda line: line["at"])
    runs = sorted({line["runs"] for line in lines})
    commits = ", ".join(dict.fromkeys(line["revision"] for line in lines))
    where = "" if hardware(last) == usual else f"{hardware(last)}, "
    return (
        f"{last['at'][:10]}, commit {commits}; {where}fdatasync {last['machine']['fdatasync_us_p50']} µs; "
        f"runs per row: {' or '.join(map(str, runs))}."
    )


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


def contention(lines: Sequence[Line]) -> str:
    def slowest(name: str) -> str:
        return digits(max(line["figures"][f"{name}_slowest"]["high"] for line in lines))

    return (
        "![Commits by callers](plots/contention.svg)\n\n"
        f"The slowest call of a run took at most {slowest('one')} times its mean with one client, "
        f"{slowest('spread')} times when spread, and {slowest('postgres')} times on PostgreSQL."
    )


def many(lines: Sequence[Line]) -> str:
    """The largest run only: `idle` covers the smaller sizes."""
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


def etcd(lines: Sequence[Line]) -> str:
    def work(line: Line) -> tuple[object, ...]:
        row = line["row"]
        return row["load"], row["outstanding"]

    # The system to compare with is measured last.
    references = {work(line): line["figures"]["per_second"]["median"] for line in lines}
    rows = [
        [
            "{load}, {outstanding:,} in flight: {system}".format_map(line["row"]),
            f"{line['row']['groups']:,}",
            spread(line, "per_second"),
            digits(line["figures"]["per_second"]["median"] / references[work(line)]),
            cell(line, "p50_ms"),
            cell(line, "server_cpu_us"),
            spread(line, "led_percent"),
        ]
        for line in lines
    ]
    heads = ["load: system", "ranges", "operations/s", "ratio", "p50, ms", "CPU-µs of the servers"]
    return table([*heads, "leaders on the loaded host, %"], rows)


def columns(lines: Sequence[Line], title: str, label: str, **heads: str) -> str:
    """A row for each result, named by the template `label`, and a column for each figure in `heads`."""
    rows = [[label.format_map(line["row"]), *(spread(line, name) for name in heads)] for line in lines]
    return table([title, *heads.values()], rows)


def scaling(lines: Sequence[Line]) -> str:
    figures = columns(
        lines,
        "groups x in flight: mode",
        "{groups:,} x {outstanding:,}: {mode}",
        per_second="writes/s",
        p50_ms="p50, ms",
        server_cpu_us="CPU-µs, all hosts",
    )
    return f"![Throughput by groups](plots/scaling.svg)\n\n{figures}"


def aging(lines: Sequence[Line]) -> str:
    heads = {
        "per_second": "writes/s",
        "p99_ms": "p99, ms",
        "rss_mib": "memory, MiB",
        "log_mib": "log, MiB",
        "answer_s": "restart, s",
        "snapshots_mib": "snapshots sent, MiB",
        "entries_mib": "entries sent, MiB",
    }
    heads = {name: head for name, head in heads.items() if any(name in line["figures"] for line in lines)}
    first = lines[0]["row"]
    title = "{groups:,} groups, aged by {age:,} writes".format_map(first) if "age" in first else "state"
    rows = []
    for line in lines:
        label = "return to {states_mib:,} MiB of durable states" if "states_mib" in line["row"] else "{state}"
        rows.append([label.format_map(line["row"]), *(spread(line, name) for name in heads)])
    return table([title, *heads.values()], rows)


def served(lines: Sequence[Line]) -> str:
    return columns(
        lines,
        "groups, load: source",
        "{groups:,}, {load}: {source}",
        per_second="writes/s",
        p50_ms="p50, ms",
        p99_ms="p99, ms",
        cpu_us="CPU-µs, all hosts",
        rss_mib="memory of a host, MiB",
    )


def encryption(lines: Sequence[Line]) -> str:
    heads = {"plain_cpu_us": "CPU-µs in cleartext", "secret_cpu_us": "with a secret", "ratio": "ratio"}
    return columns(lines, "load", "{load}", **heads)


def overload(lines: Sequence[Line]) -> str:
    p50 = digits(max(line["figures"]["p50_ms"]["median"] for line in lines))
    return f"![Goodput](plots/overload.svg)\n\nAt every load, half of the results took at most {p50} ms."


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
    def named(line: Line) -> Line:
        leases = " with leases" if line["row"].get("read_mode") == "lease" else ""
        figures = line["figures"]
        if line["row"]["callers"] == 1:  # who cannot be spread
            figures = {name: each for name, each in figures.items() if not name.startswith("spread")}
        return {"row": {**line["row"], "leases": leases}, "figures": figures}

    return columns(
        [*map(named, lines)],
        "workload, callers",
        "{workload}{leases}, {callers}",
        postgres_per_second="PostgreSQL, operations/s",
        one_per_second="multiraft, one client",
        one_ratio="ratio",
        one_led_percent="leaders on its host, %",
        spread_per_second="spread",
        spread_ratio="ratio",
    )


def scaleout(lines: Sequence[Line]) -> str:
    has_baseline = len({line["row"]["version"] for line in lines}) > 1
    figures = columns(
        sorted(lines, key=lambda each: each["row"]["hosts"]),
        "hosts, version" if has_baseline else "hosts",
        "{hosts}, {version}" if has_baseline else "{hosts}",
        peers="peers per host",
        put="puts/s per host",
        put_frames="frames per put",
        put_one="puts/s per host, one client",
        get="gets/s per host",
        batch="batches/s per host",
    )
    return f"![Throughput by hosts](plots/scaleout.svg)\n\n{figures}"


def sql(lines: Sequence[Line]) -> str:
    return columns(
        lines,
        "workload, tenants",
        "{workload}, {tenants:,}",
        postgres_per_second="PostgreSQL, operations/s",
        per_second="multiraft",
        ratio="ratio",
    )


def tenants(lines: Sequence[Line]) -> str:
    names = {
        "creates_per_second": "tenants created/s",
        "few_writes_per_second": "inserts/s in 50 tenants",
        "all_writes_per_second": "inserts/s in all",
        "few_reads_per_second": "reads/s in 50 tenants",
        "all_reads_per_second": "reads/s in all",
        "descriptors": "open files of a host",
        "peak_mib": "peak memory of a host, MiB",
        "ready_s": "ready after SIGKILL, s",
    }
    rows = [[text, *(spread(line, name) for line in lines)] for name, text in names.items()]
    return table(["measure", *(f"{line['row']['tenants']:,} tenants" for line in lines)], rows)


def large(lines: Sequence[Line]) -> str:
    names = {
        "load_s": "load, s",
        "tenth_1_per_second": "SETs/s, first 10%",
        "tenth_10_per_second": "SETs/s, last 10%",
        "load_wait_ms": "slowest write during the load, ms",
        "ranges": "ranges after the load",
        "led_percent": "leaders on the two loaded hosts after it, %",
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
    "postgres": postgres,
    "contention": contention,
    "scaling": scaling,
    "aging": aging,
    "etcd": etcd,
    "served": served,
    "encryption": encryption,
    "overload": overload,
    "scaleout": scaleout,
    "transactions": transactions,
    "large": large,
    "sql": sql,
    "tenants": tenants,
    "fairness": fairness,
    "idle": idle,
    "many": many,
}


def prune_results() -> None:
    """Delete results that newer ones have superseded."""
    for question in TABLES:
        if lines := newest(question):
            text = "".join(f"{json.dumps(line)}\n" for line in lines)
            (RESULTS / f"{question}.jsonl").write_text(text, encoding="utf-8")


def with_tables(text: str) -> str:
    """The page with every `<!-- figures of X -->` … `<!-- end -->` filled from what was recorded."""
    usual = ""
    for question, make in TABLES.items():
        begin, end = f"<!-- figures of {question} -->", "<!-- end -->"
        place = text.find(begin)
        if place < 0:
            raise ValueError(f"{README} has no {begin}")
        until = text.index(end, place)
        lines = newest(question)
        body = f"{make(lines)}\n\n{taken(lines, usual)}" if lines else "Nothing was recorded yet."
        if lines and not usual:
            usual = hardware(max(lines, key=lambda line: line["at"]))
        text = f"{text[:place]}{begin}\n{body}\n{text[until:]}"
    return text


class NotRecorded(Exception):
    """No result has the row that was asked for."""


def about(question: str, figure: str, **row: object) -> str:
    """A row's median, to two significant digits or whole thousands. Raises: NotRecorded."""
    for line in newest(question):
        if row.items() <= line["row"].items():
            median = line["figures"][figure]["median"]
            value = round(median, -3) if median >= 10_000 else float(f"{median:.2g}")
            return f"{value:,.0f}" if value >= 10 else f"{value:#.2g}"
    raise NotRecorded(question, row)


def speed() -> str:
    """The headline figures. What is not recorded is left out."""
    rows = []
    with suppress(NotRecorded):
        rate = about("scaling", "per_second", mode="write", groups=48, outstanding=1024)
        rows.append(["Engine: small writes in 48 groups", rate, ""])
    with suppress(NotRecorded):
        rate = about("aging", "per_second", state="aged")
        name = "Engine: small writes in {groups:,} groups, after {age:,} writes"
        rows.append([name.format_map(newest("aging")[0]["row"]), rate, ""])
    with suppress(NotRecorded):
        rate = about("served", "per_second", groups=48, load="1,024 in flight", source="served")
        rows.append(["Served state machine: small writes from one client", rate, ""])
    for workload in ("insert", "read"):
        with suppress(NotRecorded):
            rate, ratio = (
                about("sql", each, workload=workload, tenants=50) for each in ("per_second", "ratio")
            )
            rows.append([f"SQL: {workload}s in 50 tenants from one client", rate, f"{ratio} times its rate"])
    for workload, name in (("put", "puts"), ("batch", "transfers between two ranges")):
        for layout, clients in (("one", "one client"), ("spread", "three clients")):
            with suppress(NotRecorded):
                rate, ratio = (
                    about("postgres", f"{layout}_{figure}", workload=workload, callers=64)
                    for figure in ("per_second", "ratio")
                )
                rows.append([f"Database: {name} from {clients}", rate, f"{ratio} times its rate"])
    return table(["Workload", "Per second", "Against replicated PostgreSQL"], rows)


def with_speed(text: str) -> str:
    """The front page with its headline figures filled from what was recorded."""
    begin = "<!-- make plots writes these figures -->\n"
    place = text.index(begin) + len(begin)
    return f"{text[:place]}{speed()}\n\n{text[text.index('<!-- end -->', place) :]}"


PAGES: dict[Path, Callable[[str], str]] = {README: with_tables, ROOT / "README.md": with_speed}


def filled_in(page: Path) -> str:
    return PAGES[page](page.read_text(encoding="utf-8"))


def write_tables() -> None:
    """Raises: ValueError, when a page has lost the place of a table."""
    for page in PAGES:
        page.write_text(filled_in(page), encoding="utf-8")
        print(page.relative_to(ROOT))
