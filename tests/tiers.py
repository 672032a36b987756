"""The rules that give tests their markers. See tests/README.md."""

import inspect
import re
from functools import cache
from pathlib import Path

import pytest

from multiraft.compiled import COMPILED
from tests import steady

TESTS = Path(__file__).parent
IN_BOTH_BUILDS = ("storage", "transport/test_wire.py", "test_native.py", "test_cbor.py")
"""Where the compiled build has code of its own, or stored and transmitted bytes are made."""
COSTLY = {*(TESTS / "costly.txt").read_text().splitlines()}
"""Tests on virtual time that `make presubmit` leaves out. `make costs` measures them."""
PROCESS_MODULES = {"subprocess", "multiprocessing", "playwright"}
PROCESS_HELPERS = ("tests.processes.", "tests.field.", "tests.cli.helpers", "tests.served.hosts")


def variants(values, in_ci):
    """Parameters for `parametrize`. Those that are not among `in_ci` get the marker `release`."""
    return [pytest.param(each, marks=[] if each in in_ci else pytest.mark.release) for each in values]


@cache
def starts_processes(module):
    """Whether a test module has imported something that starts processes."""
    origins = {getattr(inspect.getmodule(each), "__name__", "") for each in vars(module).values()}
    return any(name.split(".")[0] in PROCESS_MODULES or name.startswith(PROCESS_HELPERS) for name in origins)


@cache
def place_of(path):
    return path.relative_to(TESTS).as_posix() if path.is_relative_to(TESTS) else ""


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
    source = inspect.getsource(function) if "setattr" in code.co_names else ""
    targets = re.findall(r'setattr\(\s*(\w+),\s*"_?[a-z_]', source)
    return any(is_compilable(function.__globals__.get(name)) for name in targets)


def assign(item):
    place, marks = place_of(item.path), {mark.name for mark in item.iter_markers()}
    given = marks.copy()
    if patches_compiled_code(inspect.unwrap(item.function)):
        marks.add("plain")
    if inspect.iscoroutinefunction(item.function) and "autojump_clock" not in item.fixturenames:
        marks.add("timing")
        if "wall_clock" not in marks:
            item.add_marker(pytest.mark.trio(run=steady.run))
    if place.startswith("sim/"):
        marks.add("slow")
    elif "waits" in marks or starts_processes(item.module):
        marks.add("timing")
    if "plain" in marks or ("smoke" not in marks and marks & {"slow", "timing", "mutants", "release"}):
        marks.add("full")
    if place.startswith(IN_BOTH_BUILDS) and "slow" not in marks:
        marks.add("both")
    if item.nodeid in COSTLY:
        marks.add("costly")
    for name in marks - given:
        item.add_marker(name)
    if COMPILED and "plain" in marks:
        item.add_marker(pytest.mark.skip(reason="needs MULTIRAFT_BUILD=python"))
    if not COMPILED and "compiled" in marks:
        item.add_marker(pytest.mark.skip(reason="needs the compiled build"))
