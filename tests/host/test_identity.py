"""What `host.json` says of the log is true after a power cut at any moment, or nobody would get in again."""

from __future__ import annotations

import json
import random
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest

from multiraft.engine.host.identity import check_never_started, known_log_end, note_log_end, start_identity
from multiraft.errors import StorageFailed
from multiraft.messages import HardState
from multiraft.storage.memory import MemoryFiles
from multiraft.storage.store import Store
from multiraft.testing.simulator.disk import run_into_death
from tests.storage.helpers import DATA, HeldWriter, point, reopen, run_of, write

GROUP = 7
SOURCE = random.Random(1)


class Late(HeldWriter):
    """Writes what is submitted when the next comes, so that the last is under way when the log is closed."""

    def submit(self, job: Any) -> None:
        self.release()
        super().submit(job)


def opened(files: MemoryFiles) -> Store:
    """As a host starts."""
    anew = partial(check_never_started, files, DATA)
    reached = known_log_end(files, DATA)
    store = reopen(files, reached=reached, before_first=anew, on_failure=lambda _: None, writer=Late)
    start_identity(files, DATA, "c", SOURCE.randrange, log_end=store.end)
    return store


def live(files: MemoryFiles, entries: int = 60) -> None:
    """Start, write until the log has another segment, and stop."""
    store = opened(files)
    log = store.groups().get(GROUP)
    if log is None:
        write(store, lambda batch: batch.create(GROUP, b"meta", HardState(), point(0, 0)))
        write(store, lambda _: None)
        log = store.groups()[GROUP]
    for _ in range(entries):
        run = run_of(log.last_index() + 1, [b"x" * 100])
        write(store, lambda batch, run=run: batch.append(GROUP, [run]))  # type: ignore[misc]  # no capture of it
    store.close(partial(note_log_end, files, DATA))


@pytest.mark.slow
def test_a_power_cut_at_any_moment_leaves_a_folder_that_opens() -> None:
    whole = MemoryFiles()
    live(whole)
    before = sum(whole.operations.values())
    live(whole)
    operations = sum(whole.operations.values()) - before
    for cut in range(operations):
        files = MemoryFiles()
        live(files)
        run_into_death(files, lambda files=files: live(files), cut)  # type: ignore[misc]  # no capture of it
        files.crash(random.Random(cut).randrange)
        opened(files)


def host_id(files: MemoryFiles) -> object:
    return json.loads(files.read_file(f"{DATA}/host.json"))["host_id"]


def test_a_host_whose_log_is_missing_is_refused_until_its_name_is_gone() -> None:
    """Else it would serve no data, or vote under its old name, though it forgot its vote."""
    files = MemoryFiles()
    live(files)
    before = host_id(files)
    for name in files.list(f"{DATA}/wal"):
        files.remove(f"{DATA}/wal/{name}")
    for _ in range(2):
        with pytest.raises(StorageFailed, match=r"wal is missing.*If it is lost"):
            opened(files)
    files.remove(f"{DATA}/host.json")
    opened(files)
    assert before != host_id(files) < 1 << 53


def without_the_last_segment(files: MemoryFiles) -> None:
    segments = [name for name in files.list(f"{DATA}/wal") if name.endswith(".wal")]
    assert len(segments) > 1
    files.remove(f"{DATA}/wal/{segments[-1]}")


def cut_short(files: MemoryFiles) -> None:
    """The last segment as it was some batches ago."""
    name = [name for name in files.list(f"{DATA}/wal") if name.endswith(".wal")][-1]
    file = files.open(f"{DATA}/wal/{name}")
    file.truncate(file.size() // 2)
    file.close()


@pytest.mark.parametrize("lose", [without_the_last_segment, cut_short])
def test_a_log_that_lost_its_end_is_refused_and_left_as_it_is(lose: Callable[[MemoryFiles], None]) -> None:
    files = MemoryFiles()
    live(files)
    live(files)
    lose(files)
    before = {name: files.read_file(f"{DATA}/wal/{name}") for name in files.list(f"{DATA}/wal")}
    for _ in range(2):
        with pytest.raises(StorageFailed, match="has lost its end"):
            opened(files)
        files.process_died()
    assert {name: files.read_file(f"{DATA}/wal/{name}") for name in files.list(f"{DATA}/wal")} == before
