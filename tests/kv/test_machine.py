"""The machines on a real RocksDB folder."""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Sequence
from pathlib import Path

import cbor2
import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from multiraft.errors import SnapshotInvalid, StorageFailed
from multiraft.interfaces import Machines
from multiraft.kv.commands import (
    Ask,
    GetClaim,
    GetFounders,
    Moved,
    Page,
    Refused,
    Scan,
    UnknownCommand,
    encode_claim,
    encode_clear,
    encode_delete,
    encode_found,
    encode_multi,
    encode_operations,
    encode_put,
)
from multiraft.kv.keyspace import OtherGroup
from multiraft.kv.machine import STAGED_ROWS_MAX, KeyValueMachine, KeyValueMachines
from multiraft.kv.operations import ALL
from multiraft.kv.pages import Rows
from multiraft.ranges.state.rows import DELETED, FORMAT_ROW, SUM_BYTES, after, part_row
from multiraft.ranges.state.spaces import DELETED_MAX
from multiraft.types import Entry, KeyRange


def entries(commands: Sequence[bytes], first: int = 1) -> list[Entry]:
    return [Entry(first + place, 1, command) for place, command in enumerate(commands)]


def scan(machine: KeyValueMachine, wanted: Scan) -> Page:
    answer = machine.query(wanted)
    assert isinstance(answer, Rows)
    return answer.read()


def rows(machine: KeyValueMachine) -> dict[bytes, bytes]:
    page = scan(machine, Scan(b"", None, 1_000_000, 1 << 30))
    assert page.complete
    return dict(page.items)


def fill(machine: KeyValueMachine, count: int, size: int = 10) -> dict[bytes, bytes]:
    wanted = {b"key%05d" % i: (b"%d" % i).ljust(size) for i in range(count)}
    machine.apply(entries([encode_put(*item) for item in wanted.items()], machine.seen + 1))
    return wanted


def test_it_is_what_the_engine_asks_for(machines: KeyValueMachines) -> None:
    assert isinstance(machines, Machines)
    assert machines(1).snapshot_on_demand


def test_writes_are_read_back(machines: KeyValueMachines) -> None:
    machine = machines(1)
    results = machine.apply(
        entries(
            [
                encode_put(b"a", b"1"),
                encode_put(b"b", b""),
                encode_put(b"a", b"2"),
                encode_put(b"c", b"3"),
                encode_delete(b"c"),
                encode_multi([(b"d", b"4"), (b"e", b"5"), (b"d", None)]),
            ]
        )
    )
    assert results == [1, 2, 3, 4, 5, 6]
    assert rows(machine) == {b"a": b"2", b"b": b"", b"e": b"5"}
    assert machine.query(Ask(("get", b"b"))) == b""
    assert machine.query(Ask(("get", b"c"))) is None
    assert machine.applied_index == 6


def order(machine: KeyValueMachine) -> set[bytes]:
    """The keys of the table that has them by their sums."""
    (space,) = machine.keys.parts.spaces
    found = machine.keys.iterate(space.order, after(space.order))
    return {row[len(space.order) + SUM_BYTES :] for row, _ in found}


PUT, DELETE, EXPIRING, REFUSED, LOST = range(5)


@settings(suppress_health_check=[HealthCheck.function_scoped_fixture], deadline=None)
@given(st.lists(st.tuples(st.sampled_from(range(5)), st.sampled_from([b"a", b"b"])), max_size=12))
def test_both_tables_have_the_same_keys_whatever_came_before(
    machines: KeyValueMachines, steps: list[tuple[int, bytes]]
) -> None:
    """What is known to be in the second one is not written there again."""
    machine = machines(1)
    machine.discard()
    for kind, key in steps:
        commands = [encode_put(key, b"1")]
        if kind == DELETE:
            commands = [encode_delete(key)]
        elif kind == EXPIRING:
            expiring = ["put", key, b"1", machine.keys.time + 9, False, None, False]
            commands = [
                encode_operations(0, [expiring]),
                encode_operations(machine.keys.time + 9, [["sweep", key]]),
            ]
        elif kind == REFUSED:
            commands = [encode_operations(0, [["delete", key], ["add", key, "x"]])]
        elif kind == LOST:
            with pytest.raises(UnknownCommand):
                machine.apply(entries([*commands, cbor2.dumps((9, b"", b""))], machine.seen + 1))
        machine.apply(entries(commands, machine.seen + 1))
        assert order(machine) == rows(machine).keys()


