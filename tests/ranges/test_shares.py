"""Groups of the store that divide: no row is written again, and neither half sees the other's."""

from __future__ import annotations

import gc
import sys
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest

from multiraft.cluster.machine.machines import NOT_MINE
from multiraft.ranges.machine.machine import RangeMachine, RangeMachines
from multiraft.ranges.model.outcomes import MOVED, Rejected
from multiraft.ranges.state.rows import DELETED, SHARED_UNSAID, Space, after, part_row
from multiraft.types import Entry, KeyRange
from multiraft.values import dumps
from tests.ranges.machines import (
    ask,
    encode_multi,
    encode_operations,
    encode_put,
    encode_sweep,
    expiring,
    named,
    open_machines,
    scan,
)

KEYS = [b"a%03d" % number for number in range(40)] + [b"m%03d" % number for number in range(40)]


def until(true: Callable[[], bool]) -> None:
    end = time.monotonic() + 30
    while not true():
        assert time.monotonic() < end
        time.sleep(0.01)


def apply(machine: RangeMachine, *commands: bytes) -> list[object]:
    entries = [Entry(machine.seen + place, 1, command) for place, command in enumerate(commands, 1)]
    return list(machine.apply(entries))


def divided(machines: RangeMachines, at: bytes = b"m") -> tuple[RangeMachine, RangeMachine]:
    """Group 1 with strings, hashes and keys that expire; and group 2 with those from `at` on."""
    left, right = machines(1), machines(2)
    left.key_range = KeyRange()
    apply(left, *(encode_put(key, b"=" + key) for key in KEYS))
    apply(left, encode_operations(1, [["set_fields", b"ahash", b"f", b"1"]]))
    apply(left, encode_operations(1, [["set_fields", b"mhash", b"f", b"2"]]))
    apply(
        left,
        encode_operations(1, [["expire", b"a000", 5000, ""]]),
        encode_operations(1, [["expire", b"m000", 6000, ""]]),
    )
    split(machines, left, right, at)
    return left, right


def split(machines: RangeMachines, left: RangeMachine, right: RangeMachine | None, at: bytes) -> None:
    assert left.key_range is not None
    if right is not None:
        right.key_range = KeyRange(at, left.key_range.end)
    left.key_range = KeyRange(left.key_range.start, at)
    with machines.batch():
        left.split(Entry(left.seen + 1, 1, b""), right)


def scanned(machine: RangeMachine) -> list[bytes]:
    keys = machine.key_range
    assert keys is not None
    items, _ = scan(machine, keys.start, keys.end)
    assert all(value == b"=" + key for key, value in items)
    return [key for key, _ in items]


def check(left: RangeMachine, right: RangeMachine) -> None:
    for machine, letter in ((left, b"a"), (right, b"m")):
        mine = [key for key in KEYS if key.startswith(letter)]
        assert scanned(machine) == mine
        assert named(machine) == sorted([*mine, letter + b"hash"])
        assert ask(machine, "get_field", letter + b"hash", b"f") == (b"1" if letter == b"a" else b"2")
        assert expiring(machine) == [letter + b"000"]


def test_each_half_has_its_keys_and_no_others(machines: RangeMachines) -> None:
    left, right = divided(machines)
    check(left, right)
    assert left.applied_index == right.applied_index == left.seen
    with pytest.raises(Rejected):
        ask(left, "get", b"m001")


def test_what_comes_too_late_is_sent_on_and_not_done(machines: RangeMachines) -> None:
    left, right = divided(machines)
    late = encode_put(b"m001", b"late")
    assert apply(left, late) == [NOT_MINE]
    assert ask(right, "get", b"m001") == b"=m001"
    (result,) = apply(left, encode_multi([(b"a001", b"1"), (b"m001", b"1")]))
    assert result == [None, [MOVED, [1, b"", b"m"]]]


