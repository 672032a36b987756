"""`multiraft.testing`: good machines pass, and each of these mistakes is found and told."""

from __future__ import annotations

import importlib.util
import json
import random
import re
import time
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from multiraft import Entry, StateMachine
from multiraft.testing import check_machine

WORDS = [f"{name} {amount}".encode() for amount in range(1, 8) for name in ("ann", "bob", "cid")]
QUERIES = ["ann", "bob", None]
BEGAN = time.time()


class Counts(StateMachine):
    """A good one, in memory."""

    def __init__(self) -> None:
        self.sums: dict[str, int] = {}

    def apply(self, entries: Sequence[Entry]) -> list[object]:
        return [self.one(entry) for entry in entries]

    def one(self, entry: Entry) -> object:
        name, amount = entry.data.decode().split()
        self.sums[name] = self.sums.get(name, 0) + int(amount)
        return self.sums[name]

    def query(self, request: object) -> object:
        return self.sums if request is None else self.sums.get(str(request), 0)

    def snapshot(self) -> Iterable[bytes]:
        return [json.dumps(self.sums).encode()]

    def restore(self, chunks: Iterable[bytes]) -> None:
        self.sums = json.loads(b"".join(chunks))


class Lazy(Counts):
    def snapshot(self) -> Iterable[bytes]:
        yield json.dumps(self.sums).encode()


class Forgetful(Counts):
    def snapshot(self) -> Iterable[bytes]:
        return [json.dumps({name: value for name, value in self.sums.items() if name != "bob"}).encode()]


class Halving(Counts):
    """It takes the first chunk for the whole."""

    def restore(self, chunks: Iterable[bytes]) -> None:
        self.sums = json.loads(next(iter(chunks)))


class Adding(Counts):
    """It keeps what it had, as a member does that was left behind."""

    def restore(self, chunks: Iterable[bytes]) -> None:
        for name, amount in json.loads(b"".join(chunks)).items():
            self.sums[name] = self.sums.get(name, 0) + amount


class Dicing(Counts):
    def one(self, entry: Entry) -> object:
        super().one(entry)
        return random.random()


class Batching(Counts):
    """What it answers depends on what came together."""

    def apply(self, entries: Sequence[Entry]) -> list[object]:
        results = super().apply(entries)
        return [results[-1]] * len(results)


class Short(Counts):
    def apply(self, entries: Sequence[Entry]) -> list[object]:
        return super().apply(entries)[:1]


class Unordered(Counts):
    """A list made of a set: the same within one process, another one in the next."""

    def query(self, request: object) -> object:
        return list({f"{name} {number} {request}" for name in self.sums for number in range(9)})


class Timed(Counts):
    """It has read the clock once in each process."""

    def one(self, entry: Entry) -> object:
        return super().one(entry), BEGAN


@pytest.mark.slow
def test_a_good_machine_passes() -> None:
    check_machine(Counts, WORDS, queries=QUERIES)


def test_iterators_will_do() -> None:
    def make() -> Counts:  # no function of a module: all in this process, which is quicker
        return Counts()

    check_machine(make, iter(WORDS), queries=iter(QUERIES), seeds=iter([1, 2]))


@pytest.mark.parametrize(
    ("make", "words"),
    [
        (Lazy, "the first time"),
        (Forgetful, "the first time"),
        (Halving, "with seed"),
        (Adding, "the first time.*restore a machine"),
        (Dicing, "apply returned"),
        (Batching, "apply returned"),
        (Short, "not one result for each"),
        (Unordered, "in another process.*the order of a set"),
        (Timed, "in another process.*the clock"),
        (lambda: Counts, "no StateMachine"),
    ],
)
@pytest.mark.slow
def test_a_mistake_is_told(make: Callable[[], Any], words: str) -> None:
    with pytest.raises(AssertionError, match=f"(?s){words}"):
        check_machine(make, WORDS, queries=QUERIES)


