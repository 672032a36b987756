"""Groups of the store that unite: no row is written again, whatever space it is in."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from multiraft.ranges.machine.machine import RangeMachine, RangeMachines
from multiraft.ranges.model.outcomes import CHANGED
from multiraft.ranges.state import parts
from multiraft.ranges.state.parts import Parts
from multiraft.ranges.state.rows import DELETED, Space, after
from multiraft.ranges.state.sizes import SIZE_KEYS
from multiraft.types import Entry, KeyRange
from multiraft.values import dumps
from tests.ranges.machines import (
    ask,
    encode_clear,
    encode_delete,
    encode_multi,
    encode_operations,
    encode_put,
    expiring,
    named,
    open_machines,
)
from tests.ranges.test_shares import KEYS, apply, divided, scanned, split, until


def merge(machines: RangeMachines, left: RangeMachine, right: RangeMachine) -> None:
    """As the engine does, which has moved the end of the left one's keys."""
    left.check_merge(right)
    assert left.key_range is not None
    assert right.key_range is not None
    left.key_range = KeyRange(left.key_range.start, right.key_range.end)
    with machines.batch():
        left.merge(Entry(left.seen + 1, 1, b""), right)


def received_anew(machine: RangeMachine) -> None:
    """As a member that lagged: its group's state gets a space of its own."""
    machine.restore([*machine.snapshot()])


def check_whole(machine: RangeMachine) -> None:
    assert scanned(machine) == KEYS
    assert named(machine) == sorted([*KEYS, b"ahash", b"mhash"])
    for key, value in ((b"ahash", b"1"), (b"mhash", b"2")):
        assert ask(machine, "get_field", key, b"f") == value
    assert expiring(machine) == [b"a000", b"m000"]


def test_halves_that_unite_are_one_again(machines: RangeMachines) -> None:
    left, right = divided(machines)
    stood = right.applied_index
    merge(machines, left, right)
    check_whole(left)
    assert left.keys.parts.spaces == (Space.of(1),), "as before"
    assert left.applied_index == left.seen
    assert right.applied_index == stood, "who starts again has to see that it was there"
    right.discard()
    until(lambda: not machines.state.database.first(DELETED, after(DELETED), 1))
    check_whole(left)


@pytest.mark.parametrize("anew", [(0,), (1,), (0, 1)])
def test_halves_of_different_spaces_unite(tmp_path: Path, anew: tuple[int, ...]) -> None:
    machines = open_machines(tmp_path / "kv")
    halves = divided(machines)
    for place in anew:
        received_anew(halves[place])
    left, right = halves
    merge(machines, left, right)
    right.discard()
    check_whole(left)
    assert len(left.keys.parts.spaces) == 2
    apply(left, encode_put(b"z", b"=z"), encode_put(b"b", b"=b"), encode_delete(b"z"), encode_delete(b"b"))
    at = left.applied_index
    until(lambda: not machines.state.database.first(DELETED, after(DELETED), 1))
    machines.close()

    machines = open_machines(tmp_path / "kv")
    left, right = machines(1), machines(2)
    left.key_range = KeyRange()
    assert (left.applied_index, right.applied_index) == (at, 0)
    check_whole(left)
    received_anew(left)
    assert len(left.keys.parts.spaces) == 1
    check_whole(left)
    machines.close()


def test_one_that_was_taken_in_is_empty_after_a_restart(tmp_path: Path) -> None:
    """It may be there for a moment: until its group's log is gone, too."""
    machines = open_machines(tmp_path / "kv")
    left, right = divided(machines)
    merge(machines, left, right)
    stood = right.applied_index
    machines.close()
    machines = open_machines(tmp_path / "kv")
    left, right = machines(1), machines(2)
    left.key_range, right.key_range = KeyRange(), KeyRange(b"m")
    assert right.applied_index == stood
    assert scanned(right) == []
    right.discard()
    until(lambda: not machines.state.database.first(DELETED, after(DELETED), 1))
    check_whole(left)
    machines.close()


def test_only_neighbours_unite(machines: RangeMachines) -> None:
    left, right = divided(machines)
    with pytest.raises(ValueError, match="come next"):
        right.check_merge(left)
    left.key_range = None
    with pytest.raises(ValueError, match="does not know its keys"):
        left.check_merge(right)


def test_no_version_of_a_key_comes_twice(machines: RangeMachines) -> None:
    """Else a transaction would take what was written since for what it watched."""
    left, right = divided(machines)
    apply(right, *[encode_put(b"x", b"%d" % number) for number in range(10)])
    watched = ask(right, "version", b"x")
    assert watched == right.seen
    merge(machines, left, right)
    seen: set[object] = {watched}
    for _ in range(12):
        apply(left, encode_put(b"x", b"again"))
        version = ask(left, "version", b"x")
        assert version not in seen
        seen.add(version)
    assert apply(left, encode_operations(1, [["delete", b"x"]], [b"x", watched])) == [[[CHANGED, b"x"]]]
    copy = [*left.snapshot()]
    left.restore(copy)
    apply(left, encode_put(b"x", b"again"))
    assert ask(left, "version", b"x") not in seen


