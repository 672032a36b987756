"""What a power cut leaves of the machines' RocksDB folder: a copy of its files, whenever it is taken."""

from __future__ import annotations

import shutil
from collections.abc import Iterator, Mapping
from pathlib import Path

import pytest

from multiraft.ranges.machine.machine import RangeMachines
from multiraft.ranges.state.rows import DELETED, NUMBER, STANDING, after, applied_row
from multiraft.types import KeyRange
from tests.copies import copy_running
from tests.ranges.machines import (
    encode_delete,
    encode_operations,
    encode_put,
    open_machines,
)
from tests.ranges.test_shares import check, divided, until
from tests.ranges.test_state import entries, fill, order, rows


def batches_of_two_groups(machines: RangeMachines, count: int) -> dict[int, dict[bytes, bytes]]:
    """Write batches; what group 1 must look like by its applied index. Group 2 goes in step."""
    one, two = machines(1), machines(2)
    history: dict[int, dict[bytes, bytes]] = {0: {}}
    state: dict[bytes, bytes] = {}
    for batch in range(count):
        first = one.seen + 1
        commands: list[bytes] = []
        for i in range(3):
            key = b"key%d" % ((batch * 7 + i) % 11)
            if (batch + i) % 5 == 0:
                commands.append(encode_delete(key))
                state.pop(key, None)
            else:
                state[key] = b"%d.%d" % (batch, i) * 100
                commands.append(encode_put(key, state[key]))
        with machines.batch():
            one.apply(entries(commands, first))
            two.apply(entries(commands, first))
        history[one.seen] = dict(state)
        if batch % 4 == 3:
            two.sync()
    return history


def copy_of(folder: Path, to: Path) -> None:
    """As a power cut leaves it. The store merges files meanwhile: one that goes costs a try."""
    for _ in range(20):
        try:
            copy_running(folder, to, "LOCK")
        except shutil.Error:
            shutil.rmtree(to)
        else:
            return
    raise AssertionError("files come and go all the time")


def test_a_power_cut_leaves_what_was_synced_and_never_half_a_batch(tmp_path: Path) -> None:
    """All that was not synced is lost: that is what a copy of the files has, whenever it is taken."""
    machines = open_machines(tmp_path / "kv")
    machines.state.database.flush()
    history = batches_of_two_groups(machines, 14)
    copy_of(tmp_path / "kv", tmp_path / "copy")
    after_cut = open_machines(tmp_path / "copy")
    one, two = after_cut(1), after_cut(2)
    assert one.applied_index == two.applied_index == 36, "where sync was called last"
    assert rows(one) == rows(two) == history[36]
    assert order(one) == rows(one).keys(), "though keys were put there once, and set again since"
    after_cut.close()
    machines.close()


def test_a_sync_is_for_its_own_group_and_a_machine_made_anew_knows_of_no_write(tmp_path: Path) -> None:
    machines = open_machines(tmp_path / "kv")
    one, two = machines(1), machines(2)

    def on_disk(name: str) -> tuple[int, int]:
        copy_of(tmp_path / "kv", tmp_path / name)
        after_cut = open_machines(tmp_path / name)
        found = after_cut(1).applied_index, after_cut(2).applied_index
        after_cut.close()
        return found

    fill(one, 3)
    one.sync()
    assert on_disk("a") == (3, 0)
    fill(two, 5)
    one.sync()
    assert on_disk("b") == (3, 0), "nothing was written of the first group"
    machines(2).sync()  # as when the group is started again
    assert on_disk("c") == (3, 5)
    fill(one, 1)
    two.sync()
    one.sync()
    assert on_disk("d") == (4, 5)
    machines.close()


def test_a_host_that_is_killed_between_any_two_rows_of_a_snapshot_has_the_old_state(tmp_path: Path) -> None:
    """The received rows are there, as files; they count with the group's part, and are deleted without it."""
    machines = open_machines(tmp_path / "kv")
    source, target = machines(1), machines(2)
    fill(source, 3000, 500)
    wanted = fill(target, 3)
    target.sync()
    seen: list[int] = []

    def chunks() -> Iterator[bytes]:
        for number, chunk in enumerate(source.snapshot()):
            copy = tmp_path / f"copy{number}"
            copy_of(tmp_path / "kv", copy)
            after_cut = open_machines(copy)
            assert (rows(after_cut(2)), after_cut(2).applied_index) == (wanted, 3)
            after_cut.close()
            seen.append(number)
            yield chunk

    target.restore(chunks())
    assert len(seen) > 2
    copy_of(tmp_path / "kv", tmp_path / "end")
    after_cut = open_machines(tmp_path / "end")
    assert after_cut(2).applied_index == 3000, "durable when restore returns"
    assert rows(after_cut(2)) == rows(source)
    after_cut.close()
    machines.close()