def test_a_transaction_that_watches_a_key_of_the_other_half_is_refused(machines: RangeMachines) -> None:
    """How far that half is differs from host to host, so they would not decide alike."""
    left, right = divided(machines)
    version = ask(right, "version", b"m001")
    for key, watched in ((b"a001", b"m001"), (b"m001", b"a001")):
        command = encode_operations(1, [["delete", key]], [watched, version])
        assert apply(left, command) == [[[MOVED, [1, b"", b"m"]]] if key == b"a001" else NOT_MINE]
    assert ask(left, "get", b"a001") == b"=a001"


def test_keys_that_expired_are_left_to_the_half_that_has_them(machines: RangeMachines) -> None:
    """Which may not have heard yet that they live on: hosts whose halves are not as far would differ."""
    left, right = divided(machines)
    apply(left, encode_sweep(7000, b"a000", b"m000"))
    assert b"a000" not in scanned(left)
    assert apply(right, encode_operations(1, [["expire", b"m000", 0, ""]])) == [[dumps([1])]]
    assert ask(right, "get", b"m000") == b"=m000"


def test_both_halves_are_found_again(tmp_path: Path) -> None:
    machines = open_machines(tmp_path / "kv")
    left, _ = divided(machines)
    at = left.applied_index
    machines.close()
    machines = open_machines(tmp_path / "kv")
    left, right = machines(1), machines(2)
    left.key_range, right.key_range = KeyRange(b"", b"m"), KeyRange(b"m")
    assert left.applied_index == right.applied_index == at
    check(left, right)
    machines.close()


def test_a_snapshot_has_one_half_and_gets_a_space_of_its_own(machines: RangeMachines, tmp_path: Path) -> None:
    left, right = divided(machines)
    other = open_machines(tmp_path / "other")
    copies = []
    for machine in (left, right):
        copy = other(machine.group)
        copy.key_range = machine.key_range
        copy.restore(machine.snapshot())
        copies.append(copy)
    check(*copies)
    assert copies[0].keys.parts.spaces[0] != copies[1].keys.parts.spaces[0]
    other.close()


@pytest.mark.parametrize("leaves", [0, 1])
def test_a_half_that_leaves_takes_only_its_own_rows(
    machines: RangeMachines, monkeypatch: pytest.MonkeyPatch, leaves: int
) -> None:
    """And has no files merged for that little: these have the rows of all others, too."""
    monkeypatch.setattr(machines.state.database, "compact", None)
    halves = divided(machines)
    stays, space = halves[1 - leaves], halves[leaves].keys.parts.spaces[0]
    halves[leaves].discard()
    until(lambda: not machines.state.database.first(DELETED, after(DELETED), 1))
    letter = b"am"[1 - leaves : 2 - leaves]
    mine = [key for key in KEYS if key.startswith(letter)]
    assert scanned(stays) == mine
    assert ask(stays, "get_field", letter + b"hash", b"f") is not None
    left = [row for row, _ in machines.state.database.iterate(space.start, space.end)]
    assert len(left) == 2 * len(mine) + 2 + 1 + 1, "keys, their sums, a field, a moment"
    stays.discard()
    until(lambda: not machines.state.database.first(DELETED, after(DELETED), 1))
    assert not machines.state.database.first(space.start, space.end, 1)