def test_raft_s_own_entries_are_told() -> None:
    """Else somebody looks for the entry that is missing."""
    with pytest.raises(AssertionError) as found:
        check_machine(Batching, WORDS, seeds=[0])
    told = re.findall(
        r"apply (\d+) entries, (\d+) to (\d+)(?: \(raft has (\d+) of its own)?", str(found.value)
    )
    assert any(between for *_, between in told)
    for count, first, last, between in told:
        assert int(count) + int(between or 0) == int(last) - int(first) + 1


def test_a_seed_tells_the_same_story_again() -> None:
    with pytest.raises(AssertionError) as first:
        check_machine(Lazy, WORDS, queries=QUERIES)
    seed = int(str(first.value).rpartition("seeds=[")[2].rstrip("])"))
    with pytest.raises(AssertionError) as again:
        check_machine(Lazy, WORDS, queries=QUERIES, seeds=[seed])
    assert str(again.value) == str(first.value)


class OnDisk(Counts):
    """The state and its index in one file, replaced as a whole."""

    def __init__(self, path: Path) -> None:
        self.path = path
        found: list[Any] = json.loads(path.read_text()) if path.exists() else [0, {}]
        self.applied_index, self.sums = found

    def apply(self, entries: Sequence[Entry]) -> list[object]:
        results = super().apply(entries)
        self.write(entries[-1].index)
        return results

    def write(self, index: int) -> None:
        self.applied_index = index
        fresh = self.path.with_suffix(".new")
        fresh.write_text(json.dumps([index, self.sums]))
        fresh.replace(self.path)

    def snapshot(self) -> Iterable[bytes]:
        return [json.dumps([self.applied_index, self.sums]).encode()]

    def restore(self, chunks: Iterable[bytes]) -> None:
        index, self.sums = json.loads(b"".join(chunks))
        self.write(index)

    def discard(self) -> None:
        self.path.unlink(missing_ok=True)


class TwoFiles(OnDisk):
    """The state first, then its index: a crash in between has entries applied twice."""

    def write(self, index: int) -> None:
        super().write(json.loads(self.path.read_text())[0] if self.path.exists() else 0)
        super().write(index)


class TwoFilesAfterMuch(TwoFiles):
    """The same behind a loop that takes nearly all the time."""

    def one(self, entry: Entry) -> object:
        for _ in range(1000):
            pass
        return super().one(entry)


class LateIndex(OnDisk):
    """The index first: a crash in between loses entries."""

    def write(self, index: int) -> None:
        state, self.sums = self.sums, json.loads(self.path.read_text())[1] if self.path.exists() else {}
        super().write(index)
        self.sums = state
        super().write(index)


class Staying(OnDisk):
    def discard(self) -> None:
        """Forgotten."""


@pytest.mark.slow
def test_a_good_durable_machine_passes(tmp_path: Path) -> None:
    check_machine(lambda: OnDisk(tmp_path / "state"), WORDS, queries=QUERIES, seeds=25)


@pytest.mark.slow
@pytest.mark.parametrize("kind", [TwoFiles, TwoFilesAfterMuch, LateIndex])
def test_a_crash_between_state_and_index_is_found(tmp_path: Path, kind: type[OnDisk]) -> None:
    with pytest.raises(AssertionError, match="the first time") as found:
        check_machine(lambda: kind(tmp_path / "state"), WORDS, queries=QUERIES, seeds=25)
    assert "crash while applying" in str(found.value)


def test_what_discard_leaves_is_found(tmp_path: Path) -> None:
    with pytest.raises(AssertionError, match="after discard"):
        check_machine(lambda: Staying(tmp_path / "state"), WORDS)


@pytest.mark.slow
def test_the_example_of_a_durable_machine_passes(tmp_path: Path) -> None:
    example = _load(Path(__file__).parents[2] / "docs" / "examples" / "durable.py")
    check_machine(
        lambda: example.Store(tmp_path / "accounts.sqlite3"),  # all that its machines apply is in batches
        [json.dumps([name, amount]).encode() for amount in range(1, 8) for name in ("ann", "bob")],
        queries=["ann", "bob"],
        seeds=25,
    )


def _load(path: Path) -> ModuleType:
    spec = importlib.util.spec_from_file_location("example", path)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module