def test_a_hash_made_anew_keeps_its_fields(machines: RangeMachines) -> None:
    """Those of an earlier one of the same key are still to be deleted when the groups unite."""
    left, right = divided(machines)
    apply(right, *[encode_put(b"x", b"") for _ in range(5)])
    apply(
        right,
        encode_operations(1, [["set_fields", b"xhash", b"f", b"old"]]),
        encode_operations(1, [["delete", b"xhash"]]),
    )
    merge(machines, left, right)
    for _ in range(10):
        (result,) = apply(left, encode_operations(1, [["set_fields", b"xhash", b"f", b"new"]]))
        until(
            lambda: (
                not machines.state.database.first(
                    left.keys.parts.spaces[0].gone, left.keys.parts.spaces[0].order, 1
                )
            )
        )
        assert ask(left, "get_field", b"xhash", b"f") == b"new"
        apply(left, encode_operations(1, [["delete", b"xhash"]]))
        assert result == [dumps([1])]


def test_parts_are_read_back() -> None:
    one, two, three = map(Space.of, (3, 1 << 40, 5))
    for each in (
        Parts((one,)),
        Parts((one,), shared=True, own=KeyRange()),
        Parts((one, two, three), (b"b", b"c\xff"), shared=True, own=KeyRange(b"a", b"d")),
    ):
        assert Parts.decode(each.encode()) == each
    assert Parts.decode(one.start + b"+") == Parts((one,), shared=True), "of an earlier version"
    assert Parts.decode(one.start + b"+\x82\x41b\x05") == Parts((one, three), (b"b",), shared=True)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_any_number_of_splits_and_unions_keeps_every_key(
    tmp_path: Path, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Among writes, restarts, and members that get their group's state anew."""
    monkeypatch.setattr(parts, "SORTED_MAX", 3 * seed)
    choose = random.Random(seed)
    machines = open_machines(tmp_path / "kv")
    first = machines(1)
    first.key_range = KeyRange()
    groups = [first]
    last = 1
    model: dict[bytes, bytes] = {}
    letters = [bytes((letter,)) for letter in b"abcdefghijklmnopqrstuvwxyz"]
    for _ in range(150):
        place = choose.randrange(len(groups))
        group = groups[place]
        keys = group.key_range
        assert keys is not None
        what = choose.random()
        if what < 0.2:
            at = choose.choice(letters)
            if at in keys and at != keys.start:
                last += 1
                groups.insert(place + 1, machines(last))
                split(machines, group, groups[place + 1], at)
        elif what < 0.4 and place + 1 < len(groups):
            right = groups.pop(place + 1)
            merge(machines, group, right)
            right.discard()
        elif what < 0.45:
            received_anew(group)
        elif what < 0.53:
            ranges, state = [each.key_range for each in groups], [*group.snapshot()]
            machines.close()
            machines = open_machines(tmp_path / "kv")
            groups = [machines(each.group) for each in groups]
            if choose.random() < 0.5:  # a snapshot comes before the log is replayed
                groups[place].key_range = choose.choice([None, KeyRange(), KeyRange(keys.start, b"\xff")])
                groups[place].restore(state)
            for each, its in zip(groups, ranges, strict=True):
                each.key_range = its
        elif what < 0.56:
            assert apply(group, encode_clear(keys.start or b"a")) == [[dumps([keys.end])]]
            model = {key: value for key, value in model.items() if key not in keys}
        else:
            mine = [letter for letter in letters if letter in keys]
            if mine:
                key = choose.choice(mine)
                if choose.random() < 0.3:
                    model.pop(key, None)
                    apply(group, encode_delete(key))
                else:
                    model[key] = b"=" + key
                    apply(group, encode_put(key, model[key]))
        found = [(each, scanned(each)) for each in groups]
        assert [key for _, names in found for key in names] == sorted(model)
        for each, names in found:
            assert named(each) == names
            assert each.measure()()[1] in {None, *names}
    until(lambda: not machines.state.database.first(DELETED, after(DELETED), 1))
    assert [key for each in groups for key in scanned(each)] == sorted(model)
    spaces = {space.number for each in groups for space in each.keys.parts.spaces}
    until(
        lambda: (
            {
                int.from_bytes(row[:8], "big")
                for row, _ in machines.state.database.iterate(bytes(7) + b"\1", b"\xff")
            }
            <= spaces
        )
    )
    machines.close()


def test_a_half_that_is_not_counted_yet_estimates_its_size_and_middle(machines):
    left, right, count = machines(1), machines(2), 4 * SIZE_KEYS
    left.key_range = KeyRange()
    apply(left, encode_multi([(b"%08d" % number, bytes(983)) for number in range(2 * count)]))
    split(machines, left, right, b"%08d" % count)
    for number, half in enumerate((left, right)):
        size, middle = half.measure()()
        assert (size / count / 1000, int(middle) / count - number) == pytest.approx((1, 0.5), abs=0.2)
