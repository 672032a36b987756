"""The watchdog ends a function without damaging the process."""

import sys
import threading
from contextlib import closing, suppress
from importlib import import_module
from importlib.machinery import ModuleSpec
from time import sleep
from types import SimpleNamespace

import pytest

from multiraft.ranges import Function, Item
from multiraft.ranges.machine import watchdog
from multiraft.ranges.machine.runner import Runner
from multiraft.ranges.model.outcomes import FAILED, Rejected

# An import that is interrupted between `open` and `with` leaves the file to the garbage collector.
pytestmark = pytest.mark.filterwarnings("ignore:unclosed file:ResourceWarning")


def outlast_the_limit():
    """Return after the watchdog has looked several times, however slow the machine is."""
    start = len(looks)
    while len(looks) < start + 3:
        pass


looks = []


@pytest.fixture
def package(tmp_path, monkeypatch):
    """Makes the package `lazy`, whose second submodule has the given source."""

    def make(source):
        (tmp_path / "lazy").mkdir(exist_ok=True)
        (tmp_path / "lazy/__init__.py").write_text("import lazy.first, lazy.second")
        (tmp_path / "lazy/first.py").write_text("VALUE = 7")
        (tmp_path / "lazy/second.py").write_text(source)

    monkeypatch.syspath_prepend(tmp_path)
    yield make
    for name in ("lazy", "lazy.first", "lazy.second"):
        sys.modules.pop(name, None)


def call(run, timeout_s):
    """Returns the result, or the code of the rejection."""
    hazards, runner = watchdog.safe_points.hazards, Runner()
    with pytest.MonkeyPatch.context() as patch, closing(watchdog.Watchdog(0.001)) as runner._watchdog:
        patch.setattr(watchdog.safe_points, "hazards", lambda *each: looks.append(0) or hazards(*each))
        try:
            return runner.call(Function("f", run, timeout_s=timeout_s), Item(b"k"), [])
        except Rejected as rejected:
            return rejected.code


def spin():
    while True:
        pass


def test_an_import_is_finished_before_the_function_ends(package):
    package(f"import {__name__}; {__name__}.outlast_the_limit()")
    while "lazy.first" not in sys.modules:  # a slow machine can use up the limit before the import starts
        assert call(lambda _: (import_module("lazy"), spin()), 0.01) == FAILED
    assert sys.modules["lazy"].first.VALUE == 7


@pytest.mark.parametrize("name", ["create_module", "exec_module"])
def test_a_helper_with_the_name_of_a_loader_is_no_import(name):
    def helper():
        return watchdog.safe_points.hazards(threading.get_ident(), sys._getframe(2).f_code)[0]

    helper.__code__ = helper.__code__.replace(co_name=name)
    assert (lambda: helper())() is None


def test_a_loader_behind_a_decorator_is_an_import():
    found, base = [], sys._getframe().f_code

    def exec_module(module):
        found.append(watchdog.safe_points.hazards(threading.get_ident(), base)[0] and module)

    loader = SimpleNamespace(create_module=lambda _: None, exec_module=lambda each: exec_module(each))
    finder = SimpleNamespace(find_spec=lambda name, *_: ModuleSpec(name, loader) if name == "made" else None)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "meta_path", [*sys.meta_path, finder])
        assert [import_module("made")] == found
    del sys.modules["made"]


def test_an_endless_import_ends_and_can_start_afresh(package, monkeypatch):
    monkeypatch.setattr(watchdog, "IMPORT_S", 0.01)
    package("import builtins; builtins.has_begun = True\nwhile True: pass")
    monkeypatch.setattr("builtins.has_begun", False, raising=False)
    while not sys.modules["builtins"].has_begun:
        code = call(lambda _: import_module("lazy"), 0.02)
    assert code == FAILED
    package("")
    assert import_module("lazy").first.VALUE == 7


def test_a_loop_of_failing_imports_ends_like_any_other(monkeypatch):
    def run(_):
        while True:
            with suppress(ImportError):
                import_module("no_such_module")

    monkeypatch.setattr(watchdog, "IMPORT_S", 1e9)
    assert call(run, 0.01) == FAILED


def test_a_loop_of_imports_that_work_and_then_fail_ends(package, monkeypatch):
    def run(_):
        while True:
            with suppress(ImportError):
                import_module("lazy")

    monkeypatch.setattr(watchdog, "IMPORT_S", 1e9)
    package(f"import {__name__}; {__name__}.outlast_the_limit(); import no_such_module")
    assert call(run, 0.01) == FAILED


def test_first_imports_in_a_row_are_not_cut_short(tmp_path, monkeypatch):
    names, begun = [f"lazy_{number}" for number in range(6)], []
    for name in names:
        source = (
            f"import builtins, {__name__} as test; builtins.begun.append(__name__); test.outlast_the_limit()"
        )
        (tmp_path / f"{name}.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr("builtins.begun", begun, raising=False)
    monkeypatch.setattr(watchdog, "IMPORT_S", 1e9)
    while names[-1] not in sys.modules:  # the interrupt may arrive between two imports
        call(lambda _: [import_module(name).__name__ for name in names], 0.01)
    assert begun == [sys.modules.pop(name).__name__ for name in names]


class Lock:
    entered = left = False

    def __enter__(self):
        self.entered = True
        outlast_the_limit()

    def __exit__(self, *_):
        self.left = True


@pytest.mark.parametrize("moves_on", [False, True], ids=["found in the lock", "enters it after the look"])
def test_a_lock_is_released_before_the_function_ends(monkeypatch, moves_on):
    lock, hazards, stages = Lock(), watchdog.safe_points.hazards, set()

    def first_look(*arguments):
        if "looked" in stages:
            return hazards(*arguments)
        if "running" not in stages:
            return None, False, True
        found = hazards(*arguments)
        stages.add("looked")
        while not lock.entered:
            sleep(0.001)
        return found if moves_on else hazards(*arguments)

    def run(_):
        stages.add("running")
        while "looked" not in stages:
            pass
        with lock:
            spin()

    monkeypatch.setattr(watchdog, "LOCK_S", 1e9)
    monkeypatch.setattr(watchdog.safe_points, "hazards", first_look)
    assert call(run, 0.01) == FAILED
    assert lock.left
