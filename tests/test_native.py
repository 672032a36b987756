"""native.pyx gives the same results as native.py."""

import runpy
from array import array
from pathlib import Path
from types import SimpleNamespace

import cbor2
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from multiraft import native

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
    for size in (*range(8160, 8200), 1 << 20):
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
@given(st.tuples(u8, u8, u32, u64, u64, u64, u64, u64, u32, u32), st.binary(), st.integers(1, 100))
def test_log_records(fields, blob, times):
    head = plain.entries_head(*fields)
    assert native.entries_head(*fields) == head
    assert native.entries_crc(head, blob * times) == plain.entries_crc(head, blob * times)
    ours, theirs = array("Q", [1]), array("Q", [1])
    native.add_row(ours, *fields[3:8])
    plain.add_row(theirs, *fields[3:8])
    assert ours == theirs


@thorough
@given(st.lists(u64 | scalars, max_size=3))
def test_number_checks(numbers):
    assert native.all_u64(numbers, 0, len(numbers)) == plain.all_u64(numbers, 0, len(numbers))
