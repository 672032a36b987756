"""The rules that give tests the markers `full`, `timing` and `plain`. See tests/README.md."""

import inspect
import re
from functools import cache
from pathlib import Path

import pytest

from multiraft.compiled import COMPILED

TESTS = Path(__file__).parent
HEAVY_SUITES = {
    "api",
    "bench",
    "cli",
    "cluster",
    "field",
    "formats",
    "fuzz",
    "processes",
    "raft",
    "sim",
    "storage",
}
"""Directories whose async tests with processes are left to the full tier, marked `slow` or not."""
STARTS_PROCESSES = re.compile(
    r"\b(subprocess|multiprocessing|run_process|open_process|playwright"
    r"|tests\.(cli\.helpers|field|formats\.test_rolling"
    r"|served\.hosts|processes\.(fleet|forked|joined|launcher|library|serving)))\b"
)


@cache
def starts_processes(path):
    return STARTS_PROCESSES.search(path.read_text(encoding="utf-8")) is not None


@cache
def suite_of(path):
    return path.relative_to(TESTS).parts[0] if path.is_relative_to(TESTS) else None


def is_compilable(target):
    module = target.__name__ if inspect.ismodule(target) else getattr(target, "__module__", None) or ""
    return (TESTS.parent / (module.replace(".", "/") + ".pxd")).exists()


@cache
def patches_compiled_code(function):
    """Compiled classes cannot be patched, and direct C calls bypass a patched function."""
    code = function.__code__
    if re.search("planted|mutant", Path(code.co_filename).name + code.co_name):
        return True
    if {"MUTANTS", "replaced"} & {*code.co_names} or {"plant", "mutant"} & {*code.co_varnames}:
        return True
    source = inspect.getsource(code) if "setattr" in code.co_names else ""
    targets = re.findall(r'setattr\(\s*(\w+),\s*"_?[a-z_]', source)
    return any(is_compilable(function.__globals__.get(name)) for name in targets)


def assign(item):
    if patches_compiled_code(inspect.unwrap(item.function)):
        item.add_marker("plain")
    marks = {mark.name for mark in item.iter_markers()}
    if COMPILED and "plain" in marks:
        item.add_marker(pytest.mark.skip(reason="needs MULTIRAFT_BUILD=python"))
    if not COMPILED and "compiled" in marks:
        item.add_marker(pytest.mark.skip(reason="needs the compiled build"))
    suite = suite_of(item.path)
    processes = starts_processes(item.path)
    real_clock = inspect.iscoroutinefunction(item.function) and "autojump_clock" not in item.fixturenames
    if "waits" in marks or (suite != "sim" and (real_clock or processes or suite in ("bench", "cli"))):
        item.add_marker("timing")
    if "smoke" not in marks and (
        marks & {"waits", "slow"} or (real_clock and processes and suite in HEAVY_SUITES)
    ):
        item.add_marker("full")