def test_a_malformed_proposal_gets_an_error_and_the_rest_is_applied(machines: KeyValueMachines) -> None:
    machine = machines(1)
    first, second, third = machine.apply(entries([encode_put(b"a", b"1"), b"\xff", encode_put(b"b", b"2")]))
    assert (first, third) == (1, 3)
    assert isinstance(second, Refused)
    assert rows(machine) == {b"a": b"1", b"b": b"2"}
    assert machine.applied_index == 3


def test_any_one_operation_may_fail_and_the_others_take_effect(machines: KeyValueMachines) -> None:
    count = 5
    for failing in range(count):
        machine = machines(10 + failing)
        machine.apply(entries([encode_operations(1, [["set_fields", b"hash", b"field", b"1"]])]))
        names = [b"hash" if place == failing else b"key%d" % place for place in range(count)]
        proposal = encode_operations(1, [["append", name, b"new"] for name in names])
        (results,) = machine.apply(entries([proposal, encode_put(b"after", b"it")], 2))[:1]
        assert isinstance(results, list)
        assert [result != 3 for result in results] == [place == failing for place in range(count)]
        assert machine.query(Ask(("get", b"after"))) == b"it"
        for place, name in enumerate(names):
            if place != failing:
                assert machine.query(Ask(("get", name))) == b"new"


ARGUMENTS = st.one_of(
    st.sampled_from(
        [b"string", b"hash", b"new", b"a", b"b", b"1", "", "nx", None, True, 0, 1, -1, 1 << 62, 1.5]
    ),
    st.lists(st.integers(0, 9), max_size=2),
)


@settings(deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture], max_examples=300)
@given(name=st.sampled_from(sorted(ALL)), arguments=st.lists(ARGUMENTS, max_size=6))
@example(name="set_fields", arguments=[b"hash", b"a", b"1", b"b", 2])
@example(name="delete", arguments=[b"string", b"hash", None])
def test_an_operation_is_done_or_refused_as_a_whole_whatever_its_arguments(
    machines: KeyValueMachines, name: str, arguments: list[object]
) -> None:
    """Anybody may have proposed it, and it comes again at each start: it must not stop a host."""
    machine = machines(time.monotonic_ns())  # a new group: what an earlier example did must not count
    made: list[list[object]] = [
        ["put", b"string", b"5", 0, None, False, False],
        ["set_fields", b"hash", b"a", b"1", b"b", b"2"],
    ]
    machine.apply(entries([encode_operations(1, made)], machine.seen + 1))
    before = [*machine.keys.parts.all(machines.iterate)]
    proposal = encode_operations(1, [["exists", b"a"], [name, *arguments]])
    (results,) = machine.apply(entries([proposal], machine.seen + 1))
    if isinstance(results, Refused) or isinstance(results[1], Refused):  # type: ignore[index]
        assert [*machine.keys.parts.all(machines.iterate)] == before


def test_large_numbers_hang_on_no_setting_of_the_process(machines: KeyValueMachines) -> None:
    """PYTHONINTMAXSTRDIGITS on one host must not make its state another than the others'."""
    commands = [encode_operations(1, [["add_float", b"n%d" % size, b"1e%d" % size]]) for size in (700, 4300)]
    before = sys.get_int_max_str_digits()
    results = []
    for group, digits in ((1, 640), (2, 0), (3, before)):
        sys.set_int_max_str_digits(digits)
        try:
            results.append(machines(group).apply(entries(commands)))
        finally:
            sys.set_int_max_str_digits(before)
    assert results[0] == results[1] == results[2]
    first, second = results[0]
    assert (type(first), type(second)) == (list, list)
    assert "Infinity" in str(second)


