"""The order in which a process iterates a set does not make replicas differ."""

from contextlib import closing
from itertools import count

import cbor2
import pytest

from multiraft.cluster.machine import receipts
from multiraft.ranges import Refused, function
from multiraft.ranges.machine import idempotency
from multiraft.ranges.model import commands as c
from multiraft.ranges.model.functions import by_name
from multiraft.ranges.model.tokens import Token, bundle, stamp_token
from multiraft.types import Entry
from tests.ranges.replay import open_machines

# 0 and 8 collide in a small table, so these sets have the order of insertion, in every process.
ORDERS = [0, 8], [8, 0]
SHAPES = [
    set,
    frozenset,
    lambda members: {"z": 1.5, "a": [set(members)]},
    lambda members: {frozenset(members): None},
    lambda members: {frozenset(members), (1, frozenset(members))},
    lambda members: Refused([set(members)]),
]
TOKENS = {
    "idempotency key": lambda results: Token(b"k", b"key", b"digest", 0, 1, results),
    "stamp": lambda results: stamp_token(b"k", b"slot", 1).with_results(results),
    "convoy": lambda results: bundle([Token(b"k", b"key", b"digest", 0, 1, results)]),
}


@pytest.fixture
def replica(tmp_path):
    def apply(body, format_=c.FORMAT_EFFECTS, functions=()):
        machines.functions = by_name(functions)
        machine = machines(next(groups))
        ((outcome,),) = machine.apply([Entry(1, 1, c.encode(c.Write(b"k", 0, b"id", [], [body]), format_))])
        assert type(outcome) is bytes
        return b"".join(machine.snapshot()), [*machine.canonical_state()]

    with closing(open_machines(tmp_path)) as machines:
        groups = count(1)
        yield apply


@pytest.mark.parametrize("token", TOKENS.values(), ids=TOKENS)
def test_stored_results_are_equal_and_those_of_release_0_3_compare_equal(replica, token, monkeypatch):
    def replicas(shape, orders=ORDERS):
        return zip(*(replica(c.body_of([], (), token([shape(each)]))) for each in orders), strict=True)

    for shape in SHAPES:
        (one, other), (state, _) = replicas(shape)
        assert one == other
        with monkeypatch.context() as patch:
            patch.setattr(idempotency, "sort_sets", lambda data: data)
            (one, other, _), states = replicas(shape, [*ORDERS, [0, 9]])
        assert one != other
        assert state == states[0] == states[1] != states[2]


@pytest.mark.parametrize("shape", [*SHAPES, dict.fromkeys])
def test_results_that_each_replica_computed_before_the_switch_compare_equal(replica, shape):
    body = c.body_of([("tags", b"k")], (), TOKENS["idempotency key"](None))
    (one, state), (other, same) = (
        replica(body, c.FORMAT, [function("tags")(lambda _, each=each: shape(each))]) for each in ORDERS
    )
    assert one != other
    assert state == same


class Tags(set):
    pass


@pytest.mark.parametrize("shape", [*SHAPES[:-1], Tags])
def test_receipts_of_plain_machines_are_equal(shape):
    entry = receipts.KeyedEntry(1, 1, b"data", b"k", receipts.Token(b"id", 0, 1))
    one, other = (entry.receipt(shape(each)) for each in ORDERS)
    assert one == other
    result = receipts.Stored(*cbor2.loads(one.data)).result_for(b"data")
    assert result == shape(ORDERS[0])
    assert not isinstance(result, dict) or [*result] == [*shape(ORDERS[0])]
