"""Entries and receipts have the bytes and the values that cbor2 gives them, as in the logs of 0.7."""

from datetime import UTC, datetime
from decimal import Decimal
from uuid import UUID

import cbor2
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from multiraft import StateMachine
from multiraft.cbor import sort_sets
from multiraft.cluster.machine.machines import Guarded, pack, pack_timed
from multiraft.cluster.machine.receipts import KeyedEntry, Stored, TimedEntry, Token, digest_of
from multiraft.runtime.moment import FORMAT_REVISED, FORMAT_TERMS, FORMAT_TIMED, Moment, Terms
from multiraft.types import Entry

seeded = settings(max_examples=100, derandomize=True)


class Key(bytes):
    """Callers may pass any subclass of `bytes`."""


EDGES = [sign * (2**bits + by) for bits in (0, 8, 16, 32, 63, 64) for by in (-1, 0, 23) for sign in (1, -1)]
numbers = st.sampled_from(EDGES) | st.integers()
blobs = st.binary() | st.binary().map(Key) | st.sampled_from([23, 24, 255, 256, 32760, 65536]).map(bytes)
tokens = st.builds(Token, st.binary(), numbers, numbers, numbers)
moments = st.builds(Moment, numbers, st.binary(), st.sampled_from([FORMAT_TIMED, FORMAT_REVISED])) | (
    st.builds(Moment, numbers, blobs, st.just(FORMAT_TERMS), st.builds(Terms, st.text(), numbers, numbers))
)
TAGGED = [Decimal("1.5"), UUID(int=7), datetime(2020, 1, 2, tzinfo=UTC), {3, "a"}, bytearray(b"a")]
results = st.recursive(
    st.sampled_from([None, True, False, *TAGGED]) | numbers | blobs | st.text() | st.floats(),
    lambda inner: st.lists(inner) | st.tuples(inner, inner) | st.dictionaries(numbers | st.text(), inner),
    max_leaves=8,
)


class Recorder(StateMachine):
    def apply(self, entries):
        self.entries = entries
        return [None] * len(entries)

    query = snapshot = restore = None


@seeded
@given(blobs, blobs, st.none() | tokens, st.none() | moments)
def test_a_proposal_is_encoded_as_before_and_reaches_the_machine(key, data, token, moment):
    if moment is None:
        packed, row = pack(key, data, token), [1 if token is None else 2, key, data]
    else:
        packed = pack_timed(key, data, moment, token)
        row = [moment.format, key, data, [moment.time_ms, moment.seed, *(moment.terms or ())]]
    assert packed == cbor2.dumps([*row, *(token or ())])

    Guarded(machine := Recorder()).apply([Entry(5, 2, packed)])
    if token is not None:
        expected = KeyedEntry(5, 2, data, key, token, moment)
    else:
        expected = Entry(5, 2, data) if moment is None else TimedEntry(5, 2, data, key, moment)
    assert machine.entries == [expected]
    assert machine.entries[0].key == key


@seeded
@given(results, tokens)
@example([[[[[[[[[[1]]]]]]]]]], Token(b"", 0, 0))
def test_a_receipt_is_encoded_and_decoded_as_before(result, token):
    encoded = sort_sets(cbor2.dumps(result))
    receipt = KeyedEntry(5, 2, b"data", b"key", token).receipt(result)
    assert receipt.data == cbor2.dumps((token.expires_ms, digest_of(b"data"), encoded))
    assert repr(Stored(0, digest_of(b"data"), encoded).result_for(b"data")) == repr(cbor2.loads(encoded))


@pytest.mark.parametrize("result", [object(), "\ud800", [1, object()]], ids=["object", "text", "list"])
def test_a_receipt_names_the_type_of_a_result_that_cannot_be_encoded(result):
    receipt = KeyedEntry(5, 2, b"", b"", Token(b"", 0, 0)).receipt(result)
    assert cbor2.loads(receipt.data)[2] == f"of type {type(result).__name__}"
