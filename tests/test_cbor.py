"""The bounded CBOR decoder."""

import cbor2
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from multiraft.cbor import InvalidCBOR, loads

SCALARS = st.none() | st.integers(-(2**64), 2**64 - 1) | st.floats(allow_nan=False) | st.text()
VALUES = st.recursive(
    SCALARS | st.sampled_from([0, 23, 24, 256, 65536]).map(bytes),
    lambda inner: st.lists(inner) | st.dictionaries(st.text(), inner),
    max_leaves=10,
)


def count(value):
    if isinstance(value, dict):
        return len(value) + count([*value.values()])
    return 1 + sum(map(count, value)) if isinstance(value, list) else 1


@pytest.mark.slow
@settings(derandomize=True, deadline=None)
@given(VALUES)
def test_the_item_limit_is_exact(value):
    data = cbor2.dumps(value)
    assert loads(data, items_max=count(value)) == value
    with pytest.raises(InvalidCBOR, match="items"):
        loads(data, items_max=count(value) - 1)


def test_every_tag_is_rejected():
    for tag in (*range(300), 1004, 43000, 55799, 2**64 - 1):
        with pytest.raises(InvalidCBOR, match="tags are not allowed"):
            loads(cbor2.dumps([cbor2.CBORTag(tag, b"a")]))


@pytest.mark.parametrize(
    "data", [b"", b"\x81" * 40 + b"\0", b"\x9b" + b"\xff" * 8, b"\x5b" + b"\x7f" * 8, b"\xa1\x80\0"]
)
def test_announced_lengths_depth_and_keys_are_checked(data):
    with pytest.raises(InvalidCBOR):
        loads(data)


def test_indefinite_lengths_are_opt_in():
    assert loads(b"\x9f\x01\xff", indefinite=True) == [1]
    with pytest.raises(InvalidCBOR):
        loads(b"\x9f\x01\xff")
