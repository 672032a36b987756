"""native.pyx gives the same results as native.py."""

import inspect
import runpy
from array import array
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

import cbor2
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from multiraft import native
from multiraft.engine.groups.prefetch import prefetch
from multiraft.types import Entry
from tests.scheduler.bench_host import BenchHost

pytestmark = [pytest.mark.compiled, pytest.mark.slow]
plain = SimpleNamespace(**runpy.run_path(str(Path(__file__).parents[1] / "multiraft/native.py")))
thorough = settings(max_examples=200, deadline=None, derandomize=True)

EDGES = [
    sign * (2**bits + by) for bits in (0, 8, 16, 32, 63, 64) for by in (-1, 0, 1, 23) for sign in (1, -1)
]
scalars = st.sampled_from([*EDGES, None, True, False, 1.5, {"a": 1}]) | st.binary() | st.text()
values = st.recursive(scalars, lambda inner: st.lists(inner) | st.tuples(inner, inner), max_leaves=10)
u8, u32, u64 = (st.integers(0, 2**bits - 1) for bits in (8, 32, 64))


@thorough
@given(values)
@example([[[[[[[[[[1]]]]]]]]]])
def test_cbor_round_trip(value):
    encoded = plain.dumps(value)
    assert native.dumps(value) == encoded
    assert native.try_dumps(value) in (None, cbor2.dumps(value, canonical=True))
    assert repr(native.loads(encoded)) == repr(plain.loads(encoded))


@thorough
@given(st.dictionaries(st.sampled_from([*EDGES, True, "a"]), values, max_size=3))
@example({0: 5, 30: [None]})
def test_maps_with_integer_keys(value):
    encoded = plain.dumps(value)
    assert native.dumps(value) == encoded
    assert native.try_dumps(value) in (None, cbor2.dumps(value, canonical=True))
    assert repr(native.try_loads(encoded, 8, True)) in ("None", repr(plain.loads(encoded)))
    assert native.try_loads(encoded, 8) is None
    assert all(native.try_loads(encoded[:at], 8, True) is None for at in range(len(encoded)))


def test_values_around_the_end_of_the_buffer():
    for size in (*range(32736, 32776), 1 << 20):
        value = [bytes(size), 2**64 - 1, "é", None, {300: []}]
        assert native.try_dumps(value) == plain.dumps(value)
        assert native.try_dumps([*value, 1.5]) is None


def test_damaged_input_is_accepted_only_where_cbor2_agrees():
    whole = cbor2.dumps([1, -300, 2**40, b"ab", "é", [None, [True, []]], bytes(24)])
    assert native.try_loads(whole, 4) is not None
    assert native.try_loads(whole, 2) is None
    assert native.try_loads(whole + b"\0", 4) is None
    for at in range(len(whole)):
        assert native.try_loads(whole[:at], 4) is None
        for byte in range(256):
            data = whole[:at] + bytes([byte]) + whole[at + 1 :]
            if (value := native.try_loads(data, 4)) is not None:
                assert repr(value) == repr(cbor2.loads(data, max_depth=4, allow_indefinite=False))


@thorough
@given(st.tuples(u8, u8, u64, u64, u64, u64, u64, u32, u32), st.binary(), st.integers(1, 100))
def test_log_records(fields, blob, times):
    ours, theirs = bytearray(blob), bytearray(blob)
    native.put_entries_head(ours, *fields, blob * times)
    plain.put_entries_head(theirs, *fields, blob * times)
    assert ours == theirs


@thorough
@given(st.lists(st.tuples(*[u64 | st.integers(0, 3)] * 5)))
def test_index_rows(rows):
    ours, theirs = array("Q"), array("Q")
    for row in rows:
        native.prefetch_ends([ours, None, array("B")])
        assert native.append_row(ours, *row) == plain.append_row(theirs, *row)
    assert ours == theirs


@thorough
@given(st.lists(st.tuples(*[u64] * 6, st.binary())), st.booleans(), st.integers(0, 9), st.integers(0, 9))
def test_tables(rows, blobs, first, end):
    ours, theirs = native.new_table(6, blobs), plain.new_table(6, blobs)
    for table in (ours, theirs):
        for *numbers, blob in rows:
            table.add(tuple(numbers))
            if blobs:
                table.blobs.append(blob)
        assert table.count() == len(rows)
        assert [table.at(at) for at in range(table.length())] == [each for row in rows for each in row[:6]]
    assert ours.part(first, end).flat() == theirs.part(first, end).flat()
    for beside in (1, 1.5):  # the second goes through cbor2
        assert native.dumps([ours.encodable(), beside]) == plain.dumps([theirs.encodable(), beside])


def test_wrong_types_and_lengths_raise():
    table = native.new_table(6, True)
    table.add(tuple(range(6)))
    for call in (table.flat, lambda: native.dumps(table), lambda: table.at(6), lambda: table.at(-1)):
        with pytest.raises(IndexError):
            call()
    with pytest.raises(OverflowError):
        table.add((-1,) * 6)
    for short in ((), (1,) * 5, None):
        with pytest.raises(TypeError):
            table.add(short)
    assert native.Table().flat() == native.new_table(-1, False).part(0, 5).flat() == []
    for rows in (None, [], array("B", bytes(5))):
        with pytest.raises(TypeError):
            native.append_row(rows, *range(5))
    for out, blob in ((None, b""), (bytearray(), None), (b"", b"")):
        with pytest.raises(TypeError):
            native.put_entries_head(out, *range(9), blob)
    with memoryview(out := bytearray(1)), pytest.raises(BufferError):
        native.put_entries_head(out, *range(9), b"")


def test_entries():
    assert native.new_entry(1, 2, b"a") == Entry(1, 2, b"a")


def test_prefetching_survives_whatever_fields_hold():
    host = BenchHost()
    group = host.create(hosts=3)
    host.elect(group)
    raft, endless = group.raft, []
    endless.append((endless,) * 9)
    items = [None, 1, *[group] * 20, object()]
    for owner in (raft.log.unstable, raft.log, raft.tracker, raft, group.proposals, group.reads, group):
        for name in dir(owner):
            if inspect.isgetsetdescriptor(getattr(type(owner), name, None)):
                for value in (endless, (endless, 1, None), "text", None):
                    with suppress(TypeError, AttributeError):
                        setattr(owner, name, value)
                    for first in (-1, 0, 16, 99):
                        for visit in (1, 2, 4, 8, 16, 32, 47):
                            prefetch(items, first, visit)
    assert (group.raft, raft.log) == (None, None)


@thorough
@given(st.lists(u64 | scalars, max_size=3))
def test_number_checks(numbers):
    assert native.all_u64(numbers, 0, len(numbers)) == plain.all_u64(numbers, 0, len(numbers))
