"""The rules that give tests the markers `full` and `timing`. See docs/testing.md."""

import inspect
import re
from functools import cache
from pathlib import Path

TESTS = Path(__file__).parent
HEAVY_SUITES = {"api", "bench", "cli", "cluster", "field", "formats", "fuzz", "raft", "sim", "storage"}
"""Directories whose slow tests are left to the full tier."""
STARTS_PROCESSES = re.compile(
    r"\b(subprocess|multiprocessing|run_process|open_process|playwright"
    r"|tests\.(cli\.helpers|field|cluster\.(fleet|forked|joined|processes|serving)))\b"
)


@cache
def starts_processes(path):
    return STARTS_PROCESSES.search(path.read_text(encoding="utf-8")) is not None


def assign(item):
    marks = {mark.name for mark in item.iter_markers()}
    suite = item.path.relative_to(TESTS).parts[0] if item.path.is_relative_to(TESTS) else None
    processes = starts_processes(item.path)
    real_clock = inspect.iscoroutinefunction(item.function) and "autojump_clock" not in item.fixturenames
    if "waits" in marks or (suite != "sim" and (real_clock or processes or suite in ("bench", "cli"))):
        item.add_marker("timing")
    if "smoke" not in marks and (
        "waits" in marks
        or ("slow" in marks and (processes or suite in HEAVY_SUITES))
        or (real_clock and processes and suite in HEAVY_SUITES)
    ):
        item.add_marker("full")
