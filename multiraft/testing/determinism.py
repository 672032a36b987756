"""Finds functions whose outcome depends on anything but their item and arguments.

Every call is compared with a run on a copy of its item, under another clock, and with earlier calls that had
the same input. Samples are also run in a second process, with another hash seed and time zone.
"""

from __future__ import annotations

import os
import pickle
import runpy
import subprocess
import sys
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from copy import copy
from functools import cache, partial
from hashlib import blake2b
from importlib import import_module
from math import inf
from pathlib import Path
from typing import Any, Final

import outcome

from multiraft.ranges.model.errors import Abort
from multiraft.ranges.model.functions import AnyFunction
from multiraft.ranges.model.item import Item
from multiraft.ranges.model.values import dumps, loads

SAMPLES_MAX: Final = 500
SAMPLE_BYTES_MAX: Final = 64 << 10
SECOND_PROCESS_S: Final = 60.0
IN_SECOND_PROCESS: Final = "_MULTIRAFT_REPLAYING"
SHIFT_S: Final = 400 * 86_400 + 3_661
"""Changes every part of a date."""


class Determinism:
    """Observes an application's functions.

    Attributes:
        functions: Copies of them that record their calls.
        seed: The run in progress.
        problem: The first difference that was found.
    """

    def __init__(self, functions: Iterable[AnyFunction]) -> None:
        self._originals = {each.name: each for each in functions}
        self.functions = [*map(copy, self._originals.values())]
        for each in self.functions:
            each.run = partial(self._run, self._originals[each.name])
        self.calls = Counter[str]()
        self.problem: str | None = None
        self._samples = defaultdict[str, list[tuple[int, bytes, bytes]]](list)
        self.begin(0)

    def begin(self, seed: int) -> None:
        self.seed = seed
        self._known: dict[tuple[str, bytes], bytes] = {}

    def _run(self, function: AnyFunction, item: Item, *arguments: Any) -> Any:
        call = dumps([item.key, item.now_ms, item.version, _contents(item), arguments])
        found, result = _observe(function.run, item, arguments)
        key = function.name, blake2b(call).digest()
        if key not in self._known:
            self.calls[function.name] += 1
            with _another_clock():
                self._known[key] = _replay(function.run, call)
            if len(call) <= SAMPLE_BYTES_MAX and len(self._samples[function.name]) < SAMPLES_MAX:
                self._samples[function.name].append((self.seed, call, found))
        if found != self._known[key] and self.problem is None:
            self.problem = _describe(function.name, call, found, self._known[key], "another run")
        return result.unwrap()

    def compare_with_second_process(self) -> list[str]:
        """May set `problem` and `seed`. Returns the functions that could not be run there."""
        work = {}
        for name, samples in self._samples.items():
            function = self._originals[name]
            module, attribute = sys.modules.get(function.__module__), getattr(function, "__name__", "")
            if function.__module__ != "__main__" and getattr(module, attribute, None) is function:
                place = function.__module__, getattr(module, "__file__", "")
                work[name] = place, attribute, [call for _, call, _ in samples]
        answers = _ask_second_process(work) if work else {}
        for name, outcomes in answers.items():
            for (seed, call, here), there in zip(self._samples[name], outcomes, strict=True):
                if here != there and self.problem is None:
                    self.seed, self.problem = seed, _describe(name, call, here, there, "another process")
        return sorted(self._originals.keys() - answers.keys())


def _contents(item: Item) -> list[Any]:
    unlimited = copy(item)
    unlimited._fields_max = inf
    return [item.value, item.tag, item.expires_ms, dict(unlimited.fields.scan())]


def _observe(run: Callable[..., Any], item: Item, arguments: Any) -> tuple[bytes, outcome.Outcome[Any]]:
    """Call a function. Returns all that replicas must agree on, and the call's own outcome."""
    result: outcome.Outcome[Any]
    try:
        result = outcome.Value(value := run(item, *arguments))
        seen = dict(
            zip(("result", "value", "tag", "expires_ms", "fields"), (value, *_contents(item)), strict=True)
        )
    except Abort as abort:
        result, seen = outcome.Error(abort), {"Abort": abort.value}
    except Exception as error:
        result, seen = outcome.Error(error), {"exception": type(error).__name__}
    try:
        return dumps(seen, canonical=True), result
    except TypeError:  # the caller gets FunctionFailed
        return dumps({}), result


def _replay(run: Callable[..., Any], call: bytes) -> bytes:
    key, now_ms, version, (value, tag, expires_ms, fields), arguments = loads(call)
    item = Item(key, now_ms)
    item.version, item.value, item.tag, item.expires_ms = version, value, tag, expires_ms
    for field in fields.items():
        item.fields.put(*field)
    return _observe(run, item, arguments)[0]


def _describe(name: str, call: bytes, one: bytes, other: bytes, where: str) -> str:
    key, _, _, contents, arguments = loads(call)
    a, b = loads(one), loads(other)
    first, second = (
        {k: v for k, v in x.items() if repr(v) != repr(y.get(k, ...))} for x, y in ((a, b), (b, a))
    )
    return (
        f"function {name!r} is not deterministic. For key {key!r:.200} with value {contents[0]!r:.200} and "
        f"arguments {arguments!r:.200}\n  one run gave {first!r:.400}\n  {where} gave {second!r:.400}\n"
        "Use item.now_ms for the time, pass random values as arguments, sort sets, and avoid global state."
    )


@contextmanager
def _another_clock() -> Iterator[None]:
    seconds, nanoseconds = time.time, time.time_ns
    time.time, time.time_ns = lambda: seconds() + SHIFT_S, lambda: nanoseconds() + SHIFT_S * 10**9
    try:
        yield
    finally:
        time.time, time.time_ns = seconds, nanoseconds


def _ask_second_process(work: object) -> dict[str, list[bytes]]:
    environment = {
        IN_SECOND_PROCESS: "1",
        "PYTHONHASHSEED": "2" if os.environ.get("PYTHONHASHSEED") == "1" else "1",
        "PYTHONPATH": os.pathsep.join(sys.path),
        "TZ": "FAR-24" if time.timezone >= 0 else "FAR+24",
    }
    with tempfile.TemporaryDirectory() as directory, suppress(subprocess.SubprocessError, OSError):
        file = Path(directory, "calls")
        file.write_bytes(pickle.dumps(work))
        command = [sys.executable, "-P", "-m", __name__, str(file)]
        subprocess.run(
            command, env=os.environ | environment, capture_output=True, timeout=SECOND_PROCESS_S, check=True
        )
        return dict(pickle.loads(file.read_bytes()))
    return {}


@cache
def _load(module: str, path: str) -> dict[str, Any]:
    try:
        return vars(import_module(module))
    except ImportError:  # pytest can load test files that are not on the path
        return runpy.run_path(path)


def _answer(file: Path) -> None:
    answers = {}
    with _another_clock():
        for name, (place, attribute, calls) in pickle.loads(file.read_bytes()).items():
            with suppress(Exception):
                run = _load(*place)[attribute].run
                answers[name] = [_replay(run, call) for call in calls]
    file.write_bytes(pickle.dumps(answers))


if __name__ == "__main__":
    _answer(Path(sys.argv[1]))