def test_a_host_that_is_killed_between_any_two_writes_of_a_small_snapshot_has_the_old_state(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Few rows are written like all others, and other groups may have all of that synced at any moment."""
    machines = open_machines(tmp_path / "kv")
    source, target = machines(1), machines(2)
    fill(source, 1200)
    fill(target, 3)
    target.sync()
    database, write = machines.state.database, machines.state.database.write
    found: list[int] = []

    def write_and_look(written: Mapping[bytes, bytes | None]) -> None:
        write(written)
        database.flush()
        copy = tmp_path / f"copy{len(found)}"
        copy_of(tmp_path / "kv", copy)
        after_cut = open_machines(copy)
        again = after_cut(2)
        found.append(again.applied_index)
        assert len(rows(again)) == again.applied_index
        fill(after_cut(3), 1)
        spaces = {after_cut(group).keys.parts.spaces[0].number for group in (1, 2, 3)}
        assert len(spaces) == 3, "nobody gets the space of what is left"
        until(lambda: not after_cut.state.database.first(DELETED, after(DELETED), 1))
        left = after_cut.state.database.iterate(NUMBER.pack(1), NUMBER.pack(1 << 32))
        assert {NUMBER.unpack_from(row)[0] for row, _ in left} == spaces
        after_cut.close()

    monkeypatch.setattr(database, "write", write_and_look)
    monkeypatch.setattr(database, "ingest", None)
    target.restore(source.snapshot())
    assert found == [3] * (len(found) - 1) + [1200]
    assert len(found) > 4
    machines.close()


def test_a_small_snapshot_and_a_deletion_are_durable_with_the_next_sync(tmp_path: Path) -> None:
    """Neither writes a table by itself: where copies move, a host would write several a second."""
    machines = open_machines(tmp_path / "kv")
    source, target, leaving = machines(1), machines(2), machines(3)
    for machine, count in ((source, 50), (target, 3), (leaving, 7)):
        fill(machine, count)
        machine.sync()

    def on_disk(name: str) -> list[tuple[int, int]]:
        copy_of(tmp_path / "kv", tmp_path / name)
        after_cut = open_machines(tmp_path / name)
        found = [(each.applied_index, len(rows(each))) for each in (after_cut(2), after_cut(3))]
        after_cut.close()
        return found

    leaving.discard_unsynced()
    until(lambda: not machines.state.database.first(DELETED, after(DELETED), 1))
    assert on_disk("a") == [(3, 3), (7, 7)], "with all its rows, though the cleaner has deleted them"
    leaving.sync()
    assert on_disk("b") == [(3, 3), (0, 0)]
    target.restore(source.snapshot())
    until(lambda: not machines.state.database.first(DELETED, after(DELETED), 1))
    assert on_disk("c") == [(3, 3), (0, 0)]
    target.sync()
    assert on_disk("d") == [(50, 50), (0, 0)]
    machines.close()


def test_a_snapshot_over_one_half_is_restored_again_and_leaves_the_other(tmp_path: Path) -> None:
    """At the start after a power cut, when the engine has named no keys yet."""
    machines = open_machines(tmp_path / "kv")
    left, _ = divided(machines)
    left.sync()
    state = [*left.snapshot()]
    left.restore(state)
    copy_of(tmp_path / "kv", tmp_path / "copy")
    machines.close()
    machines = open_machines(tmp_path / "copy")
    left, right = machines(1), machines(2)
    (shared,) = left.keys.parts.spaces
    assert right.keys.parts.spaces == (shared,), "the snapshot was not on disk"
    left.restore(state)
    until(lambda: not machines.state.database.first(DELETED, after(DELETED), 1))
    left.key_range, right.key_range = KeyRange(b"", b"m"), KeyRange(b"m")
    check(left, right)
    assert machines.state.find(shared.keys + b"a001") is None
    machines.close()


def test_a_groups_time_is_never_written_ahead_of_its_index(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A transaction that reads a hash has all written that was applied before it. What a power cut leaves
    then has to be what the log had led to: else keys expire too early when the rest is applied again."""
    machines = open_machines(tmp_path / "kv")
    machine = machines(1)
    found: list[tuple[int, int]] = []
    iterate = machines.state.database.iterate

    def look(start: bytes, end: bytes, **options) -> Iterator[tuple[bytes, bytes]]:
        standing = machines.state.database.get(applied_row(1))
        assert standing is not None
        found.append(STANDING.unpack_from(standing)[:2])
        return iterate(start, end, **options)

    monkeypatch.setattr(machines.state.database, "iterate", look)
    hashed = ["set_fields", b"hash", b"field", b"v"]
    with machines.batch():
        machine.apply(entries([encode_operations(1000, [hashed])]))
        machine.apply(entries([encode_operations(9000, [["get_all", b"hash"]])], 2))
    assert found == [(1, 1000)]
    machines.close()