def test_a_host_that_ends_while_the_first_half_is_deleted_goes_on_with_both(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """By then it is noted that the whole space goes."""
    machines = open_machines(tmp_path / "kv")
    left, right = divided(machines)
    jobs: list[Callable[[], None]] = []
    monkeypatch.setattr(machines.state.cleaner, "_add", jobs.append)
    left.discard()
    right.discard()
    jobs[0]()
    machines.close()
    machines = open_machines(tmp_path / "kv")
    until(lambda: not machines.state.database.first(DELETED, after(DELETED), 1))
    assert not machines.state.database.first(Space.of(1).start, Space.of(1).end, 1)
    machines.close()


def test_a_half_that_nobody_takes_is_deleted(machines: RangeMachines) -> None:
    left = machines(1)
    left.key_range = KeyRange()
    apply(left, *(encode_put(key, b"=" + key) for key in KEYS))
    split(machines, left, None, b"m")
    until(lambda: not machines.state.database.first(DELETED, after(DELETED), 1))
    assert (
        len(
            list(
                machines.state.database.iterate(
                    left.keys.parts.spaces[0].start, left.keys.parts.spaces[0].end
                )
            )
        )
        == 80
    )
    assert scanned(left) == KEYS[:40]


def test_a_half_that_nobody_takes_ends_where_the_next_group_begins(machines: RangeMachines) -> None:
    left, right = divided(machines)
    split(machines, left, None, b"a020")
    until(lambda: not machines.state.database.first(DELETED, after(DELETED), 1))
    assert (scanned(left), scanned(right)) == (KEYS[:20], KEYS[40:])
    assert machines.state.find(Space.of(1).keys + b"a020") is None


@pytest.mark.parametrize("said", [None, KeyRange()])
@pytest.mark.parametrize("how", ["restore", "discard"])
def test_a_half_gives_up_its_own_rows_before_the_log_is_replayed(
    tmp_path: Path, said: KeyRange | None, how: str
) -> None:
    """The engine has named no keys then, or those from before the split."""
    machines = open_machines(tmp_path / "kv")
    state = [*divided(machines)[0].snapshot()]
    machines.close()
    machines = open_machines(tmp_path / "kv")
    left, right = machines(1), machines(2)
    left.key_range, right.key_range = said, KeyRange(b"m")
    if how == "restore":
        left.restore(state)
    else:
        left.discard()
    until(lambda: not machines.state.database.first(DELETED, after(DELETED), 1))
    assert scanned(right) == KEYS[40:]
    assert machines.state.find(Space.of(1).keys + b"a020") is None
    machines.close()


def test_a_half_whose_keys_an_earlier_version_did_not_write_down_deletes_none(tmp_path: Path) -> None:
    """They go with the space."""
    machines = open_machines(tmp_path / "kv")
    divided(machines)
    machines.state.database.write({part_row(group): Space.of(1).start + SHARED_UNSAID for group in (1, 2)})
    machines.close()
    machines = open_machines(tmp_path / "kv")
    left, right = machines(1), machines(2)
    left.key_range, right.key_range = KeyRange(), KeyRange(b"m")
    left.discard()
    until(lambda: not machines.state.database.first(DELETED, after(DELETED), 1))
    assert scanned(right) == KEYS[40:]
    right.discard()
    until(lambda: not machines.state.database.first(Space.of(1).start, Space.of(1).end, 1))
    machines.close()


def test_halves_divide_again(machines: RangeMachines) -> None:
    left, right = divided(machines)
    third = machines(3)
    split(machines, right, third, b"m020")
    assert (scanned(left), scanned(right), scanned(third)) == (KEYS[:40], KEYS[40:60], KEYS[60:])
    assert {machine.keys.parts.spaces[0] for machine in (left, right, third)} == {Space.of(1)}


def test_a_large_group_divides_with_the_work_of_a_small_one(tmp_path: Path) -> None:
    """Calls of functions are counted, those into RocksDB too. No snapshot has to copy the new half."""

    def calls(rows: int) -> int:
        with closing(open_machines(str(tmp_path / str(rows)))) as machines:
            left, right, events = machines(1), machines(2), []
            left.key_range = KeyRange()
            apply(left, encode_multi([(b"%05d" % number, b"v") for number in range(rows)]))
            # cProfile would count other threads' calls too, and a collection other tests' finalizers.
            gc.collect()
            sys.setprofile(lambda _frame, event, _argument: events.append(event))
            try:
                split(machines, left, right, b"%05d" % (rows // 2))
            finally:
                sys.setprofile(None)
            right.sync()
            assert right.applied_index == 2
            return events.count("call") + events.count("c_call")

    calls(2)  # what is done once in a process
    assert calls(900) == calls(10) > 0


def test_an_empty_group_divides(machines: RangeMachines) -> None:
    left, right = machines(1), machines(2)
    left.key_range = KeyRange()
    split(machines, left, right, b"m")
    apply(right, encode_put(b"x", b"=x"))
    assert (scanned(left), scanned(right)) == ([], [b"x"])
