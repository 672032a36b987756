"""Tuple keys, and keys as people see them."""

from contextlib import suppress
from math import copysign
from uuid import UUID

import pytest
from hypothesis import given
from hypothesis import strategies as st

from multiraft.ranges import display, keys
from multiraft.ranges.requests.samples import Samples

ORDER = [type(None), bytes, str, tuple, int, float, bool, UUID]
SCALARS = st.one_of(
    st.none(), st.binary(), st.text(), st.integers(), st.floats(allow_nan=False), st.booleans(), st.uuids()
)
TUPLES = st.lists(
    st.recursive(SCALARS, lambda each: st.lists(each).map(tuple), max_leaves=4), max_size=3
).map(tuple)


def rank(element):
    if isinstance(element, tuple):
        return ORDER.index(tuple), [*map(rank, element)]
    return ORDER.index(type(element)), element, isinstance(element, float) and copysign(1, element)


@pytest.mark.parametrize(
    ("element", "packed"),
    [
        (None, b"\0"),
        (b"foo\0bar", b"\x01foo\0\xffbar\0"),
        ("F\xd4O\0bar", b"\x02F\xc3\x94O\0\xffbar\0"),
        ((b"foo\0bar", None, ()), b"\x05\x01foo\0\xffbar\0\0\xff\x05\0\0"),
        (0, b"\x14"),
        (-5551212, b"\x11\xabK\x93"),
        (1 << 64, b"\x1d\x09\x01" + bytes(8)),
        (-1 << 64, b"\x0b\xf6\xfe" + b"\xff" * 8),
        (-42.0, b"\x21\x3f\xba" + b"\xff" * 6),
        (True, b"\x27"),
        (UUID(int=1), b"\x30" + bytes(15) + b"\1"),
    ],
)
def test_the_encoding_is_foundationdbs(element, packed):
    assert keys.pack((element,)) == packed
    assert keys.unpack(packed) == (element,)


@pytest.mark.slow
@given(TUPLES, TUPLES)
def test_keys_sort_like_their_tuples(a, b):
    assert rank(keys.unpack(keys.pack(a))) == rank(a)
    assert (keys.pack(a) < keys.pack(b)) == (rank(a) < rank(b))
    start, end = keys.span(a)
    assert (start <= keys.pack(a + b) < end) == bool(b)


@given(st.binary() | TUPLES.map(keys.pack) | st.text("(\\xn0\x1b\x9b\u202e").map(str.encode))
def test_any_key_is_shown_safely_and_can_be_typed_again(key):
    with suppress(ValueError):
        keys.unpack(key)
    assert display.key_text(key).isprintable()
    assert display.text(key).isprintable()
    typed = display.parse(display.key_text(key))
    assert (keys.pack(typed) if isinstance(typed, tuple) else typed) == key


def test_bad_tuples_and_keys():
    for wrong in ("order", ({},)):
        with pytest.raises(TypeError):
            keys.pack(wrong)
    for key in (b"order", b"\x02a", b"\x16\1", b"\x02\xfe\0", b"\x05" * 4000):
        with pytest.raises(ValueError, match="not a packed tuple"):
            keys.unpack(key)


def test_samples_find_a_hot_key_in_a_cycle_and_forget_it():
    samples = Samples()
    for _ in range(10):
        for number in range(8192):
            samples.note([b"%d" % number if number % 4 else b"hot"])
        samples.next_second()
    assert samples.rates()[0] == (b"hot", pytest.approx(2048, rel=0.2))
    for _ in range(10):
        samples.next_second()
    assert samples.rates() == []