def test_a_command_of_a_later_version_is_not_passed_over(machines: KeyValueMachines) -> None:
    """Nothing of its batch is applied either: who knows it starts with that, in order."""
    machine = machines(1)
    machine.apply(entries([encode_put(b"a", b"1")]))
    with pytest.raises(UnknownCommand, match="later version"):
        machine.apply(entries([encode_put(b"a", b"2"), cbor2.dumps([1, b"a", b"\xee"])], 2))
    assert rows(machine) == {b"a": b"1"}
    assert machine.applied_index == 1


def test_a_query_of_another_kind_is_the_callers_error(machines: KeyValueMachines) -> None:
    with pytest.raises(TypeError, match="not a query"):
        machines(1).query("get a")


def test_groups_do_not_see_each_other(machines: KeyValueMachines) -> None:
    one, two = machines(1), machines(2)
    one.apply(entries([encode_put(b"a", b"1"), encode_delete(b"b")]))
    two.apply(entries([encode_put(b"a", b"2"), encode_put(b"b", b"2")]))
    one.apply(entries([encode_delete(b"a")], 3))
    assert rows(one) == {}
    assert rows(two) == {b"a": b"2", b"b": b"2"}


def test_the_first_claim_stands(machines: KeyValueMachines) -> None:
    machine = machines(1)
    assert machine.query(GetClaim()) is None
    with machines.batch():
        assert machine.apply(entries([encode_claim(b"x"), encode_claim(b"y")])) == [b"x", b"x"]
        assert machine.apply(entries([encode_claim(b"z")], 3)) == [b"x"]
    assert machine.apply(entries([encode_claim(b"z")], 4)) == [b"x"]
    assert machine.query(GetClaim()) == b"x"
    assert rows(machine) == {}, "users do not see it"


def test_the_founders_of_the_directory_stand_beside_the_claim(machines: KeyValueMachines) -> None:
    machine, division = machines(1), b"d" * 32
    (refused,) = machine.apply(entries([encode_found(b"too early")]))
    assert isinstance(refused, Refused)
    assert machine.query(GetFounders()) is None
    told = [encode_claim(division), encode_found(b"a, b"), encode_found(b"c"), encode_claim(b"e" * 32)]
    assert machine.apply(entries(told, 2)) == [division, b"a, b", b"a, b", division]
    assert (machine.query(GetClaim()), machine.query(GetFounders())) == (division, b"a, b")
    assert rows(machine) == {}, "users do not see it"


def test_a_new_generation_of_the_group_names_founders_of_its_own(machines: KeyValueMachines) -> None:
    """A backup has those of the cluster that it was taken of."""
    machine, division = machines(1), b"d" * 32
    old, earlier = cbor2.dumps([1, []]), cbor2.dumps([2, []])  # as earlier versions say it
    new, late = (cbor2.dumps([each, []]) + cbor2.dumps([6, 1]) for each in (3, 4))
    told = [encode_claim(division), *map(encode_found, (old, earlier, new, late))]
    assert machine.apply(entries(told)) == [division, old, old, new, new]
    assert (machine.query(GetClaim()), machine.query(GetFounders())) == (division, new)


def test_a_batch_is_committed_as_a_whole(machines: KeyValueMachines) -> None:
    one, two = machines(1), machines(2)
    with machines.batch():
        one.apply(entries([encode_put(b"a", b"1")]))
        two.apply(entries([encode_put(b"a", b"2")]))
        assert (one.applied_index, one.seen) == (0, 1)
        assert machines.database.get(one.keys.parts.spaces[0].keys + b"a") is None
        assert two.query(Ask(("get", b"a"))) == b"2", "machines see what they applied"
    assert one.applied_index == two.applied_index == 1
    assert one.query(Ask(("get", b"a"))) == b"1"


def test_a_lost_batch_changes_nothing_and_stops_the_machines(machines: KeyValueMachines) -> None:
    """Its results may have been seen, so going on would contradict them."""
    machine = machines(1)
    machine.apply(entries([encode_put(b"a", b"1")]))

    def broken_batch() -> None:
        with machines.batch():
            machine.apply(entries([encode_put(b"a", b"2")], 2))
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        broken_batch()
    assert rows(machine) == {b"a": b"1"}
    assert machine.applied_index == 1
    with pytest.raises(StorageFailed, match="earlier batch was lost"):
        machine.apply(entries([encode_put(b"a", b"3")], 3))


