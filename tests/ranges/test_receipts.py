"""A range's locks, in memory and reloaded from their rows."""

from multiraft.ranges.machine.receipts import Pending
from multiraft.ranges.model.item import Effect
from multiraft.ranges.model.locks import Footprint, Lock


def test_intents_keep_their_order_in_a_replica_that_restarts_after_a_merge(machines):
    left, right = Pending(machines.state, 1), Pending(machines.state, 2)
    left.add_receipt(b"other", b"a", 1, (), None)
    intents = [Effect(key, b"v", 0, 0, 0, True, {}) for key in (b"a", b"z")]
    left.add_lock(Lock(b"id", b"home", "host:1", b"id", 2, Footprint({b"a": True, b"z": True}), intents))
    left.hand_over(b"m", right)
    left.drop(b"other")  # frees a lower slot
    right.hand_over(b"", left)
    rows = machines.state.iterate(left._prefix, right._prefix)
    assert [*Pending(machines.state, 1, rows).intents_of(b"id")] == [*left.intents_of(b"id")] == [b"a", b"z"]
