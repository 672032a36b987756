"""The list of expired keys may raise a false alarm, but misses nothing."""

from collections import deque

from multiraft.ranges.state.expired import LISTED_MAX, PREFIX_BYTES, Expired


def test_a_key_counts_for_its_span_and_for_all_once_another_range_displaces_it():
    order, long = deque(), b"k" * PREFIX_BYTES
    quiet, busy = Expired(order, 5), Expired(order, 5)
    quiet.add(long + b"m", 10)
    assert [quiet.may_have(long + b"a", long + b"z", time) for time in (9, 10)] == [True, False]
    assert [quiet.may_have(b"x", None, time) for time in (4, 5)] == [True, False]
    for _ in range(LISTED_MAX):
        busy.add(b"b", 20)
    assert [quiet.may_have(b"x", None, time) for time in (9, 10)] == [True, False]
    assert not busy.may_have(b"a", b"b", 9)
    assert len(order) == LISTED_MAX