def test_a_large_batch_is_written_in_parts(machines: KeyValueMachines) -> None:
    with machines.batch():
        wanted = fill(machines(1), STAGED_ROWS_MAX)
        fill(machines(2), 5)
    assert rows(machines(1)) == wanted
    assert machines(1).applied_index == STAGED_ROWS_MAX


def test_machines_stand_where_the_file_says(tmp_path: Path) -> None:
    path = str(tmp_path / "kv")
    first = KeyValueMachines(path)
    wanted = fill(first(7), 20)
    first.close()
    second = KeyValueMachines(path)
    assert second(7).applied_index == second(7).seen == 20
    assert second(8).applied_index == 0
    assert rows(second(7)) == wanted
    second.close()


def test_a_folder_of_another_format_is_refused(tmp_path: Path) -> None:
    made = KeyValueMachines(str(tmp_path / "kv"))
    made.database.write({FORMAT_ROW: b"multiraft kv 99"})
    made.close()
    with pytest.raises(StorageFailed, match="format b'multiraft kv 99'"):
        KeyValueMachines(str(tmp_path / "kv"))(1)


def test_the_state_of_an_earlier_version_is_refused_by_name(tmp_path: Path) -> None:
    """Passed over, all its groups would start from nothing, or not at all, and say no more than that."""
    (tmp_path / "kv.sqlite3").write_bytes(b"SQLite format 3")
    with pytest.raises(StorageFailed, match=r"kv\.sqlite3 is the state of an earlier version"):
        KeyValueMachines(str(tmp_path / "kv"))(1)


# --- scans -----------------------------------------------------------------------------------


def test_scans_are_ordered_and_bounded(machines: KeyValueMachines) -> None:
    machine = machines(1)
    items = sorted(fill(machine, 100).items())
    assert scan(machine, Scan(b"", None, 10)) == Page(items[:10], complete=False)
    assert scan(machine, Scan(b"key00090", None, 10)) == Page(items[90:], complete=True)
    assert scan(machine, Scan(b"key00010", b"key00020", 50)) == Page(items[10:20], complete=True)
    assert scan(machine, Scan(b"key00010", b"key00020", 10)) == Page(items[10:20], complete=True)
    assert scan(machine, Scan(b"z", None, 10)) == Page([], complete=True)


def test_a_scan_stops_at_its_bytes_but_returns_a_row(machines: KeyValueMachines) -> None:
    machine = machines(1)
    items = sorted(fill(machine, 4, size=1000).items())
    assert scan(machine, Scan(b"", None, 10, max_bytes=2100)) == Page(items[:2], complete=False)
    assert scan(machine, Scan(b"", None, 10, max_bytes=1)) == Page(items[:1], complete=False)


@given(st.dictionaries(st.binary(min_size=1, max_size=4), st.binary(max_size=4), max_size=30))
@settings(max_examples=25, deadline=None)
def test_any_bytes_come_back_in_key_order(
    tmp_path_factory: pytest.TempPathFactory, wanted: dict[bytes, bytes]
) -> None:
    machines = KeyValueMachines(str(tmp_path_factory.mktemp("kv") / "kv"))
    machine = machines(1)
    machine.apply(entries([encode_put(*item) for item in wanted.items()] or [encode_delete(b"x")]))
    page = scan(machine, Scan(b"", None, 100))
    assert page == Page(sorted(wanted.items()), complete=True)
    machines.close()


# --- snapshots -------------------------------------------------------------------------------


