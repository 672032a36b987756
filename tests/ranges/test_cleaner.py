"""What is deleted goes from the disk as well, after a restart at the latest."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from itertools import groupby
from pathlib import Path

import pytest

from multiraft.ranges.machine.machine import RangeMachines
from multiraft.ranges.state.rows import DELETED, after
from tests.ranges.machines import (
    encode_delete,
    encode_operations,
    encode_put,
    open_machines,
)
from tests.ranges.test_shares import until
from tests.ranges.test_state import entries, fill, rows


def files_of(machines: RangeMachines) -> int:
    size = 0
    for file in Path(machines.state.database.path).glob("*.sst"):
        with suppress(FileNotFoundError):  # it was merged just now
            size += file.stat().st_size
    return size


def test_a_discarded_group_leaves_nothing(machines: RangeMachines) -> None:
    """A later group of that id must start from nothing."""
    machine, other = machines(1), machines(2)
    fill(machine, 5)
    wanted = fill(other, 5)
    machine.discard()
    again = machines(1)
    assert (again.applied_index, rows(again)) == (0, {})
    assert rows(other) == wanted


def test_what_a_discarded_group_had_is_deleted_at_the_next_start(tmp_path: Path) -> None:
    """The host ended before the cleaner was through."""
    first = open_machines(tmp_path / "kv")
    machine = first(1)
    fill(machine, 100)
    space = machine.keys.parts.spaces[0]
    first.state.cleaner.close()
    machine.discard()
    assert list(first.state.database.iterate(space.start, space.end))
    first.close()
    second = open_machines(tmp_path / "kv")
    assert second(1).applied_index == 0
    until(lambda: not list(second.state.database.iterate(space.start, space.end)))
    until(lambda: second.state.database.get(DELETED + space.start) is None)
    second.close()


def test_what_is_left_of_a_snapshot_that_was_cut_short_is_deleted_at_the_next_start(tmp_path: Path) -> None:
    first = open_machines(tmp_path / "kv")
    fill(first(1), 5)
    first.close()
    left = tmp_path / "kv" / "received-7-0"
    left.write_bytes(b"rows")
    second = open_machines(tmp_path / "kv")
    assert len(rows(second(1))) == 5
    assert not left.exists()
    second.close()


@pytest.mark.slow
def test_the_room_of_deleted_keys_comes_back(machines: RangeMachines) -> None:
    machine = machines(1)
    names = [b"key%d" % i for i in range(60)]
    for name in names:
        machine.apply(entries([encode_put(name, os.urandom(1 << 20))], machine.seen + 1))
    machine.sync()
    assert files_of(machines) > 55 << 20
    machine.apply(entries([encode_delete(name) for name in names], machine.seen + 1))
    until(lambda: files_of(machines) < 16 << 20)


def test_the_room_of_small_groups_comes_back_together(
    machines: RangeMachines, monkeypatch: pytest.MonkeyPatch
) -> None:
    """To merge a file for each would write the rows of all others again."""
    done: list[str] = []

    def noted(name: str) -> Callable[..., None]:
        call = getattr(machines.state.database, name)

        def noting(*given: object, **options: object) -> None:
            done.append(name)
            call(*given, **options)

        return noting

    for name in ("replace", "compact"):
        monkeypatch.setattr(machines.state.database, name, noted(name))
    groups = [machines(number) for number in range(1, 25)]
    for machine in groups:
        machine.apply(entries([encode_put(b"key", os.urandom(1 << 20))]))
    groups[0].sync()
    for machine in groups[:8]:
        machine.discard()
    until(lambda: not machines.state.database.first(DELETED, after(DELETED), 1))
    assert ("compact" in done, files_of(machines) > 20 << 20) == (False, True)
    for machine in groups[8:]:
        machine.discard()
    until(lambda: files_of(machines) < 10 << 20)
    times = sum(name == "compact" for name, _ in groupby(done))
    assert times < 4, "all files that are worth it are merged one after the other"


def test_fields_of_deleted_hashes_are_deleted(machines: RangeMachines) -> None:
    """Few one by one, many as a range."""
    machine = machines(1)
    for name, count in ((b"few", 10), (b"many", 3000)):
        pairs = [each for i in range(count) for each in (b"f%d" % i, b"v")]
        machine.apply(entries([encode_operations(1, [["set_fields", name, *pairs]])], machine.seen + 1))
    space = machine.keys.parts.spaces[0]
    assert len(list(machines.state.database.iterate(space.fields, after(space.fields)))) == 3010
    machine.apply(entries([encode_put(b"few", b"a string"), encode_delete(b"many")], machine.seen + 1))
    until(lambda: not list(machines.state.database.iterate(space.fields, after(space.fields))))
    until(lambda: not list(machines.state.database.iterate(space.gone, after(space.gone))))
    assert rows(machine) == {b"few": b"a string"}


def test_fields_of_deleted_hashes_are_deleted_at_the_next_start(tmp_path: Path) -> None:
    """The host ended before the cleaner was through."""
    first = open_machines(tmp_path / "kv")
    machine = first(1)
    machine.apply(entries([encode_operations(1, [["set_fields", b"hash", b"field", b"v"]])]))
    first.state.cleaner.close()
    machine.apply(entries([encode_delete(b"hash")], 2))
    space = machine.keys.parts.spaces[0]
    assert list(first.state.database.iterate(space.fields, after(space.fields)))
    first.close()
    second = open_machines(tmp_path / "kv")
    assert second(1).applied_index == 2
    until(lambda: not list(second.state.database.iterate(space.fields, after(space.fields))))
    second.close()
