"""Commands as bytes."""

from __future__ import annotations

from contextlib import suppress

import cbor2
import pytest
from hypothesis import given
from hypothesis import strategies as st

from multiraft.kv.commands import (
    KEY_BYTES_MAX,
    Claim,
    Refused,
    UnknownCommand,
    Write,
    decode,
    encode_claim,
    encode_delete,
    encode_multi,
    encode_operations,
    encode_put,
    only_deletes,
)

keys = st.binary(min_size=1, max_size=20)


@given(keys, st.binary(max_size=40))
def test_single_writes_survive(key: bytes, value: bytes) -> None:
    assert decode(encode_put(key, value)) == ((key, value),)
    assert decode(encode_delete(key)) == ((key, None),)
    assert decode(encode_claim(value)) == Claim(value)


@given(st.lists(st.tuples(keys, st.none() | st.binary(max_size=9)), min_size=1))
def test_multiple_writes_survive_in_order(writes: list[Write]) -> None:
    assert decode(encode_multi(writes)) == writes


def test_a_put_costs_few_bytes_beyond_key_and_value() -> None:
    assert len(encode_put(b"k" * 16, b"v" * 16)) <= 37


@pytest.mark.parametrize("command", [encode_put(b"k", b"v"), encode_multi([(b"k", b"v"), (b"l", None)])])
def test_a_command_is_a_format_a_key_and_data(command: bytes) -> None:
    """What routes it by its key needs to know no kind of command."""
    format_, key, data = cbor2.loads(command)
    assert (format_, key, type(data)) == (1, b"k", bytes)


@pytest.mark.parametrize("key", [b"", b"k" * (KEY_BYTES_MAX + 1)])
def test_keys_out_of_bounds_are_the_callers_error(key: bytes) -> None:
    with pytest.raises(ValueError, match="key"):
        encode_put(key, b"")
    with pytest.raises(ValueError, match="key"):
        encode_delete(key)
    with pytest.raises(ValueError, match="key"):
        encode_multi([(b"good", b""), (key, b"")])


def test_no_writes_are_the_callers_error() -> None:
    with pytest.raises(ValueError, match="nothing to write"):
        encode_multi([])


def multi(*rest: object) -> bytes:
    return b"\2" + cbor2.dumps(rest)


@pytest.mark.parametrize(
    "command",
    [
        None,
        7,
        {},
        [],
        [0, b"k", b"\0v"],
        [-1, b"k", b"\0v"],
        [True, b"k", b"\0v"],
        [1.0, b"k", b"\0v"],
        ["1", b"k", b"\0v"],
        [1],
        [1, b"k"],
        [1, b"k", None],
        [1, b"k", "text"],
        [1, b"k", b""],
        [1, "k", b"\0v"],
        [1, b"", b"\0v"],
        [1, b"k" * (KEY_BYTES_MAX + 1), b"\0v"],
        [1, b"k", b"\0v", b"more"],
        [1, b"", b"\1"],
        [1, b"k", b"\1v"],
        [1, b"k", b"\2"],
        [1, b"k", b"\2kv"],
        [1, b"", multi(b"v")],
        [1, b"k", multi()],
        [1, b"k", multi(1)],
        [1, b"k", multi(b"v", b"l")],
        [1, b"k", multi(b"v", "l", b"v")],
        [1, b"k", multi(b"v", b"", b"v")],
        [1, b"k", b"\3v"],
        [1, b"k", b"\4"],
        [1, b"k", b"\4" + cbor2.dumps([-1, [], [["get", b"k"]]])],
        [1, b"k", b"\4" + cbor2.dumps([1, [b"k"], [["get", b"k"]]])],
        [1, b"k", b"\4" + cbor2.dumps([1, [], ["get"]])],
    ],
)
def test_what_is_no_command_is_refused_when_applied(command: object) -> None:
    assert isinstance(decode(cbor2.dumps(command)), Refused)


@pytest.mark.parametrize(
    ("command", "what"),
    [
        ([2, b"k", b"\0v"], "format 2"),
        ([2], "format 2"),
        ([300, {"any": "thing"}], "format 300"),
        ([1, b"k", b"\x08"], "kind 8"),
        ([1, b"k", b"\4" + cbor2.dumps([1, [], [["polish", b"k"]]])], "operation 'polish'"),
        ([1, b"", b"\xffmore"], "kind 255"),
    ],
)
def test_a_command_of_a_later_version_is_told_from_rubbish(command: object, what: str) -> None:
    with pytest.raises(UnknownCommand, match=f"later version.*{what}.*start this host with"):
        decode(cbor2.dumps(command))


@given(st.binary(max_size=60))
def test_arbitrary_bytes_raise_nothing_else(data: bytes) -> None:
    with suppress(UnknownCommand):
        decode(data)


@pytest.mark.parametrize("data", [b"\x81" * 100_000, b"\x9b" + b"\xff" * 8, b"\xd8" * 5000, b""])
def test_hostile_bytes_are_refused(data: bytes) -> None:
    """Deep nesting and huge declared lengths take neither the stack nor the memory."""
    assert isinstance(decode(data), Refused)


@pytest.mark.parametrize(
    ("command", "makes_room"),
    [
        (encode_put(b"a", b"1"), False),
        (encode_delete(b"a"), True),
        (encode_multi([(b"a", None), (b"b", None)]), True),
        (encode_multi([(b"a", None), (b"b", b"1")]), False),
        (encode_operations(1, [["delete", b"a"], ["get", b"b"]]), True),
        (encode_operations(1, [["delete", b"a"], ["append", b"b", b"1"]]), False),
        (b"no command", False),
        (cbor2.dumps((99, b"a", b"\0")), False),
    ],
)
def test_what_is_taken_on_a_full_disk(command: bytes, makes_room: bool) -> None:
    assert only_deletes(command) is makes_room