def test_a_snapshot_is_the_state_as_of_the_call(machines: KeyValueMachines) -> None:
    """Its chunks are read in another thread, after the state has gone on."""
    machine, other = machines(1), machines(2)
    wanted = fill(machine, 3000)
    fill(other, 10)
    stream = machine.snapshot()
    machine.apply(entries([encode_put(b"key00000", b"later"), encode_delete(b"key02999")], 3001))
    machine.apply(entries([encode_put(b"key%05da" % i, b"") for i in range(1000)], 3003))
    chunks: list[bytes] = []
    reader = threading.Thread(target=lambda: chunks.extend(stream))
    reader.start()
    reader.join()
    assert len(chunks) > 2
    target = machines(3)
    target.restore(chunks)
    assert rows(target) == wanted
    assert target.applied_index == 3000
    assert len(rows(other)) == 10


def test_a_snapshot_in_a_batch_has_what_was_applied_before_it(machines: KeyValueMachines) -> None:
    machine = machines(1)
    with machines.batch():
        machine.apply(entries([encode_put(b"a", b"1")]))
        stream = machine.snapshot()
        machine.apply(entries([encode_put(b"a", b"2")], 2))
    target = machines(2)
    target.restore(stream)
    assert (rows(target), target.applied_index) == ({b"a": b"1"}, 1)


def test_a_snapshot_needs_memory_for_a_block_only(machines: KeyValueMachines) -> None:
    machine = machines(1)
    fill(machine, 30, size=200_000)
    sizes = [len(chunk) for chunk in machine.snapshot()]
    assert sum(sizes) > 6_000_000
    assert max(sizes) < 600_000


def test_a_restore_replaces_this_group_alone(machines: KeyValueMachines) -> None:
    source, target, other = machines(1), machines(2), machines(3)
    wanted = fill(source, 5)
    target.apply(entries([encode_put(b"old", b"1"), encode_put(b"key00001", b"old")]))
    other.apply(entries([encode_put(b"other", b"1")]))
    target.restore(b"".join(source.snapshot())[i : i + 1] for i in range(10_000))
    assert rows(target) == wanted
    assert rows(other) == {b"other": b"1"}
    assert target.applied_index == 5
    assert target.apply(entries([encode_put(b"new", b"1")], 6)) == [6]


def test_an_empty_group_has_a_snapshot_too(machines: KeyValueMachines) -> None:
    target = machines(2)
    fill(target, 5)
    target.restore(machines(1).snapshot())
    assert (rows(target), target.applied_index) == ({}, 0)


def test_a_bad_snapshot_leaves_the_state_alone(machines: KeyValueMachines) -> None:
    source, target = machines(1), machines(2)
    fill(source, 2000)
    wanted = fill(target, 3)
    whole = b"".join(source.snapshot())
    bad = [b"", b"x", b"x" * 100, whole[:20], whole[:-1], whole[:-13], whole[: len(whole) // 2]]
    bad += [whole[:33] + b"\xff\xff\xff" + whole[36:], whole[:-1] + b"\0"]
    for each in bad:
        with pytest.raises(SnapshotInvalid):
            target.restore([each])
        assert (rows(target), target.applied_index) == (wanted, 3)


def test_no_two_groups_get_one_space_after_a_restart(tmp_path: Path) -> None:
    """One takes its space in a batch, which is written when it ends; a received state gets one meanwhile."""
    first = KeyValueMachines(str(tmp_path / "kv"))
    wanted = fill(first(1), 5)
    received = [*first(1).snapshot()]
    with first.batch():
        fill(first(2), 1)
        worker = threading.Thread(target=first(3).restore, args=[received])
        worker.start()
        worker.join()
    first.close()
    second = KeyValueMachines(str(tmp_path / "kv"))
    fill(second(4), 1)
    assert len({second(group).keys.parts.spaces[0].number for group in (1, 2, 3, 4)}) == 4
    assert rows(second(3)) == wanted
    second.close()


def test_what_a_machine_that_failed_had_begun_is_not_written(machines: KeyValueMachines) -> None:
    """Else it would come back with the next batch, when the group may have been deleted."""
    machine = machines(1)
    with machines.batch(), pytest.raises(UnknownCommand):
        machine.apply(entries([cbor2.dumps((9, b"", b""))]))
    fill(machines(2), 1)
    assert machines.database.get(part_row(1)) is None


def test_keys_are_cleared_with_all_that_came_before_and_the_claim_stays(machines: KeyValueMachines) -> None:
    machine = machines(1)
    machine.key_range = KeyRange(b"", b"m")
    hashed = encode_operations(1, [["set_fields", b"h", b"f", b"v"], ["expire", b"h", 1 << 50, ""]])
    machine.apply(entries([encode_claim(b"claim"), encode_put(b"a", b"1"), hashed]))
    apart = [encode_put(b"b", b"1"), encode_clear(b"x"), encode_clear(b"a"), encode_put(b"c", b"1")]
    (_, astray, following, _) = machine.apply(entries(apart, machine.seen + 1))
    assert (astray, following) == (Moved(apart[1], 1), b"m")
    assert scan(machine, Scan(b"", b"m", 10)).items == [(b"c", b"1")]
    assert machine.query(GetClaim()) == b"claim"


def test_clearing_passes_over_few_deleted_keys(machines: KeyValueMachines) -> None:
    """All others wait for that. Where there are many the group gets another space, though it has no keys."""
    machine = machines(1)
    names = [b"%d" % number for number in range(2 * DELETED_MAX)]
    machine.apply(entries([encode_multi([(name, value) for name in names]) for value in (b"1", None)]))
    before = machine.keys.parts
    machine.apply(entries([encode_clear(b"k")], machine.seen + 1))
    emptied = machine.keys.parts
    machine.apply(entries([encode_clear(b"k")], machine.seen + 1))
    assert before != emptied == machine.keys.parts


def test_a_machine_that_fails_behind_a_clearing_keeps_its_keys(machines: KeyValueMachines) -> None:
    """Nothing of the batch counts, nor may the next one of another group delete them."""
    machine = machines(1)
    fill(machine, 1)
    before = rows(machine)
    later = cbor2.dumps((9, b"", b""))
    with machines.batch(), pytest.raises(UnknownCommand):
        machine.apply(entries([encode_clear(b"k"), later], machine.seen + 1))
    fill(machines(2), 1)
    assert rows(machine) == before
    assert not machines.database.first(DELETED, after(DELETED), 1)


@pytest.mark.parametrize(("hashes", "fields"), [(1, 5000), (200, 50), (2500, 4)])
def test_the_size_of_a_group_is_that_of_its_hashes_too(
    machines: KeyValueMachines, hashes: int, fields: int
) -> None:
    """Else one full of hashes would never divide."""
    machine = machines(1)
    pairs = [each for i in range(fields) for each in (b"f%04d" % i, bytes(100))]
    machine.apply(
        entries([encode_operations(1, [["set_fields", b"h%04d" % i, *pairs]]) for i in range(hashes)])
    )
    size, _ = machine.measure()()
    assert 0.8 < size / (hashes * fields * 105) < 1.4


def test_a_group_is_measured_beside_a_batch_that_is_open(machines: KeyValueMachines) -> None:
    """In another thread. Were the batch written from there, what comes in meanwhile could be lost."""
    machine = machines(1)
    machine.apply(entries([encode_operations(1, [["set_fields", b"h", b"f", b"v"]])]))
    measure = machine.measure()
    with machines.batch():
        machine.apply(entries([encode_put(b"k", b"v")], first=2))
        staged = dict(machines.staged)
        assert measure()[0] > 0
        assert machines.staged == staged != {}


def test_what_belongs_to_another_group_is_neither_done_nor_answered(
    machines: KeyValueMachines,
) -> None:
    machine = machines(1)
    machine.key_range = KeyRange(b"g", b"p")
    commands = [
        encode_put(b"h", b"1"),
        encode_put(b"a", b"1"),
        encode_multi([(b"i", b"1"), (b"p", b"1")]),
        encode_operations(1, [["put", b"z", b"1", 0, False, None, False]]),
        encode_delete(b"a"),
    ]
    results = machine.apply(entries(commands))
    assert results[0] == 1
    assert [type(each) for each in results[1:]] == [Moved, Refused, Moved, Moved]
    assert scan(machine, Scan(b"g", b"p", 10)).items == [(b"h", b"1")]
    with pytest.raises(OtherGroup):
        machine.query(Ask(("get", b"a")))
